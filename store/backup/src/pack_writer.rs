//! Collects the new chunks of a backup into packs, and finds the packs that the backup needs.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tidepool_proto::{ChunkName, MAX_CHUNK_LEN, body};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::Result;
use crate::index::{Index, PACK_BYTES, PackId, PackIndex, Place};
use crate::pack_reader::read_bodies;
use crate::repository::{Progress, Repository};
use crate::snapshot::Blob;

const PARALLEL_UPLOADS: usize = 3;
const SMALL_PACK_BYTES: u64 = PACK_BYTES as u64 / 4;
/// More small packs are merged: each costs every later backup a request.
const MAX_SMALL_PACKS: usize = 16;

/// The packs of a finished backup.
pub(crate) struct Written {
    pub(crate) packs: Vec<PackId>,
    /// The bytes of all bodies that the backup needs.
    pub(crate) bytes: u64,
    /// The bytes of its new packs.
    pub(crate) added_bytes: u64,
}

pub(crate) struct PackWriter {
    repository: Repository,
    /// Its `packs` are those that existed before. Its `places` also have the new chunks.
    index: Index,
    /// The chunks that the backup needs. All chunks below them are in here too.
    pub(crate) needed: HashSet<ChunkName>,
    new_packs: Vec<PackId>,
    open_id: PackId,
    open_bytes: Vec<u8>,
    open_index: PackIndex,
    uploads: JoinSet<Result<()>>,
    added_bytes: u64,
    bytes_per_s: Option<u64>,
    /// The earliest start of the next upload.
    next_upload: Instant,
    progress: Progress,
}

impl PackWriter {
    pub(crate) fn new(
        repository: &Repository,
        index: Index,
        bytes_per_s: Option<u64>,
        progress: Progress,
    ) -> Self {
        Self {
            repository: repository.clone(),
            index,
            needed: HashSet::new(),
            new_packs: Vec::new(),
            open_id: PackId(rand::random()),
            open_bytes: Vec::new(),
            open_index: PackIndex::default(),
            uploads: JoinSet::new(),
            added_bytes: 0,
            bytes_per_s,
            next_upload: Instant::now(),
            progress,
        }
    }

    pub(crate) fn find_place(&self, name: &ChunkName) -> Option<&Place> {
        self.index.places.get(name)
    }

    /// Adds a body to the open pack. From now on that is the chunk's place.
    pub(crate) async fn add_body(&mut self, name: ChunkName, body: &[u8]) -> Result<()> {
        let place = Place {
            pack: self.open_id,
            offset: self.open_bytes.len() as u32,
            len: body.len() as u32,
            is_linked: body::is_linked(body),
        };
        self.open_bytes.extend_from_slice(body);
        self.open_index.0.push((name, place));
        self.index.places.insert(name, place);
        self.added_bytes += body.len() as u64;
        if self.open_bytes.len() >= PACK_BYTES {
            self.send_open_pack().await?;
        }
        Ok(())
    }

    /// Stores a record as sealed chunks, unless a pack has them already.
    pub(crate) async fn add_blob(&mut self, plain: &[u8]) -> Result<Blob> {
        let mut blob = Vec::new();
        for part in plain.chunks(MAX_CHUNK_LEN) {
            let key = self.repository.key();
            let name = key.name(part);
            if self.find_place(&name).is_none() {
                let body = key.encode(&name, part, &[], Some(rand::random()));
                self.add_body(name, &body).await?;
            }
            self.needed.insert(name);
            blob.push(name);
        }
        Ok(blob)
    }

    async fn send_open_pack(&mut self) -> Result<()> {
        if self.open_bytes.is_empty() {
            return Ok(());
        }
        self.wait_for_uploads(PARALLEL_UPLOADS - 1).await?;
        if let Some(pace) = self.bytes_per_s {
            tokio::time::sleep_until(self.next_upload).await;
            let share = self.open_bytes.len() as f64 / pace.max(1) as f64;
            self.next_upload = Instant::now() + Duration::from_secs_f64(share);
        }
        let id = std::mem::replace(&mut self.open_id, PackId(rand::random()));
        let pack = std::mem::take(&mut self.open_bytes).into();
        let index = std::mem::take(&mut self.open_index);
        let repository = self.repository.clone();
        let upload = async move { repository.write_pack(id, pack, index).await };
        self.uploads.spawn(upload);
        self.new_packs.push(id);
        (self.progress)("sending packs", self.added_bytes);
        Ok(())
    }

