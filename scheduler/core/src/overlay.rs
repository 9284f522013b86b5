//! The files that a sandbox's processes see: its upper over its image. `merge` compares this view.
//!
//! An entry of the upper hides the one of the image. A whiteout, the mark of a removed name, does
//! so too and is itself invisible. Two directories are seen as one, unless the upper's is opaque.
//! Sandboxes are mounted with `redirect_dir=off,metacopy=off`, so no entry of the upper refers to
//! another path, or to data in the image.

use std::collections::BTreeMap;

use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Entry, Kind, Meta, TreeNode};

use crate::diff::{is_whiteout, same_content};

/// Begins the names of the overlay's own extended attributes.
const OVERLAY_XATTRS: &[u8] = b"trusted.overlay.";
const OPAQUE: (&[u8], &[u8]) = (b"trusted.overlay.opaque", b"y");

/// The visible entries of a directory, by name.
pub(crate) type Entries = BTreeMap<Vec<u8>, VisibleEntry>;

/// An entry as processes see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct VisibleEntry {
    pub(crate) meta: Meta,
    /// Without the children of a directory.
    pub(crate) kind: Kind,
    pub(crate) children: LayeredDir,
}

/// The nodes of a directory's children in both layers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LayeredDir {
    upper: Option<BlobRef>,
    image: Option<BlobRef>,
}

impl VisibleEntry {
    fn new(meta: Meta, kind: Kind, children: LayeredDir) -> Self {
        Self {
            // Two sandboxes give equal files different numbers.
            meta: Meta {
                identity: None,
                ..meta
            },
            kind,
            children,
        }
    }

    pub(crate) fn is_dir(&self) -> bool {
        matches!(self.kind, Kind::Dir { .. })
    }

    /// Tells whether this is a file or directory, which can be opened without a side effect.
    pub(crate) fn can_be_opened(&self) -> bool {
        matches!(self.kind, Kind::Dir { .. } | Kind::File { .. })
    }

    /// Tells whether this is a socket or a FIFO, whose users would miss a new inode at its path.
    pub(crate) fn is_endpoint(&self) -> bool {
        matches!(self.kind, Kind::Socket | Kind::Fifo)
    }

    /// Tells whether two entries differ at most in modification time, hard links and children.
    pub(crate) fn resembles(&self, other: &Self) -> bool {
        same_content(&self.kind, &other.kind) && self.meta.equals_except_mtime(&other.meta)
    }
}

impl LayeredDir {
    pub(crate) fn has_upper(&self) -> bool {
        self.upper.is_some()
    }

    /// Loads the directory's nodes and lists its visible entries.
    pub(crate) fn list<E>(
        &self,
        mut load: impl FnMut(&BlobRef) -> Result<TreeNode, E>,
    ) -> Result<Entries, E> {
        let mut load = |node: &Option<BlobRef>| match node {
            Some(node) => load(node),
            None => Ok(TreeNode::default()),
        };
        Ok(overlay_nodes(load(&self.image)?, load(&self.upper)?))
    }
}

/// Lists the visible entries of a directory from its nodes in both layers.
pub(crate) fn overlay_nodes(image: TreeNode, upper: TreeNode) -> Entries {
    let mut visible = Entries::new();
    for mut entry in image.entries.into_iter().filter(|e| !is_whiteout(e)) {
        if let Kind::File { link_group, .. } = &mut entry.kind {
            // Inverted, so that the image's link groups do not collide with the upper's.
            *link_group = link_group.map(|group| !group);
        }
        let image = take_children(&mut entry);
        let children = LayeredDir { upper: None, image };
        visible.insert(
            entry.name,
            VisibleEntry::new(entry.meta, entry.kind, children),
        );
    }
    for mut entry in upper.entries {
        let hidden = visible.remove(&entry.name);
        if is_whiteout(&entry) {
            continue;
        }
        let mut xattrs = entry.meta.xattrs.iter();
        let is_opaque = xattrs.any(|(name, value)| (&name[..], &value[..]) == OPAQUE);
        let merges = matches!(entry.kind, Kind::Dir { .. }) && !is_opaque;
        let children = LayeredDir {
            upper: take_children(&mut entry),
            image: hidden.filter(|_| merges).and_then(|e| e.children.image),
        };
        let xattrs = &mut entry.meta.xattrs;
        xattrs.retain(|(name, _)| !name.starts_with(OVERLAY_XATTRS));
        visible.insert(
            entry.name,
            VisibleEntry::new(entry.meta, entry.kind, children),
        );
    }
    visible
}

fn take_children(entry: &mut Entry) -> Option<BlobRef> {
    match &mut entry.kind {
        Kind::Dir { children } => children.take(),
        _ => None,
    }
}
