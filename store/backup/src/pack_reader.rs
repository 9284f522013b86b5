//! Reads the chunks and records of one backup from its packs, and checks each against its name.

use std::collections::{BTreeMap, HashSet};

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use serde::de::DeserializeOwned;
use tidepool_basics::tasks;
use tidepool_proto::api::backup::{BackupContents, SandboxInBackup};
use tidepool_proto::{ChunkName, ErrorKind};

use crate::error::{BackupError, Result};
use crate::index::{Index, PACK_BYTES, PackId, Place};
use crate::repository::{PACKS, PARALLEL_REQUESTS, Repository, name_object};
use crate::snapshot::{Catalog, Snapshot, decode_json};
use crate::walk::Walk;

/// Reading so many unneeded bytes is cheaper than another request.
const MAX_GAP: usize = 256 << 10;
const BATCH_BYTES: usize = 2 * PACK_BYTES;
const BATCH_CHUNKS: usize = 4096;

/// Bodies of one pack that one request reads, by their offset.
type Run = Vec<(ChunkName, Place)>;

pub(crate) struct PackReader {
    repository: Repository,
    index: Index,
    /// The lengths of the packs as they lie at the location.
    lens: BTreeMap<PackId, u64>,
}

impl PackReader {
    pub(crate) async fn open(repository: &Repository, snapshot: &Snapshot) -> Result<Self> {
        Ok(Self {
            repository: repository.clone(),
            index: repository.read_index(snapshot.packs.clone(), None).await?,
            lens: repository.list_packs(PACKS).await?,
        })
    }

    pub(crate) fn locate(&self, name: &ChunkName) -> Result<Place> {
        let Some(place) = self.index.places.get(name) else {
            return Err(BackupError::corruption(format!(
                "the backup lacks chunk {}: the index of its pack is missing or damaged",
                name.short()
            )));
        };
        if self.lens.get(&place.pack) < Some(&(place.range().end as u64)) {
            let text = format!("pack {} is missing or too short", place.pack);
            return Err(BackupError::corruption(text));
        }
        Ok(*place)
    }

    /// Takes as many chunks from a traversal as fit into memory at once. None at its end.
    pub(crate) fn take_batch(
        &self,
        walk: &mut Walk,
        finished: &HashSet<ChunkName>,
    ) -> Result<Vec<(ChunkName, Place)>> {
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while bytes < BATCH_BYTES && batch.len() < BATCH_CHUNKS {
            let Some(name) = walk.take_next(finished) else {
                break;
            };
            let place = self.locate(&name)?;
            bytes += place.len as usize;
            batch.push((name, place));
        }
        Ok(batch)
    }

    pub(crate) async fn read_bodies(
        &self,
        chunks: Vec<(ChunkName, Place)>,
    ) -> Result<Vec<(ChunkName, Bytes)>> {
        read_bodies(&self.repository, chunks).await
    }

    pub(crate) async fn read_blob(&self, blob: &[ChunkName]) -> Result<Vec<u8>> {
        let mut plain = Vec::new();
        for name in blob {
            for (_, body) in self.read_bodies(vec![(*name, self.locate(name)?)]).await? {
                plain.extend(self.repository.key().open(name, &body)?);
            }
        }
        Ok(plain)
    }

    pub(crate) async fn read_record<T: DeserializeOwned>(&self, blob: &[ChunkName]) -> Result<T> {
        decode_json(&self.read_blob(blob).await?)
    }
}

/// Reads and checks bodies. They come in the order of their places.
pub(crate) async fn read_bodies(
    repository: &Repository,
    chunks: Vec<(ChunkName, Place)>,
) -> Result<Vec<(ChunkName, Bytes)>> {
    let reads = stream::iter(group_into_runs(chunks)).map(|run| read_run(repository.clone(), run));
    reads.buffered(PARALLEL_REQUESTS).try_concat().await
}

fn group_into_runs(mut chunks: Vec<(ChunkName, Place)>) -> Vec<Run> {
    chunks.sort_by_key(|(_, place)| (place.pack, place.offset));
    let runs = chunks
        .chunk_by(|(_, a), (_, b)| a.pack == b.pack && b.range().start <= a.range().end + MAX_GAP);
    runs.map(<[_]>::to_vec).collect()
}

async fn read_run(repository: Repository, run: Run) -> Result<Vec<(ChunkName, Bytes)>> {
    let (first, last) = (run[0].1, run[run.len() - 1].1);
    let (start, end) = (first.range().start, last.range().end);
    let object = name_object(PACKS, first.pack);
    let read = repository
        .bucket
        .read_range(&object, start as u64..end as u64);
    let bytes = read.await?;
    let check_all = move || {
        let check = |(name, place): (ChunkName, Place)| {
            let body = bytes.get(place.range().start - start..place.range().end - start);
            let body = body.unwrap_or_default();
            match repository.key().open(&name, body) {
                // A copy, so that the gaps do not stay in memory.
                Ok(_) => Ok((name, Bytes::copy_from_slice(body))),
                Err(e) => {
                    let doing = format!("pack {} is damaged at byte {}", place.pack, place.offset);
                    Err(BackupError::caused_by(ErrorKind::Corruption, doing, e))
                }
            }
        };
        run.into_iter().map(check).collect::<Result<Vec<_>>>()
    };
    tasks::spawn_blocking(check_all).await?
}

/// Lists the sandboxes and images of the backup with this number, or of the newest one.
pub async fn show_backup(repository: &Repository, number: Option<u64>) -> Result<BackupContents> {
    let snapshot = repository.find_snapshot(number).await?;
    let reader = PackReader::open(repository, &snapshot).await?;
    let catalog: Catalog = reader.read_record(&snapshot.catalog).await?;
    let images = catalog.list_public_images();
    let sandboxes = catalog.sandboxes.into_iter().map(|entry| SandboxInBackup {
        name: entry.name,
        id: entry.id,
        state: entry.state,
        turn: entry.last_turn,
    });
    Ok(BackupContents {
        backup: snapshot.info,
        sandboxes: sandboxes.collect(),
        images,
    })
}
