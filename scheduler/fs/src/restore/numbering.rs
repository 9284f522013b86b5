//! Restores the files of a sandbox with their old inode numbers, on a new ext4. The host calls this
//! when it stages a checkpoint: see `docs/design/49-file-identity.md`.

use std::collections::HashMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::tree::{Identity, Kind, Meta, TreeNode};
use tidepool_proto::{DomainKey, TreeId};

use super::error::{RestoreError, dest_error, source_error};
use super::{RestoreOptions, fill_dir, open_empty_dir, require_tree};
use crate::capture::{self, CaptureContext, CaptureOptions, CapturedTree, ORIGIN_XATTR};
use crate::chunks::{ChunkSource, NullSink, load_node, load_root};
use crate::sys::{self, XattrOf};

/// Lower numbers belong to ext4 itself and to `lost+found`.
const FIRST_NUMBER: u64 = 12;
/// Makes the overlay list the entries of a directory with the numbers of their originals.
const IMPURE_XATTR: &[u8] = b"trusted.overlay.impure";

/// The restored inodes that did not get the number in their tree, or had none there.
#[derive(Debug, Default)]
pub struct Renumbered {
    /// Their identities in the tree, by their present number.
    recorded: HashMap<u64, Option<Identity>>,
    /// An earlier release captured the tree, without numbers.
    pub tree_lacks_numbers: bool,
}

impl Renumbered {
    /// Counts the inodes whose recorded number was not free, or lies beyond the disk.
    pub fn count_misses(&self) -> usize {
        self.recorded.values().flatten().count()
    }
}

/// Makes `dest`, which must not exist, the upper that `tree` describes.
///
/// `inode_goal` is the setting of that name of its ext4. Nothing else may create files there
/// meanwhile, and none may have been deleted in the last seconds.
pub fn restore_numbered(
    tree: TreeId,
    dest: &Path,
    source: &mut dyn ChunkSource,
    inode_goal: &Path,
) -> Result<Renumbered, RestoreError> {
    let node = load_root(source, tree).map_err(source_error(b""))?;
    let mut numbering = Numbering::new(dest, inode_goal)?;
    numbering.load_tree(&node, source)?;
    let cannot_number = |e| dest_error("set the inode number of", dest, e);
    let meta = node.entries.first().map(|root| root.meta.clone());
    let meta = meta.unwrap_or_default();
    numbering.renumbered.tree_lacks_numbers = meta.identity.is_none();
    numbering.set_goal(&meta).map_err(cannot_number)?;
    let root = open_empty_dir(dest, Mode::RWXU)?;
    let finished = numbering.finish(root.as_fd(), b".", &meta);
    finished.map_err(cannot_number)?;
    let options = RestoreOptions::default();
    fill_dir((root, dest), node, source, options, Some(&mut numbering))?;
    numbering.write_goal(0).map_err(cannot_number)?;
    Ok(numbering.renumbered)
}

/// Captures `dest` again and checks that it is the tree `expected`, but for the `renumbered`.
///
/// The returned index has the present numbers, so the next capture records them.
pub fn verify_numbered(
    dest: &Path,
    key: &DomainKey,
    expected: TreeId,
    renumbered: &Renumbered,
) -> Result<CapturedTree, RestoreError> {
    let (root, mut sink) = (capture::open_root(dest)?, NullSink);
    let mut ctx = CaptureContext::new(key, CaptureOptions::SANDBOX, &mut sink);
    let mut index = capture::walk_root(&mut ctx, root.as_fd())?;
    let mut others = renumbered.recorded.clone();
    index.swap_identities(&mut others);
    let mut captured = capture::encode_tree(&mut ctx, index, None)?;
    captured.index.swap_identities(&mut others);
    require_tree(captured, expected)
}

/// Chooses the number of each inode that a restore creates.
pub(super) struct Numbering {
    goal: OwnedFd,
    last_number: u64,
    /// The numbers of the tree, and whether one has been given out.
    reserved: HashMap<u64, bool>,
    /// Inodes without a number get the unreserved ones from here on.
    next_spare: u64,
    /// Nodes that were loaded for their numbers, and that the restore has not reached yet.
    nodes: HashMap<BlobRef, TreeNode>,
    /// The first name of each link, fifo, socket and device, by its recorded number.
    specials: HashMap<u64, (Vec<u8>, Meta, Kind)>,
    renumbered: Renumbered,
}

