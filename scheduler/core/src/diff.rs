//! Lists the differences between two trees, by path. The host's `store/history.rs` and the tree
//! index of `scheduler/fs` call it.
//!
//! Equal subtrees are never loaded. The comparison keeps its own stack, so a tree may have any
//! depth. The caller loads the nodes.
//!
//! An overlay whiteout (character device 0:0) marks a removed name: a new whiteout counts as a
//! removal, and one that disappears as an addition.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::vec::IntoIter;

use tidepool_proto::api::{ChangeKind, PathChange};
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Entry, Kind, TreeNode};

/// Differences in path order, a directory before its entries.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TreeDiff {
    pub changes: Vec<PathChange>,
    /// The limit was reached; there are more.
    pub truncated: bool,
}

/// Compares two trees by their root nodes and lists at most `limit` changes.
///
/// `load` reads the node of a directory's children.
pub fn diff<E>(
    before: &TreeNode,
    after: &TreeNode,
    limit: usize,
    mut load: impl FnMut(&BlobRef) -> Result<TreeNode, E>,
) -> Result<TreeDiff, E> {
    let mut out = TreeDiff::default();
    let mut stack = vec![DirPair::new(Vec::new(), before.clone(), after.clone())];
    while let Some(dirs) = stack.last_mut() {
        let Some((before, after)) = dirs.next_entries() else {
            stack.pop();
            continue;
        };
        let (before, after) = (before.as_ref(), after.as_ref());
        let path = dirs.path_of(before.or(after));
        if let Some(change) = classify_change(before, after) {
            if out.changes.len() >= limit {
                out.truncated = true;
                return Ok(out);
            }
            out.changes.push(PathChange {
                path: printable_or_root(&path),
                change,
                bytes_before: before.map_or(0, |e| size(&e.kind)),
                bytes_after: after.map_or(0, |e| size(&e.kind)),
            });
        }
        let (before, after) = (before.and_then(children), after.and_then(children));
        if before != after {
            let mut load_children = |blob: Option<&BlobRef>| match blob {
                Some(blob) => load(blob),
                None => Ok(TreeNode::default()),
            };
            let (before, after) = (load_children(before)?, load_children(after)?);
            stack.push(DirPair::new(path, before, after));
        }
    }
    Ok(out)
}

/// Two directories being compared, with the entries still to come.
struct DirPair {
    path: Vec<u8>,
    before: Peekable<IntoIter<Entry>>,
    after: Peekable<IntoIter<Entry>>,
}

impl DirPair {
    fn new(path: Vec<u8>, before: TreeNode, after: TreeNode) -> Self {
        Self {
            path,
            before: before.entries.into_iter().peekable(),
            after: after.entries.into_iter().peekable(),
        }
    }

    /// Returns the entries of the next name, of which one may be missing.
    fn next_entries(&mut self) -> Option<(Option<Entry>, Option<Entry>)> {
        let order = match (self.before.peek(), self.after.peek()) {
            (None, None) => return None,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(a), Some(b)) => a.name.cmp(&b.name),
        };
        Some((
            self.before.next_if(|_| order.is_le()),
            self.after.next_if(|_| order.is_ge()),
        ))
    }

    fn path_of(&self, entry: Option<&Entry>) -> Vec<u8> {
        join(&self.path, entry.map_or(&[], |e| &e.name))
    }
}

pub(crate) fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    let mut path = dir.to_vec();
    if !path.is_empty() {
        path.push(b'/');
    }
    path.extend_from_slice(name);
    path
}

fn children(e: &Entry) -> Option<&BlobRef> {
    match &e.kind {
        Kind::Dir { children } => children.as_ref(),
        _ => None,
    }
}

/// Returns the size of an entry in bytes, as listings show it.
pub(crate) fn size(kind: &Kind) -> u64 {
    match kind {
        Kind::File { content, .. } => content.len(),
        Kind::Symlink { target } => target.len() as u64,
        _ => 0,
    }
}

/// Tells whether an entry is an overlay's mark of a removed name.
pub fn is_whiteout(e: &Entry) -> bool {
    matches!(e.kind, Kind::CharDevice { major: 0, minor: 0 })
}

fn classify_change(before: Option<&Entry>, after: Option<&Entry>) -> Option<ChangeKind> {
    let gone = |e: Option<&Entry>| e.is_some_and(is_whiteout);
    match (before, after) {
        (None, None) => None,
        (a, b) if gone(a) && gone(b) => None,
        (_, b) if gone(b) => Some(ChangeKind::Removed),
        (a, Some(_)) if gone(a) => Some(ChangeKind::Added),
        // The whiteout is gone, so the image's entry may be visible again. The image is not
        // compared here.
        (a, None) if gone(a) => Some(ChangeKind::Added),
        (None, Some(_)) => Some(ChangeKind::Added),
        (Some(_), None) => Some(ChangeKind::Removed),
        (Some(a), Some(b)) => {
            if !same_content(&a.kind, &b.kind) {
                Some(ChangeKind::Modified)
            } else if !a.meta.equals_except_identity(&b.meta) || link_group(a) != link_group(b) {
                Some(ChangeKind::Metadata)
            } else {
                None
            }
        }
    }
}

/// Tells whether two kinds are both directories, or are equal except for their link groups.
pub(crate) fn same_content(a: &Kind, b: &Kind) -> bool {
    match (a, b) {
        (Kind::Dir { .. }, Kind::Dir { .. }) => true,
        (Kind::File { content: a, .. }, Kind::File { content: b, .. }) => a == b,
        (a, b) => a == b,
    }
}

fn link_group(e: &Entry) -> Option<u64> {
    match &e.kind {
        Kind::File { link_group, .. } => *link_group,
        _ => None,
    }
}

/// As [`printable`], with `.` for the root.
pub(crate) fn printable_or_root(path: &[u8]) -> String {
    printable(if path.is_empty() { b"." } else { path })
}

/// Escapes a path for messages: bytes that are not printable UTF-8 become `\xNN`, a backslash `\\`.
pub fn printable(path: &[u8]) -> String {
    let mut out = String::with_capacity(path.len());
    for chunk in path.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '\\' => out.push_str("\\\\"),
                c if c.is_control() => {
                    let mut buf = [0; 4];
                    for b in c.encode_utf8(&mut buf).bytes() {
                        out.push_str(&format!("\\x{b:02x}"));
                    }
                }
                c => out.push(c),
            }
        }
        for b in chunk.invalid() {
            out.push_str(&format!("\\x{b:02x}"));
        }
    }
    out
}
