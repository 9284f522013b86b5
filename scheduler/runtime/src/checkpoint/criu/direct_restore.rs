//! Has CRIU create a container without the OCI runtime, for `restore`.
//!
//! The host then does the runtime's part: it prepares the external mounts and fills the cgroups.

use super::external_mounts::ContainerMounts;
use super::rpc::{
    CriuOptions, CriuWorker, Notification, Operation, Watch, WorkerKind, encode_path,
};
use super::target::CriuTarget;
use crate::error::{Context, Result, SandboxError};
use crate::resources::cgroup_move::ExpectedMove;
use crate::root::stage::Stage;
use crate::root::user_namespace::run_as_root_inside;
use crate::shortcuts::Shortcut;
use std::fs::File;
use std::path::Path;

/// A CRIU that waits for its restore.
pub(crate) struct DirectRestore {
    worker: CriuWorker,
    expected_move: Option<ExpectedMove>,
    /// It understands the lists of `tmpfs_lists`.
    pub(crate) takes_lists: bool,
}

impl DirectRestore {
    pub(crate) fn prepare(target: &CriuTarget) -> Result<Self> {
        let (record, bundle) = (&target.record, &target.bundle);
        let expected_move = ExpectedMove::announce(&target.cgroups, &record.cgroup);
        let worker = target
            .criu
            .start_worker(record, bundle, WorkerKind::Restore)?;
        let takes_lists = target.shortcuts.is_on(Shortcut::TmpfsArchives) && worker.has_plugin();
        Ok(Self {
            worker,
            expected_move,
            takes_lists,
        })
    }

    /// Restores into the cgroups, which must exist. Returns the pid of init. The processes are
    /// frozen before they run. `write_pages` is called when they have their areas.
    pub(crate) fn run(
        mut self,
        target: &CriuTarget,
        images: &Path,
        work: &Path,
        write_pages: impl FnOnce() -> Result<()>,
    ) -> Result<i32> {
        let (record, cgroups) = (&target.record, &target.cgroups);
        let open =
            |dir: &Path| File::open(dir).context(|| format!("cannot open {}", dir.display()));
        let (images, work) = (open(images)?, open(work)?);
        let root = Stage(&record.stage).root();
        let mounts = ContainerMounts::read(&target.bundle)?;
        let options = CriuOptions {
            root: Some(encode_path(&root)),
            ext_mnt: run_as_root_inside(record.ids, || mounts.prepare_sources(&root))?,
            evasive_devices: Some(true),
            ..CriuOptions::new(&images, &work, "restore.log")
        };
        let watch = Watch {
            time_limit: record.criu_timeout,
            is_hopeless: &|| false,
        };
        let mut init = None;
        let mut write_pages = Some(write_pages);
        let mut follow = |stage: &Notification| match stage.script() {
            // Init has neither children nor memory yet. CRIU itself stays outside.
            "setup-namespaces" => {
                init = Some(stage.pid());
                drop(self.expected_move.take());
                cgroups.add_process(&record.cgroup, stage.pid())
            }
            // The last stage at which CRIU kills the processes if the daemon has died.
            "post-restore" => write_pages.take().map_or(Ok(()), |write| write()),
            "pre-resume" if write_pages.is_some() => Err(SandboxError::Restore {
                reason: "CRIU did not announce the restored memory".into(),
                log: String::new(),
            }),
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
