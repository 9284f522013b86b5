//! The work on all containers of a group. Its claim has the hub of its network and no container.
//! Each service is a member, which is created, dumped and restored like any container.

use crate::checkpoint::{self, FrozenMember, PreparedVolumes, VolumeUser};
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

    /// Lists the positions of the frozen members that hold a file of a volume which has lost its
    /// name. Their images fit only the saved volumes of the same instant.
    ///
    /// `members` has the container and the service of each member that mounts volumes, and `files`
    /// is the directory with the files of the group.
    pub async fn list_holders(
        &self,
        members: Vec<Option<(SandboxName, String)>>,
        files: PathBuf,
    ) -> Result<Vec<usize>> {
        let resources = self.0.clone();
        let list = move || {
            let mut holders = Vec::new();
            for (position, user) in read_users(&resources, members)?.iter().enumerate() {
                let found = user
                    .iter()
                    .flat_map(|own| checkpoint::find_volumes(own, &files));
                // After a failure, the saving of the volumes reports the cause.
                holders.extend(found.filter(|own| own.has_lost_names()).map(|_| position));
            }
            Ok(holders)
        };
        blocking(list).await
    }

    /// Writes the mounts of the volumes and their lost files into `dir`, after the dumps.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn save_volumes(
        &self,
        members: Vec<Option<(SandboxName, String)>>,
        files: PathBuf,
        dir: &Path,
    ) -> Result<()> {
        let (resources, dir) = (self.0.clone(), dir.to_owned());
        let save = move || {
            let users = read_users(&resources, members)?;
            checkpoint::save_volumes(&users, &files, &dir).map_err(fail_dump)
        };
        blocking(save).await
    }

    /// Makes what [`Self::save_volumes`] has saved, before the members are restored. `files` has
    /// no link in its path.
    pub async fn prepare_volumes(
        &self,
        files: PathBuf,
        dir: &Path,
    ) -> Result<Option<PreparedVolumes>> {
        let dir = dir.to_owned();
        blocking(move || PreparedVolumes::prepare(&files, &dir).map_err(fail_restore)).await
    }

    /// Takes the names away from the lost files again, before any of the restored members runs.
    pub async fn finish_volumes(
        &self,
        volumes: PreparedVolumes,
        members: &[SandboxName],
    ) -> Result<()> {
        let (resources, members) = (self.0.clone(), members.to_vec());
        let finish = move || {
            let members = read_members(&resources, &members)?.into_iter();
            let pids = Vec::from_iter(members.map(|member| member.pids));
            volumes.finish(&pids).map_err(fail_restore)
        };
        blocking(finish).await
    }

    /// Writes the TCP connections within and between all members into `dir`. They must be frozen,
    /// and none may have run since its newest dump.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn save_connections(&self, members: &[SandboxName], dir: &Path) -> Result<()> {
        let (resources, members, dir) = (self.0.clone(), members.to_vec(), dir.to_owned());
        let save = move || {
            let members = read_members(&resources, &members)?;
            checkpoint::save_group_connections(&members, &dir).map_err(fail_dump)
        };
        blocking(save).await
    }

    /// Connects the sockets of restored members again, before any of them runs.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn rebuild_connections(&self, members: &[SandboxName], dir: &Path) -> Result<()> {
        let (resources, members, dir) = (self.0.clone(), members.to_vec(), dir.to_owned());
        let rebuild = move || {
            let members = read_members(&resources, &members)?;
            checkpoint::rebuild_group_connections(&members, &dir).map_err(fail_restore)
        };
        blocking(rebuild).await
    }
}

fn fail_dump(error: io::Error) -> SandboxError {
    SandboxError::Dump {
        reason: error.to_string(),
        log: String::new(),
    }
}

fn fail_restore(error: io::Error) -> SandboxError {
    SandboxError::Restore {
        reason: error.to_string(),
        log: String::new(),
    }
}

fn read_users(
    resources: &Resources,
    members: Vec<Option<(SandboxName, String)>>,
) -> Result<Vec<Option<VolumeUser>>> {
    let read = |(name, service): (SandboxName, String)| {
        let record = resources.load_running(&name)?;
        Ok(VolumeUser {
            service,
            pids: resources.cgroups.list_processes(&record.cgroup)?,
            ids: record.ids,
        })
    };
    members
        .into_iter()
        .map(|member| member.map(read).transpose())
        .collect()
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
