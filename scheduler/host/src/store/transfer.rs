//! Moving chunks to the store and back. Turns and image imports upload; restores, diffs and merges
//! fetch.
//!
//! Blocking code hands chunks to an [`Upload`] through a bounded channel. A task pins their names
//! in batches, then encodes and sends the bodies that the store lacks. A [`Fetcher`] gets bodies
//! and opens them with the domain key, so nothing unverified reaches a disk.
//!
//! [`Upload::finish`] returns when all chunks are pinned and durable; only then may a manifest name
//! them. The commit carries the lowest GC round of the store's answers. If a collection began
//! meanwhile, the store refuses the commit, and [`Store::pin_again`] prepares a retry.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use tidepool_fs::{ChunkSink, ChunkSource, SinkError, SourceError};
use tidepool_proto::{ChunkName, DomainId, DomainKey, ErrorKind, GcRound, SessionId};
use tidepool_store_client::Client;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::Instrument;

use crate::engine::{Engine, Priority, Stage};
use crate::error::{HostError, Result, chain};
use crate::state::free_space::TurnShare;
use crate::store::chunk_cache::ChunkCache;
use crate::store::unsealed::Unsealed;

/// The most names in one pin request.
const BATCH_NAMES: usize = 512;
/// The most plaintext in one batch, in bytes.
const BATCH_BYTES: usize = 4 << 20;
/// Chunks that may wait to be sent. With chunks of at most 1 MiB this bounds memory.
const QUEUE: usize = 64;
/// The most times a commit is sent, the first included, if collections keep refusing it.
pub(crate) const PIN_AGAIN: usize = 3;

impl From<tidepool_store_client::ClientError> for HostError {
    fn from(e: tidepool_store_client::ClientError) -> Self {
        HostError::new(e.kind(), format!("store: {}", chain(&e))).with_source(e)
    }
}

/// The store as one domain sees it: chunks here, records in `records.rs` and `history.rs`.
#[derive(Clone)]
pub struct Store {
    pub client: Client,
    pub domain: DomainId,
    pub key: DomainKey,
    pub cache: Option<Arc<ChunkCache>>,
    pub(crate) engine: Arc<Engine>,
    pub(crate) unsealed: Arc<Unsealed>,
}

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

impl Store {
    /// Opens an upload session. With `share`, a nearly full disk limits what it sends.
    pub(crate) fn upload(&self, share: Option<TurnShare>, priority: Priority) -> Upload {
        let session = SessionId(rand::random());
        let (tx, rx) = mpsc::channel(QUEUE);
        let used = Arc::new(AtomicBool::new(false));
        let sending = send_all(self.clone(), session, rx, used.clone(), share, priority);
        let task = tokio::spawn(sending.instrument(tracing::debug_span!("upload")));
        Upload {
            session,
            used,
            offered: Arc::default(),
            pinned: Mutex::default(),
            tx,
            task,
        }
    }

    /// A source of plaintexts for blocking code.
    pub fn fetcher(&self) -> Fetcher {
        Fetcher {
            store: self.clone(),
            runtime: Handle::current(),
            fetched: Arc::default(),
        }
    }

    /// Ends an upload's session in the background. If that fails, the pins last until the session
    /// expires.
    pub(crate) fn end_session(&self, session: Option<SessionId>) {
        if let Some(session) = session {
            let client = self.client.clone();
            tokio::spawn(async move { client.end_session(session).await });
        }
    }

    /// Pins the chunks of a commit again after a collection refused it. The commit can then be sent
    /// with the new session and round.
    ///
    /// # Errors
    /// Unavailable if some chunks are gone: they have to be captured again.
    pub async fn pin_again(&self, names: &HashSet<ChunkName>) -> Result<(SessionId, GcRound)> {
        let session = SessionId(rand::random());
        let names: Vec<ChunkName> = names.iter().copied().collect();
        let pinned = self.client.pin(session, &names).await?;
        match pinned.missing.first() {
            None => Ok((session, pinned.round)),
            Some(gone) => Err(HostError::new(
                ErrorKind::Unavailable,
                format!(
                    "{} chunks, {gone} among them, were collected before they were committed: \
                     they have to be captured again",
                    pinned.missing.len()
                ),
            )),
        }
    }
}

