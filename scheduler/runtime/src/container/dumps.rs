//! The methods of [`Containers`] that dump the processes of a sandbox.

use tidepool_basics::tasks;

use super::containers::Containers;
use crate::checkpoint::{self, DumpedPages, ImageEstimate, Reuse};
use crate::config::SandboxName;
use crate::error::{Context, Result, SandboxError, blocking};
use crate::inits;
use crate::processes::{HeldFile, Hold};
use crate::root::stage::Stage;
use crate::shortcuts::Shortcut;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;

/// Room for init among process images, also for another version's.
const INIT_BYTES: u64 = 2 * crate::INIT_BINARY.len() as u64;
/// How long a CRIU worker waits for the next dump of its sandbox.
const WORKER_WAIT_TIME: Duration = Duration::from_secs(60);
/// How long a dump waits for a write into the input of a job.
const INPUT_WAIT_TIME: Duration = Duration::from_secs(10);

/// Process images that lack only what can be added after the thaw.
#[derive(Debug)]
pub struct Dump {
    pub pages: DumpedPages,
    images: PathBuf,
    init: File,
}

impl Dump {
    /// Adds the sandbox's init program to the images. Blocks.
    pub fn add_init(&self) -> Result<()> {
        inits::add_to_images(&self.init, &self.images)
    }

    /// As [`Self::add_init`], but leaves the file empty. Returns its name and the program.
    pub fn add_empty_init(&self) -> Result<(&'static str, &File)> {
        let name = inits::add_empty_to_images(&self.init, &self.images)?;
        Ok((name, &self.init))
    }
}

impl Containers {
    /// Writes images of all processes into `images`, which must be empty or absent.
    ///
    /// Afterwards the sandbox is running or paused as before, even after a [`SandboxError::Dump`].
    /// A failed or retried dump lets its processes run for a moment.
    pub async fn checkpoint(&self, name: &SandboxName, images: &Path) -> Result<()> {
        let dump = self.dump(name, images, Reuse::Nothing).await?;
        blocking(move || dump.add_init()).await
    }

    /// As [`Self::checkpoint`], but does only the work that needs a frozen sandbox, and leaves
    /// out the pages that `reuse` allows.
    pub async fn dump(&self, name: &SandboxName, images: &Path, reuse: Reuse) -> Result<Dump> {
        self.require_criu()?;
        let record = match self.resources.load_running(name) {
            Ok(r)
                if !self.resources.cgroups.is_empty(&r.cgroup) && !self.runc.awaits_start(name) =>
            {
                r
            }
            Ok(_) => return Err(SandboxError::NotRunning(name.to_string())),
            Err(e) => return Err(e),
        };
        let was_frozen = self.resources.cgroups.is_frozen(&record.cgroup)?;
        fs::create_dir_all(images).context(|| format!("cannot create {}", images.display()))?;
        let init = Stage(&record.stage).init();
        let init = File::open(&init).context(|| format!("cannot open {}", init.display()))?;
        // A write may hang with the disk of its reader. CRIU then fails at its own time limit.
        let _inputs = timeout(INPUT_WAIT_TIME, self.input_turns.lock(name.as_str())).await;
        // Processes and their files must not change between the first look at them and the dump.
        if !was_frozen {
            self.set_frozen(name, true).await?;
        }
        let dumped = checkpoint::dump_processes(&self.criu_target(record, images), reuse).await;
        self.set_frozen(name, was_frozen).await?;
        Ok(Dump {
            pages: dumped?,
            images: images.to_owned(),
            init,
        })
    }

    /// Keeps the next dump from referring to the packs that the restore has written into processes.
    pub fn forget_written_pages(&self, name: &SandboxName) {
        self.memory.forget_written_pages(name);
    }

    /// Makes sure that a CRIU worker waits for a sandbox, so that its start is no part of a freeze.
    /// A dump that finds none starts its own, and reports the errors.
    pub async fn prepare_dump(&self, name: &SandboxName) {
        if !self.resources.shortcuts().is_on(Shortcut::WaitingCriu) {
            return;
        }
        let (this, own_name) = (self.clone(), name.clone());
        let start = blocking(move || {
            let (record, bundle) = (
                this.resources.load_running(&own_name)?,
                this.resources.records.dir(&own_name),
            );
            this.waiting_workers.start(&this.criu, &record, &bundle)
        });
        match start.await {
            Ok(None) => {}
            Ok(pid) => {
                let (workers, name) = (self.waiting_workers.clone(), name.clone());
                tasks::spawn(async move {
                    tokio::time::sleep(WORKER_WAIT_TIME).await;
                    tasks::spawn_blocking(move || workers.end(&name, pid));
                });
            }
            Err(error) => tracing::debug!(sandbox = %name, %error, "cannot start CRIU ahead"),
        }
    }

    /// Describes the system calls that were cut short since the last call, if there are any.
    pub fn take_cut_calls(&self, name: &SandboxName) -> Option<String> {
        let calls =
            checkpoint::take_cut_calls(|| Some(self.resources.records.get(name).ok()?.cgroup));
        (!calls.is_empty()).then(|| Vec::from_iter(calls).join("; "))
    }

    /// Lists the files that processes watched at the last dump. Blocks.
    pub fn list_watched_files(&self, name: &SandboxName) -> std::io::Result<Vec<HeldFile>> {
        let paths = checkpoint::list_watched_paths(&self.resources.records.dir(name))?;
        let describe = |path| HeldFile {
            path,
            deleted: false,
            has_other_name: false,
            hold: Hold::Watched,
        };
        Ok(paths.into_iter().map(describe).collect())
    }

    /// Estimates the size of the images that a checkpoint would write now. Tends to be high.
    ///
    /// Only `counts_held` makes it read all descriptors and mappings, which takes most of its time.
    pub async fn estimate_images(
        &self,
        name: &SandboxName,
        counts_held: bool,
    ) -> Result<ImageEstimate> {
        let (this, name) = (self.clone(), name.clone());
        blocking(move || {
            let (cgroups, record) = (&this.resources.cgroups, this.resources.load_running(&name)?);
            let mut estimate = checkpoint::estimate_images(cgroups, &record.cgroup, counts_held)?;
            estimate.bytes += INIT_BYTES;
            Ok(estimate)
        })
        .await
    }

    pub(super) fn prove_dump_shortcuts(&self) {
        let tried = self.require_criu();
        let tried = tried.and_then(|()| self.criu.try_worker(&self.resources.config.run_dir));
        let tried = tried.map_err(|e| e.to_string());
        let shortcuts = self.resources.shortcuts();
        shortcuts.prove(Shortcut::WaitingCriu, || tried.clone().map(drop));
        shortcuts.prove(Shortcut::TmpfsArchives, || tried.clone().map(drop));
        shortcuts.prove(Shortcut::WriteTracking, || {
            checkpoint::try_write_tracking()?;
            let no_plugin = || "CRIU does not preload Tidepool's plugin".to_owned();
            tried?.then_some(()).ok_or_else(no_plugin)
        });
    }
}
