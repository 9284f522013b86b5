//! The steps that change a stage, and their keys in the cache. `build` and `dockerfile` call them.
//!
//! A key covers the tree before the step and all that the step reads. So builds share steps,
//! however they came to that tree.

use serde_json::{Value, json};
use tidepool_proto::api::{BuildEvent, BuildImage, ExecRequest, ImageConfig, PullImage};
use tidepool_proto::tree::Meta;

use crate::copy::{Placement, Selected, describe_new_dir};
use crate::error::{BuildError, Result};
use crate::runner::Runner;
use crate::store::{Base, BuildStore, Layer, Origin};
use crate::trees::accounts::{Account, find_account};
use crate::trees::flatten::flatten_checkpoint;
use crate::trees::paths::{OpenTree, show_path, split_path};
use crate::trees::{Node, Trees};
use crate::words::{find_variable, set_variable};

const DEFAULT_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The most characters of a step that its event quotes.
const MAX_QUOTED: usize = 200;

/// An image under construction.
#[derive(Debug, Clone)]
pub(crate) struct Stage {
    pub(crate) layer: Layer,
    pub(crate) config: ImageConfig,
}

#[derive(Default)]
pub(crate) struct RunStep {
    pub(crate) argv: Vec<String>,
    /// Default: that of the stage.
    pub(crate) user: Option<String>,
    /// Variables for this command alone. They override those of the stage.
    pub(crate) args: Vec<String>,
    /// More of them, which do not count for the cache.
    pub(crate) proxies: Vec<String>,
    pub(crate) is_offline: bool,
}

pub(crate) struct CopyStep {
    /// Each with the layer that it comes from.
    pub(crate) files: Vec<(Layer, Selected)>,
    pub(crate) placement: Placement,
    /// Archives are unpacked, as by `ADD`.
    pub(crate) unpacks: bool,
}

pub(crate) struct Builder<'a> {
    pub(crate) store: &'a dyn BuildStore,
    pub(crate) request: &'a BuildImage,
    pub(crate) runner: Runner<'a>,
    /// The number of the current step.
    pub(crate) step: u32,
}

