//! Moving chunks to the store and back. Turns and image imports upload; restores, diffs and merges
//! fetch.
//!
//! Blocking code hands chunks to an [`Upload`] in batches, through a bounded channel. A task sends
//! the bodies that the store lacks: see `batch_sender.rs`. A [`Fetcher`] gets bodies
//! and opens them with the domain key, so nothing unverified reaches a disk.
//!
//! [`Upload::finish`] returns when all chunks are pinned and durable; only then may a manifest name
//! them. The commit carries the lowest GC round of the store's answers. If a collection began
//! meanwhile, the store refuses the commit, and [`Store::pin_again`] prepares a retry.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use futures::future::try_join_all;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::{ChunkSink, ChunkSource, SinkError, SourceError};
use tidepool_proto::{ChunkName, DomainId, DomainKey, ErrorKind, FormatError, GcRound, SessionId};
use tidepool_store_client::Client;
use tidepool_store_node::OwnBodies;
use tidepool_thread_safe::ThreadSafe;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tracing::Instrument;

use crate::disks::free_space::TurnShare;
use crate::engine::{Engine, Priority};
use crate::error::{HostError, Obstacle, Result, chain};
pub use crate::store::batch_sender::Sent;
use crate::store::batch_sender::{Batch, BatchSender};
use crate::store::chunk_cache::ChunkCache;
use crate::store::encoder::{Encoder, SpareBuffers};
use crate::store::heartbeat::Heartbeat;
use crate::store::unsealed::Unsealed;
use crate::store::used_keys::UsedKeys;

/// A fetch of many chunks is split into this many requests, each of at least so many names.
const PARALLEL_GETS: usize = 4;
const NAMES_PER_GET: usize = 32;
/// Opening this many bytes of bodies is worth another thread.
const BYTES_PER_THREAD: usize = 512 << 10;
/// The most times a commit is sent, the first included, if collections keep refusing it.
pub const PIN_AGAIN: usize = 3;

impl From<tidepool_store_client::ClientError> for HostError {
    fn from(e: tidepool_store_client::ClientError) -> Self {
        HostError {
            obstacle: e.is_disk_full().then_some(Obstacle::DiskFull),
            refusal: e.reason(),
            ..HostError::new(e.kind(), format!("store: {}", chain(&e))).with_source(e)
        }
    }
}

/// The store as one domain sees it: chunks here, records in `records.rs` and `history.rs`.
#[derive(Clone, ThreadSafe)]
pub struct Store {
    pub client: Client,
    /// The store node in this process, if there is one.
    pub own_node: Option<OwnBodies>,
    pub domain: DomainId,
    pub key: DomainKey,
    pub cache: Option<Arc<ChunkCache>>,
    pub engine: Arc<Engine>,
    pub unsealed: Arc<Unsealed>,
    pub used_keys: Arc<UsedKeys>,
    pub fetch_waits: Arc<super::fetch_waits::FetchWaits>,
    /// Its fetchers ask this before they report a lost chunk.
    pub rescuer: Option<Arc<dyn Rescuer>>,
}

/// Holds copies of chunks outside the store.
pub trait Rescuer: Send + Sync {
    /// Gives the store the lost ones among these chunks, as far as it has them. Returns whether it
    /// had a copy of any. Blocks.
    fn rescue_chunks(&self, names: &[ChunkName]) -> Result<bool, SourceError>;
}

impl Store {
    /// Opens an upload session. With `share`, a nearly full disk limits what it sends.
    pub fn upload(&self, share: Option<TurnShare>, priority: Priority) -> Upload {
        let session = SessionId(rand::random());
        let (tx, rx) = mpsc::channel(1);
        let heartbeat = Heartbeat::start(self.client.clone(), session);
        let encoder = Encoder::new(self.key.clone());
        let spares = encoder.spares.clone();
        let offered = Offered {
            spares,
            ..Offered::default()
        };
        let sender = BatchSender {
            sample: heartbeat.names.clone(),
            client: self.client.clone(),
            encoder,
            engine: self.engine.clone(),
            session,
            priority,
            share: Mutex::new(share),
            new_bytes: AtomicU64::new(0),
        };
        let task = tasks::spawn(
            sender
                .send_all(rx)
                .instrument(tracing::debug_span!("upload")),
        );
        Upload {
            client: self.client.clone(),
            heartbeat,
            session,
            used: AtomicBool::new(false),
            offered: Arc::new(Mutex::new(offered)),
            pinned: Mutex::default(),
            tx,
            task,
            may_skip_pin: false,
        }
    }

