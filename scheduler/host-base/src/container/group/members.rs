//! Derives the container of each member from its sandbox, for `start.rs`.

use std::path::{Path, PathBuf};

use tidepool_egress::name_placeholder;
use tidepool_proto::TreeId;
use tidepool_runtime::{HostMount, Key, MemberSetup, Network, SandboxName, SandboxSpec};
use tidepool_scheduler_core::groups::networks::{build_hosts_file, find_owner, leads_outside};
use tidepool_scheduler_core::groups::volumes::{list_bound, locate_source};
use tidepool_scheduler_core::groups::{GroupSpec, find_default};

use super::blocked_mounts::drop_blocked_mounts;
use crate::backend::Launch;
use crate::container::layout::Layout;
use crate::egress::trust::list_variables;
use crate::error::{Context, HostError, Result};

/// The container of one member, before it starts.
pub(crate) struct PlannedMember {
    pub(crate) name: SandboxName,
    pub(crate) service: Option<String>,
    pub(crate) image: TreeId,
    pub(crate) spec: SandboxSpec,
    pub(crate) init_key: Key,
    /// Tells of the mounts whose sources are missing.
    pub(crate) lacking: Option<String>,
}

/// Returns the directory with the files of a group, without links: mounts refuse those.
pub(crate) fn locate_files(launch: &Launch<'_>) -> Result<PathBuf> {
    let files = launch.dir.upper().canonicalize();
    files.context("finding the files of a group")
}

/// With `is_new`, a missing source of a mount is an error. Later, a service may have removed it.
pub(crate) fn plan_members(launch: &Launch<'_>, is_new: bool) -> Result<Vec<PlannedMember>> {
    let Some(plan) = launch.spec.group.as_deref() else {
        return Ok(vec![PlannedMember {
            name: launch.name.clone(),
            service: None,
            image: launch.image,
            spec: launch.spec.clone(),
            init_key: launch.init_key,
            lacking: None,
        }]);
    };
    let files = locate_files(launch)?;
    let layout = Layout::of(launch.spec);
    let planner = ServicePlanner { launch, plan };
    let plan_service = |position: usize| {
        let (mounts, mut missing) = planner.list_mounts(position, &files);
        let mut spec = planner.build_spec(position, mounts);
        if !is_new {
            let upper = files.join(&plan.services()[position].name);
            missing.extend(drop_blocked_mounts(&mut spec, &upper));
        }
        let lacking = (!missing.is_empty()).then(|| missing.join("; "));
        if let Some(text) = lacking.as_ref().filter(|_| is_new) {
            return Err(layout.label_error(position, HostError::invalid(text)));
        }
        Ok(PlannedMember {
            name: layout.name_member(&launch.name, position)?,
            service: layout.name_service(position).map(String::from),
            image: plan.images[position],
            spec,
            lacking,
            init_key: blake3::keyed_hash(&launch.init_key, &position.to_le_bytes()).into(),
        })
    };
    (0..layout.count_members()).map(plan_service).collect()
}

/// Returns the specification of a sandbox with the limits of one of its members.
pub(crate) fn apply_own_limits(whole: &SandboxSpec, position: usize) -> SandboxSpec {
    let mut spec = whole.clone();
    if let Some(plan) = spec.group.take() {
        let service = &plan.services()[position];
        spec.memory_bytes = service.memory_bytes;
        spec.pids = service.pids;
        spec.cpu_millis = service.cpu_millis;
    }
    spec
}

fn is_placeholder(variable: &str) -> bool {
    (variable.split_once('=')).is_some_and(|(name, value)| value == name_placeholder(name))
}

struct ServicePlanner<'a> {
    launch: &'a Launch<'a>,
    plan: &'a GroupSpec,
}

impl ServicePlanner<'_> {
    fn build_spec(&self, position: usize, volumes: Vec<HostMount>) -> SandboxSpec {
        let (whole, group) = (self.launch.spec, &self.plan.group);
        let service = &group.services[position];
        let mut spec = SandboxSpec {
            hostname: service.hostname.as_ref().unwrap_or(&service.name).clone(),
            member: Some(Box::new(MemberSetup {
                claim: self.launch.name.clone(),
                position,
                network: find_owner(group, position),
                hosts: build_hosts_file(group, position),
            })),
            shm_bytes: service.shm_bytes,
            tmpfs: service.tmpfs.clone(),
            ulimits: service.ulimits.clone(),
            ..apply_own_limits(whole, position)
        };
        if !leads_outside(group, position) {
            spec.network = Network::None;
        }
        if position != find_default(group) {
            let roots = whole.filtered.then(list_variables).unwrap_or_default();
            spec.env = [&roots[..], &service.env[..]].concat();
            if leads_outside(group, position) {
                let placeholders = whole.env.iter().filter(|own| is_placeholder(own));
                spec.env.extend(placeholders.cloned());
            }
            spec.cwd = service.cwd.clone().unwrap_or_default();
            spec.user = service.user.clone().unwrap_or_default();
            spec.mounts.clear();
            spec.bound_dirs.clear();
        }
        // A later variable of the same name wins.
        spec.env.insert(0, format!("HOSTNAME={}", spec.hostname));
        spec.mounts.extend(volumes);
        spec
    }

    /// Also returns a sentence for each mount that has no source.
    fn list_mounts(&self, position: usize, files: &Path) -> (Vec<HostMount>, Vec<String>) {
        let (mut mounts, mut missing) = (Vec::new(), Vec::new());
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
            missing.push(format!(
                "it cannot mount {subpath:?} of the volume {volume} at {}: that path is missing, \
                 or lies behind a symbolic link",
                mount.target
            ));
        }
        (mounts, missing)
    }
}
