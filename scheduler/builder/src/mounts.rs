//! Provides the mounts of a command, and keeps its cache mounts afterwards. `run` calls it.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Serialize;
use serde_json::{Value, json};
use tidepool_dockerfile::limits::MAX_SECRET_BYTES;
use tidepool_dockerfile::mount_flag::MountKind;
use tidepool_fs::TreeKind;
use tidepool_proto::api::BuildImage;
use tidepool_proto::tree::Meta;

use crate::error::{BuildError, Result};
use crate::executor::{Mount, MountSource, ONLY_ENTRY, Outcome};
use crate::selection::Selected;
use crate::stage::Builder;
use crate::store::{Layer, Origin};
use crate::trees::Node;
use crate::trees::paths::{show_path, split_path};

#[derive(Serialize)]
pub(crate) struct MountStep {
    pub(crate) kind: MountKind,
    /// Absolute. A secret may be only a variable.
    pub(crate) target: Option<String>,
    pub(crate) is_writable: bool,
    pub(crate) mode: u32,
    pub(crate) owner: (u32, u32),
    /// The files of a bind mount, or the first ones of a cache.
    #[serde(skip)]
    pub(crate) files: Option<(Layer, Selected)>,
}

impl MountStep {
    /// Returns its part of a step's key. The contents of caches and secrets do not count.
    pub(crate) fn describe_input(&self, builder: &Builder<'_>) -> Result<Value> {
        let digest = self.compute_digest(builder)?;
        Ok(json!([self, digest]))
    }

    fn compute_digest(&self, builder: &Builder<'_>) -> Result<Option<String>> {
        let files = self.files.clone();
        let digest = files.map(|(_, mut f)| f.compute_digest(&mut *builder.store.open_chunks()));
        digest.transpose()
    }

    /// Stores its files, or else an empty directory, as the only entry of a tree.
    fn save_files(&self, builder: &Builder<'_>) -> Result<Layer> {
        let empty = Node::new_dir(Meta {
            mode: self.mode,
            uid: self.owner.0,
            gid: self.owner.1,
            ..Meta::default()
        });
        let origin = self.files.as_ref().map(|(layer, _)| Origin::Layer(layer));
        let entry = self.files.as_ref().map_or(&empty, |(_, file)| &file.node);
        builder.store.save_layer(origin.as_slice(), &|trees| {
            let mut root = empty.clone();
            root.open(trees.source)?
                .insert(ONLY_ENTRY.into(), entry.clone());
            trees.store_tree(root)
        })
    }
}

fn decode_secret(request: &BuildImage, id: &str) -> Result<Vec<u8>> {
    let decoded = request
        .secrets
        .get(id)
        .and_then(|s| STANDARD.decode(&s.0).ok());
    decoded
        .filter(|bytes| bytes.len() <= MAX_SECRET_BYTES)
        .ok_or_else(|| {
            let limit = MAX_SECRET_BYTES >> 10;
            BuildError::invalid(format!(
                "the secret {id:?} has over {limit} KiB, or is not in base64"
            ))
        })
}

#[derive(Default)]
pub(crate) struct PreparedMounts {
    pub(crate) mounts: Vec<Mount>,
    /// The variables with secrets.
    pub(crate) env: Vec<Vec<u8>>,
    pub(crate) secrets: Vec<Vec<u8>>,
    /// The index of each writable cache among the mounts, and its key.
    caches: Vec<(usize, String)>,
}

impl PreparedMounts {
    pub(crate) fn new(builder: &Builder<'_>, layer: &Layer, steps: &[MountStep]) -> Result<Self> {
        let mut prepared = Self::default();
        for step in steps {
            let source = prepared.provide_source(builder, step)?;
            if let Some(target) = &step.target {
                let names = split_path(target.as_bytes());
                let resolved = builder.read_layer(layer, |tree| tree.resolve_path(&names))?;
                if resolved.is_empty() {
                    return Err(BuildError::invalid("the target of a mount cannot be /"));
                }
                prepared.mounts.push(Mount {
                    target: show_path(&resolved),
                    source,
                    is_writable: step.is_writable,
                });
            }
        }
        Ok(prepared)
    }

    fn provide_source(&mut self, builder: &Builder<'_>, step: &MountStep) -> Result<MountSource> {
        let describe_file = |content| MountSource::File {
            content,
            mode: step.mode,
            owner: step.owner,
        };
        Ok(match &step.kind {
            MountKind::Bind => MountSource::Tree(step.save_files(builder)?.tree),
            MountKind::Cache { id } => {
                let first_files = step.compute_digest(builder)?;
                let key = json!(["cache", id, step.mode, step.owner, first_files]).to_string();
                // As in BuildKit, a build without the cache begins with empty cache mounts.
                let is_usable = !builder.is_fresh() || builder.saved_caches.contains(&key);
                let kept = builder.store.find_step(&key)?.filter(|_| is_usable);
                if step.is_writable {
                    self.caches.push((self.mounts.len(), key));
                }
                MountSource::Tree(kept.map_or_else(|| step.save_files(builder), Ok)?.tree)
            }
            &MountKind::Tmpfs { max_bytes } => MountSource::Tmpfs { max_bytes },
            MountKind::Secret { id, variable } => {
                let secret = decode_secret(builder.request, id)?;
                let assign = |name: &String| [name.as_bytes(), b"=", &secret].concat();
                self.env.extend(variable.as_ref().map(assign));
                self.secrets.push(secret.clone());
                describe_file(secret)
            }
            MountKind::Script(text) => describe_file(text.clone().into_bytes()),
        })
    }

    pub(crate) fn save_caches(&self, builder: &mut Builder<'_>, outcome: &Outcome) -> Result<()> {
        for (index, dir) in &outcome.mounted {
            if let Some((_, key)) = self.caches.iter().find(|(cache, _)| cache == index) {
                let layer = builder.capture_directory(dir, TreeKind::Image)?;
                builder.store.record_step(key, &layer)?;
                builder.saved_caches.insert(key.clone());
            }
        }
        Ok(())
    }
}
