//! Images. The API imports, pulls, names and removes them in the store ([`records`], [`pulls`],
//! [`layers`]). [`local`] brings them to this host, in the form that [`trial`] has chosen.

mod builder;
mod contents;
pub(crate) mod dirs;
mod fuse;
mod held_chunks;
pub mod hook;
pub mod joined;
mod layers;
pub(crate) mod local;
pub(crate) mod pulls;
pub mod records;
mod room;
mod served;
pub mod setup;
pub mod space;
mod trial;

use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Body;
use futures::StreamExt;
use tidepool_basics::tasks;
use tidepool_fs::TreeKind;
use tidepool_fs::images::{self as import, ImportLimits, ImportOptions, Imported};
use tidepool_image_registry::{RegistryError, RegistrySettings};
use tidepool_proto::api::teams::TeamInfo;
use tidepool_proto::api::{
    ImageInfo, ImageKind, ImportImage, PullImage, TagImage, UploadImage, is_registry_name,
};
use tidepool_proto::teams::strip_team;
use tidepool_proto::{ErrorKind, GcRound, TreeId};
use tidepool_scheduler_core::engine::Urgency;
use tidepool_thread_safe::ThreadSafe;
use tokio::io::AsyncWriteExt;

use crate::clock::now_ms;
use crate::engine::Priority;
use crate::error::{Context, HostError, Result};
use crate::images::local::LocalImages;
use crate::images::pulls::Puller;
pub use crate::images::records::HIDDEN_PREFIX;
use crate::images::records::{
    IfTaken, ImageRecords, NewImage, describe_missing, normalize_name, select_for_team,
};
use crate::progress::Reporter;
use crate::state::state_dir::StagingDir;
use crate::store::transfer::{Store, Upload};
use crate::teams::Teams;

/// Checks the source of an import.
fn check_source(request: &ImportImage) -> Result<()> {
    let source = PathBuf::from(&request.source);
    if !source.is_absolute() {
        let source = &request.source;
        return Err(HostError::invalid(format!(
            "{source:?} is not an absolute path"
        )));
    }
    if !source.exists() {
        let source = source.display();
        return Err(HostError::not_found(format!(
            "{source} does not exist on this host"
        )));
    }
    let needed = match (request.kind, source.is_dir()) {
        (Some(ImageKind::Tar), true) => "a tar",
        (Some(ImageKind::Directory), false) => "a directory",
        _ => return Ok(()),
    };
    let source = source.display();
    Err(HostError::invalid(format!(
        "{source} is not {needed}; name another kind, or none"
    )))
}

/// An uploaded archive on this host, with the request that imports it.
pub struct ReceivedArchive {
    request: ImportImage,
    _dir: StagingDir,
}

/// The images of the store, and their copies on this host.
#[derive(ThreadSafe)]
pub struct Images {
    store: Store,
    pub records: Arc<ImageRecords>,
    pub puller: Puller,
    pub local: LocalImages,
    /// An import holds a permit of the first, and the upload of a context one of the second.
    importing: tokio::sync::Semaphore,
    importing_contexts: tokio::sync::Semaphore,
}

impl Images {
    /// Pulls keep unfinished layers in the directory `downloads`.
    pub(crate) fn new(
        store: Store,
        teams: Arc<Teams>,
        local: LocalImages,
        registries: RegistrySettings,
        downloads: PathBuf,
    ) -> Self {
        let records = Arc::new(ImageRecords::new(store.clone(), teams));
        Self {
            puller: Puller::new(store.clone(), records.clone(), registries, downloads),
            store,
            records,
            local,
            importing: tokio::sync::Semaphore::new(1),
            importing_contexts: tokio::sync::Semaphore::new(4),
        }
    }

    /// Lists the images that users or a team see, without their layers.
    pub async fn list_images(&self, team: Option<&TeamInfo>) -> Result<Vec<ImageInfo>> {
        let mut images = self.records.list_images(false).await?;
        if let Some(team) = team {
            select_for_team(&mut images, team);
        }
        images.iter_mut().for_each(|image| image.layers.clear());
        Ok(images)
    }

