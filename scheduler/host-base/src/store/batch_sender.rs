//! Sends the batches of one upload, several at a time. `transfer.rs` fills them.
//!
//! Each batch is pinned, then its missing chunks are encoded and put. So the syncs of one batch
//! overlap with the encoding of the next.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::body::PlainChunk;
use tidepool_proto::{ChunkName, GcRound, SessionId};
use tidepool_store_client::Client;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tracing::Instrument;

use crate::disks::free_space::TurnShare;
use crate::engine::{Engine, Priority, Stage};
use crate::error::Result;
use crate::store::encoder::{Encoder, SpareBuffers};
use crate::store::heartbeat::SampleNames;

/// A batch is full at one of these limits.
const BATCH_CHUNKS: usize = 1024;
const BATCH_BYTES: usize = 4 << 20;
/// The most batches of one upload on their way.
const IN_FLIGHT: usize = 4;
/// After this many new bytes in a row, batches are put without asking which chunks are missing.
const NEW_BYTES_TO_SKIP_PINS: u64 = 32 << 20;
/// Sending so few bytes needlessly costs less than the round trip of a pin.
const SMALL_BATCH_BYTES: usize = 64 << 10;

/// How much an upload sent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Sent {
    /// Bytes of bodies sent.
    pub bytes: u64,
    /// Chunks sent.
    pub chunks: u64,
    /// The lowest GC round of the store's answers. [`GcRound::NONE`] if the store was not asked.
    pub round: GcRound,
}

/// Chunks on their way to the store.
#[derive(Default)]
pub(super) struct Batch {
    /// The plaintexts, one after another.
    plain: Vec<u8>,
    chunks: Vec<Offer>,
    skips_pin: bool,
}

struct Offer {
    name: ChunkName,
    plain: Range<usize>,
    links: Vec<ChunkName>,
}

impl Batch {
    pub(super) fn push(&mut self, name: ChunkName, plain: &[u8], links: &[ChunkName]) {
        let start = self.plain.len();
        self.plain.extend_from_slice(plain);
        self.chunks.push(Offer {
            name,
            plain: start..self.plain.len(),
            links: links.to_vec(),
        });
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    pub(super) fn skip_pin_if_small(&mut self) {
        self.skips_pin = self.plain.len() <= SMALL_BATCH_BYTES;
    }

    /// Takes the chunks if there are enough, and leaves room for as many.
    pub(super) fn take_if_full(&mut self, spares: &SpareBuffers) -> Option<Self> {
        let is_full = self.plain.len() >= BATCH_BYTES || self.chunks.len() >= BATCH_CHUNKS;
        is_full.then(|| {
            let next = Self {
                plain: spares.take(self.plain.len() + self.plain.len() / 8),
                ..Self::default()
            };
            std::mem::replace(self, next)
        })
    }

    fn encode(self, encoder: &Encoder) -> Vec<(ChunkName, Bytes)> {
        let chunks = self.chunks.iter().map(|offer| PlainChunk {
            name: &offer.name,
            plain: &self.plain[offer.plain.clone()],
            links: &offer.links,
        });
        let bodies = encoder.encode_all(&Vec::from_iter(chunks));
        encoder.spares.give_back(self.plain);
        bodies
    }
}

/// The sending side of one upload.
pub(super) struct BatchSender {
    pub(super) client: Client,
    pub(super) encoder: Encoder,
    pub(super) engine: Arc<Engine>,
    pub(super) session: SessionId,
    pub(super) sample: SampleNames,
    pub(super) priority: Priority,
    pub(super) share: Mutex<Option<TurnShare>>,
    /// The bytes of the latest batches of which the store had no chunk.
    pub(super) new_bytes: AtomicU64,
}

impl BatchSender {
    /// Sends batches until the channel closes. The first error ends all others.
    pub(super) async fn send_all(self, mut batches: mpsc::Receiver<Batch>) -> Result<Sent> {
        let (this, mut in_flight) = (Arc::new(self), JoinSet::new());
        let mut total = Sent::default();
        loop {
            tokio::select! {
                Some(batch) = batches.recv(), if in_flight.len() < IN_FLIGHT => {
                    in_flight.spawn(this.clone().send(batch).in_current_span());
                }
                Some(sent) = in_flight.join_next() => {
                    let sent = sent??;
                    total.bytes += sent.bytes;
                    total.chunks += sent.chunks;
                    total.round = total.round.lower(sent.round);
                }
                else => return Ok(total),
            }
        }
    }

    async fn send(self: Arc<Self>, mut batch: Batch) -> Result<Sent> {
        let _slot = self.engine.enter_stage(Stage::Upload, &self.priority).await;
        let (offered, plain_bytes) = (batch.chunks.len() as u64, batch.plain.len() as u64);
        self.sample
            .offer(batch.chunks.iter().map(|offer| offer.name));
        let mut sent = Sent::default();
        // A put pins its chunks too.
        if !batch.skips_pin && self.new_bytes.load(Ordering::Relaxed) < NEW_BYTES_TO_SKIP_PINS {
            let names: Vec<ChunkName> = batch.chunks.iter().map(|offer| offer.name).collect();
            let pinned = self.client.pin(self.session, &names).await?;
            let missing: HashSet<ChunkName> = pinned.missing.into_iter().collect();
            batch.chunks.retain(|offer| missing.contains(&offer.name));
            sent.round = pinned.round;
        }
        let mut stored = 0;
        if batch.is_empty() {
            self.encoder.spares.give_back(batch.plain);
        } else {
            let this = self.clone();
            let bodies = tasks::spawn_blocking(move || batch.encode(&this.encoder)).await?;
            sent.bytes = bodies.iter().map(|(_, body)| body.len() as u64).sum();
            sent.chunks = bodies.len() as u64;
            if let Some(share) = &mut *self.share.lock() {
                share.take(sent.bytes)?;
            }
            let put = self.client.put(self.session, bodies).await?;
            (sent.round, stored) = (sent.round.lower(put.round), put.stored);
        }
        if stored == offered {
            self.new_bytes.fetch_add(plain_bytes, Ordering::Relaxed);
        } else {
            self.new_bytes.store(0, Ordering::Relaxed);
        }
        Ok(sent)
    }
}
