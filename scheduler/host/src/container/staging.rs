//! Fetches and verifies a checkpoint in separate directories, before a sandbox starts from it.
//! Restores, forks and moves lead to [`ContainerHost::stage`].

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tidepool_fs::TreeIndex;
use tidepool_fs::restore::{Renumbered, restore_numbered, verify_numbered};
use tidepool_proto::manifest::{Compat, Manifest};
use tidepool_proto::{ErrorKind, SandboxId, TreeId};

use crate::backend::offer_files_only;
use crate::container::host::ContainerHost;
use crate::container::memory::shared_images::StagedImages;
use crate::disks::free_space::Promise;
use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::staged_disks::{DiskSource, StagedDisk, VerifiedFiles};
use crate::error::{Context, HostError, Result};
use crate::progress::Reporter;
use crate::state::state_dir::StagingDir;
use crate::store::history::restore_error;

/// Smaller trees are fetched onto a spare disk sooner than a clone is mounted.
const LEAST_CLONED_BYTES: u64 = 1 << 20;

/// A checkpoint that was fetched and verified.
pub(crate) struct StagedCheckpoint {
    pub(crate) files: StagedFiles,
    pub(crate) images: Option<Arc<StagedImages>>,
    /// The machine that dumped those images.
    pub(crate) dumped_on: Option<Compat>,
    /// Bytes that came from the store.
    pub(crate) fetched: u64,
}

/// The files of a checkpoint, in a directory that becomes that of a sandbox.
pub(crate) struct StagedFiles {
    dir: StagingDir,
    tree: TreeId,
    pub(crate) index: Arc<TreeIndex>,
    /// Why some files have other inode numbers than at the checkpoint.
    pub(crate) lost_numbers: Option<String>,
    /// Kept until the files are in use.
    _space: Promise,
}

impl StagedFiles {
    /// Makes the files those of a sandbox, whose directory is absent.
    pub(crate) fn move_to(&self, dir: &SandboxDir) -> Result<()> {
        std::fs::rename(self.dir.path(), &dir.0)
            .context(format!("moving the restored files to {}", dir.0.display()))
    }
}

fn describe_renumbered(renumbered: &Renumbered) -> Option<String> {
    let cause = match renumbered.count_misses() {
        _ if renumbered.tree_lacks_numbers => "an earlier release saved these files without",
        0 => return None,
        count => &format!("the disk could not give {count} files"),
    };
    Some(format!(
        "{cause} their inode numbers; restart programs that compare them"
    ))
}

fn offer_salvage(mut e: HostError) -> HostError {
    if e.kind == ErrorKind::Corruption {
        e.message += "; `tidepool restore --salvage` brings back the files that remain";
    }
    e
}

async fn clone_disk(from: Arc<StagedDisk>, to: &SandboxDir, limit: u64) -> Result<VerifiedFiles> {
    let disk = to.disk();
    let cloned = tokio::task::spawn_blocking(move || {
        disk.clone_image(&from.image, limit)?;
        let root = std::fs::metadata(disk.root()).context("reading a cloned disk")?;
        Ok(VerifiedFiles {
            index: Arc::new(from.files.index.for_device(root.dev())),
            lost_numbers: from.files.lost_numbers.clone(),
        })
    });
    cloned.await?
}

impl ContainerHost {
    /// Fetches a checkpoint's files and process images, and verifies the files. Reuses the files or
    /// images of an `earlier` staging if they are unchanged.
    pub(crate) async fn stage(
        &self,
        id: SandboxId,
        manifest: &Manifest,
        earlier: Option<StagedCheckpoint>,
        report: &Reporter,
    ) -> Result<StagedCheckpoint> {
        let (files, images) = earlier.map(|old| (old.files, old.images)).unzip();
        // Drop outdated parts first: old and new may not fit at once.
        let files = files.filter(|files| files.tree == manifest.upper);
        let tree = manifest.processes.as_ref().map(|processes| processes.tree);
        let _reused = images.flatten().filter(|images| Some(images.tree) == tree);
        let files = async {
            match files {
                Some(files) => Ok((files, 0)),
                None => self.stage_files(id, manifest, report).await,
            }
        };
        let images = async {
            let Some(processes) = &manifest.processes else {
                return Ok((None, 0));
            };
            let staged = self.stage_images(manifest, processes, report).await;
            let (images, fetched) = staged.map_err(offer_files_only)?;
            Ok::<_, HostError>((Some(images), fetched))
        };
        // Neither is cancelled: its blocking work would outlive its directory.
        let (files, images) = tokio::join!(Box::pin(files), Box::pin(images));
        let ((files, from_files), (images, from_images)) = (files?, images?);
        self.images.local.open(manifest.image, report).await?;
        Ok(StagedCheckpoint {
            files,
            images,
            dumped_on: manifest.processes.as_ref().map(|p| p.compat.clone()),
            fetched: from_files + from_images,
        })
    }