    pub async fn find_image(&self, name: &str) -> Result<ImageInfo> {
        let found = self.records.look_up_image(name).await?;
        found.ok_or_else(|| describe_missing(name))
    }

    pub async fn pull_image(
        &self,
        name: &str,
        request: PullImage,
        report: &Reporter,
    ) -> Result<ImageInfo> {
        self.puller.pull_image(name, request, report).await
    }

    /// Finds the image of a new sandbox, or pulls it. One that cannot be pulled is not found.
    pub async fn obtain_image(&self, name: &str, report: &Reporter) -> Result<ImageInfo> {
        if let Some(image) = self.records.look_up_image(name).await? {
            return Ok(image);
        }
        let mut missing = describe_missing(name);
        if !is_registry_name(name) {
            missing.message += "; to pull an image, give its name a tag";
            return Err(missing);
        }
        let request = PullImage {
            if_missing: true,
            ..PullImage::default()
        };
        let pulled = Box::pin(self.pull_image(name, request, report)).await;
        pulled.map_err(|e| {
            let source = e.source.as_deref();
            let is_foreign = source.is_some_and(|source| source.is::<RegistryError>());
            if is_foreign || e.kind == ErrorKind::Invalid {
                return HostError::not_found(format!("there is no image {name:.300?}; {e}"));
            }
            e
        })
    }

    /// Gives an image a further name. If another image has that, the name moves.
    pub async fn tag_image(&self, source: &str, request: TagImage) -> Result<ImageInfo> {
        let name = normalize_name(&request.name)?;
        let source = self.find_image(source).await?;
        let mut info = ImageInfo {
            name,
            sent_bytes: 0,
            fetched_bytes: 0,
            created_ms: now_ms(),
            ..source.clone()
        };
        if let Some(config) = request.config {
            info = info.with_config(config);
            // No registry has this image.
            info.digest.clear();
        }
        let new = NewImage {
            info,
            uploaded: None,
            bases: &[source],
            if_taken: IfTaken::Replace,
        };
        self.records.put_image(new).await
    }

    /// Removes a name, and returns the image that had it. The checkpoints of sandboxes keep its
    /// files.
    pub async fn remove_image(&self, name: &str) -> Result<ImageInfo> {
        if name.starts_with(HIDDEN_PREFIX) {
            return Err(describe_missing(name));
        }
        let removed = self.records.remove_image(name).await?;
        let image = removed.ok_or_else(|| describe_missing(name))?;
        if !image.layers.is_empty()
            && let Err(e) = self.puller.remove_unused_layers(Some(&image)).await
        {
            tracing::warn!(image = image.name, error = %e, "cannot remove unused layers");
        }
        Ok(image)
    }

    /// Writes an uploaded archive to this host's disk.
    pub async fn receive_archive(
        &self,
        name: &str,
        options: UploadImage,
        content: Body,
    ) -> Result<ReceivedArchive> {
        let name = normalize_name(name)?;
        let dir = self.local.stage_import().await?;
        let path = dir.path().join("archive");
        let keeping = "keeping the archive on the host";
        let mut file = tokio::fs::File::create(&path).await.context(keeping)?;
        let (mut pieces, mut len) = (content.into_data_stream(), 0);
        let limit = ImportLimits::default().bytes;
        while let Some(piece) = pieces.next().await {
            let piece = piece.map_err(|e| HostError::invalid(format!("the upload broke: {e}")))?;
            len += piece.len() as u64;
            if len > limit {
                let text = format!("an archive has at most {limit} bytes");
                return Err(HostError::invalid(text));
            }
            file.write_all(&piece).await.context(keeping)?;
        }
        file.flush().await.context(keeping)?;
        let request = ImportImage {
            name,
            source: path.display().to_string(),
            kind: options.kind,
            replace: options.replace,
            select: options.select,
            platform: options.platform,
            config: None,
        };
        Ok(ReceivedArchive { request, _dir: dir })
    }

