//! A stack of open directories for walks of any depth with few descriptors.
//!
//! Only the deepest directories stay open. A shallower one is opened again through `..` of its
//! child and must be the same inode: a directory moved meanwhile cannot lead a walk elsewhere.
//!
//! Captures, restores, removals and imports of directories walk with it.

use std::collections::VecDeque;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::Errno;

use crate::sys;

/// The most directories open at once.
const MAX_OPEN: usize = 64;

/// Identifies a directory on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct InodeId {
    dev: u64,
    ino: u64,
}

#[derive(Debug)]
pub(crate) struct DirStack {
    /// The directories of all levels.
    ids: Vec<InodeId>,
    /// Descriptors of the deepest levels, the deepest last.
    open: VecDeque<OwnedFd>,
}

impl DirStack {
    pub(crate) fn new(root: OwnedFd) -> Result<Self, Errno> {
        Ok(Self {
            ids: vec![read_id(root.as_fd())?],
            open: VecDeque::from([root]),
        })
    }

    /// Returns the deepest directory.
    pub(crate) fn top(&self) -> Result<BorrowedFd<'_>, Errno> {
        self.open.back().map(AsFd::as_fd).ok_or(Errno::BADF)
    }

    /// Enters a directory that was opened from the top.
    pub(crate) fn push(&mut self, child: OwnedFd) -> Result<(), Errno> {
        self.ids.push(read_id(child.as_fd())?);
        self.open.push_back(child);
        if self.open.len() > MAX_OPEN {
            self.open.pop_front();
        }
        Ok(())
    }

    /// Leaves the top directory.
    ///
    /// # Errors
    /// [`Errno::STALE`] if the parent had been closed and `..` is now another directory. A parent
    /// that is still open is not checked.
    pub(crate) fn pop(&mut self) -> Result<(), Errno> {
        let left = self.open.pop_back().ok_or(Errno::BADF)?;
        self.ids.pop();
        if let (true, Some(parent)) = (self.open.is_empty(), self.ids.last()) {
            let up = sys::open_dir(left.as_fd(), b"..")?;
            if read_id(up.as_fd())? != *parent {
                return Err(Errno::STALE);
            }
            self.open.push_back(up);
        }
        Ok(())
    }
}

fn read_id(fd: BorrowedFd<'_>) -> Result<InodeId, Errno> {
    let stat = sys::stat_fd(fd)?;
    Ok(InodeId {
        dev: stat.dev,
        ino: stat.ino,
    })
}
