//! Turns a checkpoint into an image: applies its upper to its image, as the overlay shows them.

use tidepool_fs::ChunkSource;
use tidepool_proto::TreeId;
use tidepool_proto::tree::Kind;

use super::{Node, check_depth};
use crate::error::Result;

const OVERLAY_XATTRS: &[u8] = b"trusted.overlay.";
const OPAQUE: (&[u8], &[u8]) = (b"trusted.overlay.opaque", b"y");
const WHITEOUT: Kind = Kind::CharDevice { major: 0, minor: 0 };
/// The host writes these into `/etc` of every sandbox. In an image they would hide the next one's.
const NETWORK_FILES: [&[u8]; 3] = [b"hostname", b"hosts", b"resolv.conf"];

pub(crate) fn flatten_checkpoint(
    source: &mut dyn ChunkSource,
    image: TreeId,
    upper: TreeId,
) -> Result<Node> {
    let mut changes = Node::load_root(source, upper)?;
    let top = changes.open(source)?;
    top.remove(b".tidepool".as_slice());
    if let Some(etc) = top.get_mut(b"etc".as_slice()) {
        etc.open(source)?
            .retain(|name, _| !NETWORK_FILES.contains(&name.as_slice()));
    }
    let below = Node::load_root(source, image)?;
    apply_changes(source, Some(below), changes, &image.0, 0)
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