impl Numbering {
    fn new(dest: &Path, inode_goal: &Path) -> Result<Self, RestoreError> {
        let goal = rustix::fs::open(inode_goal, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
        let disk = rustix::fs::statvfs(dest.parent().unwrap_or(dest));
        Ok(Self {
            goal: goal.map_err(|e| dest_error("open", inode_goal, e))?,
            last_number: disk.map_err(|e| dest_error("stat", dest, e))?.f_files,
            reserved: HashMap::new(),
            next_spare: FIRST_NUMBER,
            nodes: HashMap::new(),
            specials: HashMap::new(),
            renumbered: Renumbered::default(),
        })
    }

    /// Reserves all numbers of a tree, so that no entry without one takes that of a later entry.
    fn load_tree(
        &mut self,
        root: &TreeNode,
        source: &mut dyn ChunkSource,
    ) -> Result<(), RestoreError> {
        let mut queue = self.reserve_numbers(root);
        while let Some(blob) = queue.pop() {
            if !self.nodes.contains_key(&blob) {
                let node = load_node(source, &blob).map_err(source_error(b""))?;
                queue.extend(self.reserve_numbers(&node));
                self.nodes.insert(blob, node);
            }
        }
        Ok(())
    }

    /// Returns the nodes of the subdirectories.
    fn reserve_numbers(&mut self, node: &TreeNode) -> Vec<BlobRef> {
        let identities = node.entries.iter().flat_map(|entry| &entry.meta.identity);
        let possible = FIRST_NUMBER..=self.last_number;
        let numbers = identities.map(|identity| identity.inode);
        let numbers = numbers.filter(|number| possible.contains(number));
        self.reserved.extend(numbers.map(|number| (number, false)));
        let subdirs = node.entries.iter().filter_map(|entry| match &entry.kind {
            Kind::Dir { children } => children.clone(),
            _ => None,
        });
        subdirs.collect()
    }

    pub(super) fn take_node(&mut self, blob: &BlobRef) -> Option<TreeNode> {
        self.nodes.remove(blob)
    }

    /// Returns an earlier path of a special file. Only regular files have link groups.
    pub(super) fn find_other_name(
        &mut self,
        path: &[u8],
        meta: &Meta,
        kind: &Kind,
    ) -> Option<Vec<u8>> {
        let first = self.specials.entry(meta.identity.as_ref()?.inode);
        let first = first.or_insert_with(|| (path.to_vec(), meta.clone(), kind.clone()));
        (first.0 != path && (&first.1, &first.2) == (meta, kind)).then(|| first.0.clone())
    }

    /// Tells ext4 the number of the next new inode.
    pub(super) fn set_goal(&mut self, meta: &Meta) -> Result<(), Errno> {
        if self.renumbered.tree_lacks_numbers && self.reserved.is_empty() {
            return Ok(());
        }
        let recorded = meta.identity.as_ref().map(|identity| identity.inode);
        if let Some(number) = recorded
            && self.reserved.get(&number) == Some(&false)
        {
            self.reserved.insert(number, true);
            return self.write_goal(number);
        }
        while self.reserved.contains_key(&self.next_spare) {
            self.next_spare += 1;
        }
        self.next_spare += 1;
        self.write_goal(self.next_spare - 1)
    }

    fn write_goal(&self, number: u64) -> Result<(), Errno> {
        sys::write_all_at(self.goal.as_fd(), number.to_string().as_bytes(), 0)
    }

    /// Checks the number of a new entry, since ext4 misses a goal in silence, and sets its origin.
    pub(super) fn finish(
        &mut self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        meta: &Meta,
    ) -> Result<(), Errno> {
        let (number, identity) = (sys::stat_at(dir, name)?.ino, meta.identity.as_ref());
        if identity.is_none_or(|identity| identity.inode != number) {
            self.renumbered.recorded.insert(number, identity.cloned());
        }
        match identity.filter(|identity| !identity.origin.is_empty()) {
            Some(identity) => {
                sys::set_xattr(XattrOf::Entry(dir, name), ORIGIN_XATTR, &identity.origin)?;
                sys::set_xattr(XattrOf::Open(dir), IMPURE_XATTR, b"y")
            }
            None => Ok(()),
        }
    }
}

/// Marks the directory of a new hard link, if its file has an origin.
pub(super) fn announce_origin(dir: BorrowedFd<'_>, name: &[u8]) -> Result<(), Errno> {
    let origin = sys::read_xattrs(XattrOf::Entry(dir, name), |name| name == ORIGIN_XATTR)?;
    if origin.is_empty() {
        return Ok(());
    }
    sys::set_xattr(XattrOf::Open(dir), IMPURE_XATTR, b"y")
}
