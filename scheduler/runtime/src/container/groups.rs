//! The work on all containers of a group. Its claim has the hub of its network and no container.
//! Each service is a member, which is created, dumped and restored like any container.

use crate::checkpoint::{self, FrozenMember};
use crate::config::{Network, SandboxName, SandboxSpec};
use crate::error::{Result, SandboxError, blocking};
use crate::network::hub::Hub;
use crate::resources::Resources;
use crate::resources::destroy::clean_up_failure;
use std::io;
use std::path::{Path, PathBuf};

/// Claims groups, and keeps what their members share. [`crate::Containers::groups`] returns it.
pub struct Groups<'a>(pub(super) &'a Resources);

impl Groups<'_> {
    /// Claims the name of a group and makes its network. Returns the names of its members.
    ///
    /// On failure nothing is left behind.
    pub async fn claim(&self, name: &SandboxName, spec: &SandboxSpec) -> Result<Vec<SandboxName>> {
        let Some(plan) = &spec.group else {
            return Err(SandboxError::Invalid(format!(
                "{name} lacks the plan of a group"
            )));
        };
        let claim = async {
            let record = self.0.claim(name, spec, None).await?;
            let hub = Hub {
                path: &record.netns,
                group: &plan.group,
                has_outside: spec.network != Network::None,
            };
            // Neither is cancelled: its programs would outlive the clean-up.
            let (inner, outer) = tokio::join!(hub.create(), self.0.connect_network(&record));
            inner.and(outer)?;
            let add = |position: usize| self.0.add_member(name, &position.to_string());
            (0..plan.services().len()).map(add).collect()
        };
        let claimed: Result<Vec<SandboxName>> = claim.await;
        clean_up_failure(name, claimed, self.0.destroy(name)).await
    }

    /// Fails like a dump if no restore could bring the mounted volumes of these frozen members
    /// back. Each member comes with the name of its service, and with the sources of its mounts.
    pub async fn check_volumes(
        &self,
        members: Vec<(SandboxName, String, Vec<PathBuf>)>,
    ) -> Result<()> {
        let resources = self.0.clone();
        let check = move || {
            let mut users = Vec::new();
            for (name, service, sources) in members {
                let record = resources.load_running(&name)?;
                let pids = resources.cgroups.list_processes(&record.cgroup)?;
                users.push(checkpoint::VolumeUser {
                    service,
                    pids,
                    sources,
                });
            }
            checkpoint::check_shared_volumes(&users).map_err(|e| SandboxError::Dump {
                reason: e.to_string(),
                log: String::new(),
            })
        };
        blocking(check).await
    }

    /// Writes the TCP connections within and between all members into `dir`. They must be frozen,
    /// and none may have run since its newest dump.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn save_connections(&self, members: &[SandboxName], dir: &Path) -> Result<()> {
        let (resources, members, dir) = (self.0.clone(), members.to_vec(), dir.to_owned());
        let save = move || {
            let members = read_members(&resources, &members)?;
            checkpoint::save_group_connections(&members, &dir).map_err(|e| SandboxError::Dump {
                reason: e.to_string(),
                log: String::new(),
            })
        };
        blocking(save).await
    }

    /// Connects the sockets of restored members again, before any of them runs.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn rebuild_connections(&self, members: &[SandboxName], dir: &Path) -> Result<()> {
        let (resources, members, dir) = (self.0.clone(), members.to_vec(), dir.to_owned());
        let fail = |e: io::Error| SandboxError::Restore {
            reason: e.to_string(),
            log: String::new(),
        };
        let rebuild = move || {
            let members = read_members(&resources, &members)?;
            checkpoint::rebuild_group_connections(&members, &dir).map_err(fail)
        };
        blocking(rebuild).await
    }
}

fn read_members(resources: &Resources, members: &[SandboxName]) -> Result<Vec<FrozenMember>> {
    let read = |name: &SandboxName| {
        let record = resources.load_running(name)?;
        Ok(FrozenMember {
            pids: resources.cgroups.list_processes(&record.cgroup)?,
            bundle: resources.records.dir(name),
            network: record.member.map_or(0, |member| member.network),
            netns: record.netns,
        })
    };
    members.iter().map(read).collect()
}
