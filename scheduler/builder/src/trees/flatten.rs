//! Applies the changes of a command to the tree on which it ran, as an overlay shows them.

use std::collections::BTreeSet;

use tidepool_fs::ChunkSource;
use tidepool_proto::TreeId;
use tidepool_proto::tree::Kind;

use super::paths::{Names, OpenTree, split_path};
use super::{Node, check_depth};
use crate::error::Result;

const OVERLAY_XATTRS: &[u8] = b"trusted.overlay.";
const OPAQUE: (&[u8], &[u8]) = (b"trusted.overlay.opaque", b"y");
const WHITEOUT: Kind = Kind::CharDevice { major: 0, minor: 0 };

/// Lists the paths that a container has to make for mounts at these resolved targets.
pub(crate) fn list_mount_points(
    tree: &mut OpenTree<'_>,
    targets: &[&str],
) -> Result<BTreeSet<Names>> {
    let mut points = BTreeSet::new();
    // That directory is a mount itself.
    for target in targets.iter().filter(|target| !target.starts_with("/dev/")) {
        let mut path = split_path(target.as_bytes());
        while tree.find_node(&path)?.is_none() {
            points.insert(path.clone());
            path.pop();
        }
    }
    Ok(points)
}

/// The result lacks those of the `mount_points` that are empty.
pub(crate) fn flatten_changes(
    source: &mut dyn ChunkSource,
    image: TreeId,
    upper: TreeId,
    mount_points: &BTreeSet<Names>,
) -> Result<Node> {
    let mut changes = Node::load_root(source, upper)?;
    changes.open(source)?.remove(b".tidepool".as_slice());
    let mut below = Node::load_root(source, image)?;
    // Every container gets this directory for its network files.
    let etc = vec![b"etc".to_vec()];
    let etc = (!below.open(source)?.contains_key(&etc[0])).then_some(&etc);
    let mut root = apply_changes(source, Some(below), changes, &image.0, 0)?;
    for path in mount_points.iter().rev().chain(etc) {
        remove_if_empty(source, &mut root, path)?;
    }
    Ok(root)
}

fn remove_if_empty(source: &mut dyn ChunkSource, dir: &mut Node, path: &[Vec<u8>]) -> Result<()> {
    let entries = dir.open(source)?;
    let Some(node) = path.first().and_then(|name| entries.get_mut(name)) else {
        return Ok(());
    };
    let is_empty = match &node.kind {
        _ if path.len() > 1 => return remove_if_empty(source, node, &path[1..]),
        Kind::File { content, .. } => content.is_empty(),
        _ => node.is_dir() && node.open(source)?.is_empty(),
    };
    if is_empty {
        entries.remove(&path[0]);
    }
    Ok(())
}

fn apply_changes(
    source: &mut dyn ChunkSource,
    below: Option<Node>,
    mut changed: Node,
    salt: &[u8],
    depth: usize,
) -> Result<Node> {
    check_depth(depth)?;
    let xattrs = &mut changed.meta.xattrs;
    let is_opaque = xattrs.iter().any(|(k, v)| (&k[..], &v[..]) == OPAQUE);
    xattrs.retain(|(name, _)| !name.starts_with(OVERLAY_XATTRS));
    changed.meta.identity = None;
    changed.separate_links(salt);
    if !changed.is_dir() {
        return Ok(changed);
    }
    let mut entries = match below {
        Some(mut below) if !is_opaque => std::mem::take(below.open(source)?),
        _ => Default::default(),
    };
    for (name, child) in std::mem::take(changed.open(source)?) {
        let hidden = entries.remove(&name);
        // A socket is of no use without its process.
        if child.kind != WHITEOUT && child.kind != Kind::Socket {
            entries.insert(name, apply_changes(source, hidden, child, salt, depth + 1)?);
        }
    }
    changed.children = Some(entries);
    Ok(changed)
}
