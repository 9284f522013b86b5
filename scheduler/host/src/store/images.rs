//! Images in the store. The API imports and lists them; `local_images.rs` brings them to this host.

use std::path::PathBuf;

use tidepool_fs::TreeKind;
use tidepool_fs::images::{self as import, ImageError, ImportLimits, Imported};
use tidepool_proto::api::{ImageInfo, ImageKind, ImportImage};
use tidepool_proto::ids::valid_label;
use tidepool_proto::{ChunkName, ErrorKind, GcRound, TreeId};
use tidepool_scheduler_core::engine::Urgency;

use crate::clock::now_ms;
use crate::engine::Priority;
use crate::error::{Context, HostError, Result, chain};
use crate::progress::Reporter;
use crate::state::state_dir::StagingDir;
use crate::store::local_images::LocalImages;
use crate::store::transfer::{PIN_AGAIN, Store, Upload, Uploaded};

/// Begins the names of images that hosts keep for themselves. No user's image can have such a name.
pub(crate) const HIDDEN_PREFIX: &str = ".";

const MAX_LABEL: usize = 100;
const MAX_TAG: usize = 27;

/// Returns whether an image can have this name: a label, or two with a colon between them.
fn is_image_name(name: &str) -> bool {
    let (label, tag) = match name.split_once(':') {
        Some((label, tag)) => (label, Some(tag)),
        None => (name, None),
    };
    valid_label(label, MAX_LABEL) && tag.is_none_or(|tag| valid_label(tag, MAX_TAG))
}

