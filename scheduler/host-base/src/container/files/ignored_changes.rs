//! The changes that a sandbox's tree index has beyond its last checkpoint. `mod.rs` keeps them.
//!
//! A turn with only ignorable changes uploads chunks that no checkpoint names, so a collection may
//! take them. A later capture may build on its index only after pinning them.

use std::collections::HashSet;

use tidepool_inspector::FileEffects;
use tidepool_proto::ChunkName;

use crate::error::Result;
use crate::store::transfer::Upload;

/// After this many captures the files are read again, which drops the names of replaced chunks.
const MAX_CAPTURES: u32 = 64;

pub(crate) struct IgnoredChanges {
    /// All inodes that were dirtied since the checkpoint.
    pub(crate) effects: FileEffects,
    /// Includes each chunk that the index names and the checkpoint does not.
    pub(crate) chunks: HashSet<ChunkName>,
    /// The captures that have added to `chunks`.
    pub(crate) captures: u32,
}

impl IgnoredChanges {
    /// Pins the chunks for an upload. Returns false if the files have to be read again instead.
    pub(crate) async fn pin_chunks(&self, upload: &Upload) -> Result<bool> {
        if self.captures >= MAX_CAPTURES {
            return Ok(false);
        }
        let names: Vec<ChunkName> = self.chunks.iter().copied().collect();
        Ok(upload.pin(&names).await?.is_empty())
    }
}
