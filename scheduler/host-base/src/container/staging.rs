//! Makes a checkpoint ready in separate directories, before a sandbox starts from it.
//! Restores, forks and moves lead to [`ContainerHost::stage`].

use std::sync::Arc;

use futures::future::join_all;
use tidepool_basics::tasks;
use tidepool_fs::TreeIndex;
use tidepool_fs::ext4::InodeStamps;
use tidepool_proto::manifest::{Manifest, ProcessImage};
use tidepool_proto::{SandboxId, TreeId};
use tidepool_runtime::SandboxSpec;

use crate::backend::{BEFORE_CREATION, offer_files_only, offer_salvage};
use crate::container::group::images::{StagedGroup, stage_group};
use crate::container::host::ContainerHost;
use crate::container::memory::shared_images::StagedImages;
use crate::container::memory::staged_images::ImageOrder;
use crate::disks::computed::DiskOrder;
use crate::disks::free_space::Promise;
use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::served_disk::ServedDisk;
use crate::error::{Context, HostError, Result};
use crate::progress::Reporter;
use crate::state::state_dir::StagingDir;

/// A checkpoint that is ready to start. Large files and memory may still be in the store.
pub(crate) struct StagedCheckpoint {
    pub(crate) files: StagedFiles,
    pub(crate) processes: Option<StagedProcesses>,
    /// No container has run on these files.
    pub(crate) is_new: bool,
    /// Bytes that came from the store.
    pub(crate) fetched: u64,
}

/// The fetched process images of all members.
pub(crate) struct StagedProcesses {
    pub(crate) whole: ProcessImage,
    pub(crate) members: Vec<Arc<StagedImages>>,
    pub(crate) group: Option<StagedGroup>,
}

/// The files of a checkpoint, in a directory that becomes that of a sandbox.
pub(crate) struct StagedFiles {
    dir: StagingDir,
    tree: TreeId,
    /// The size limit of their disk.
    limit: u64,
    pub(crate) index: Arc<TreeIndex>,
    pub(crate) stamps: Arc<InodeStamps>,
    /// Why some files have other inode numbers than at the checkpoint.
    pub(crate) lost_numbers: Option<String>,
    /// Kept until the files are in use.
    _space: Promise,
}

impl StagedFiles {
    pub(crate) fn open_served(&self) -> Result<Option<ServedDisk>> {
        ServedDisk::open(self.dir.path()).context("opening a served disk")
    }

    pub(crate) fn has_all_contents(&self) -> Result<bool> {
        self.open_served()?
            .map_or(Ok(true), |disk| disk.has_all_contents())
    }

    /// Makes the files those of a sandbox, whose directory is absent.
    pub(crate) fn move_to(&self, dir: &SandboxDir) -> Result<()> {
        std::fs::rename(self.dir.path(), &dir.0)
            .context(format!("moving the restored files to {}", dir.0.display()))
    }
}

impl ContainerHost {
    /// Makes the disk of a checkpoint, and fetches its process images. Reuses the files or
    /// images of an `earlier` staging if they are unchanged.
    pub(crate) async fn stage(
        &self,
        id: SandboxId,
        manifest: &Manifest,
        earlier: Option<StagedCheckpoint>,
        report: &Reporter,
    ) -> Result<StagedCheckpoint> {
        let (files, images) = earlier.map(|old| (old.files, old.processes)).unzip();
        // Drop outdated parts first: old and new may not fit at once.
        let wanted = (manifest.upper, self.choose_disk_limit(manifest)?);
        let files = files.filter(|files| (files.tree, files.limit) == wanted);
        let tree = manifest.processes.as_ref().map(|processes| processes.tree);
        let _reused = images
            .flatten()
            .filter(|images| Some(images.whole.tree) == tree);
        let files = async {
            match files {
                Some(files) => Ok((files, 0)),
                None => self.stage_files(id, manifest, report).await,
            }
        };
        let spec = self.limits.complete(self.store.open_spec(manifest)?, 0);
        let images = async {
            let Some(whole) = &manifest.processes else {
                return Ok((None, 0));
            };
            let staged = self.stage_processes(manifest, whole, &spec, report).await;
            let (processes, fetched) = staged.map_err(offer_files_only)?;
            Ok::<_, HostError>((Some(processes), fetched))
        };
        let lower = async {
            let own = [manifest.image];
            for image in spec.group.as_ref().map_or(&own[..], |plan| &plan.images) {
                self.images.local.open(*image, report).await?;
            }
            Ok::<_, HostError>(())
        };
        // None is cancelled: its blocking work would outlive its directory.
        let (files, images, lower) =
            tokio::join!(Box::pin(files), Box::pin(images), Box::pin(lower));
        let ((files, from_files), (processes, from_images), ()) = (files?, images?, lower?);
        Ok(StagedCheckpoint {
            files,
            processes,
            is_new: manifest.turn == BEFORE_CREATION,
            fetched: from_files + from_images,
        })
    }

