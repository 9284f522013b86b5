//! A stage, and the parts that all its steps share: bases, paths and the cache.
//!
//! A key covers the tree before the step and all that the step reads. So builds share steps,
//! however they came to that tree.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::Path;

use serde_json::{Value, json};
use tidepool_dockerfile::patterns::clean_path;
use tidepool_dockerfile::words::{find_variable, set_variable};
use tidepool_fs::capture::capture_tree;
use tidepool_fs::{CaptureOptions, TreeKind};
use tidepool_proto::api::{BuildEvent, BuildImage, ImageConfig};
use tidepool_proto::tree::Meta;
use tokio::sync::mpsc;

use crate::error::{BuildError, Result};
use crate::executor::Executor;
use crate::store::{Base, BuildStore, Layer, Origin};
use crate::trees::accounts::{Account, find_account};
use crate::trees::paths::{OpenTree, split_path};
use crate::trees::{Node, Trees};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The most characters of a step that its event quotes.
const MAX_QUOTED: usize = 200;

/// An image under construction.
#[derive(Debug, Clone)]
pub(crate) struct Stage {
    pub(crate) layer: Layer,
    pub(crate) config: ImageConfig,
}

/// The way to the client of a build.
#[derive(Clone, Copy)]
pub(crate) struct Events<'a>(pub(crate) &'a mpsc::Sender<BuildEvent>);

impl Events<'_> {
    /// Fails if the client is gone, which ends the build.
    pub(crate) fn tell(self, event: BuildEvent) -> Result<()> {
        self.0
            .blocking_send(event)
            .map_err(|_| BuildError::cancelled())
    }

    pub(crate) fn warn(self, text: impl Display) -> Result<()> {
        let text = text.to_string();
        self.tell(BuildEvent::Warning { text })
    }
}

pub(crate) struct Builder<'a> {
    pub(crate) store: &'a dyn BuildStore,
    pub(crate) request: &'a BuildImage,
    pub(crate) executor: &'a mut dyn Executor,
    pub(crate) events: Events<'a>,
    /// The keys of the cache mounts that this build has written.
    pub(crate) saved_caches: BTreeSet<String>,
    /// The number of the current step.
    pub(crate) step: u32,
}

