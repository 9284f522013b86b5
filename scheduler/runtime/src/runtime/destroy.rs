//! The methods of [`Runtime`] that kill and remove a sandbox, even a partly created one.

use super::Runtime;
use crate::config::{Network, SandboxName};
use crate::container::stage::Stage;
use crate::error::{Result, SandboxError, blocking};
use crate::id_range::IdRange;
use crate::mount_table::unmount_all;
use crate::network::netns;
use crate::processes::has_ended;
use crate::record::Record;
use std::fs;
use std::time::{Duration, Instant};

/// Time to wait for killed processes to end.
const EXIT_TIME: Duration = Duration::from_secs(2);

impl Runtime {
    /// Kills all processes of a sandbox. [`Self::destroy`] removes the rest, which takes longer.
    /// Succeeds if the sandbox is absent.
    pub async fn kill(&self, name: &SandboxName) -> Result<()> {
        let record = match self.records.get(name) {
            Err(SandboxError::NotFound(_)) => return Ok(()),
            record => record?,
        };
        let this = self.clone();
        blocking(move || this.kill_processes(&record)).await
    }

    /// Kills a sandbox and removes everything of it except its layers. Succeeds if it is absent.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn destroy(&self, name: &SandboxName) -> Result<()> {
        let record = match self.records.get(name) {
            Ok(record) => Some(record),
            Err(SandboxError::NotFound(_)) => None,
            Err(e) => {
                tracing::warn!(
                    sandbox = %name, error = %e,
                    "cannot read the sandbox's record, removing only its processes and directories"
                );
                let (this, named) = (self.clone(), Record::of_name(&self.config, name));
                blocking(move || this.kill_processes(&named)).await?;
                None
            }
        };
        if let Some(record) = record.clone() {
            let this = self.clone();
            blocking(move || this.kill_processes(&record)).await?;
        }
        self.runc.forget(name)?;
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
            netns::remove(&record.netns)
        })
        .await
    }

    /// Kills every process in the cgroup, and removes the cgroup.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(super) fn kill_processes(&self, record: &Record) -> Result<()> {
        let pids = self
            .cgroups
            .list_processes(&record.cgroup)
            .unwrap_or_default();
        self.cgroups.kill_and_remove(&record.cgroup)?;
        self.waiting_workers.end(&record.name, None);
        self.memory.forget(&record.name);
        crate::checkpoint::take_cut_calls(|| Some(record.cgroup.clone()));
        wait_until_ended(&pids);
        Ok(())
    }

    fn remove_resources(&self, record: &Record) -> Result<()> {
        // An interrupted runc may have created the cgroup again.
        self.cgroups.kill_and_remove(&record.cgroup)?;
        Stage(&record.stage).remove()?;
        if !record.is_vm {
            unmount_all(&record.layers.merged)?;
            let _ = fs::remove_dir(&record.layers.merged);
        }
        netns::remove(&record.netns)?;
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

/// Waits for killed processes, which leave their cgroup a moment before they end.
fn wait_until_ended(pids: &[i32]) {
    let until = Instant::now() + EXIT_TIME;
    while !pids.iter().all(|pid| has_ended(*pid)) && Instant::now() < until {
        std::thread::sleep(Duration::from_millis(2));
    }
}
