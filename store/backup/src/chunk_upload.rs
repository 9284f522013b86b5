//! Sends chunks from a backup to the store, and keeps track of the collections that run meanwhile.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use tidepool_proto::{ChunkName, ErrorKind, GcRound, SessionId};
use tidepool_store_client::Client;

use crate::error::{BackupError, Result};
use crate::pack_reader::PackReader;
use crate::repository::Progress;
use crate::walk::Walk;

/// How often collections in quick succession may void the same upload.
const MAX_RESTARTS: u32 = 20;
/// A collection that comes later than this does not count: the upload has made progress.
const QUICK_SUCCESSION: Duration = Duration::from_secs(60);
/// The time in which a round begins in all shards.
const ROUND_START: Duration = Duration::from_millis(200);

pub(crate) struct ChunkUpload<'a> {
    store: &'a Client,
    reader: &'a PackReader,
    progress: Progress,
    session: SessionId,
    /// The chunks that are pinned in `round` or a later one, with all chunks below them.
    pinned: HashSet<ChunkName>,
    round: GcRound,
    newest_round: GcRound,
    restarts: u32,
    restarted: Instant,
    pub(crate) stored_bytes: u64,
}

impl<'a> ChunkUpload<'a> {
    pub(crate) fn new(store: &'a Client, reader: &'a PackReader, progress: Progress) -> Self {
        Self {
            store,
            reader,
            progress,
            session: SessionId(rand::random()),
            pinned: HashSet::new(),
            round: GcRound::NONE,
            newest_round: GcRound::NONE,
            restarts: 0,
            restarted: Instant::now(),
            stored_bytes: 0,
        }
    }

    /// Brings all chunks below `roots` into the store. Returns the round for their commit.
    pub(crate) async fn send_chunks(&mut self, roots: &[ChunkName]) -> Result<GcRound> {
        let mut walk = Walk::new(roots);
        loop {
            let mut batch = self.reader.take_batch(&mut walk, &self.pinned)?;
            if batch.is_empty() {
                walk.finish(&mut self.pinned);
                return Ok(self.round);
            }
            let names: Vec<_> = batch.iter().map(|(name, _)| *name).collect();
            let pinned = self.store.pin(self.session, &names).await?;
            let is_first = self.newest_round == GcRound::NONE;
            let has_new_round = pinned.round > self.newest_round && !is_first;
            self.newest_round = self.newest_round.max(pinned.round);
            if has_new_round {
                // The collection waits a while for this session, so pins now save the chunks.
                self.forget_pins().await?;
                walk = Walk::new(roots);
                continue;
            }
            let missing: HashSet<_> = pinned.missing.into_iter().collect();
            batch.retain(|(name, place)| place.is_linked || missing.contains(name));
            let mut bodies = self.reader.read_bodies(batch).await?;
            for (_, body) in &bodies {
                walk.follow_links(body)?;
            }
            bodies.retain(|(name, _)| missing.contains(name));
            let put = self.store.put(self.session, bodies).await?;
            self.round = self.round.lower(pinned.round).lower(put.round);
            self.stored_bytes += put.stored_bytes;
            (self.progress)("restoring chunks", self.stored_bytes);
        }
    }

    /// Makes the next call pin all its chunks again, because a collection has begun.
    pub(crate) async fn forget_pins(&mut self) -> Result<()> {
        if self.restarted.elapsed() < QUICK_SUCCESSION {
            self.restarts += 1;
        }
        if self.restarts > MAX_RESTARTS {
            let text = "collections keep deleting the restored chunks; the store may be short of \
                        space, see `tidepool status`";
            return Err(BackupError::new(ErrorKind::Unavailable, text));
        }
        (self.round, self.restarted) = (GcRound::NONE, Instant::now());
        self.pinned.clear();
        tokio::time::sleep(ROUND_START).await;
        Ok(())
    }

    /// Notes that a record names the chunks sent so far.
    pub(crate) fn note_commit(&mut self) {
        self.restarts = 0;
    }

    /// Ends the session, so that no collection waits for it. A later call opens another.
    pub(crate) async fn end_session(&mut self) {
        let session = std::mem::replace(&mut self.session, SessionId(rand::random()));
        if let Err(e) = self.store.end_session(session).await {
            tracing::debug!(error = %e, "cannot end the session of a restore");
        }
    }
}
