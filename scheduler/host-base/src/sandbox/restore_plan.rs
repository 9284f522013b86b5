//! Decides which parts of a checkpoint this host restores, before anything changes. Restores, forks
//! and moves call [`HostContext::plan_restore`].

use tidepool_proto::manifest::Manifest;
use tidepool_proto::{ErrorKind, needs};
use tidepool_runtime::{Key, SandboxSpec};

use crate::backend::offer_files_only;
use crate::context::HostContext;
use crate::error::{HostError, Result};
use crate::sandbox::limits::{raise_limits, set_cpu_limit};
use crate::sandbox::record::SandboxRecord;
use crate::store::checkpoint_notes::CheckpointNotes;
use crate::store::records::is_unsealed;

/// Why the processes of release 1415aa3 stay behind: `docs/design/45-user-namespaces.md`.
const NO_USER_NAMESPACE: &str =
    "a release without user namespaces started them, and they cannot move into one";

/// A checkpoint as it is going to be restored.
pub struct RestorePlan {
    /// The stored manifest, without processes that stay behind.
    pub manifest: Manifest,
    /// Its notes. `lacks_processes` also tells of those that stay behind.
    pub notes: CheckpointNotes,
}

impl HostContext {
    /// Refuses a sandbox that needs a feature which this host lacks.
    pub fn check_needs(&self, names: &[String]) -> Result<()> {
        let (host, features) = (self.config.choose_host_name(), self.list_features());
        needs::check_names(names).map_err(HostError::invalid)?;
        needs::check_needs(names, &host, &features).map_err(HostError::invalid)
    }

    /// Plans the restore of a checkpoint of the sandbox with `record`, under the limits of that.
    ///
    /// # Errors
    /// Unavailable if its processes cannot run on this host. Invalid if the sandbox cannot.
    pub fn plan_restore(
        &self,
        record: &SandboxRecord,
        mut manifest: Manifest,
        files_only: bool,
    ) -> Result<RestorePlan> {
        self.check_needs(&record.needs)?;
        let mut notes = self.store.open_notes(&manifest)?;
        let is_old = is_unsealed(&manifest.spec);
        if (is_old || files_only) && manifest.processes.take().is_some() {
            let asked = "only the files were restored";
            notes.lacks_processes = Some(if is_old { NO_USER_NAMESPACE } else { asked }.into());
        }
        if let Some(why) = notes
            .lacks_processes
            .as_mut()
            .filter(|_| !notes.beside_tree.is_empty())
        {
            *why += &format!(
                "; the files in {} are lost too",
                notes.beside_tree.join(" and ")
            );
        }
        if is_old {
            // A store node could have written that specification, but not the record's.
            manifest.spec = self.store.seal_spec(&record.spec, &notes);
        }
        let mut spec = self.store.open_spec(&manifest)?;
        if raise_limits(&mut spec, &record.spec) {
            let stored_notes = self.store.open_notes(&manifest)?;
            manifest.spec = self.store.seal_spec(&spec, &stored_notes);
        }
        if let Some(processes) = &manifest.processes {
            let backend = self.backends.choose(&record.spec)?;
            refuse_misfits(&backend.list_misfits(&processes.compat, &notes))?;
        }
        Ok(RestorePlan { manifest, notes })
    }

    /// Builds the specification of an instance with a fresh init. Limits that the record lacks get
    /// this host's defaults.
    pub(crate) fn build_fresh_spec(&self, record: &SandboxRecord) -> SandboxSpec {
        // No restored process needs an older init, so use that of this build.
        let spec = SandboxSpec {
            init: Some(self.backends.resources.init_digest().to_owned()),
            ..record.spec.clone()
        };
        self.limits.complete(spec, 0)
    }

    /// Builds the specification of an instance with the processes of a checkpoint.
    pub(crate) fn build_restored_spec(
        &self,
        record: &SandboxRecord,
        manifest: &Manifest,
    ) -> Result<SandboxSpec> {
        let mut spec = self.store.open_spec(manifest)?;
        // A fork may have another limit and other rules than the checkpoint that it began with.
        spec.filtered = record.spec.filtered;
        set_cpu_limit(&mut spec, record.spec.cpu_millis);
        Ok(self.limits.complete(spec, 0))
    }

    pub(crate) fn derive_init_key(&self, nonce: &[u8; 32]) -> Key {
        self.store
            .key
            .derive("tidepool v1 init of a sandbox", nonce)
    }
}

fn refuse_misfits(misfits: &[String]) -> Result<()> {
    if misfits.is_empty() {
        return Ok(());
    }
    let text = format!(
        "this host cannot restore the checkpoint's processes: {}",
        misfits.join("; ")
    );
    let misfit = HostError::new(ErrorKind::Unavailable, text);
    Err(offer_files_only(misfit.about_processes()))
}
