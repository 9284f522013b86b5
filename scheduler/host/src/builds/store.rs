//! The builder's access to images, checkpoints and chunks. Its methods block.

use std::path::Path;

use tempfile::NamedTempFile;
use tidepool_builder::{Base, BuildError, BuildStore, Checkpoint, Layer, MakeTree, Origin, Trees};
use tidepool_fs::ChunkSource;
use tidepool_image_registry::ImageReference;
use tidepool_proto::api::{BuildImage, ImageInfo, PullImage};
use tidepool_proto::teams::{qualify, qualify_image};
use tidepool_proto::{ErrorKind, GcRound};
use tidepool_scheduler_core::engine::Urgency;
use tokio::runtime::Handle;

use super::cache::{Cache, Entry, describe_interruption};
use super::used_images::UsedImages;
use crate::backend::abilities::Ability;
use crate::engine::Priority;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::images::records::{IfTaken, NewImage};
use crate::operations::uses::note_use;
use crate::progress::Reporter;
use crate::store::transfer::PIN_AGAIN;

type BuildResult<T> = Result<T, BuildError>;

pub(super) struct HostBuildStore<'a> {
    host: &'a Host,
    cache: Cache<'a>,
    used: &'a UsedImages,
    runtime: Handle,
    report: Reporter,
}

impl<'a> HostBuildStore<'a> {
    pub(super) fn new(
        host: &'a Host,
        team: Option<&'a str>,
        used: &'a UsedImages,
        report: Reporter,
    ) -> Self {
        Self {
            host,
            cache: Cache { host, team },
            used,
            runtime: Handle::current(),
            report,
        }
    }

    fn wait_for<T>(&self, work: impl Future<Output = Result<T>>) -> BuildResult<T> {
        Ok(self.runtime.block_on(work)?)
    }

    /// Returns the lowest round in which the origins were found.
    async fn load_round(&self, origins: &[Origin<'_>]) -> Result<GcRound> {
        let mut lowest = GcRound::NONE;
        for origin in origins {
            let round = match origin {
                Origin::Layer(layer) => self.cache.load_round(&layer.image, layer.tree).await?,
                Origin::Checkpoint(Checkpoint { sandbox, id, .. }) => {
                    self.host.store.client.manifest_at(*sandbox, *id).await?.1
                }
            };
            lowest = lowest.lower(round);
        }
        Ok(lowest)
    }
}

impl BuildStore for HostBuildStore<'_> {
    fn load_base(&self, name: &str, request: &BuildImage) -> BuildResult<Base> {
        let reference = ImageReference::parse(name).ok();
        let login = reference.and_then(|reference| request.logins.get(reference.registry()));
        let pull = PullImage {
            if_missing: !request.pull,
            credentials: request.credentials.as_ref().or(login).cloned(),
            ..PullImage::default()
        };
        let name = qualify_image(self.cache.team, name);
        let info = self.wait_for(self.host.images.pull_image(&name, pull, &self.report))?;
        Ok(Base {
            layer: self.used.lend_layer(&info),
            config: info.config(),
        })
    }

    fn load_checkpoint(&self, name: &str) -> BuildResult<Checkpoint> {
        self.wait_for(async {
            let sandbox = self
                .host
                .sandboxes
                .resolve(&SandboxRef::new(&qualify(self.cache.team, name)))
                .await?
                .id;
            note_use(self.host, sandbox).await?;
            let head = self.host.store.head(sandbox).await?;
            let absent = || HostError::not_found(format!("{name} has no checkpoint"));
            let (id, manifest, _) = head.ok_or_else(absent)?;
            let spec = self.host.store.open_spec(&manifest)?;
            Ability::BaseOfImage.require(name, &spec)?;
            Ok(Checkpoint {
                sandbox,
                id,
                image: manifest.image,
                env: spec.env,
            })
        })
    }

    fn find_context(&self, key: &str) -> BuildResult<Option<Layer>> {
        let found = self.wait_for(self.cache.find(Entry::Context(key)))?;
        Ok(found.as_ref().map(|info| self.used.lend_layer(info)))
    }

    fn import_context(&self, key: &str, archive: &Path) -> BuildResult<(Layer, Vec<String>)> {
        let info = self.wait_for(self.cache.import_context(key, archive))?;
        Ok((self.used.lend_layer(&info), info.notes))
    }

    fn remove_context(&self, key: &str) -> BuildResult<()> {
        let name = self.cache.name_entry(Entry::Context(key));
        self.wait_for(self.cache.remove(&name))
    }

    fn find_step(&self, key: &str) -> BuildResult<Option<Layer>> {
        self.wait_for(async {
            let Some(step) = self.cache.find(Entry::Step(key)).await? else {
                return Ok(None);
            };
            let kept = self.cache.describe(Entry::Tree(step.tree), step.tree);
            if self.cache.find(Entry::Tree(step.tree)).await?.is_none() {
                match self.cache.put_alias(&kept, &step.name).await {
                    Err(e) if e.kind == ErrorKind::Unavailable => return Ok(None),
                    put => put?,
                }
            }
            Ok(Some(self.used.lend_layer(&kept)))
        })
    }

    fn record_step(&self, key: &str, layer: &Layer) -> BuildResult<()> {
        let step = self.cache.describe(Entry::Step(key), layer.tree);
        self.wait_for(async {
            self.cache.remove(&step.name).await?;
            self.cache.put_alias(&step, &layer.image).await
        })
    }

    fn save_layer(&self, origins: &[Origin<'_>], make: MakeTree<'_>) -> BuildResult<Layer> {
        let store = &self.host.store;
        for _ in 0..PIN_AGAIN {
            let round = self.wait_for(self.load_round(origins))?;
            let upload = store.upload(None, Priority::new(Urgency::Bulk));
            let made = make(&mut Trees {
                source: &mut store.fetcher(),
                sink: &mut upload.sink(),
                key: &store.key,
            });
            // If the upload failed, that is why `make` failed too.
            let uploaded = self.wait_for(upload.finish())?;
            let put = made.map(|tree| {
                let info = self.cache.describe(Entry::Tree(tree), tree);
                let put = self.cache.put(&info, round.lower(uploaded.sent.round));
                self.runtime
                    .block_on(put)
                    .map(|()| self.used.lend_layer(&info))
            });
            store.end_session(uploaded.session);
            match put? {
                Err(e) if e.upload_again() => {
                    tracing::info!(error = %e, "a collection began, making a tree again");
                }
                put => return Ok(put.map_err(HostError::from)?),
            }
        }
        Err(describe_interruption().into())
    }

    fn publish_image(
        &self,
        name: &str,
        layer: &Layer,
        describe: &dyn Fn(ImageInfo) -> ImageInfo,
    ) -> BuildResult<ImageInfo> {
        let base = self.cache.describe(Entry::Tree(layer.tree), layer.tree);
        let mut info = describe(base.clone());
        if name.is_empty() {
            let content = serde_json::json!([info.tree, info.config()]).to_string();
            info.name = self.cache.name_entry(Entry::Unnamed(&content));
            self.wait_for(self.cache.put_alias(&info, &layer.image))?;
            return Ok(info);
        }
        info.name = name.to_owned();
        self.wait_for(self.host.images.records.put_image(NewImage {
            info,
            uploaded: None,
            bases: &[base],
            if_taken: IfTaken::Replace,
        }))
    }

    fn open_chunks(&self) -> Box<dyn ChunkSource> {
        Box::new(self.host.store.fetcher())
    }

    fn create_scratch_file(&self) -> BuildResult<NamedTempFile> {
        Ok(NamedTempFile::new_in(self.host.state.root())?)
    }
}
