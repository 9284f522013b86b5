//! The layers that a domain has pulled. Each is a hidden image, so no host fetches it again while
//! an image uses it. `pulls.rs` obtains them. See `docs/design/74-pulling-images.md`.

use std::collections::HashSet;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_fs::images::documents::Descriptor;
use tidepool_fs::images::{ImageError, ImportLimits, parse_digest, store_layer};
use tidepool_image_registry::{RegistryError, Repository, download_blob};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{ImageInfo, LAYER_PREFIX};
use tidepool_proto::teams::{find_team, qualify};
use tidepool_scheduler_core::engine::Urgency;
use tokio::sync::Semaphore;

use crate::clock::now_ms;
use crate::engine::Priority;
use crate::error::{Context, HostError, Result, chain};
use crate::images::records::{IfTaken, ImageRecords, NewImage};
use crate::keyed_locks::KeyedLocks;
use crate::store::transfer::{Store, source_error};

/// The most layers that a host downloads and chunks at once.
const PARALLEL_LAYERS: usize = 4;
/// With more rows of images and layers, only the hourly sweep removes layers.
const FEW_ROWS: usize = 200;
/// How long the layers and downloads of a failed pull wait for its repetition.
const KEEP_UNUSED: Duration = Duration::from_secs(24 * 3600);

impl From<RegistryError> for HostError {
    fn from(e: RegistryError) -> Self {
        HostError::new(e.kind, e.to_string()).with_source(e)
    }
}

impl From<ImageError> for HostError {
    fn from(e: ImageError) -> Self {
        let kind = match &e {
            ImageError::Source(e) => source_error(e).kind,
            ImageError::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
                ErrorKind::Unavailable
            }
            e if e.is_invalid() => ErrorKind::Invalid,
            _ => ErrorKind::Failed,
        };
        HostError::new(kind, chain(&e)).with_source(e)
    }
}

pub(super) struct Layers {
    store: Store,
    records: Arc<ImageRecords>,
    /// Holds blobs until they are in the store.
    downloads: PathBuf,
    locks: KeyedLocks,
    slots: Semaphore,
}

impl Layers {
    pub(super) fn new(store: Store, records: Arc<ImageRecords>, downloads: PathBuf) -> Self {
        Self {
            store,
            records,
            downloads,
            locks: KeyedLocks::default(),
            slots: Semaphore::new(PARALLEL_LAYERS),
        }
    }

    /// The domain's key is part of the name, so the store cannot tell which layers it holds.
    /// So is the team: a manifest that only names another team's layer must not get it.
    fn name_layer(&self, team: Option<&str>, diff_id: &str) -> String {
        let key = &self.store.key;
        let tag = key.derive(
            "tidepool v1 pulled layer",
            qualify(team, diff_id).as_bytes(),
        );
        format!("{LAYER_PREFIX}{}", hex::encode(tag))
    }

    /// Finds a layer by the digest of its uncompressed tar.
    pub(super) async fn find_layer(
        &self,
        team: Option<&str>,
        diff_id: &str,
    ) -> Result<Option<ImageInfo>> {
        let found = self
            .records
            .look_up_image(&self.name_layer(team, diff_id))
            .await?;
        Ok(found.map(|layer| ImageInfo {
            sent_bytes: 0,
            fetched_bytes: 0,
            ..layer
        }))
    }

    /// Downloads a blob. Only one task at a time may do so with the same `purpose`.
    async fn download(
        &self,
        repository: &Repository,
        blob: &Descriptor,
        purpose: &str,
        on_progress: &(dyn Fn(u64) + Sync),
    ) -> Result<PathBuf> {
        fs::create_dir_all(&self.downloads).context("making the directory for downloads")?;
        let name = format!("{}-{purpose}", parse_digest(&blob.digest)?);
        let file = self.downloads.join(name);
        download_blob(repository, &blob.digest, blob.size, &file, on_progress).await?;
        Ok(file)
    }

    /// Fetches a small blob.
    pub(super) async fn fetch_document(
        &self,
        repository: &Repository,
        blob: &Descriptor,
    ) -> Result<Vec<u8>> {
        let _alone = self.locks.lock(&format!("document {}", blob.digest)).await;
        let file = self.download(repository, blob, "document", &|_| {}).await?;
        let bytes = fs::read(&file).context("reading a download")?;
        fs::remove_file(&file).context("removing a download")?;
        Ok(bytes)
    }

