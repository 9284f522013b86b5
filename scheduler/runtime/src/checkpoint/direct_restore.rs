//! Has CRIU create a container without the OCI runtime, for `restore`.
//!
//! The host then does the runtime's part: it names the external mounts and fills the cgroups.

use super::criu::CriuTarget;
use super::criu_rpc::{
    CriuOptions, CriuWorker, ExternalMount, Notification, Operation, Watch, WorkerKind, encode_path,
};
use super::external_mounts::ContainerMounts;
use super::frozen_sandbox::open_path;
use crate::container::stage::Stage;
use crate::error::{Context, Result, SandboxError};
use std::fs::File;
use std::path::Path;

/// A CRIU that waits for its restore.
pub(super) struct DirectRestore {
    worker: CriuWorker,
    mounts: Vec<ExternalMount>,
}

impl DirectRestore {
    /// Returns nothing if a mount point is missing. The OCI runtime makes those.
    pub(super) fn prepare(target: &CriuTarget) -> Result<Option<Self>> {
        let (record, bundle) = (&target.record, &target.bundle);
        let root = Stage(&record.stage).root();
        let root = open_path(root).context(|| "cannot open the sandbox's root".into())?;
        let Some(mounts) = ContainerMounts::read(bundle)?.list_sources(&root) else {
            return Ok(None);
        };
        let worker = target
            .criu
            .start_worker(record, bundle, WorkerKind::Restore)?;
        Ok(Some(Self { worker, mounts }))
    }

    /// Restores into the cgroups, which must exist. Returns the pid of init. The processes are
    /// frozen before they run.
    pub(super) fn run(mut self, target: &CriuTarget, images: &Path, work: &Path) -> Result<i32> {
        let (record, cgroups) = (&target.record, &target.cgroups);
        let open =
            |dir: &Path| File::open(dir).context(|| format!("cannot open {}", dir.display()));
        let (images, work) = (open(images)?, open(work)?);
        let options = CriuOptions {
            root: Some(encode_path(&Stage(&record.stage).root())),
            ext_mnt: self.mounts,
            evasive_devices: Some(true),
            ..CriuOptions::new(&images, &work, "restore.log")
        };
        let watch = Watch {
            time_limit: record.criu_timeout,
            is_hopeless: &|| false,
        };
        let mut init = None;
        let mut follow = |stage: &Notification| match stage.script() {
            // Init has neither children nor memory yet. CRIU itself stays outside.
            "setup-namespaces" => {
                init = Some(stage.pid());
                cgroups.add_process(&record.cgroup, stage.pid())
            }
            "pre-resume" => cgroups.request_freeze(&record.cgroup, true),
            _ => Ok(()),
        };
        let restored = self
            .worker
            .run(Operation::Restore, options, watch, &mut follow)?;
        let init = init
            .filter(|_| restored == init)
            .ok_or(SandboxError::Restore {
                reason: "CRIU did not announce the restored init".into(),
                log: String::new(),
            })?;
        target.runc.note_foreign_init(&target.bundle, init)?;
        Ok(init)
    }
}