    /// Returns the files of a checkpoint, and how many bytes came from the store.
    #[tracing::instrument(level = "debug", skip_all)]
    async fn stage_files(
        &self,
        id: SandboxId,
        manifest: &Manifest,
        report: &Reporter,
    ) -> Result<(StagedFiles, u64)> {
        let dir = StagingDir::create(&self.staging_dir, &format!("{id}."))?;
        let files = SandboxDir(dir.path().to_owned());
        let spec = self
            .limits
            .complete(self.store.open_spec(manifest)?, manifest.upper_bytes);
        let limit = spec.disk_bytes.unwrap_or(manifest.upper_bytes);
        let bytes = manifest.upper_bytes.min(limit);
        let promise = || self.disks.space.promise(bytes, "the checkpoint");
        let space = promise().or_else(|_| {
            self.disks.staged.clear();
            promise()
        })?;
        let source = if manifest.upper_bytes < LEAST_CLONED_BYTES {
            DiskSource::Fetch
        } else {
            self.disks.staged.choose_source(manifest.upper, limit).await
        };
        let (verified, fetched) = match &source {
            DiskSource::Clone(disk) => (clone_disk(disk.clone(), &files, limit).await?, 0),
            _ => self.fetch_files(manifest, &files, limit, report).await?,
        };
        if let DiskSource::FetchAndKeep(mut slot) = source
            && let Ok(_space) = promise()
        {
            let disk = files.disk();
            match tokio::task::spawn_blocking(move || disk.copy_image()).await? {
                Ok(image) => {
                    let files = verified.clone();
                    *slot = Some(Arc::new(StagedDisk { image, files }));
                }
                Err(e) => tracing::warn!(error = %e, "cannot keep a copy of a staged disk"),
            }
        }
        let files = StagedFiles {
            dir,
            tree: manifest.upper,
            index: verified.index,
            lost_numbers: verified.lost_numbers,
            _space: space,
        };
        Ok((files, fetched))
    }

    /// Writes the files of a checkpoint to a new disk. Also returns the fetched bytes.
    async fn fetch_files(
        &self,
        manifest: &Manifest,
        files: &SandboxDir,
        limit: u64,
        report: &Reporter,
    ) -> Result<(VerifiedFiles, u64)> {
        self.disks.create_disk(files, limit).await?;
        let files = files.clone();
        let (key, mut source) = (self.store.key.clone(), self.store.fetcher());
        let (fetched, report) = (source.fetched(), report.clone());
        let (tree, bytes) = (manifest.upper, Some(manifest.upper_bytes));
        let restored = tokio::task::spawn_blocking(move || -> Result<_> {
            let goal = files.disk().find_inode_goal();
            let goal = goal.context("finding the settings of the disk")?;
            report.progress("fetching files", 0, bytes);
            let renumbered = restore_numbered(tree, &files.upper(), &mut source, &goal)
                .map_err(|e| offer_salvage(restore_error(&e)))
                .context("restoring files")?;
            report.progress("verifying files", 0, bytes);
            let verified = verify_numbered(&files.upper(), &key, tree, &renumbered)
                .map_err(|e| restore_error(&e))
                .context("the restored files are not those of the checkpoint")?;
            Ok(VerifiedFiles {
                index: Arc::new(verified.index),
                lost_numbers: describe_renumbered(&renumbered),
            })
        });
        Ok((restored.await??, fetched.load(Ordering::Relaxed)))
    }
}
