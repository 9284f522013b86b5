//! Pulls images from registries, for the API and for new sandboxes. A pull unpacks nothing: it
//! stores the layers that the domain lacks, and stacks their entries in memory.
//!
//! See `docs/design/74-pulling-images.md`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use futures::future::try_join_all;
use tidepool_basics::tasks;
use tidepool_fs::images::documents::{
    Configuration, Descriptor, Document, MAX_DOCUMENT_BYTES, MAX_NESTING, Platform, choose_platform,
};
use tidepool_fs::images::{ImportLimits, stack_layers};
use tidepool_image_registry::{ImageReference, RegistryError, RegistrySettings, Repository};
use tidepool_proto::api::{ImageInfo, PullImage};
use tidepool_proto::teams::find_team;
use tidepool_scheduler_core::engine::Urgency;
use tokio::sync::RwLock;

use crate::clock::now_ms;
use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::images::layers::Layers;
use crate::images::records::{IfTaken, ImageRecords, NewImage, parse_reference};
use crate::keyed_locks::KeyedLocks;
use crate::progress::Reporter;
use crate::store::transfer::Store;
use crate::teams::grants::find_reach;

const MAX_NOTES: usize = 32;
/// Downloaded bytes between two reports of progress.
const PROGRESS_BYTES: u64 = 256 << 10;

pub struct Puller {
    store: Store,
    records: Arc<ImageRecords>,
    settings: Arc<RegistrySettings>,
    layers: Layers,
    names: KeyedLocks,
    /// Pulls share it, since no image uses their layers yet. The removal of layers needs it alone.
    pulling: RwLock<()>,
}

/// An image as its registry describes it.
struct RemoteImage {
    digest: String,
    configuration: Configuration,
    layers: Vec<Descriptor>,
}

impl Puller {
    pub(super) fn new(
        store: Store,
        records: Arc<ImageRecords>,
        settings: RegistrySettings,
        downloads: PathBuf,
    ) -> Self {
        Self {
            layers: Layers::new(store.clone(), records.clone(), downloads),
            store,
            records,
            settings: Arc::new(settings),
            names: KeyedLocks::default(),
            pulling: RwLock::default(),
        }
    }

    pub(super) async fn pull_image(
        &self,
        name: &str,
        request: PullImage,
        report: &Reporter,
    ) -> Result<ImageInfo> {
        let platform = Platform::parse_or_own(request.platform.as_deref())?;
        if request.if_missing
            && let Some(image) = self.find_present(name, &request, &platform).await?
        {
            return Ok(image);
        }
        let (reference, name) = parse_reference(name)?;
        let _alone = self.names.lock(&name).await;
        let _pulling = self.pulling.read().await;
        let pulled = self.update_image(&name, &reference, request, &platform, report);
        let pulled = pulled.await;
        pulled.map_err(|e| e.context(format!("pulling {name}")))
    }

    /// Finds the stored image of a name, unless the request names another platform.
    async fn find_present(
        &self,
        name: &str,
        request: &PullImage,
        platform: &Platform,
    ) -> Result<Option<ImageInfo>> {
        let found = self.records.look_up_image(name).await?;
        let found = found.filter(|image| request.platform.is_none() || is_for(image, platform));
        Ok(found.map(|image| ImageInfo {
            sent_bytes: 0,
            fetched_bytes: 0,
            ..image
        }))
    }