/// One upload: a session of the store.
pub struct Upload {
    session: SessionId,
    /// Whether the store knows the session.
    used: Arc<AtomicBool>,
    offered: Arc<Mutex<HashSet<ChunkName>>>,
    pinned: Mutex<PinnedNames>,
    tx: mpsc::Sender<Offer>,
    task: JoinHandle<Result<Sent>>,
}

/// Names that were pinned without a sink, and the lowest round of those answers.
#[derive(Default)]
struct PinnedNames {
    names: HashSet<ChunkName>,
    round: GcRound,
}

/// A chunk on its way to the store.
struct Offer {
    name: ChunkName,
    plain: Bytes,
    links: Vec<ChunkName>,
}

impl Upload {
    /// Returns a sink for blocking code.
    pub fn sink(&self) -> UploadSink {
        UploadSink {
            tx: self.tx.clone(),
            offered: self.offered.clone(),
        }
    }

    /// The session, for pinning chunks that do not pass through a sink.
    pub fn session(&self) -> SessionId {
        self.session
    }

    /// Adds chunks that the commit needs and that were pinned without a sink.
    pub fn rests_on(&self, names: &[ChunkName], round: GcRound) {
        let mut pinned = self.pinned.lock();
        pinned.names.extend(names);
        pinned.round = pinned.round.lower(round);
    }

    /// The names of the chunks passed to a sink so far.
    pub fn offered(&self) -> HashSet<ChunkName> {
        self.offered.lock().clone()
    }

    /// Notes that the session is used without a sink.
    pub fn mark_used(&self) {
        self.used.store(true, Ordering::Relaxed);
    }

    /// Waits until all offered chunks are durable. All sinks must have been dropped.
    pub async fn finish(self) -> Result<Uploaded> {
        drop(self.tx);
        let mut sent = self.task.await??;
        let mut names = std::mem::take(&mut *self.offered.lock());
        let pinned = std::mem::take(&mut *self.pinned.lock());
        names.extend(pinned.names);
        sent.round = sent.round.lower(pinned.round);
        let session = self.used.load(Ordering::Relaxed).then_some(self.session);
        Ok(Uploaded {
            session,
            sent,
            names,
        })
    }
}

/// An upload that is complete.
#[derive(Debug)]
pub struct Uploaded {
    /// `None` if no chunk was offered and [`Upload::mark_used`] was not called.
    pub session: Option<SessionId>,
    pub sent: Sent,
    /// All names that the commit needs.
    pub names: HashSet<ChunkName>,
}

/// Passes chunks from blocking code to an [`Upload`].
pub struct UploadSink {
    tx: mpsc::Sender<Offer>,
    offered: Arc<Mutex<HashSet<ChunkName>>>,
}

impl ChunkSink for UploadSink {
    fn chunk(
        &mut self,
        name: ChunkName,
        plain: &[u8],
        links: &[ChunkName],
    ) -> Result<(), SinkError> {
        let fresh = self.offered.lock().insert(name);
        if fresh {
            let offer = Offer {
                name,
                plain: Bytes::copy_from_slice(plain),
                links: links.to_vec(),
            };
            self.tx
                .blocking_send(offer)
                // `finish` reports the error that stopped the sender.
                .map_err(|_| SinkError::new(name, "the upload was cut short"))?;
        }
        Ok(())
    }
}

