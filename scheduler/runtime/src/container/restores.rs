//! The methods of [`Containers`] that create a sandbox from process images.

use super::containers::{Containers, Created, find_created};
use super::restore_limits::{narrow_limits, restrict_cgroups, widen_limits};
use crate::checkpoint::{self, DirectRestore, LargeMemory, PageServerState};
use crate::config::{Layers, SandboxName, SandboxSpec};
use crate::container::oci_config::UserNamespace;
use crate::error::{Context, Result, SandboxError, blocking};
use crate::own_size::show_size;
use crate::resources::destroy::clean_up_failure;
use crate::root::identity;
use crate::signs_of_life::is_killed;
use std::path::Path;
use std::time::Duration;

/// The ways in which restored processes may differ from the dumped ones.
pub struct RestoreWarnings {
    /// The open files whose numbers the restore could not keep.
    pub lost_identities: Option<String>,
    /// The programs that may go wrong, with the reasons.
    pub programs_at_risk: Option<String>,
    /// The restored programs that may draw the random numbers of another instance.
    pub random_risk: Option<String>,
    /// The restored programs that depend on the start times of processes.
    pub start_time_users: Option<String>,
    /// The time from the dump until the first of its threads runs by itself; zero if unknown.
    pub next_wake: Duration,
}

impl Containers {
    /// Creates a sandbox from process images and the layers that belong to them. It runs at once.
    ///
    /// Its name may differ from the original's. Its init must be installed: see
    /// [`crate::Inits::install_from`]. On failure nothing is left behind.
    pub async fn restore(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: &Layers,
        images: &Path,
    ) -> Result<Created> {
        let created = self
            .restore_frozen(name, spec, layers, images, None)
            .await?;
        let resumed = self.resume(name).await.map(|()| created);
        clean_up_failure(name, resumed, self.destroy(name)).await
    }

    /// As [`Self::restore`], but no process runs before [`Self::resume`]. The images may lack
    /// `memory`.
    #[tracing::instrument(name = "restore", level = "debug", skip_all)]
    pub async fn restore_frozen(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: &Layers,
        images: &Path,
        memory: Option<LargeMemory>,
    ) -> Result<Created> {
        self.require_criu()?;
        if !images.is_dir() {
            return Err(SandboxError::Invalid(format!(
                "no process images at {}",
                images.display()
            )));
        }
        spec.validate()?;
        let restore = async {
            let widened = widen_limits(spec);
            let record = self.resources.claim(name, &widened, Some(layers)).await?;
            let target = self.criu_target(record, images);
            let (this, own, limits) = (self.clone(), target.clone(), widened.clone());
            let start_criu = blocking(move || {
                restrict_cgroups(&this.resources, &this.device_rules, &own.record, &limits)?;
                DirectRestore::prepare(&own)
            });
            let mount =
                self.complete_resources(&target.record, &widened, UserNamespace::Criu, None);
            // Neither is cancelled: its blocking work would outlive the clean-up.
            let (direct, mounted) = tokio::join!(start_criu, mount);
            let direct = mounted.and(direct)?;
            if let Err(e) = identity::renew_random_numbers() {
                tracing::warn!(
                    error = %e,
                    "restored processes may draw the random numbers of another copy"
                );
            }
            let init_pid = checkpoint::restore_processes(&target, direct, memory).await?;
            let (this, spec) = (self.clone(), spec.clone());
            blocking(move || {
                let pids = this
                    .resources
                    .cgroups
                    .list_processes(&target.record.cgroup)?;
                checkpoint::note_next_wake(&target.images, &target.bundle);
                checkpoint::note_risks(&pids, &target.images, &target.bundle)
                    .context(|| "cannot note the programs at risk".into())?;
                show_size(
                    &this.resources.cgroups,
                    &target.record,
                    &spec,
                    Some(init_pid),
                )?;
                narrow_limits(&this.resources, &target.record, &spec)
            })
            .await?;
            find_created(init_pid)
        };
        let restored = restore.await;
        clean_up_failure(name, restored, self.destroy(name)).await
    }

    /// Reads the warnings of the restore that created this sandbox.
    pub fn read_restore_warnings(&self, name: &SandboxName) -> RestoreWarnings {
        let bundle = self.resources.records.dir(name);
        RestoreWarnings {
            lost_identities: checkpoint::read_identity_warning(&bundle),
            programs_at_risk: checkpoint::read_risks(&bundle),
            random_risk: checkpoint::read_random_risk(&bundle),
            start_time_users: checkpoint::read_start_time_users(&bundle),
            next_wake: checkpoint::read_next_wake(&bundle),
        }
    }

    /// Returns whether a sandbox depends on a page server. One that is absent does not.
    pub fn read_page_server_state(&self, name: &SandboxName) -> Result<PageServerState> {
        checkpoint::read_page_server_state(&self.resources.records.dir(name))
    }

    /// Gives a frozen container's page server a new [`crate::LazyRestore::fill_after`], counted
    /// from now.
    pub async fn fill_memory_after(&self, name: &SandboxName, time: Duration) -> Result<()> {
        if self.read_page_server_state(name)? == PageServerState::Unneeded {
            return Ok(());
        }
        let target = self.criu_target(self.resources.records.get(name)?, Path::new(""));
        blocking(move || checkpoint::fill_after(&target, time)).await
    }

    /// Lists the sorted host pids of a container's living processes. Fails unless they are frozen.
    pub fn list_frozen_processes(&self, name: &SandboxName) -> Result<Vec<i32>> {
        let cgroup = self.resources.records.get(name)?.cgroup;
        let mut pids = self.resources.cgroups.list_processes(&cgroup)?;
        pids.retain(|pid| !is_killed(pid.unsigned_abs()));
        if pids.is_empty() || !self.resources.cgroups.is_frozen(&cgroup)? {
            return Err(SandboxError::Invalid(format!(
                "{name} has no frozen processes"
            )));
        }
        pids.sort_unstable();
        Ok(pids)
    }
}