    async fn update_image(
        &self,
        name: &str,
        reference: &ImageReference,
        request: PullImage,
        platform: &Platform,
        report: &Reporter,
    ) -> Result<ImageInfo> {
        let present = match self.find_present(name, &request, platform).await? {
            Some(image) if request.if_missing => return Ok(image),
            found => found.filter(|image| !image.digest.is_empty() && is_for(image, platform)),
        };
        let on_pause = {
            let report = report.clone();
            move |e: &RegistryError| report.progress(&format!("waiting for {e}"), 0, None)
        };
        let settings = self.choose_settings(name).await?;
        let repository = Repository::new(&settings, reference, request.credentials, on_pause)?;
        report.progress("asking the registry", 0, None);
        if let Some(image) = present {
            let digest = match reference.digest() {
                Some(digest) => Some(digest.to_owned()),
                None => repository.find_digest().await,
            };
            if digest.as_ref() == Some(&image.digest) {
                return Ok(image);
            }
        }
        let remote = self.describe_remote(&repository, platform).await?;
        let diff_ids = remote.configuration.list_diff_ids(remote.layers.len())?;
        let layers = self.obtain_layers(
            &repository,
            find_team(name),
            &remote.layers,
            diff_ids,
            report,
        );
        let layers = layers.await?;
        report.progress("stacking the layers", 0, None);
        let image = self.record_stack(name, remote, &layers).await?;
        for note in &image.notes {
            tracing::warn!(image = name, "{note}");
        }
        tracing::info!(image = name, digest = image.digest, "pulled an image");
        Ok(image)
    }

    /// A team pulls without the host's accounts and from public addresses, unless it has grants.
    async fn choose_settings(&self, name: &str) -> Result<Arc<RegistrySettings>> {
        let mut settings = self.settings.clone();
        if let Some(team) = self.records.teams.find_settings(name).await? {
            let settings = Arc::make_mut(&mut settings);
            settings.logins.take_if(|_| !team.accounts);
            settings.reach = Some(find_reach(&team));
        }
        Ok(settings)
    }

    async fn describe_remote(
        &self,
        repository: &Repository,
        platform: &Platform,
    ) -> Result<RemoteImage> {
        let (mut bytes, digest) = repository.fetch_manifest(None).await?;
        let mut listed = None;
        for _ in 0..=MAX_NESTING {
            check_document_size(bytes.len() as u64, "manifest")?;
            let manifest = match Document::parse(&bytes, "manifest")? {
                Document::Manifest(manifest) => manifest,
                Document::Index(entries) => {
                    let entry = choose_platform(&entries, platform)?;
                    (bytes, _) = repository.fetch_manifest(Some(&entry.digest)).await?;
                    listed = entry.platform.or(listed);
                    continue;
                }
            };
            check_document_size(manifest.config.size, "configuration")?;
            let config = self.layers.fetch_document(repository, &manifest.config);
            return Ok(RemoteImage {
                digest,
                configuration: Configuration::parse(&config.await?, platform, listed)?,
                layers: manifest.layers,
            });
        }
        Err(HostError::invalid(format!(
            "its indexes nest deeper than {MAX_NESTING} levels"
        )))
    }

    /// Returns the records of the layers, after fetching those that the domain lacks.
    async fn obtain_layers(
        &self,
        repository: &Repository,
        team: Option<&str>,
        blobs: &[Descriptor],
        diff_ids: &[String],
        report: &Reporter,
    ) -> Result<Vec<ImageInfo>> {
        let (mut found, mut total, mut missing) = (Vec::new(), 0u64, 0);
        for (blob, diff_id) in blobs.iter().zip(diff_ids) {
            let layer = self.layers.find_layer(team, diff_id).await?;
            if layer.is_none() {
                (total, missing) = (total.saturating_add(blob.size), missing + 1);
            }
            found.push(layer);
        }
        let limit = ImportLimits::default().bytes;
        if total > limit {
            let text = format!("its layers have {total} bytes, of at most {limit}");
            return Err(HostError::invalid(text));
        }
        let progress = &LayerProgress {
            stage: format!("fetching {missing} of {} layers", blobs.len()),
            lengths: blobs.iter().map(|_| AtomicU64::new(0)).collect(),
            total,
            report,
        };
        let mut tasks = Vec::new();
        for (position, layer) in found.into_iter().enumerate() {
            let (blob, diff_id) = (&blobs[position], &diff_ids[position]);
            tasks.push(async move {
                if let Some(layer) = layer {
                    return Ok(layer);
                }
                let on_progress = move |len: u64| progress.note_length(position, len, blob.size);
                let fetched =
                    self.layers
                        .fetch_layer(repository, blob, (team, diff_id), &on_progress);
                fetched.await
            });
        }
        try_join_all(tasks).await
    }