async fn send_all(
    store: Store,
    session: SessionId,
    mut rx: mpsc::Receiver<Offer>,
    used: Arc<AtomicBool>,
    mut share: Option<TurnShare>,
    priority: Priority,
) -> Result<Sent> {
    let mut sent = Sent::default();
    while let Some(first) = rx.recv().await {
        let _slot = store.engine.enter_stage(Stage::Upload, &priority).await;
        let mut batch = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(offer) = next.take() {
            bytes += offer.plain.len();
            batch.push(offer);
            if batch.len() < BATCH_NAMES && bytes < BATCH_BYTES {
                next = rx.try_recv().ok();
            }
        }
        used.store(true, Ordering::Relaxed);
        let names: Vec<ChunkName> = batch.iter().map(|o| o.name).collect();
        let pinned = store.client.pin(session, &names).await?;
        sent.round = sent.round.lower(pinned.round);
        let missing: HashSet<ChunkName> = pinned.missing.into_iter().collect();
        if missing.is_empty() {
            continue;
        }
        batch.retain(|o| missing.contains(&o.name));
        let key = store.key.clone();
        let bodies: Vec<(ChunkName, Bytes)> = tokio::task::spawn_blocking(move || {
            batch
                .into_iter()
                .map(|o| {
                    let nonce = Some(rand::random());
                    let body = key.encode(&o.name, &o.plain, &o.links, nonce);
                    (o.name, body.into())
                })
                .collect()
        })
        .await?;
        let bytes = bodies.iter().map(|(_, b)| b.len() as u64).sum::<u64>();
        if let Some(share) = &mut share {
            share.take(bytes)?;
        }
        sent.bytes += bytes;
        sent.chunks += bodies.len() as u64;
        let put = store.client.put(session, bodies).await?;
        sent.round = sent.round.lower(put.round);
    }
    Ok(sent)
}

/// Gets chunks from the store for blocking code.
pub struct Fetcher {
    store: Store,
    runtime: Handle,
    fetched: Arc<AtomicU64>,
}

impl Fetcher {
    /// A counter of the bytes of bodies fetched so far.
    pub fn fetched(&self) -> Arc<AtomicU64> {
        self.fetched.clone()
    }
}

impl Fetcher {
    fn open_cached(&self, name: &ChunkName) -> Option<Vec<u8>> {
        let body = self.store.cache.as_ref()?.get(name)?;
        self.store.key.open(name, &body).ok()
    }

    /// Gets chunks from the store and verifies them.
    fn fetch(&self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let Some(first) = names.first() else {
            return Ok(Vec::new());
        };
        let bodies = self.runtime.block_on(self.store.client.get(names));
        let bodies = bodies.map_err(|e| SourceError::Failed {
            name: *first,
            reason: chain(&e),
            source: Some(Box::new(HostError::from(e))),
        })?;
        let open = |(name, body): (&ChunkName, &Bytes)| {
            self.fetched.fetch_add(body.len() as u64, Ordering::Relaxed);
            let opened = self.store.key.open(name, body);
            opened.map_err(|e| SourceError::Damaged {
                name: *name,
                reason: e.to_string(),
            })
        };
        let chunks = names.iter().zip(&bodies).map(open);
        let chunks = chunks.collect::<Result<Vec<_>, _>>()?;
        if let Some(cache) = &self.store.cache {
            cache.put(names.iter().zip(&bodies));
        }
        Ok(chunks)
    }
}

impl ChunkSource for Fetcher {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let cached = names.iter().map(|name| self.open_cached(name));
        let mut chunks: Vec<Option<Vec<u8>>> = cached.collect();
        let missing = names
            .iter()
            .zip(&chunks)
            .filter(|(_, chunk)| chunk.is_none());
        let missing: Vec<ChunkName> = missing.map(|(name, _)| *name).collect();
        let mut fetched = self.fetch(&missing)?.into_iter();
        for chunk in chunks.iter_mut().filter(|chunk| chunk.is_none()) {
            *chunk = fetched.next();
        }
        Ok(chunks.into_iter().flatten().collect())
    }
}

/// Maps a chunk-source error to an API error.
pub(crate) fn source_error(e: &SourceError) -> HostError {
    let kind = match e {
        SourceError::Missing { .. } | SourceError::Damaged { .. } | SourceError::Format { .. } => {
            ErrorKind::Corruption
        }
        SourceError::Failed { source, .. } => {
            let host = source
                .as_deref()
                .and_then(|s| s.downcast_ref::<HostError>());
            // A manifest names the chunk, so the store lost it.
            match host.map_or(ErrorKind::Failed, |h| h.kind) {
                ErrorKind::NotFound => ErrorKind::Corruption,
                kind => kind,
            }
        }
    };
    HostError::new(kind, chain(e))
}