    async fn wait_for_uploads(&mut self, left: usize) -> Result<()> {
        while self.uploads.len() > left
            && let Some(ended) = self.uploads.join_next().await
        {
            ended??;
        }
        Ok(())
    }

    /// Returns the needed bytes of each pack that has any.
    fn measure_use(&self) -> HashMap<PackId, u64> {
        let mut used = HashMap::new();
        for place in self.needed.iter().filter_map(|name| self.find_place(name)) {
            *used.entry(place.pack).or_default() += u64::from(place.len);
        }
        used
    }

    /// Copies the needed chunks of wasteful packs, so that those go with the older backups.
    async fn compact(&mut self) -> Result<()> {
        let chosen = choose_wasteful_packs(&self.index.packs, &self.measure_use());
        let mut moves: HashMap<_, _> = chosen.iter().map(|id| (*id, Vec::new())).collect();
        for name in &self.needed {
            if let Some(place) = self.index.places.get(name)
                && let Some(chunks) = moves.get_mut(&place.pack)
            {
                chunks.push((*name, *place));
            }
        }
        for (id, chunks) in moves {
            let bodies = read_bodies(&self.repository, chunks).await;
            if bodies.as_ref().is_err_and(|e| e.is_damage()) {
                // The next backup takes these chunks from the store.
                self.repository.mark_damaged(&[id].into()).await?;
            }
            for (name, body) in bodies? {
                self.add_body(name, &body).await?;
            }
        }
        Ok(())
    }

    /// Waits until all packs are durable.
    pub(crate) async fn finish(mut self) -> Result<Written> {
        // A backup without changes sends nothing.
        if self.added_bytes > 0 {
            self.compact().await?;
        }
        self.send_open_pack().await?;
        self.wait_for_uploads(0).await?;
        let used = self.measure_use();
        let mut packs = self.new_packs;
        packs.extend(self.index.packs.iter().map(|(id, _)| *id));
        packs.retain(|id| used.contains_key(id));
        Ok(Written {
            packs,
            bytes: used.values().sum(),
            added_bytes: self.added_bytes,
        })
    }
}

/// Chooses the packs of which less than half is needed, and the small ones if there are many.
fn choose_wasteful_packs(packs: &[(PackId, u64)], used: &HashMap<PackId, u64>) -> Vec<PackId> {
    let in_use = || packs.iter().filter(|(id, _)| used.contains_key(id));
    let is_small = |len: u64| len < SMALL_PACK_BYTES;
    let merges = in_use().filter(|(_, len)| is_small(*len)).count() > MAX_SMALL_PACKS;
    let chosen = in_use().filter(|(id, len)| used[id] * 2 < *len || (merges && is_small(*len)));
    chosen.map(|(id, _)| *id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sparse_packs_are_copied_and_small_ones_only_if_there_are_many() {
        let choose = |packs: &[(u64, u64)]| -> Vec<u8> {
            let numbered = || (0..).map(|n| PackId([n; 16])).zip(packs.iter().copied());
            let lens: Vec<_> = numbered().map(|(id, p)| (id, p.0)).collect();
            let used = numbered().map(|(id, p)| (id, p.1)).filter(|(_, n)| *n > 0);
            let chosen = choose_wasteful_packs(&lens, &used.collect());
            chosen.iter().map(|id| id.0[0]).collect()
        };
        let full = PACK_BYTES as u64;
        assert_eq!(choose(&[(full, full / 2), (full, 9), (full, 0)]), [1]);
        assert!(choose(&[(9, 9); MAX_SMALL_PACKS]).is_empty());
        let many = choose(&[(9, 9); MAX_SMALL_PACKS + 1]);
        assert_eq!(many.len(), MAX_SMALL_PACKS + 1);
    }
}