    async fn record_stack(
        &self,
        name: &str,
        remote: RemoteImage,
        layers: &[ImageInfo],
    ) -> Result<ImageInfo> {
        let upload = self.store.upload(None, Priority::new(Urgency::Bulk));
        let (mut source, mut sink) = (self.store.fetcher(), upload.sink());
        let trees = Vec::from_iter(layers.iter().map(|layer| layer.tree));
        let key = self.store.key.clone();
        let stacked = tasks::spawn_blocking(move || {
            let limits = ImportLimits::default();
            stack_layers(&trees, &key, limits, &mut source, &mut sink)
        });
        let stacked = stacked.await;
        // If the upload failed, that is why the stacking failed too.
        let uploaded = upload.finish().await?;
        let stacked = stacked??;
        let diff_ids = remote.configuration.list_diff_ids(layers.len())?.to_vec();
        let Configuration {
            config,
            platform,
            mut notes,
            ..
        } = remote.configuration;
        notes.extend(layers.iter().flat_map(|layer| layer.notes.clone()));
        notes.truncate(MAX_NOTES);
        let info = ImageInfo {
            bytes: stacked.bytes,
            files: stacked.files,
            sent_bytes: uploaded.sent.bytes + layers.iter().map(|l| l.sent_bytes).sum::<u64>(),
            fetched_bytes: layers.iter().map(|layer| layer.fetched_bytes).sum(),
            created_ms: now_ms(),
            platform: platform.map(|p| p.to_string()).unwrap_or_default(),
            digest: remote.digest,
            layers: diff_ids,
            notes,
            ..ImageInfo::new(name.to_owned(), stacked.tree, self.store.domain.clone())
        };
        let new = NewImage {
            info: info.with_config(config),
            uploaded: Some(uploaded),
            bases: layers,
            if_taken: IfTaken::Replace,
        };
        self.records.put_image(new).await
    }

    /// Removes the layers that no image uses, if they are old or of the `released` image, and
    /// old downloads. It does nothing while this host pulls.
    pub async fn remove_unused_layers(&self, released: Option<&ImageInfo>) -> Result<()> {
        let Ok(_alone) = self.pulling.try_write() else {
            return Ok(());
        };
        self.layers.remove_old_downloads();
        self.layers.remove_unused(released).await
    }

    /// Removes old downloads. It does nothing while this host pulls.
    pub fn remove_old_downloads(&self) {
        if let Ok(_alone) = self.pulling.try_write() {
            self.layers.remove_old_downloads();
        }
    }
}

/// An image that names no platform is for every one.
fn is_for(image: &ImageInfo, wanted: &Platform) -> bool {
    let own = Platform::parse_or_own(Some(&image.platform));
    image.platform.is_empty() || own.is_ok_and(|own| own.fits(wanted))
}

fn check_document_size(size: u64, what: &str) -> Result<()> {
    if size > MAX_DOCUMENT_BYTES {
        let text = format!("its {what} has {size} bytes, of at most {MAX_DOCUMENT_BYTES}");
        return Err(HostError::invalid(text));
    }
    Ok(())
}

/// Adds up the downloads of one pull.
struct LayerProgress<'a> {
    stage: String,
    lengths: Vec<AtomicU64>,
    total: u64,
    report: &'a Reporter,
}

impl LayerProgress<'_> {
    fn note_length(&self, layer: usize, len: u64, size: u64) {
        let before = self.lengths[layer].swap(len, Relaxed);
        if before / PROGRESS_BYTES != len / PROGRESS_BYTES || len == size {
            let done = self.lengths.iter().map(|len| len.load(Relaxed)).sum();
            self.report.progress(&self.stage, done, Some(self.total));
        }
    }
}
