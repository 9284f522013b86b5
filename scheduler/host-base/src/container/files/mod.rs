//! The files of one sandbox, which all its members share: their disk, their index, and the changes
//! that no checkpoint has yet. `start.rs` opens them, and each capture reads them.

mod early_changes;
mod ignored_changes;
mod large_files;
mod reader;

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::TreeIndex;
use tidepool_fs::capture::LargeFiles;
use tidepool_fs::ext4::InodeStamps;
use tidepool_inspector::FileEffects;
use tidepool_inspector::summary::merge_file_effects;
use tidepool_proto::ChunkName;

use self::early_changes::EarlyChanges;
use self::ignored_changes::IgnoredChanges;
use self::large_files::watch_large_files;
pub(crate) use self::reader::{CapturedFiles, UpperReader, describe_outside_writer};
use crate::backend::Launch;
use crate::container::host::ContainerHost;
use crate::disks::failures::DiskMonitor;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{HostError, Result};
use crate::store::transfer::Upload;

pub(crate) struct SandboxFiles {
    pub(crate) dir: SandboxDir,
    disk: Option<Arc<DiskMonitor>>,
    /// Set from a restore until the first capture.
    early_changes: Option<EarlyChanges>,
    /// The upper as of the last capture. Without it the next capture walks all files.
    pub(crate) index: Option<Arc<TreeIndex>>,
    /// The upper as of the last checkpoint, to tell ignorable changes from others.
    pub(crate) committed_index: Option<Arc<TreeIndex>>,
    /// Set while `index` is ahead of `committed_index`.
    ignored: Option<IgnoredChanges>,
    /// None if the writes of its disk are not watched.
    large_files: Option<Arc<Mutex<LargeFiles>>>,
}

impl SandboxFiles {
    /// Begins to watch the disk of a sandbox. `restored` has its files if nothing has run on them.
    pub(crate) async fn open(
        host: &ContainerHost,
        launch: &Launch<'_>,
        restored: Option<Arc<TreeIndex>>,
    ) -> Result<Self> {
        let mut files = Self {
            dir: launch.dir.clone(),
            disk: host.watched_disks.add(&launch.name, launch.dir)?,
            early_changes: None,
            large_files: None,
            index: restored.clone(),
            committed_index: restored.clone(),
            ignored: None,
        };
        if !files.has_failed() {
            files.large_files = watch_large_files(host, launch.dir.upper(), restored).await;
        }
        Ok(files)
    }

    /// Call this if the members have started after [`Self::open`]: only their start links the images.
    pub(crate) fn watch_images(&self) -> Result<()> {
        (self.disk.as_ref()).map_or(Ok(()), |disk| disk.watch_images(&self.dir.0))
    }

    pub(crate) fn has_failed(&self) -> bool {
        (self.disk.as_ref()).is_some_and(|disk| disk.find_failure().is_some())
    }

    pub(crate) fn has_ignored_changes(&self) -> bool {
        self.ignored.is_some()
    }

    /// Comes after all writes of the host, and before the programs of a new container run.
    pub(crate) async fn reserve_inodes(&self) -> Result<()> {
        let disk = self.dir.disk();
        tasks::spawn_blocking(move || disk.reserve_inodes()).await?
    }

    /// Call this once the inspector reports all further changes of a restored disk.
    pub(crate) fn search_early_changes(&mut self, stamps: Arc<InodeStamps>) {
        self.early_changes = Some(EarlyChanges::search(&self.dir.disk(), stamps));
    }

    /// Completes the first reading after a restore.
    pub(crate) async fn add_early_changes(&mut self, effects: &mut FileEffects) {
        if let Some(early) = self.early_changes.take() {
            *effects = merge_file_effects(&early.finish().await, effects.clone());
        }
    }

    /// Returns the index on which a capture may build: `last`, or that of the checkpoint. Adds the
    /// files that the capture then has to read again to `effects`.
    pub(crate) async fn secure_index(
        &mut self,
        last: Arc<TreeIndex>,
        upload: &Upload,
        effects: &mut FileEffects,
    ) -> Result<Option<Arc<TreeIndex>>> {
        match &self.ignored {
            Some(ignored) if !ignored.pin_chunks(upload).await? => {
                *effects = merge_file_effects(effects, ignored.effects.clone());
                self.ignored = None;
                Ok(self.committed_index.clone())
            }
            _ => Ok(Some(last)),
        }
    }

    /// Checks that the disk works, and needs no chunk that the files `after` a capture give up.
    pub(crate) async fn secure_disk(
        &self,
        host: &ContainerHost,
        after: Option<TreeIndex>,
    ) -> Result<()> {
        let Some(disk) = self.disk.clone() else {
            return Ok(());
        };
        let before = self.committed_index.clone();
        let supplier = host.disks.computed.supplier.clone();
        let secure = move || {
            disk.probe("the sandbox")?;
            match disk.served.as_ref().zip(after) {
                Some((served, after)) => supplier.fetch_dropped(served, before.as_deref(), &after),
                None => Ok(()),
            }
        };
        tasks::spawn_blocking(secure).await?
    }

    /// Returns the failure of the disk in place of an error that it may have caused.
    pub(crate) async fn blame_disk(&self, error: HostError) -> HostError {
        let Some(disk) = self.disk.clone() else {
            return error;
        };
        match tasks::spawn_blocking(move || disk.probe("the sandbox")).await {
            Ok(Err(failure)) => failure.with_source(error),
            _ => error,
        }
    }

    /// Keeps the files of a committed turn. `ignored_chunks` has the chunks of its upload if only
    /// ignorable files changed, so that the checkpoint keeps its old files.
    pub(crate) fn remember(
        &mut self,
        files: CapturedFiles,
        effects: FileEffects,
        ignored_chunks: Option<HashSet<ChunkName>>,
    ) {
        let index = Arc::new(files.captured.index);
        if let Some(large_files) = &self.large_files {
            large_files.lock().accept_capture(&index);
        }
        let earlier = self.ignored.take();
        self.ignored = ignored_chunks.map(|chunks| IgnoredChanges {
            captures: earlier.as_ref().map_or(1, |earlier| earlier.captures + 1),
            effects: match &earlier {
                Some(earlier) => merge_file_effects(&earlier.effects, effects),
                None => effects,
            },
            chunks,
        });
        if self.ignored.is_none() {
            self.committed_index = Some(index.clone());
        }
        // Without an index, the next turn scans the whole upper.
        self.index = (!files.rearm_failed).then_some(index);
    }

    pub(crate) fn forget(&mut self) {
        self.index = None;
        self.committed_index = None;
        self.ignored = None;
    }
}
