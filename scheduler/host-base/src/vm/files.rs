//! Gets the changed files of a guest as a tree of this host's domain. `capturer.rs` calls this.

use std::sync::Arc;

use tidepool_fs::ext4::{Geometry, load_tree};
use tidepool_fs::guest_tree::{Bounds, GuestChunks};
use tidepool_fs::{ChunkSink, TreeIndex, find_ignorable_changes};
use tidepool_guest::messages::{Request, SentFiles, Serial};
use tidepool_proto::TreeId;
use tidepool_scheduler_core::ignore::IgnoreRules;

use crate::backend::capturer::{FileSummary, MAX_CHANGES};
use crate::error::{HostError, Result};
use crate::store::history::restore_error;
use crate::vm::guest::Guest;
use crate::vm::host::VmHost;
use crate::vm::link::Chunks;

/// The free space is checked after so many bytes from the guest.
const STEP_BYTES: u64 = 16 << 20;

/// A committed tree, which the guest knows by its serial.
#[derive(Clone)]
pub(super) struct Base {
    pub(super) serial: Serial,
    pub(super) tree: TreeId,
    /// Loaded at the first change.
    pub(super) index: Option<Arc<TreeIndex>>,
}

pub(super) struct ReadFiles {
    pub(super) index: TreeIndex,
    pub(super) base: Option<Arc<TreeIndex>>,
    has_touched_dir: bool,
    read_bytes: u64,
}

/// Leaves the guest's disk frozen. Blocks.
#[tracing::instrument(level = "debug", skip_all)]
pub(super) fn read_files(
    host: &VmHost,
    guest: &Guest,
    serial: Serial,
    base: Option<Base>,
    sink: &mut dyn ChunkSink,
) -> Result<ReadFiles> {
    let shape = guest.identity.shape;
    let geometry = Geometry::new(shape.disk_bytes)
        .ok_or_else(|| HostError::failed("the disk is larger than 15 TiB"))?;
    let request = Request::SendFiles {
        serial,
        base: base.as_ref().map(|base| base.serial),
    };
    let load = |tree| {
        load_tree(tree, geometry, None, &mut host.store.fetcher()).map(|tree| Arc::new(tree.index))
    };
    let base = base.map(|base| base.index.map_or_else(|| load(base.tree), Ok));
    let base = base.transpose().map_err(|e| restore_error(&e))?;

    let bounds = Bounds {
        geometry,
        chunk_bytes: 2 * shape.disk_bytes,
        memory_bytes: shape.memory_bytes,
    };
    let (mut chunks, mut read_bytes) = (GuestChunks::new(host.create_spool(0)?, bounds), 0);
    let mut take = |name, plain: &[u8]| {
        read_bytes += plain.len() as u64;
        if read_bytes % STEP_BYTES < plain.len() as u64 && read_bytes >= STEP_BYTES {
            host.disks.space.promise(STEP_BYTES, "the checkpoint")?;
        }
        chunks.add(name, plain).map_err(HostError::caused_by)
    };
    let SentFiles {
        root,
        has_touched_dir,
    } = guest.call(&request, Chunks::Taken(&mut take))?;
    let index = chunks.translate(root, base.as_deref(), &host.store.key, sink);
    Ok(ReadFiles {
        index: index.map_err(HostError::caused_by)?,
        base,
        has_touched_dir,
        read_bytes,
    })
}

impl ReadFiles {
    /// Without `rules`, no change is ignorable.
    pub(super) fn summarize(&self, rules: Option<&IgnoreRules>) -> FileSummary {
        let (index, base) = (&self.index, self.base.as_deref());
        let changes = base.map(|base| index.changes_since(base, MAX_CHANGES));
        let find_ignorable = |base| {
            let rules = rules?;
            find_ignorable_changes(base, index, &|path, dir| rules.ignores(path, dir))
        };
        FileSummary {
            tree: index.tree(),
            bytes: index.bytes(),
            read_bytes: self.read_bytes,
            changes: changes
                .filter(|diff| !diff.truncated)
                .map(|diff| diff.changes),
            ignorable: base
                .filter(|_| !self.has_touched_dir)
                .and_then(find_ignorable),
        }
    }
}