/// Checks the request of an import.
fn check_import_request(request: &ImportImage) -> Result<()> {
    if !is_image_name(&request.name) {
        return Err(HostError::invalid(format!(
            "invalid image name {:?}: use NAME or NAME:TAG, of letters, digits and . _ -, each \
             starting with a letter or digit; at most {MAX_LABEL} and {MAX_TAG} characters",
            request.name
        )));
    }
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

/// The images of the store, and their copies on this host.
pub struct Images {
    store: Store,
    pub(crate) local: LocalImages,
    /// Held during an import.
    importing: tokio::sync::Mutex<()>,
}

impl Images {
    pub(crate) fn new(store: Store, local: LocalImages) -> Self {
        Self {
            store,
            local,
            importing: tokio::sync::Mutex::default(),
        }
    }

    pub async fn list_images(&self) -> Result<Vec<ImageInfo>> {
        let records = self.store.client.images().await?;
        let opened = records
            .iter()
            .filter(|(name, _)| !name.starts_with(HIDDEN_PREFIX))
            .map(|(name, stored)| self.open_image(name, stored));
        opened.filter_map(Result::transpose).collect()
    }

    /// Opens the record of an image. None if it belongs to another domain.
    fn open_image(&self, name: &str, stored: &[u8]) -> Result<Option<ImageInfo>> {
        self.store.open_record(&format!("image {name}"), stored)
    }

    pub async fn find_image(&self, name: &str) -> Result<ImageInfo> {
        let stored = self.store.client.image(name).await?;
        let image = stored.map(|stored| self.open_image(name, &stored));
        image.transpose()?.flatten().ok_or_else(|| {
            HostError::not_found(format!(
                "there is no image {name:?}; `tidepool image list` shows those there are"
            ))
        })
    }

    /// Imports an image. Importing the same content under the same name again is fine.
    pub async fn import_image(&self, request: ImportImage, report: Reporter) -> Result<ImageInfo> {
        check_import_request(&request)?;
        self.import_unchecked(request, report).await
    }

    /// Imports an image under any name.
    pub(super) async fn import_unchecked(
        &self,
        request: ImportImage,
        report: Reporter,
    ) -> Result<ImageInfo> {
        let source = PathBuf::from(&request.source);
        let _importing = self.importing.lock().await;
        let staged = self.local.stage_import()?;
        let upload = self.store.upload(None, Priority::new(Urgency::Bulk));
        let imported = self
            .unpack_image(&request, source, &staged, &upload, report)
            .await;
        // If the upload failed, that is why unpacking failed too.
        let uploaded = upload.finish().await?;
        let imported = imported?;
        for note in &imported.notes {
            tracing::warn!(image = request.name, "{note}");
        }
        let info = ImageInfo {
            name: request.name,
            tree: imported.tree,
            domain: self.store.domain.clone(),
            bytes: imported.bytes,
            files: imported.files,
            sent_bytes: uploaded.sent.bytes,
            created_ms: now_ms(),
            env: imported.env,
            cwd: imported.cwd,
        };
        let info = self.record_image(info, uploaded).await?;
        if !info.name.starts_with(HIDDEN_PREFIX) {
            self.local.keep_imported(info.tree, staged).await?;
        }
        Ok(info)
    }

    /// Unpacks an image into `staged`, and offers its chunks to the upload.
    async fn unpack_image(
        &self,
        request: &ImportImage,
        source: PathBuf,
        staged: &StagingDir,
        upload: &Upload,
        report: Reporter,
    ) -> Result<Imported> {
        let root = staged.path().join("rootfs");
        let mut sink = upload.sink();
        let (kind, key) = (request.kind, self.store.key.clone());
        let imported = tokio::task::spawn_blocking(move || {
            let mut progress = |stage: &str, done, total| report.progress(stage, done, total);
            let limits = ImportLimits::default();
            import::import(&source, kind, &root, &key, limits, &mut sink, &mut progress)
        });
        imported.await?.map_err(|e| {
            let message = format!("importing {}: {}", request.source, chain(&e));
            HostError::new(import_error_kind(&e), message)
        })
    }

    /// Records an uploaded image in the store. If the name has this content already, returns the
    /// existing record.
    async fn record_image(&self, info: ImageInfo, uploaded: Uploaded) -> Result<ImageInfo> {
        let record = self.store.seal_record(&info);
        let roots = [ChunkName(info.tree.0)];
        let (mut session, mut round) = (uploaded.session, uploaded.sent.round);
        for _ in 0..PIN_AGAIN {
            let client = &self.store.client;
            let put = client.put_image(&info.name, record.clone(), &roots, round);
            match put.await {
                Err(e) if e.upload_again() => {
                    tracing::info!(error = %e, "a collection began, pinning chunks again");
                }
                put => {
                    self.store.end_session(session);
                    return match put {
                        Err(e) if e.kind() == ErrorKind::Conflict => {
                            self.accept_equal_image(info).await
                        }
                        put => Ok(put.map(|()| info)?),
                    };
                }
            }
            let (new_session, new_round) = self.store.pin_again(&uploaded.names).await?;
            (session, round) = (Some(new_session), new_round);
        }
        Err(HostError::new(
            ErrorKind::Unavailable,
            format!("{PIN_AGAIN} chunk collections in a row interrupted the import; try again"),
        ))
    }

    /// Returns the recorded image of that name, which must have the same content.
    async fn accept_equal_image(&self, info: ImageInfo) -> Result<ImageInfo> {
        let existing = self.find_image(&info.name).await;
        let existing = existing.map_err(|e| match e.kind {
            ErrorKind::NotFound => HostError::conflict(format!(
                "another domain has an image {}; import under another name",
                info.name
            )),
            _ => e,
        })?;
        if existing.tree != info.tree {
            return Err(HostError::conflict(format!(
                "image {} exists with other content; import under another name",
                info.name
            )));
        }
        Ok(ImageInfo {
            sent_bytes: info.sent_bytes,
            ..existing
        })
    }

    /// Returns the GC round for a sandbox's first commit. Fails if its image was removed or
    /// replaced.
    pub(crate) async fn load_image_round(&self, name: &str, tree: TreeId) -> Result<GcRound> {
        let stored = self.store.client.image_at(name).await?;
        let (image, round) = match stored {
            Some((stored, round)) => (self.open_image(name, &stored)?, round),
            None => (None, GcRound::NONE),
        };
        match image {
            Some(image) if image.tree == tree => Ok(round),
            _ => Err(HostError::not_found(format!(
                "the image {name} that the sandbox was made from is not there any more"
            ))),
        }
    }

    /// Writes the files of an image into a temporary directory, and returns that with their root.
    pub(super) async fn unpack_temporarily(&self, tree: TreeId) -> Result<(StagingDir, PathBuf)> {
        let staged = self.local.stage_import()?;
        let root = staged.path().join("rootfs");
        let restored = self.store.restore_tree(tree, &root, TreeKind::Image);
        restored.await.context("fetching the image")?;
        Ok((staged, root))
    }
}

/// Maps an error of an import to an API error kind.
fn import_error_kind(e: &ImageError) -> ErrorKind {
    match e {
        e if e.is_invalid() => ErrorKind::Invalid,
        ImageError::Io { source, .. } if source.kind() == std::io::ErrorKind::StorageFull => {
            ErrorKind::Unavailable
        }
        _ => ErrorKind::Failed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_names_may_carry_one_tag() {
        for good in ["debian", "debian:12", "a.b-c_d:x"] {
            assert!(is_image_name(good), "{good}");
        }
        for bad in ["", ":", "a:", "a:b:c", "a/b", "../a", "a b"] {
            assert!(!is_image_name(bad), "{bad}");
        }
    }
}