    /// A source of plaintexts for blocking code.
    pub fn fetcher(&self) -> Fetcher {
        Fetcher {
            store: self.clone(),
            runtime: Handle::current(),
            fetched: Arc::default(),
            skips_cache: false,
        }
    }

    /// Ends an upload's session in the background. If that fails, the pins last until the session
    /// expires.
    pub fn end_session(&self, session: Option<SessionId>) {
        if let Some(session) = session {
            let client = self.client.clone();
            tasks::spawn(async move { client.end_session(session).await });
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
        if !pinned.missing.is_empty() {
            self.end_session(Some(session));
        }
        match pinned.missing.first() {
            None => Ok((session, pinned.round)),
            Some(gone) => Err(HostError::new(
                ErrorKind::Unavailable,
                format!(
                    "{} chunks, {gone} among them, were collected before they were committed: \
                     they have to be captured again",
                    pinned.missing.len()
                ),
            )
            .hindered_by(Obstacle::Collected)),
        }
    }
}

/// One upload: a session of the store.
pub struct Upload {
    client: Client,
    heartbeat: Heartbeat,
    session: SessionId,
    /// Whether the session was used without a sink.
    used: AtomicBool,
    offered: Arc<Mutex<Offered>>,
    pinned: Mutex<PinnedNames>,
    tx: mpsc::Sender<Batch>,
    task: JoinHandle<Result<Sent>>,
    may_skip_pin: bool,
}

/// Names that were pinned without a sink, and the lowest round of those answers.
#[derive(Default)]
struct PinnedNames {
    names: HashSet<ChunkName>,
    round: GcRound,
}

/// The chunks that sinks have received.
#[derive(Default)]
struct Offered {
    names: HashSet<ChunkName>,
    /// The last of them, which are not sent yet.
    batch: Batch,
    spares: Arc<SpareBuffers>,
}

impl Upload {
    /// Sends a small last batch without asking which of its chunks the store lacks.
    pub(crate) fn skip_small_pin(&mut self) {
        self.may_skip_pin = true;
    }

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
        self.heartbeat.names.offer(names.iter().copied());
        let mut pinned = self.pinned.lock();
        pinned.names.extend(names);
        pinned.round = pinned.round.lower(round);
    }

    /// Pins chunks that pass through no sink, and returns the missing ones. If there are none, the
    /// commit rests on all of them.
    pub(crate) async fn pin(&self, names: &[ChunkName]) -> Result<Vec<ChunkName>> {
        self.mark_used();
        let pinned = self.client.pin(self.session, names).await?;
        if pinned.missing.is_empty() {
            self.rests_on(names, pinned.round);
        }
        Ok(pinned.missing)
    }

    /// The names of the chunks passed to a sink so far.
    pub fn offered(&self) -> HashSet<ChunkName> {
        self.offered.lock().names.clone()
    }

    /// Notes that the session is used without a sink.
    pub fn mark_used(&self) {
        self.used.store(true, Ordering::Relaxed);
    }

