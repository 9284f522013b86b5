//! Derives the container of each service from its group, for `start.rs`.

use std::path::Path;

use tidepool_runtime::{HostMount, MemberSetup, Network, SandboxName, SandboxSpec};
use tidepool_scheduler_core::groups::networks::{build_hosts_file, find_owner, leads_outside};
use tidepool_scheduler_core::groups::volumes::{list_bound, locate_source};
use tidepool_scheduler_core::groups::{GroupSpec, find_default};

use crate::backend::Launch;
use crate::egress::trust::list_variables;
use crate::error::{Context, HostError, Result};

/// The container of one service, before it starts.
pub(super) struct PlannedMember {
    pub(super) name: SandboxName,
    pub(super) spec: SandboxSpec,
}

pub(super) struct MemberPlanner<'a> {
    pub(super) launch: &'a Launch<'a>,
    pub(super) plan: &'a GroupSpec,
    /// A missing source of a mount is an error. Later, a service may have removed it.
    pub(super) is_new: bool,
}

impl MemberPlanner<'_> {
    pub(super) fn plan_members(&self) -> Result<Vec<PlannedMember>> {
        // The sources of mounts may have no link in their paths.
        let files = self.launch.dir.upper().canonicalize();
        let files = files.context("finding the files of a group")?;
        let plan = |position: usize| {
            Ok(PlannedMember {
                name: self.launch.name.name_member(&position.to_string())?,
                spec: self.build_spec(position, &files)?,
            })
        };
        (0..self.plan.services().len()).map(plan).collect()
    }

    fn build_spec(&self, position: usize, files: &Path) -> Result<SandboxSpec> {
        let (whole, group) = (self.launch.spec, &self.plan.group);
        let service = &group.services[position];
        let mut spec = SandboxSpec {
            hostname: service.hostname.as_ref().unwrap_or(&service.name).clone(),
            memory_bytes: service.memory_bytes,
            pids: service.pids,
            cpu_millis: service.cpu_millis,
            group: None,
            member: Some(Box::new(MemberSetup {
                claim: self.launch.name.clone(),
                position,
                network: find_owner(group, position),
                hosts: build_hosts_file(group, position),
                shm_bytes: service.shm_bytes,
                tmpfs: service.tmpfs.clone(),
            })),
            ..whole.clone()
        };
        if !leads_outside(group, position) {
            spec.network = Network::None;
        }
        if position != find_default(group) {
            let roots = whole.filtered.then(list_variables).unwrap_or_default();
            spec.env = [&roots[..], &service.env[..]].concat();
            spec.cwd = service.cwd.clone().unwrap_or_default();
            spec.user = service.user.clone().unwrap_or_default();
            spec.mounts.clear();
        }
        spec.mounts.extend(self.list_mounts(position, files)?);
        Ok(spec)
    }

    fn list_mounts(&self, position: usize, files: &Path) -> Result<Vec<HostMount>> {
        let (service, mut mounts) = (&self.plan.services()[position].name, Vec::new());
        for mount in list_bound(&self.plan.group, position) {
            let source = files.join(locate_source(mount));
            if source.canonicalize().is_ok_and(|real| real == source) {
                mounts.push(HostMount {
                    source,
                    target: mount.target.clone().into(),
                    read_only: mount.read_only,
                });
                continue;
            }
            let (volume, subpath) = (&mount.volume, mount.subpath.as_deref().unwrap_or("."));
            let text = format!(
                "service {service} cannot mount {subpath:?} of the volume {volume}: it is missing, \
                 or lies behind a symbolic link"
            );
            if self.is_new {
                return Err(HostError::invalid(text));
            }
            tracing::warn!(sandbox = %self.launch.sandbox, "{text}");
        }
        Ok(mounts)
    }
}

impl PlannedMember {
    /// Describes its start. Each init has a key of its own.
    pub(super) fn describe_launch<'a>(
        &'a self,
        of_group: &Launch<'a>,
        (plan, position): (&GroupSpec, usize),
    ) -> Launch<'a> {
        let init_key = blake3::keyed_hash(&of_group.init_key, &position.to_le_bytes());
        Launch {
            name: self.name.clone(),
            image: plan.images[position],
            spec: &self.spec,
            init_key: init_key.into(),
            ..*of_group
        }
    }
}
