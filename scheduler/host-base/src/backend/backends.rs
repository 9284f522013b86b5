//! All back ends of a host, and the resources that their instances share.
//!
//! Instances outlive the daemon, so [`Backends`] finds them by name. It asks every back end about a
//! name, because a damaged instance may not tell which back end made it.

use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::api::{HostStatus, Isolation, ShortcutStatus};
use tidepool_runtime::{CpuWait, ProcessorShares, Resources, SandboxName, SandboxSpec};

use crate::backend::{Backend, EndCauses};
use crate::error::{HostError, Result};

/// How often the CPUs are shared anew.
const SHARE_INTERVAL: Duration = Duration::from_millis(250);

pub struct Backends {
    pub resources: Arc<Resources>,
    containers: Box<dyn Backend>,
    /// Or the reason why this host runs no microVMs.
    vms: Result<Box<dyn Backend>, String>,
}

impl Backends {
    pub fn new(
        resources: Resources,
        containers: Box<dyn Backend>,
        vms: Result<Box<dyn Backend>, String>,
    ) -> Self {
        Self {
            resources: Arc::new(resources),
            containers,
            vms,
        }
    }

    pub fn choose(&self, spec: &SandboxSpec) -> Result<&dyn Backend> {
        self.find(spec.isolation)
    }

    pub fn find(&self, isolation: Isolation) -> Result<&dyn Backend> {
        match isolation {
            Isolation::Container => Ok(&*self.containers),
            Isolation::Vm => self
                .vms
                .as_deref()
                .map_err(|why| HostError::invalid(format!("this host runs no microVMs: {why}"))),
        }
    }

    fn list(&self) -> Vec<&dyn Backend> {
        let vms = self.vms.as_deref().ok();
        Vec::from_iter([&*self.containers].into_iter().chain(vms))
    }

    /// Lists the features that the back ends give this host.
    pub(crate) fn list_features(&self) -> Vec<String> {
        let features = self.list().into_iter().filter_map(Backend::feature);
        features.map(String::from).collect()
    }

    pub fn complete_status(&self, status: &mut HostStatus) {
        let shortcuts = self.resources.shortcuts().list().into_iter();
        let shortcuts = shortcuts.map(|(shortcut, trial)| ShortcutStatus {
            name: shortcut.to_string(),
            on: trial.is_ok(),
            reason: trial.err(),
        });
        status.shortcuts.extend(shortcuts);
        status.microvms = self.vms.as_ref().err().map(|why| format!("none: {why}"));
        for backend in self.list() {
            backend.complete_status(status);
        }
    }

    /// Runs the trial start of each back end that has one.
    pub(crate) async fn try_starts(&self) -> Result<()> {
        for backend in self.list() {
            backend.try_start().await?;
        }
        Ok(())
    }

    /// Lists all instances on this host, including dead and damaged ones.
    pub fn list_instances(&self) -> Result<Vec<SandboxName>> {
        Ok(self.resources.list_claims()?)
    }

    /// Ends the processes of an instance, and leaves the rest to [`Self::destroy`].
    pub async fn kill(&self, name: &SandboxName) -> Result<()> {
        for backend in self.list() {
            backend.release(name).await;
        }
        self.resources.kill(name).await?;
        for backend in self.list() {
            backend.forget(name).await?;
        }
        Ok(())
    }

    /// Removes everything of an instance but its directory. Succeeds also if it is absent.
    pub async fn destroy(&self, name: &SandboxName) -> Result<()> {
        self.kill(name).await?;
        Ok(self.resources.destroy(name).await?)
    }

    /// Ends the instances of an earlier state directory at the same path.
    pub async fn destroy_orphans(&self) -> Result<()> {
        Ok(self.resources.destroy_orphans().await?)
    }

    /// Counts the processes of an instance, even a dead one, that were killed for lack of memory.
    pub(crate) fn count_oom_kills(&self, name: &SandboxName) -> u64 {
        self.resources.count_oom_kills(name).unwrap_or_default() + self.count_inner_oom_kills(name)
    }

    /// Counts how often an instance has reached its own memory limit. `None` if that is unknown.
    pub(crate) fn count_limit_hits(&self, name: &SandboxName) -> Option<u64> {
        Some(self.resources.count_limit_hits(name)? + self.count_inner_oom_kills(name))
    }

    fn count_inner_oom_kills(&self, name: &SandboxName) -> u64 {
        let all = self.list().into_iter();
        all.map(|backend| backend.count_inner_oom_kills(name)).sum()
    }

    pub fn explain_end(&self, name: &SandboxName) -> EndCauses {
        let all = self.list().into_iter();
        all.map(|backend| backend.explain_end(name))
            .find(|causes| causes.failed_disk.is_some() || causes.lost_memory.is_some())
            .unwrap_or_default()
    }

    pub async fn upgrade_state(&self) -> Result<()> {
        for backend in self.list() {
            backend.upgrade_state().await?;
        }
        Ok(())
    }

    /// Starts the background work, once the instances are adopted.
    pub fn start_maintenance(&self) {
        for backend in self.list() {
            backend.start_maintenance();
        }
    }

    /// Shares the CPUs among all instances from now on, and reports their waits.
    pub fn start_sharing_cpus(
        &self,
        max_wait_percent: u8,
        report: impl Fn(SandboxName, CpuWait) + Send + 'static,
    ) {
        // An update blocks, so it has a thread. Threads outlive the tasks, so this one ends itself.
        let owner = Arc::downgrade(&self.resources);
        let mut shares = ProcessorShares::new(Resources::clone(&self.resources), max_wait_percent);
        std::thread::spawn(move || {
            while owner.strong_count() > 0 {
                if let Err(e) = shares.update() {
                    tracing::debug!(error = %e, "cannot share the processors");
                }
                for (name, wait) in shares.take_waits() {
                    report(name, wait);
                }
                std::thread::sleep(SHARE_INTERVAL);
            }
        });
    }

    /// See [`Backend::watch_full_disks`].
    pub(crate) fn watch_full_disks(&self, is_wanted: bool) {
        for backend in self.list() {
            backend.watch_full_disks(is_wanted);
        }
    }

    /// Cleans up at the daemon's end. Instances run on.
    pub async fn close(&self) {
        for backend in self.list() {
            backend.close().await;
        }
        self.resources.close();
    }
}