    /// Waits until all offered chunks are durable. All sinks must have been dropped.
    pub async fn finish(self) -> Result<Uploaded> {
        let Offered {
            mut names,
            mut batch,
            ..
        } = std::mem::take(&mut *self.offered.lock());
        if self.may_skip_pin {
            batch.skip_pin_if_small();
        }
        if !batch.is_empty() {
            // If the sender has stopped, its task has the error.
            let _ = self.tx.send(batch).await;
        }
        drop(self.tx);
        let mut sent = self.task.await?.inspect_err(|_| {
            // A collection that is to free space for another attempt must not wait for this one.
            tasks::spawn(async move { self.client.end_session(self.session).await });
        })?;
        if !self.offered.lock().names.is_empty() {
            return Err(HostError::failed(
                "chunks came after the end of their upload",
            ));
        }
        let is_used = self.used.load(Ordering::Relaxed) || !names.is_empty();
        let pinned = std::mem::take(&mut *self.pinned.lock());
        names.extend(pinned.names);
        sent.round = sent.round.lower(pinned.round);
        let session = is_used.then_some(self.session);
        Ok(Uploaded {
            session,
            sent,
            names,
            _heartbeat: self.heartbeat,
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
    _heartbeat: Heartbeat,
}

/// Passes chunks from blocking code to an [`Upload`].
pub struct UploadSink {
    tx: mpsc::Sender<Batch>,
    offered: Arc<Mutex<Offered>>,
}

impl ChunkSink for UploadSink {
    fn chunk(
        &mut self,
        name: ChunkName,
        plain: &[u8],
        links: &[ChunkName],
    ) -> Result<(), SinkError> {
        let mut offered = self.offered.lock();
        if offered.names.insert(name) {
            offered.batch.push(name, plain, links);
        }
        let Offered { batch, spares, .. } = &mut *offered;
        let full = batch.take_if_full(spares);
        drop(offered);
        let sent = full.map_or(Ok(()), |batch| self.tx.blocking_send(batch));
        // `finish` reports the error that stopped the sender.
        sent.map_err(|_| SinkError::new(name, "the upload was cut short"))
    }
}

/// Gets chunks from the store for blocking code.
#[derive(Clone)]
pub struct Fetcher {
    store: Store,
    runtime: Handle,
    fetched: Arc<AtomicU64>,
    skips_cache: bool,
}

impl Fetcher {
    /// Asks the store also for chunks that the cache has. They still enter the cache.
    pub fn skip_cache(mut self) -> Self {
        self.skips_cache = true;
        self
    }

    /// A counter of the bytes of bodies fetched so far.
    pub fn fetched(&self) -> Arc<AtomicU64> {
        self.fetched.clone()
    }
}

impl Fetcher {
    /// Returns the chunks that the cache has whole.
    fn open_cached(&self, names: &[ChunkName]) -> Vec<Option<Vec<u8>>> {
        let Some(cache) = self.store.cache.as_ref().filter(|_| !self.skips_cache) else {
            return vec![None; names.len()];
        };
        let find = |name| cache.get(name).map(Bytes::from).unwrap_or_default();
        let bodies: Vec<Bytes> = names.iter().map(find).collect();
        let opened = open_bodies(&self.store.key, names, &bodies);
        opened.into_iter().map(Result::ok).collect()
    }

    /// Returns the chunks that the node in this process has whole. QUIC would triple their cost.
    fn open_own(&self, names: &[ChunkName]) -> Vec<Option<Vec<u8>>> {
        let Some(node) = &self.store.own_node else {
            return vec![None; names.len()];
        };
        let read = |name| node.read_unverified(name).unwrap_or_default();
        let bodies: Vec<Bytes> = names.iter().map(read).collect();
        let opened = open_bodies(&self.store.key, names, &bodies);
        let whole = bodies.iter().zip(&opened).filter(|(_, o)| o.is_ok());
        let bytes = whole.map(|(body, _)| body.len() as u64).sum();
        self.fetched.fetch_add(bytes, Ordering::Relaxed);
        opened.into_iter().map(Result::ok).collect()
    }

    /// Gets chunks from the store and verifies them.
    fn fetch(&self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let Some(first) = names.first() else {
            return Ok(Vec::new());
        };
        let parts = names.chunks(names.len().div_ceil(PARALLEL_GETS).max(NAMES_PER_GET));
        let gets = try_join_all(parts.map(|part| self.store.client.get(part)));
        let span = tracing::trace_span!("fetch", chunks = names.len());
        let bodies = self.runtime.block_on(gets.instrument(span));
        let bodies = bodies.map_err(|e| SourceError::Failed {
            name: *first,
            reason: chain(&e),
            source: Some(Box::new(HostError::from(e))),
        })?;
        let bodies: Vec<Bytes> = bodies.into_iter().flatten().collect();
        let bytes = bodies.iter().map(|body| body.len() as u64).sum();
        self.fetched.fetch_add(bytes, Ordering::Relaxed);
        let opened = open_bodies(&self.store.key, names, &bodies);
        let chunks = names.iter().zip(opened).map(|(name, opened)| {
            opened.map_err(|e| SourceError::Damaged {
                name: *name,
                reason: e.to_string(),
            })
        });
        let chunks = chunks.collect::<Result<Vec<_>, _>>()?;
        if let Some(cache) = &self.store.cache {
            cache.put(names.iter().zip(&bodies));
        }
        Ok(chunks)
    }
}

/// Opens bodies and verifies them against their names, on several threads if they are large.
fn open_bodies(
    key: &DomainKey,
    names: &[ChunkName],
    bodies: &[Bytes],
) -> Vec<Result<Vec<u8>, FormatError>> {
    static CORES: LazyLock<usize> =
        LazyLock::new(|| std::thread::available_parallelism().map_or(1, |n| n.get()));
    let open = |(names, bodies): (&[ChunkName], &[Bytes])| {
        let named = names.iter().zip(bodies);
        Vec::from_iter(named.map(|(name, body)| key.open_without_checksum(name, body)))
    };
    let bytes: usize = bodies.iter().map(Bytes::len).sum();
    let threads = (bytes / BYTES_PER_THREAD).clamp(1, *CORES);
    let per_thread = names.len().div_ceil(threads).max(1);
    let mut parts = names.chunks(per_thread).zip(bodies.chunks(per_thread));
    std::thread::scope(|scope| {
        let own = parts.next();
        let spawn = |part| std::thread::Builder::new().spawn_scoped(scope, move || open(part));
        let others = Vec::from_iter(parts.map(|part| (part, spawn(part))));
        let mut opened = own.map(open).unwrap_or_default();
        for (part, thread) in others {
            let done = thread.ok().and_then(|thread| thread.join().ok());
            opened.extend(done.unwrap_or_else(|| open(part)));
        }
        opened
    })
}

impl ChunkSource for Fetcher {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let mut chunks = self.open_cached(names);
        let own = self.open_own(&list_missing(names, &chunks));
        fill_missing(&mut chunks, own);
        let missing = list_missing(names, &chunks);
        let fetched = match (self.fetch(&missing), &self.store.rescuer) {
            (Err(e), Some(rescuer)) if is_loss(&e) && rescuer.rescue_chunks(&missing)? => {
                self.fetch(&missing)?
            }
            (fetched, _) => fetched?,
        };
        fill_missing(&mut chunks, fetched.into_iter().map(Some));
        Ok(chunks.into_iter().flatten().collect())
    }
}

fn list_missing(names: &[ChunkName], chunks: &[Option<Vec<u8>>]) -> Vec<ChunkName> {
    let missing = names.iter().zip(chunks).filter(|(_, c)| c.is_none());
    missing.map(|(name, _)| *name).collect()
}

fn fill_missing(chunks: &mut [Option<Vec<u8>>], found: impl IntoIterator<Item = Option<Vec<u8>>>) {
    for (place, chunk) in chunks.iter_mut().filter(|c| c.is_none()).zip(found) {
        *place = chunk;
    }
}

/// Tells whether the store has no whole copy of a chunk, rather than being out of reach.
pub fn is_loss(e: &SourceError) -> bool {
    source_error(e).kind == ErrorKind::Corruption
}

/// Maps a chunk-source error to an API error.
pub fn source_error(e: &SourceError) -> HostError {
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
    match e {
        // The store's text names the lost chunk, and `name` is only the first of its request.
        SourceError::Failed { reason, .. } if kind == ErrorKind::Corruption => {
            HostError::new(kind, format!("the store has lost data: {reason}"))
        }
        _ => HostError::new(kind, chain(e)),
    }
}