impl Builder<'_> {
    pub(crate) fn begin_step(&mut self, number: u32, text: &str) -> Result<()> {
        self.step = number;
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let text = words.chars().take(MAX_QUOTED).collect();
        self.events.tell(BuildEvent::Step { number, text })
    }

    /// Begins a stage on an image, or on no files for the name `scratch`.
    pub(crate) fn start_image(&self, name: &str) -> Result<Stage> {
        if name == "scratch" {
            let root = Meta {
                mode: 0o755,
                ..Meta::default()
            };
            let make = |trees: &mut Trees<'_>| trees.store_tree(Node::new_dir(root.clone()));
            return Stage::new(self.store.save_layer(&[], &make)?, ImageConfig::default());
        }
        let Base { layer, config } = self.store.load_base(name, self.request)?;
        // The name may move during the build, so keep the tree under one that cannot.
        let origins = [Origin::Layer(&layer)];
        let kept = self.store.save_layer(&origins, &|_| Ok(layer.tree))?;
        Stage::new(kept, config)
    }

    pub(crate) fn start_image_of_sandbox(&self, name: &str) -> Result<Stage> {
        let checkpoint = self.store.load_checkpoint(name)?;
        let origins = [Origin::Checkpoint(&checkpoint)];
        let layer = self.store.save_layer(&origins, &|_| Ok(checkpoint.image))?;
        let config = ImageConfig {
            env: checkpoint.env.clone(),
            ..ImageConfig::default()
        };
        Stage::new(layer, config)
    }

    pub(crate) fn load_context(&self, key: &str) -> Result<Layer> {
        let absent = || BuildError::invalid(format!("the context {key:?} is not uploaded"));
        self.store.find_context(key)?.ok_or_else(absent)
    }

    /// Loads the context of a Dockerfile.
    pub(crate) fn load_own_context(&self) -> Result<Layer> {
        let absent = || BuildError::invalid("the build has no context");
        self.load_context(self.request.context.as_ref().ok_or_else(absent)?)
    }

    /// Stores a directory of the executor.
    pub(crate) fn capture_directory(&self, dir: &Path, kind: TreeKind) -> Result<Layer> {
        let options = CaptureOptions {
            kind,
            ..CaptureOptions::default()
        };
        let layer = self.store.save_layer(&[], &|trees| {
            Ok(capture_tree(dir, trees.key, options, None, trees.sink)?.tree)
        });
        self.executor.check_files().and(layer)
    }

    /// Lets `read` look into a layer.
    pub(crate) fn read_layer<T>(
        &self,
        layer: &Layer,
        read: impl FnOnce(&mut OpenTree<'_>) -> Result<T>,
    ) -> Result<T> {
        let mut source = self.store.open_chunks();
        read(&mut OpenTree::load(&mut *source, layer.tree)?)
    }

    pub(crate) fn find_account(&self, stage: &Stage, owner: &str) -> Result<Account> {
        self.read_layer(&stage.layer, |tree| find_account(tree, owner))
    }

    /// Makes a path absolute. The working directory `~` is the home of the stage's user.
    pub(crate) fn locate_path(&self, stage: &Stage, path: &str) -> Result<String> {
        Ok(match stage.config.cwd.as_str() {
            _ if path.starts_with('/') => path.to_owned(),
            "~" => {
                let home = self.find_account(stage, &stage.config.user)?.home;
                format!("{home}/{path}")
            }
            cwd => format!("/{cwd}/{path}"),
        })
    }

    /// Returns whether the current step ignores the cache.
    pub(crate) fn is_fresh(&self) -> bool {
        self.request.fresh_from.is_some_and(|n| n <= self.step)
    }

    /// Moves the stage to the cached result of a step, or else to the one that `make` returns.
    pub(crate) fn apply_step(
        &mut self,
        stage: &mut Stage,
        inputs: &Value,
        make: impl FnOnce(&mut Self, &Layer, &str) -> Result<Layer>,
    ) -> Result<()> {
        let key = blake3::hash(format!("2 {} {inputs}", stage.layer.tree).as_bytes()).to_string();
        if !self.is_fresh()
            && let Some(layer) = self.store.find_step(&key)?
        {
            stage.layer = layer;
            return self.events.tell(BuildEvent::Cached);
        }
        stage.layer = make(self, &stage.layer, &key)?;
        self.store.record_step(&key, &stage.layer)
    }

    /// Makes a directory, unless it exists.
    pub(crate) fn make_directory(
        &mut self,
        stage: &mut Stage,
        path: &str,
        owner: &str,
    ) -> Result<()> {
        let names = split_path(path.as_bytes());
        let (resolved, exists) = self.read_layer(&stage.layer, |tree| {
            let resolved = tree.resolve_path(&names)?;
            Ok((resolved.clone(), tree.is_dir(&resolved)?))
        })?;
        if exists {
            return Ok(());
        }
        let Account { uid, gid, .. } = self.find_account(stage, owner)?;
        let inputs = json!(["directory", path, uid, gid]);
        self.apply_step(stage, &inputs, |builder, layer, _| {
            builder.store.save_layer(&[Origin::Layer(layer)], &|trees| {
                let mut tree = OpenTree::load(trees.source, layer.tree)?;
                tree.make_dirs(&resolved, &describe_new_dir((uid, gid)))?;
                let root = tree.root;
                trees.store_tree(root)
            })
        })
    }

    pub(crate) fn enter_directory(&mut self, stage: &mut Stage, path: &str) -> Result<()> {
        let cwd = clean_path(&self.locate_path(stage, path)?);
        self.make_directory(stage, &cwd, &stage.config.user.clone())?;
        stage.config.cwd = cwd;
        Ok(())
    }
}

/// Returns the metadata of a directory that a step makes now.
pub(crate) fn describe_new_dir((uid, gid): (u32, u32)) -> Meta {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default();
    Meta {
        mode: 0o755,
        uid,
        gid,
        mtime_s: now.as_secs() as i64,
        ..Meta::default()
    }
}

impl Stage {
    fn new(layer: Layer, mut config: ImageConfig) -> Result<Self> {
        if find_variable(&config.env, "PATH").is_none() {
            set_variable(&mut config.env, "PATH", DEFAULT_PATH)?;
        }
        Ok(Self { layer, config })
    }
}