    /// Returns the process images of a checkpoint, and how many bytes came from the store.
    async fn stage_processes(
        &self,
        manifest: &Manifest,
        whole: &ProcessImage,
        spec: &SandboxSpec,
        report: &Reporter,
    ) -> Result<(StagedProcesses, u64)> {
        let mut staged = StagedProcesses {
            whole: whole.clone(),
            members: Vec::new(),
            group: None,
        };
        let mut fetched = 0;
        let mut stagings = Vec::new();
        if let Some(plan) = spec.group.as_deref() {
            let (group, bytes) = stage_group(self, plan.clone(), whole.clone()).await?;
            for (member, service) in group.images.members.iter().zip(plan.services()) {
                let order = ImageOrder {
                    processes: member.describe(&whole.compat),
                    memory_bytes: service.memory_bytes,
                    init: spec.init.as_deref(),
                    earlier: None,
                    group: Some(whole),
                };
                stagings.push(self.stage_images(order, report));
            }
            staged.group = Some(group);
            fetched += bytes;
        } else {
            stagings.push(self.stage_images(ImageOrder::of_single(manifest, whole, spec), report));
        }
        for member in join_all(stagings).await {
            let (images, bytes) = member?;
            staged.members.push(images);
            fetched += bytes;
        }
        Ok((staged, fetched))
    }

    /// Fetches the contents that staged files lack. Returns how many bytes came from the store.
    pub(crate) async fn fetch_all_contents(&self, disk: Option<ServedDisk>) -> Result<u64> {
        let Some(disk) = disk else {
            return Ok(0);
        };
        let mut source = self.store.fetcher();
        let fetch = move || disk.fetch_all_contents(&mut source);
        let fetched = tasks::spawn_blocking(fetch).await?;
        fetched.map_err(offer_salvage).context("restoring files")
    }

    fn choose_disk_limit(&self, manifest: &Manifest) -> Result<u64> {
        let spec = self.store.open_spec(manifest)?;
        let spec = self.limits.complete(spec, manifest.upper_bytes);
        Ok(spec.disk_bytes.unwrap_or(manifest.upper_bytes))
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
        let limit = self.choose_disk_limit(manifest)?;
        let order = DiskOrder {
            sandbox: id,
            dir: dir.path().to_owned(),
            tree: manifest.upper,
            limit,
            lazy_from: self.lazy_files_from,
        };
        report.progress("fetching files", 0, Some(manifest.upper_bytes));
        let disks = self.disks.clone();
        // The directory goes along, so that it outlives the work also if this is cancelled.
        let create = move || disks.computed.create(&order).map(|files| (files, dir));
        let created = tasks::spawn_blocking(create).await?;
        let (computed, dir) = created.map_err(offer_salvage).context("restoring files")?;
        let files = StagedFiles {
            dir,
            tree: manifest.upper,
            limit,
            index: computed.index,
            stamps: computed.stamps,
            lost_numbers: computed.lost_numbers,
            _space: computed.space,
        };
        Ok((files, computed.fetched_bytes))
    }
}
