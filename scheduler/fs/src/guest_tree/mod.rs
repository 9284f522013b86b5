//! Brings a capture from inside a microVM to its host: see `docs/design/85-microvms.md`.
//!
//! The guest captures under a key without worth, and sends the chunks. The host trusts none of them:
//! [`GuestChunks::translate`] decodes them within bounds, and encodes them anew under the domain's
//! key. A file or directory whose chunks did not come is that of the same inode in the base, the
//! tree on which the guest has built. So no name that a guest sends is ever looked up in the store.

mod translation;

use std::collections::HashSet;

use tidepool_proto::{ChunkName, DomainKey};
use tidepool_scheduler_core::chunking::store_blob;

pub use self::translation::{Bounds, GuestChunks, GuestTreeError};
use crate::capture::{CaptureError, chunking_error, emitter};
use crate::chunks::ChunkSink;
use crate::index::TreeIndex;

/// Completes a capture in the guest, which has left out the known chunks of changed nodes. Returns
/// whether a program has set the time of a directory, which the tree does not tell.
pub fn offer_changed_nodes(
    key: &DomainKey,
    index: &TreeIndex,
    base: Option<&TreeIndex>,
    sink: &mut dyn ChunkSink,
) -> Result<bool, CaptureError> {
    let root = index.root_node().encode_linked();
    sink.chunk(
        ChunkName(index.tree.0),
        &root.bytes,
        &root.within(0..root.bytes.len()),
    )?;
    let mut has_touched_dir = false;
    for (_, dir) in index.iter_changed_dirs(base) {
        let old = base.and_then(|base| base.dirs.get(base.dirs_by_ino.get(dir.ino)?));
        has_touched_dir |= old.is_some_and(|old| dir.is_touched_since(old));
        if dir.node.is_some() && old.is_none_or(|old| old.node != dir.node) {
            let node = index.node_of(dir).encode_linked();
            store_blob(key, &node, &mut emitter(sink)).map_err(|e| chunking_error(&dir.name, e))?;
        }
    }
    Ok(has_touched_dir)
}

/// Lists the chunks from which a guest loads this index for itself.
pub fn list_node_chunks(index: &TreeIndex) -> HashSet<ChunkName> {
    let nodes = index.dirs.values().flat_map(|dir| &dir.node);
    let chunks = nodes.flat_map(|node| &node.chunks).copied();
    chunks.chain([ChunkName(index.tree.0)]).collect()
}
