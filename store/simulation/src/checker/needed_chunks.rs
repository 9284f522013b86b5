//! [`NeededChunks`]: the chunks that live checkpoints, recorded outputs and images need.
//!
//! No garbage collection may delete them. The checker passes every changed row here.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnRecord;
use tidepool_proto::{ChunkName, GcRound, GroupId};
use tidepool_store_state_machine::keys::Table;
use tidepool_store_state_machine::{ImageState, ManifestRow};

use super::Stats;
use super::reference::{RowChange, chunk_of_key};
use crate::content::Content;

/// The group and key of a row that needs chunks.
type RowId = (GroupId, Vec<u8>);

pub(super) struct NeededChunks {
    content: Rc<Content>,
    chunks_of: BTreeMap<RowId, BTreeSet<ChunkName>>,
    /// The number of rows that need each chunk.
    row_counts: BTreeMap<ChunkName, u32>,
    /// Chunks needed by rows that were added since [`NeededChunks::take_new`].
    new: Vec<ChunkName>,
    /// The highest GC round that a client was told for each pinned chunk.
    pinned: BTreeMap<ChunkName, GcRound>,
}

impl NeededChunks {
    pub(super) fn new(content: Rc<Content>) -> Self {
        Self {
            content,
            chunks_of: BTreeMap::new(),
            row_counts: BTreeMap::new(),
            new: Vec::new(),
            pinned: BTreeMap::new(),
        }
    }

    pub(super) fn content(&self) -> &Rc<Content> {
        &self.content
    }

    pub(super) fn contains(&self, name: &ChunkName) -> bool {
        self.row_counts.contains_key(name)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &ChunkName> {
        self.row_counts.keys()
    }

    pub(super) fn take_new(&mut self) -> Vec<ChunkName> {
        std::mem::take(&mut self.new)
    }

    pub(super) fn note_pinned(&mut self, name: &ChunkName, round: GcRound) {
        let highest = self.pinned.entry(*name).or_default();
        *highest = round.max(*highest);
    }

    /// Applies a changed row. `round` is the present GC round of the row's group.
    pub(super) fn apply_change(
        &mut self,
        group: GroupId,
        change: &RowChange,
        round: GcRound,
        stats: &mut Stats,
    ) -> Result<(), String> {
        let table = change.key.first().copied().unwrap_or_default();
        let row_id = (group, change.key.clone());
        if let Some(name) = chunk_of_key(&change.key) {
            if change.new.is_none() {
                stats.swept += 1;
                return self.check_swept(&name, round);
            }
        } else if table == Table::Manifest as u8 {
            match &change.new {
                Some(row) => {
                    let row = ManifestRow::decode(row).map_err(|e| e.to_string())?;
                    if row.removed.is_some() {
                        stats.removed += 1;
                        self.release(&row_id);
                    } else {
                        let manifest = Manifest::decode(row.manifest).map_err(|e| e.to_string())?;
                        self.hold(row_id, manifest.links());
                    }
                }
                None => self.check_purged(&row_id, "the manifest of a live checkpoint")?,
            }
        } else if table == Table::Turn as u8 {
            match &change.new {
                Some(row) => {
                    let record = TurnRecord::decode(row).map_err(|e| e.to_string())?;
                    self.hold(row_id, record.links());
                }
                None => self.check_purged(&row_id, "a turn record of a live sandbox")?,
            }
        } else if table == Table::Image as u8 {
            self.release(&row_id);
            if let Some(row) = &change.new {
                let image = ImageState::decode(row).map_err(|e| e.to_string())?;
                self.hold(row_id, image.roots.into_iter());
            }
        } else if table == Table::Tombstone as u8 {
            self.release_sandbox(group, &change.key);
        }
        Ok(())
    }

    fn check_purged(&self, row_id: &RowId, row: &str) -> Result<(), String> {
        match self.chunks_of.contains_key(row_id) {
            true => Err(format!("{row} is purged")),
            false => Ok(()),
        }
    }

    fn check_swept(&mut self, name: &ChunkName, round: GcRound) -> Result<(), String> {
        if self.contains(name) {
            return Err(format!(
                "a collection deletes chunk {name}, which a live checkpoint needs"
            ));
        }
        match self.pinned.remove(name) {
            Some(pinned) if pinned >= round => Err(format!(
                "the collection of round {round} deletes chunk {name}, \
                 which is pinned in round {pinned}"
            )),
            _ => Ok(()),
        }
    }

    /// Adds a row and all chunks that are reachable from `roots`.
    fn hold(&mut self, row_id: RowId, roots: impl Iterator<Item = ChunkName>) {
        self.release(&row_id);
        let names = self.content.reachable_from(roots);
        if names.is_empty() {
            return;
        }
        for name in &names {
            *self.row_counts.entry(*name).or_default() += 1;
            self.new.push(*name);
        }
        self.chunks_of.insert(row_id, names);
    }

    pub(super) fn release(&mut self, row_id: &RowId) {
        for name in self.chunks_of.remove(row_id).into_iter().flatten() {
            if let Some(count) = self.row_counts.get_mut(&name) {
                *count -= 1;
                if *count == 0 {
                    self.row_counts.remove(&name);
                }
            }
        }
    }

    /// Releases the manifests and turns of a sandbox that has a tombstone now.
    fn release_sandbox(&mut self, group: GroupId, tombstone_key: &[u8]) {
        for table in [Table::Manifest, Table::Turn] {
            let mut prefix = tombstone_key.to_vec();
            prefix[0] = table as u8;
            let rows = self.chunks_of.range((group, prefix.clone())..);
            let rows = rows.take_while(|((g, key), _)| *g == group && key.starts_with(&prefix));
            let rows: Vec<RowId> = rows.map(|(row_id, _)| row_id.clone()).collect();
            rows.iter().for_each(|row_id| self.release(row_id));
        }
    }
}
