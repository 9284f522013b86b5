//! The build cache: images with hidden names. `docs/design/72-builds.md` has the reasons.

use std::path::Path;

use tidepool_proto::api::{ImageInfo, ImageKind, ImportImage, PruneBuilds, PrunedBuilds};
use tidepool_proto::teams::{BUILD_CACHE_PREFIX, is_visible, qualify};
use tidepool_proto::{ChunkName, ErrorKind, GcRound, TreeId};
use tidepool_store_client::ClientError;

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::progress::Reporter;
use crate::store::transfer::PIN_AGAIN;

/// The meaning of an image in the cache.
#[derive(Debug, Clone, Copy)]
pub(super) enum Entry<'a> {
    /// The files with this key.
    Context(&'a str),
    /// The result of the step with this key.
    Step(&'a str),
    Tree(TreeId),
    /// The result of a build without a name, by its tree and configuration.
    Unnamed(&'a str),
}

/// Each team has a cache of its own.
#[derive(Clone, Copy)]
pub(super) struct Cache<'a> {
    pub(super) host: &'a Host,
    pub(super) team: Option<&'a str>,
}

impl Cache<'_> {
    /// The name is keyed, so that domains neither collide nor learn of each other's steps.
    pub(super) fn name_entry(self, entry: Entry<'_>) -> String {
        let text = match entry {
            Entry::Context(key) => format!("context {key}"),
            Entry::Step(key) => format!("step {key}"),
            Entry::Tree(tree) => format!("tree {tree}"),
            Entry::Unnamed(content) => format!("unnamed {content}"),
        };
        let key = &self.host.store.key;
        let hash = key.derive("tidepool v1 build cache", text.as_bytes());
        format!(
            "{BUILD_CACHE_PREFIX}{}",
            qualify(self.team, &hex::encode(&hash[..16]))
        )
    }

    /// Returns the record for an entry that is made now.
    pub(super) fn describe(self, entry: Entry<'_>, tree: TreeId) -> ImageInfo {
        let domain = self.host.store.domain.clone();
        ImageInfo {
            created_ms: now_ms(),
            ..ImageInfo::new(self.name_entry(entry), tree, domain)
        }
    }

    pub(super) async fn find(self, entry: Entry<'_>) -> Result<Option<ImageInfo>> {
        match self.host.images.find_image(&self.name_entry(entry)).await {
            Err(e) if e.kind == ErrorKind::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    /// Records an entry, unless it exists. All chunks of its tree were safe in `round`.
    pub(super) async fn put(self, info: &ImageInfo, round: GcRound) -> Result<(), ClientError> {
        let store = &self.host.store;
        let (record, roots) = (store.seal_record(info), [ChunkName(info.tree.0)]);
        match store
            .client
            .put_image(&info.name, record, &roots, round)
            .await
        {
            Err(e) if e.kind() == ErrorKind::Conflict && !e.upload_again() => Ok(()),
            put => put,
        }
    }

    /// Records an entry with the tree that the image `source` has.
    pub(super) async fn put_alias(self, info: &ImageInfo, source: &str) -> Result<()> {
        for _ in 0..PIN_AGAIN {
            let round = self.load_round(source, info.tree).await?;
            match self.put(info, round).await {
                Err(e) if e.upload_again() => {}
                put => return Ok(put?),
            }
        }
        Err(describe_interruption())
    }

    /// Returns a round in which an image had this tree.
    pub(super) async fn load_round(self, image: &str, tree: TreeId) -> Result<GcRound> {
        let round = self.host.images.load_image_round(image, tree).await;
        round.map_err(|e| match e.kind {
            ErrorKind::NotFound => HostError::new(
                ErrorKind::Unavailable,
                format!("the image {image} was replaced or pruned during the build; build again"),
            ),
            _ => e,
        })
    }

    pub(super) async fn remove(self, name: &str) -> Result<()> {
        match self.host.store.client.remove_image(name).await {
            Err(e) if e.kind() == ErrorKind::NotFound => Ok(()),
            removed => Ok(removed?),
        }
    }

    pub(super) async fn import_context(self, key: &str, archive: &Path) -> Result<ImageInfo> {
        let entry = Entry::Context(key);
        if let Some(known) = self.find(entry).await? {
            return Ok(known);
        }
        let request = ImportImage {
            name: self.name_entry(entry),
            source: archive.display().to_string(),
            kind: Some(ImageKind::Tar),
            ..ImportImage::default()
        };
        let imported = self
            .host
            .images
            .import_unchecked(request, Reporter::silent());
        match imported.await {
            // Another upload was faster. Its files may have other times.
            Err(e) if e.kind == ErrorKind::Conflict => self.find(entry).await?.ok_or(e),
            imported => imported,
        }
    }

    pub(super) async fn prune(self, request: &PruneBuilds) -> Result<PrunedBuilds> {
        let store = &self.host.store;
        let newest_ms = now_ms().saturating_sub(request.older_than_ms);
        let mut pruned = PrunedBuilds {
            removed: 0,
            kept: 0,
            applied: request.apply,
        };
        let records = store
            .client
            .list_images_with(BUILD_CACHE_PREFIX, usize::MAX);
        let mut records = records.await?;
        records.retain(|(name, _)| {
            name.strip_prefix(BUILD_CACHE_PREFIX)
                .is_some_and(|rest| is_visible(self.team, rest))
        });
        for (name, stored) in records {
            match store.open_record::<ImageInfo>(&format!("image {name}"), &stored)? {
                Some(info) if info.created_ms <= newest_ms => {
                    if request.apply {
                        self.remove(&name).await?;
                    }
                    pruned.removed += 1;
                }
                Some(_) => pruned.kept += 1,
                None => {}
            }
        }
        Ok(pruned)
    }
}

pub(super) fn describe_interruption() -> HostError {
    let text = format!("{PIN_AGAIN} chunk collections in a row interrupted the build; build again");
    HostError::new(ErrorKind::Unavailable, text)
}