impl Builder<'_> {
    pub(crate) fn begin_step(&mut self, number: u32, text: &str) -> Result<()> {
        self.step = number;
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        let text = words.chars().take(MAX_QUOTED).collect();
        self.runner.tell(BuildEvent::Step { number, text })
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
        let pull = PullImage {
            if_missing: !self.request.pull,
            credentials: self.request.credentials.clone(),
            ..PullImage::default()
        };
        let Base { layer, config } = self.store.load_base(name, pull)?;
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

    /// Moves the stage to the cached result of a step, or else to the one that `make` returns.
    fn apply_step(
        &mut self,
        stage: &mut Stage,
        inputs: &Value,
        make: impl FnOnce(&mut Self, &Layer, &str) -> Result<Layer>,
    ) -> Result<()> {
        let key = blake3::hash(format!("1 {} {inputs}", stage.layer.tree).as_bytes()).to_string();
        let is_fresh = self.request.fresh_from.is_some_and(|n| n <= self.step);
        if !is_fresh && let Some(layer) = self.store.find_step(&key)? {
            stage.layer = layer;
            return self.runner.tell(BuildEvent::Cached);
        }
        stage.layer = make(self, &stage.layer, &key)?;
        self.store.record_step(&key, &stage.layer)
    }

    /// Makes a directory for the stage's user, unless it exists.
    pub(crate) fn make_directory(&mut self, stage: &mut Stage, path: &str) -> Result<()> {
        let names = split_path(path.as_bytes());
        let (resolved, exists) = self.read_layer(&stage.layer, |tree| {
            let resolved = tree.resolve_path(&names)?;
            Ok((resolved.clone(), tree.is_dir(&resolved)?))
        })?;
        if exists {
            return Ok(());
        }
        let Account { uid, gid, .. } = self.find_account(stage, &stage.config.user)?;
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
        let located = self.locate_path(stage, path)?;
        let mut names = Vec::new();
        for name in located.split('/') {
            match name {
                "" | "." => {}
                ".." => names.truncate(names.len().saturating_sub(1)),
                name => names.push(name),
            }
        }
        let cwd = format!("/{}", names.join("/"));
        self.make_directory(stage, &cwd)?;
        stage.config.cwd = cwd;
        Ok(())
    }

    pub(crate) fn run_command(&mut self, stage: &mut Stage, step: RunStep) -> Result<()> {
        let cwd = match stage.config.cwd.as_str() {
            "~" => "~".to_owned(),
            _ => {
                let cwd = self.locate_path(stage, "")?;
                self.make_directory(stage, &cwd)?;
                show_path(&split_path(cwd.as_bytes()))
            }
        };
        let user = step.user.unwrap_or_else(|| stage.config.user.clone());
        let env = [stage.config.env.clone(), step.args].concat();
        let has_network = self.request.network && !step.is_offline;
        let inputs = json!(["run", step.argv, env, user, cwd, has_network]);
        let command = ExecRequest {
            argv: step.argv,
            env: [step.proxies, env].concat(),
            cwd: Some(cwd),
            user: Some(if user.is_empty() { "0" } else { &user }.to_owned()),
            checkpoint_every_ms: Some(0),
            ..ExecRequest::default()
        };
        self.apply_step(stage, &inputs, |builder, layer, _| {
            builder.read_layer(layer, |tree| find_account(tree, &user))?;
            let sandbox = builder.runner.run_command(layer, &command, has_network)?;
            let checkpoint = builder.store.load_checkpoint(&sandbox)?;
            let origins = [Origin::Checkpoint(&checkpoint)];
            let result = builder.store.save_layer(&origins, &|trees| {
                let root = flatten_checkpoint(trees.source, checkpoint.image, checkpoint.upper)?;
                trees.store_tree(root)
            })?;
            builder.runner.keep_sandbox(&sandbox, result.tree)?;
            Ok(result)
        })
    }

    pub(crate) fn copy_files(&mut self, stage: &mut Stage, mut step: CopyStep) -> Result<()> {
        let mut source = self.store.open_chunks();
        let digests = step
            .files
            .iter_mut()
            .map(|f| f.1.compute_digest(&mut *source));
        let digests: Vec<String> = digests.collect::<Result<_>>()?;
        let how = &step.placement;
        let options = json!([
            how.target,
            how.owner,
            how.mode,
            how.keeps_dirs,
            step.unpacks
        ]);
        let inputs = json!(["copy", digests, options]);
        self.apply_step(stage, &inputs, |builder, layer, key| {
            if step.unpacks {
                builder.unpack_archives(&mut step.files, &digests)?;
            }
            let sources = step.files.iter().map(|(source, _)| source);
            let mut layers: Vec<&Layer> = sources.chain([layer]).collect();
            layers.dedup();
            let origins: Vec<Origin<'_>> = layers.into_iter().map(Origin::Layer).collect();
            builder.store.save_layer(&origins, &|trees| {
                let mut tree = OpenTree::load(trees.source, layer.tree)?;
                let has_files = step.files.iter().any(|(_, file)| !file.node.is_dir());
                if step.files.len() > 1 && has_files && !step.placement.is_directory(&mut tree)? {
                    let text = "several files need a destination that ends with a slash";
                    return Err(BuildError::invalid(text));
                }
                for (source, file) in &step.files {
                    let salt = format!("{key}{}", source.tree);
                    step.placement.place(&mut tree, file.clone(), &salt)?;
                }
                let root = tree.root;
                trees.store_tree(root)
            })
        })
    }

    /// Replaces each tar by a directory with its entries.
    fn unpack_archives(&self, files: &mut [(Layer, Selected)], digests: &[String]) -> Result<()> {
        for ((layer, file), digest) in files.iter_mut().zip(digests) {
            if let Some(archive) = file.fetch_archive(self.store)? {
                let key = format!("archive {digest}");
                *layer = self.store.import_context(&key, archive.path())?;
                file.node = self.read_layer(layer, |tree| Ok(tree.root.clone()))?;
            }
        }
        Ok(())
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