    /// Brings a layer into the store, unless another pull has done so meanwhile.
    pub(super) async fn fetch_layer(
        &self,
        repository: &Repository,
        blob: &Descriptor,
        (team, diff_id): (Option<&str>, &str),
        on_progress: &(dyn Fn(u64) + Sync),
    ) -> Result<ImageInfo> {
        let _alone = self.locks.lock(&qualify(team, diff_id)).await;
        if let Some(layer) = self.find_layer(team, diff_id).await? {
            on_progress(blob.size);
            return Ok(layer);
        }
        let _slot = self.slots.acquire().await;
        let purpose = &qualify(team, parse_digest(diff_id)?);
        let file = self
            .download(repository, blob, purpose, on_progress)
            .await?;
        let opened = File::open(&file).context("opening a download")?;
        let stored = self.store_download(opened, team, diff_id).await;
        // Only a store that is away makes the file worth keeping.
        if !matches!(&stored, Err(e) if e.kind == ErrorKind::Unavailable) {
            fs::remove_file(&file).context("removing a download")?;
        }
        let layer = stored.map_err(|e| e.context(format!("layer {}", blob.digest)))?;
        Ok(ImageInfo {
            fetched_bytes: blob.size,
            ..layer
        })
    }

    async fn store_download(
        &self,
        file: File,
        team: Option<&str>,
        diff_id: &str,
    ) -> Result<ImageInfo> {
        let upload = self.store.upload(None, Priority::new(Urgency::Bulk));
        let (mut sink, key, digest) = (upload.sink(), self.store.key.clone(), diff_id.to_owned());
        let stored = tasks::spawn_blocking(move || {
            store_layer(file, &digest, &key, ImportLimits::default(), &mut sink)
        });
        let stored = stored.await;
        // If the upload failed, that is why the chunking failed too.
        let uploaded = upload.finish().await?;
        let stored = stored??;
        let (name, domain) = (self.name_layer(team, diff_id), self.store.domain.clone());
        let info = ImageInfo {
            bytes: stored.bytes,
            files: stored.files,
            sent_bytes: uploaded.sent.bytes,
            created_ms: now_ms(),
            notes: stored.notes,
            ..ImageInfo::new(name, stored.tree, domain)
        };
        let new = NewImage {
            info,
            uploaded: Some(uploaded),
            bases: &[],
            if_taken: IfTaken::Keep,
        };
        self.records.put_image(new).await
    }

    /// Removes the layers that no image uses, if they are old or of the `released` image. It reads
    /// all images, so it does nothing for a released image among many.
    pub(super) async fn remove_unused(&self, released: Option<&ImageInfo>) -> Result<()> {
        let first_rows = self.store.client.list_images_with("", FEW_ROWS + 1);
        if released.is_some() && first_rows.await?.len() > FEW_ROWS {
            return Ok(());
        }
        let name_all = |image: &ImageInfo| -> HashSet<String> {
            let team = find_team(&image.name);
            image
                .layers
                .iter()
                .map(|id| self.name_layer(team, id))
                .collect()
        };
        let images = self.records.list_images(true).await?;
        let used: HashSet<String> = images.iter().flat_map(name_all).collect();
        let released = released.map(name_all).unwrap_or_default();
        let oldest_kept_ms = now_ms().saturating_sub(KEEP_UNUSED.as_millis() as u64);
        for layer in images {
            if layer.name.starts_with(LAYER_PREFIX)
                && !used.contains(&layer.name)
                && (released.contains(&layer.name) || layer.created_ms < oldest_kept_ms)
            {
                self.records.remove_image(&layer.name).await?;
            }
        }
        Ok(())
    }

    /// Removes the downloads that no pull has continued for long.
    pub(super) fn remove_old_downloads(&self) {
        for file in fs::read_dir(&self.downloads)
            .into_iter()
            .flatten()
            .flatten()
        {
            let changed = file.metadata().and_then(|meta| meta.modified());
            if changed.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > KEEP_UNUSED))
                && let Err(error) = fs::remove_file(file.path())
            {
                tracing::warn!(file = %file.path().display(), %error, "cannot remove a download");
            }
        }
    }
}
