//! The step of `COPY` and `ADD`: places selected files in a tree. `build` and `dockerfile` call it.

use serde::Serialize;
use serde_json::json;
use tidepool_dockerfile::patterns::clean_path;
use tidepool_proto::tree::Kind;

use crate::archive::fetch_archive;
use crate::error::{BuildError, Result};
use crate::mode::Mode;
use crate::selection::Selected;
use crate::stage::{Builder, Stage, describe_new_dir};
use crate::store::{Layer, Origin};
use crate::trees::Node;
use crate::trees::paths::{Names, OpenTree, show_path, split_path};

pub(crate) struct CopySource {
    pub(crate) layer: Layer,
    pub(crate) file: Selected,
    /// If the file is an archive, its entries take its place.
    pub(crate) unpacks: bool,
}

/// Where and how selected files enter a tree.
#[derive(Debug, Serialize)]
pub(crate) struct Placement {
    /// Absolute. With a slash at its end, it names a directory.
    pub(crate) target: String,
    /// The user and the group. `None` keeps those of the source.
    pub(crate) owner: Option<(u32, u32)>,
    pub(crate) mode: Option<Mode>,
    /// Directories that exist keep their owner and mode, and new parents ignore `mode`.
    pub(crate) keeps_dirs: bool,
}

pub(crate) fn copy_files(
    builder: &mut Builder<'_>,
    stage: &mut Stage,
    mut sources: Vec<CopySource>,
    placement: &Placement,
) -> Result<()> {
    let (mut chunks, mut digests) = (builder.store.open_chunks(), Vec::new());
    for source in &mut sources {
        digests.push((source.file.compute_digest(&mut *chunks)?, source.unpacks));
    }
    let inputs = json!(["copy", digests, placement]);
    builder.apply_step(stage, &inputs, |builder, layer, key| {
        for (source, (digest, unpacks)) in sources.iter_mut().zip(&digests) {
            source.unpacks = *unpacks && unpack_archive(builder, source, digest)?;
        }
        let mut layers: Vec<&Layer> = sources.iter().map(|s| &s.layer).chain([layer]).collect();
        layers.dedup();
        let origins: Vec<Origin<'_>> = layers.into_iter().map(Origin::Layer).collect();
        builder.store.save_layer(&origins, &|trees| {
            let mut tree = OpenTree::load(trees.source, layer.tree)?;
            for (index, source) in sources.iter().enumerate() {
                let copier = Copier {
                    placement,
                    is_archive: source.unpacks,
                    salt: format!("{key}{index}"),
                };
                copier.place_file(&mut tree, source.file.clone())?;
            }
            let root = tree.root;
            trees.store_tree(root)
        })
    })?;
    if sources.len() > 1 && !builder.read_layer(&stage.layer, |t| placement.is_directory(t))? {
        let (target, count) = (clean_path(&placement.target), sources.len());
        let text = format!("{target} has only the last of {count} files; end it with a slash");
        builder.events.warn(text)?;
    }
    Ok(())
}

/// Replaces a tar by a directory with its entries. Returns whether the source was one.
fn unpack_archive(builder: &Builder<'_>, source: &mut CopySource, digest: &str) -> Result<bool> {
    let Some(archive) = fetch_archive(&source.file.node, builder.store)? else {
        return Ok(false);
    };
    let key = format!("archive {digest}");
    let (layer, notes) = builder.store.import_context(&key, archive.path())?;
    notes
        .iter()
        .try_for_each(|note| builder.events.warn(note))?;
    source.file.node = builder.read_layer(&layer, |tree| Ok(tree.root.clone()))?;
    source.layer = layer;
    Ok(true)
}

impl Placement {
    fn split_target(&self) -> Names {
        split_path(clean_path(&self.target).as_bytes())
    }

    fn is_directory(&self, tree: &mut OpenTree<'_>) -> Result<bool> {
        let target = tree.resolve_path(&self.split_target())?;
        Ok(self.target.ends_with('/') || self.target.ends_with("/.") || tree.is_dir(&target)?)
    }
}

/// Places one source.
struct Copier<'a> {
    placement: &'a Placement,
    /// The entries of an archive keep their modes, and replace files of any kind.
    is_archive: bool,
    salt: String,
}

impl Copier<'_> {
    /// Places a file at the target or in it. The entries of a directory join those of the target.
    fn place_file(&self, tree: &mut OpenTree<'_>, Selected { name, node }: Selected) -> Result<()> {
        let mut new_dir = describe_new_dir(self.placement.owner.unwrap_or_default());
        if let Some(Mode::Octal(mode)) = self.find_mode().filter(|_| !self.placement.keeps_dirs) {
            new_dir.mode = mode & 0o777;
        }
        let written = self.placement.split_target();
        let mut target = tree.resolve_path(&written)?;
        if node.is_dir() {
            tree.make_dirs(&target, &new_dir)?;
            return self.merge_entries(tree, &target, node);
        }
        if self.placement.is_directory(tree)? {
            target.push(name);
        } else if matches!(node.kind, Kind::Symlink { .. }) {
            target = tree.resolve_parent(&written)?;
        }
        tree.make_dirs(&target[..target.len() - 1], &new_dir)?;
        self.merge_node(tree, target, node)
    }

    fn find_mode(&self) -> Option<&Mode> {
        self.placement.mode.as_ref().filter(|_| !self.is_archive)
    }

    /// Returns whether an import has made up this parent, which has no entry in its archive.
    fn is_implied(&self, node: &Node) -> bool {
        self.is_archive && node.is_dir() && (node.meta.mode, node.meta.mtime_s) == (0o755, 0)
    }

    fn adjust_node(&self, node: &mut Node) {
        node.separate_links(self.salt.as_bytes());
        if let Some(owner) = self.placement.owner.filter(|_| !self.is_implied(node)) {
            (node.meta.uid, node.meta.gid) = owner;
        }
        if let Some(mode) = self.find_mode()
            && !matches!(node.kind, Kind::Symlink { .. })
        {
            node.meta.mode = mode.apply(node.meta.mode, node.is_dir());
        }
    }

    fn merge_entries(&self, tree: &mut OpenTree<'_>, dir: &Names, mut node: Node) -> Result<()> {
        for (name, child) in std::mem::take(node.open(tree.source)?) {
            self.merge_node(tree, dir.iter().cloned().chain([name]).collect(), child)?;
        }
        Ok(())
    }

    fn merge_node(&self, tree: &mut OpenTree<'_>, path: Names, mut node: Node) -> Result<()> {
        let is_implied = self.is_implied(&node);
        // A directory goes through a link to one, such as `/bin` to `usr/bin`.
        let follows_link = node.is_dir() && (is_implied || !self.is_archive);
        let resolved = if follows_link {
            tree.resolve_path(&path)?
        } else {
            path.clone()
        };
        match tree.find_node(&resolved)?.filter(|found| found.is_dir()) {
            Some(existing) if node.is_dir() => {
                let changes_dir = !self.placement.keeps_dirs && !is_implied && resolved == path;
                if changes_dir && node.is_only_parent {
                    existing.meta.mode = node.meta.mode;
                } else if changes_dir {
                    self.adjust_node(&mut node);
                    existing.meta = node.meta.clone();
                }
                self.merge_entries(tree, &resolved, node)
            }
            Some(_) if !self.is_archive => Err(BuildError::invalid(format!(
                "cannot replace the directory {} by a file",
                show_path(&path)
            ))),
            _ => {
                node.walk(tree.source, &mut |_, _, node| self.adjust_node(node))?;
                tree.insert_node(&path, node)
            }
        }
    }
}
