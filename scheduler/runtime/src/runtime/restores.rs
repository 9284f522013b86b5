//! The methods of [`Runtime`] that create a sandbox from process images.

use super::restore_limits::widen_limits;
use super::{Created, Runtime, find_created};
use crate::checkpoint::{self, DirectRestore, LazyRestore, PageServerState};
use crate::config::{Layers, SandboxName, SandboxSpec, TotalLimits};
use crate::container::identity;
use crate::container::oci_config::{DEFAULT_PIDS, UserNamespace};
use crate::container::runc::ContainerState;
use crate::error::{Context, Result, SandboxError, blocking};
use crate::processes::has_ended;
use crate::record::Record;
use crate::shortcuts::Shortcut;
use std::path::Path;

/// Both versions of cgroups take this for no limit.
const ALL_MEMORY: u64 = i64::MAX as u64;

impl Runtime {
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
        let resumed = self.resume(name).await;
        self.clean_up_failure(name, resumed.map(|()| created)).await
    }

    /// As [`Self::restore`], but no process runs before [`Self::resume`]. The images may lack the
    /// memory in `lazy`.
    #[tracing::instrument(name = "restore", level = "debug", skip_all)]
    pub async fn restore_frozen(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: &Layers,
        images: &Path,
        lazy: Option<LazyRestore>,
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
            let record = self.claim_resources(name, &widened, layers).await?;
            let target = self.criu_target(record, images);
            let (this, own, limits) = (self.clone(), target.clone(), widened.clone());
            let start_criu = blocking(move || {
                this.restrict_cgroups(&own.record, &limits)?;
                DirectRestore::prepare(&own)
            });
            let mount = self.complete_resources(&target.record, &widened, UserNamespace::Criu);
            // Neither is cancelled: its blocking work would outlive the clean-up.
            let (direct, mounted) = tokio::join!(start_criu, mount);
            let direct = mounted.and(direct)?;
            if let Err(e) = identity::renew_random_numbers() {
                tracing::warn!(
                    error = %e,
                    "restored processes may draw the random numbers of another copy"
                );
            }
            let init_pid = checkpoint::restore_processes(&target, direct, lazy).await?;
            let (this, spec) = (self.clone(), spec.clone());
            blocking(move || {
                let pids = this.cgroups.list_processes(&target.record.cgroup)?;
                checkpoint::note_risks(&pids, &target.images, &target.bundle)
                    .context(|| "cannot note the programs at risk".into())?;
                this.narrow_limits(&target.record, &spec)
            })
            .await?;
            find_created(init_pid)
        };
        let restored = restore.await;
        self.clean_up_failure(name, restored).await
    }

    /// Names the open files whose numbers the restore of this sandbox could not keep.
    pub fn describe_lost_identities(&self, name: &SandboxName) -> Option<String> {
        checkpoint::read_identity_warning(&self.records.dir(name))
    }

    /// Names the restored programs that may go wrong, with the reasons.
    pub fn describe_programs_at_risk(&self, name: &SandboxName) -> Option<String> {
        checkpoint::read_risks(&self.records.dir(name))
    }

    /// Returns whether a sandbox depends on a page server. One that is absent does not.
    pub fn read_page_server_state(&self, name: &SandboxName) -> Result<PageServerState> {
        checkpoint::read_page_server_state(&self.records.dir(name))
    }

    /// Restricts the cgroups for a restore, as the OCI runtime does for a new container.
    fn restrict_cgroups(&self, record: &Record, spec: &SandboxSpec) -> Result<()> {
        let attached = self.device_rules.apply(&self.cgroups, &record.cgroup);
        attached.context(|| "cannot restrict the devices of the sandbox".into())?;
        let limits = TotalLimits {
            memory_bytes: spec.memory_bytes.unwrap_or(ALL_MEMORY),
            pids: spec.pids.unwrap_or(DEFAULT_PIDS),
        };
        self.cgroups.set_limits(&record.cgroup, limits)
    }

    /// Returns nothing for a container that has no running init, whoever has created it.
    pub(super) async fn find_container(&self, record: &Record) -> Result<Option<ContainerState>> {
        let Some(init_pid) = self.runc.read_foreign_init(&self.records.dir(&record.name)) else {
            return self.runc.query_state(&record.name).await;
        };
        // Another process may have its pid by now, but not in this cgroup.
        let pids = self.cgroups.list_processes(&record.cgroup);
        let runs = pids.is_ok_and(|pids| pids.contains(&init_pid)) && !has_ended(init_pid);
        let status = "running".into();
        Ok(runs.then_some(ContainerState { status, init_pid }))
    }

    pub(super) fn prove_restore_shortcuts(&self) {
        let has_criu = || self.require_criu().map_err(|e| e.to_string());
        let shortcuts = self.shortcuts();
        shortcuts.prove(Shortcut::DirectRestore, has_criu);
        shortcuts.prove(Shortcut::LazyMemory, checkpoint::try_lazy_memory);
    }
}
