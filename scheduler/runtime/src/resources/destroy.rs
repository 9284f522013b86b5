//! The methods of [`Resources`] that kill and remove a sandbox, even a partly created one.

use super::Resources;
use crate::config::{Network, SandboxName};
use crate::error::{Result, SandboxError, blocking};
use crate::mount_table::unmount_all;
use crate::network::{hub, netns};
use crate::processes::has_ended;
use crate::resources::id_range::IdRange;
use crate::resources::record::Record;
use crate::root::stage::Stage;
use std::fs;
use std::time::{Duration, Instant};

/// Time to wait for killed processes to end.
const EXIT_TIME: Duration = Duration::from_secs(2);

impl Resources {
    /// Kills all processes of a claim. [`Self::destroy`] removes the rest, which takes longer.
    /// Succeeds if the claim is absent.
    pub async fn kill(&self, claim: &SandboxName) -> Result<()> {
        for name in self.list_members(claim)? {
            let record = match self.records.get(&name) {
                Err(SandboxError::NotFound(_)) => continue,
                record => record.unwrap_or_else(|_| Record::of_name(&self.config, &name)),
            };
            let this = self.clone();
            blocking(move || this.kill_processes(&record)).await?;
        }
        Ok(())
    }

    /// Kills a claim and removes everything of it except its layers. Succeeds if it is absent.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn destroy(&self, claim: &SandboxName) -> Result<()> {
        self.kill(claim).await?;
        for name in self.list_members(claim)? {
            self.remove_member(&name).await?;
        }
        Ok(())
    }

    async fn remove_member(&self, name: &SandboxName) -> Result<()> {
        let record = match self.records.get(name) {
            Ok(record) => Some(record),
            Err(SandboxError::NotFound(_)) => None,
            Err(e) => {
                tracing::warn!(
                    sandbox = %name, error = %e,
                    "cannot read the sandbox's record, removing only its processes and directories"
                );
                None
            }
        };
        if let Some(record) = record.as_ref().filter(|r| r.network != Network::None) {
            self.networks.disconnect(record).await?;
        }
        let (this, name) = (self.clone(), name.clone());
        blocking(move || {
            if let Some(record) = &record {
                this.remove_resources(record)?;
            }
            IdRange::release(&this.records.dir(&name));
            this.records.remove(&name)
        })
        .await
    }

    /// Destroys the sandboxes of an earlier run directory at the same path, which was moved or
    /// deleted. They hold memory, and the names of kernel objects. Their layers stay mounted.
    pub async fn destroy_orphans(&self) -> Result<()> {
        let known = self.records.names()?;
        for cgroup in self.cgroups.list_children(&self.config.cgroup_parent)? {
            let name = cgroup.rsplit('/').next().and_then(|n| n.rsplit_once('-'));
            let name = name.and_then(|(name, _)| SandboxName::new(name).ok());
            let record = name.map(|name| Record::of_name(&self.config, &name));
            if let Some(record) = record.filter(|r| r.cgroup == cgroup && !known.contains(&r.name))
            {
                self.destroy_orphan(record).await?;
            }
        }
        Ok(())
    }

    async fn destroy_orphan(&self, record: Record) -> Result<()> {
        tracing::warn!(sandbox = %record.name, "ending an instance of an earlier state directory");
        // It may have no route, and this machine no `nft`.
        if let Err(e) = self.networks.disconnect(&record).await {
            tracing::debug!(sandbox = %record.name, error = %e, "cannot remove a route");
        }
        let this = self.clone();
        blocking(move || {
            this.kill_processes(&record)?;
            Stage(&record.stage).remove()?;
            IdRange::release(&this.records.dir(&record.name));
            hub::remove_spokes(&record.netns)?;
            netns::remove(&record.netns)
        })
        .await
    }

    /// Kills every process in the cgroup, and removes the cgroup.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(crate) fn kill_processes(&self, record: &Record) -> Result<()> {
        let pids = self
            .cgroups
            .list_processes(&record.cgroup)
            .unwrap_or_default();
        self.cgroups.kill_and_remove(&record.cgroup)?;
        wait_until_ended(&pids);
        Ok(())
    }

    fn remove_resources(&self, record: &Record) -> Result<()> {
        // An interrupted start may have created the cgroup again.
        self.cgroups.kill_and_remove(&record.cgroup)?;
        Stage(&record.stage).remove()?;
        if !record.is_vm && !record.is_group {
            unmount_all(&record.layers.merged)?;
            let _ = fs::remove_dir(&record.layers.merged);
        }
        if record.is_group {
            hub::remove_spokes(&record.netns)?;
        }
        if record.member.is_none() {
            netns::remove(&record.netns)?;
        }
        // Remove the parent cgroup with the last sandbox, unless another one is being created.
        if let (Ok(_alone), Some((parent, _))) = (
            self.creating_cgroups.try_write(),
            record.cgroup.rsplit_once('/'),
        ) {
            self.cgroups.remove_if_empty(parent);
        }
        Ok(())
    }
}

/// Awaits `destroy` if a start has failed, unless the failure is that the sandbox already existed.
pub(crate) async fn clean_up_failure<T>(
    name: &SandboxName,
    result: Result<T>,
    destroy: impl Future<Output = Result<()>>,
) -> Result<T> {
    if matches!(&result, Err(e) if !matches!(e, SandboxError::Exists(_)))
        && let Err(e) = destroy.await
    {
        tracing::warn!(sandbox = %name, error = %e, "cannot remove a sandbox that failed to start");
    }
    result
}

/// Waits for killed processes, which leave their cgroup a moment before they end.
fn wait_until_ended(pids: &[i32]) {
    let until = Instant::now() + EXIT_TIME;
    while !pids.iter().all(|pid| has_ended(*pid)) && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(2));
    }
}