    pub async fn import_archive(
        &self,
        archive: ReceivedArchive,
        report: Reporter,
    ) -> Result<ImageInfo> {
        let imported = self.import_image(archive.request.clone(), report).await;
        imported.map_err(|mut e| {
            e.message = e.message.replace(&archive.request.source, "the archive");
            e
        })
    }

    /// Imports an image. Importing the same content under the same name again is fine.
    pub async fn import_image(&self, request: ImportImage, report: Reporter) -> Result<ImageInfo> {
        let name = normalize_name(&request.name)?;
        check_source(&request)?;
        let request = ImportImage { name, ..request };
        self.import_unchecked(request, report).await
    }

    /// Imports an image under any name.
    pub async fn import_unchecked(
        &self,
        request: ImportImage,
        report: Reporter,
    ) -> Result<ImageInfo> {
        // The context of a build must not wait for an image that has nothing to do with it.
        let queue = match request.name.starts_with(HIDDEN_PREFIX) {
            true => &self.importing_contexts,
            false => &self.importing,
        };
        let _importing = queue.acquire().await;
        let staged = self.local.stage_import().await?;
        let upload = self.store.upload(None, Priority::new(Urgency::Bulk));
        let imported = self.unpack_image(&request, &staged, &upload, report).await;
        // If the upload failed, that is why unpacking failed too.
        let uploaded = upload.finish().await?;
        let imported = imported?;
        for note in &imported.notes {
            tracing::warn!(image = request.name, "{note}");
        }
        let info = ImageInfo {
            bytes: imported.bytes,
            files: imported.files,
            sent_bytes: uploaded.sent.bytes,
            created_ms: now_ms(),
            platform: imported.platform.map(|p| p.to_string()).unwrap_or_default(),
            notes: imported.notes,
            ..ImageInfo::new(request.name, imported.tree, self.store.domain.clone())
        };
        let new = NewImage {
            info: info.with_config(request.config.unwrap_or(imported.config)),
            uploaded: Some(uploaded),
            bases: &[],
            if_taken: if request.replace {
                IfTaken::Replace
            } else {
                IfTaken::Keep
            },
        };
        let info = self.records.put_image(new).await?;
        if !info.name.starts_with(HIDDEN_PREFIX) {
            self.local.keep_imported(info.tree, staged).await?;
        }
        Ok(info)
    }

    /// Unpacks an image into `staged`, and offers its chunks to the upload.
    async fn unpack_image(
        &self,
        request: &ImportImage,
        staged: &StagingDir,
        upload: &Upload,
        report: Reporter,
    ) -> Result<Imported> {
        let (source, root) = (PathBuf::from(&request.source), staged.path().join("rootfs"));
        let (mut sink, key) = (upload.sink(), self.store.key.clone());
        let options = ImportOptions {
            kind: request.kind,
            select: request.select.clone(),
            name: strip_team(&request.name).to_owned(),
            platform: request.platform.clone(),
            limits: ImportLimits::default(),
        };
        let imported = tasks::spawn_blocking(move || {
            let mut progress = |stage: &str, done, total| report.progress(stage, done, total);
            import::import_with(&source, &root, &key, &options, &mut sink, &mut progress)
        });
        let imported = imported.await?;
        imported.map_err(|e| match e {
            // This error names the source itself.
            import::ImageError::NotAnImage { .. } => e.into(),
            _ => HostError::from(e).context(format!("importing {}", request.source)),
        })
    }

    /// Returns the GC round for a sandbox's first commit.
    pub async fn load_image_round(&self, name: &str, tree: TreeId) -> Result<GcRound> {
        self.records.load_image_round(name, tree).await
    }

    /// Writes the files of an image into a temporary directory, and returns that with their root.
    pub(crate) async fn unpack_temporarily(&self, tree: TreeId) -> Result<(StagingDir, PathBuf)> {
        let staged = self.local.stage_import().await?;
        let root = staged.path().join("rootfs");
        let restored = self.store.restore_tree(tree, &root, TreeKind::Image);
        restored.await.context("fetching the image")?;
        Ok((staged, root))
    }
}
