//! A traversal of the chunks that some roots reach by their links.

use std::collections::HashSet;

use tidepool_proto::{ChunkName, body};

use crate::error::Result;

/// The state of one traversal. It goes depth first, so the chunks of a file stay together.
pub(crate) struct Walk {
    pending: Vec<ChunkName>,
    visited: HashSet<ChunkName>,
}

impl Walk {
    pub(crate) fn new(roots: &[ChunkName]) -> Self {
        Self {
            pending: roots.iter().rev().copied().collect(),
            visited: HashSet::new(),
        }
    }

    /// Returns a chunk that neither this traversal nor a finished one has visited.
    pub(crate) fn take_next(&mut self, finished: &HashSet<ChunkName>) -> Option<ChunkName> {
        loop {
            let name = self.pending.pop()?;
            if !finished.contains(&name) && self.visited.insert(name) {
                return Some(name);
            }
        }
    }

    /// Adds the links of a visited chunk's body.
    pub(crate) fn follow_links(&mut self, body: &[u8]) -> Result<()> {
        if body::is_linked(body) {
            self.pending.extend(body::links(body)?.into_iter().rev());
        }
        Ok(())
    }

    /// Ends a traversal that succeeded. After a failure, chunks below a visited one may be missing.
    pub(crate) fn finish(self, finished: &mut HashSet<ChunkName>) {
        finished.extend(self.visited);
    }
}
