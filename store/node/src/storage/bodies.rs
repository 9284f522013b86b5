//! The interface to stored chunk bodies, and the thread that writes them.
//!
//! A body is written once, before the log entry that names it is proposed, and never changes.
//! [`crate::segments`] implements the storage. The API, replication and maintenance use it.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use bytes::Bytes;
use tidepool_proto::ChunkName;
use tokio::sync::oneshot;

use crate::storage::db::DbError;

/// A batch takes no further jobs once it has this many bytes.
const MAX_BATCH_BYTES: usize = 32 << 20;
/// Number of damaged bodies that are remembered.
pub(crate) const MAX_DAMAGED: usize = 1 << 16;

/// The position of a body in the segment files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct BodyLocation {
    pub segment: u32,
    /// Offset of the record's header in the segment.
    pub offset: u32,
    /// Length of the body, in bytes.
    pub len: u32,
}

/// Names in order, each with its location, or `None` if its index entry is damaged.
pub type Page = Vec<(ChunkName, Option<BodyLocation>)>;

/// Storage for chunk bodies.
pub trait BodyStore: Send + Sync + 'static {
    /// Stores verified bodies and replaces older ones of the same names. They are durable on
    /// return; their index entries become durable with the next synced write of the database's log,
    /// so a raft entry written afterwards is never durable without them. After [`DbError::Full`]
    /// nothing is stored and the call may be repeated.
    fn put(&self, bodies: &[(ChunkName, Bytes)]) -> Result<(), DbError>;
    /// Reads and verifies a body.
    fn get(&self, name: &ChunkName) -> Result<Option<Bytes>, DbError>;
    /// Reads a body without computing its own checksum, for callers whose receiver verifies it.
    fn get_unverified(&self, name: &ChunkName) -> Result<Option<Bytes>, DbError>;
    /// Tells for each name whether a body is stored. Bodies are not read, so a damaged one counts
    /// as stored. A damaged index entry fails the whole call.
    fn has(&self, names: &[ChunkName]) -> Result<Vec<bool>, DbError>;
    /// Deletes bodies, durably with the next synced write of the database's log. Unknown names are
    /// ignored. The space is freed soon afterwards.
    fn delete(&self, names: &[ChunkName]) -> Result<(), DbError>;
    /// Locates a body. Storing it again or rewriting its segment moves it.
    /// `None`: it is not stored, or its index entry is damaged.
    fn locate(&self, name: &ChunkName) -> Result<Option<BodyLocation>, DbError>;
    /// Lists up to `max` stored names that follow `after`.
    fn page(&self, after: Option<&ChunkName>, max: usize) -> Result<Page, DbError>;
    /// Records that a body is damaged and no good copy exists. Storing or deleting it ends that.
    fn quarantine(&self, name: &ChunkName, why: &str) -> Result<(), DbError>;
    /// Lists up to `max` quarantined names with their reasons.
    fn quarantined(&self, max: usize) -> Result<Vec<(ChunkName, String)>, DbError>;
}

type FetchedBody<'a> = Pin<Box<dyn Future<Output = Result<Option<Bytes>, String>> + Send + 'a>>;

/// Source of copies of a body on other nodes.
pub trait PeerBodies: Send + Sync + 'static {
    /// Whether there are other nodes.
    fn any(&self) -> bool;
    /// Fetches an unverified copy. `None`: every node that should have one answered and has none.
    fn fetch<'a>(&'a self, name: &'a ChunkName) -> FetchedBody<'a>;
}

/// A cluster without other nodes.
#[derive(Debug, Clone, Copy)]
pub struct NoPeers;

impl PeerBodies for NoPeers {
    fn any(&self) -> bool {
        false
    }

    fn fetch<'a>(&'a self, _: &'a ChunkName) -> FetchedBody<'a> {
        Box::pin(std::future::ready(Ok(None)))
    }
}

/// The bodies of this node: storage, writer thread and known damage. Clones share them.
#[derive(Clone)]
pub(crate) struct LocalBodies {
    pub(crate) store: Arc<dyn BodyStore>,
    pub(crate) writer: BodyWriter,
    pub(crate) damaged: Arc<DamagedBodies>,
}

impl LocalBodies {
    /// See [`are_intact`].
    pub(crate) fn are_intact(&self, names: &[ChunkName]) -> Result<Vec<bool>, DbError> {
        are_intact(&*self.store, &self.damaged, names)
    }
}

/// Tells for each name whether its body is stored and not known to be damaged.
pub(crate) fn are_intact(
    store: &dyn BodyStore,
    damaged: &DamagedBodies,
    names: &[ChunkName],
) -> Result<Vec<bool>, DbError> {
    let stored = store.has(names)?.into_iter();
    let intact = stored
        .zip(names)
        .map(|(stored, name)| stored && !damaged.contains(name));
    Ok(intact.collect())
}

struct WriteJob {
    bodies: Vec<(ChunkName, Bytes)>,
    answer: oneshot::Sender<Result<(), DbError>>,
}

/// Writes bodies on a thread of its own and batches jobs that arrive during a write.
/// The queue is unbounded; its senders limit the bytes they take in.
#[derive(Clone)]
pub(crate) struct BodyWriter {
    jobs: Sender<WriteJob>,
}

impl BodyWriter {
    /// Starts the thread. It calls `on_failure` when a write fails for another reason than a full
    /// disk: the state of the disk is unknown then, and the node has to stop.
    pub(crate) fn start(
        store: Arc<dyn BodyStore>,
        damaged: Arc<DamagedBodies>,
        on_failure: impl Fn(DbError) + Send + 'static,
    ) -> Result<(Self, JoinHandle<()>), std::io::Error> {
        let (jobs, queue) = channel();
        let thread = std::thread::Builder::new()
            .name("store-bodies".into())
            .spawn(move || write_jobs(&*store, &damaged, &queue, on_failure))?;
        Ok((Self { jobs }, thread))
    }

    /// Stores bodies with the guarantees of [`BodyStore::put`].
    pub(crate) async fn put(&self, bodies: Vec<(ChunkName, Bytes)>) -> Result<(), DbError> {
        let (answer, result) = oneshot::channel();
        let stopping = || DbError::Failed("the node is stopping".into());
        self.jobs
            .send(WriteJob { bodies, answer })
            .map_err(|_| stopping())?;
        result.await.unwrap_or_else(|_| Err(stopping()))
    }
}

fn write_jobs(
    store: &dyn BodyStore,
    damaged: &DamagedBodies,
    queue: &Receiver<WriteJob>,
    on_failure: impl Fn(DbError),
) {
    while let Ok(first) = queue.recv() {
        let mut answers = vec![first.answer];
        let mut bodies = first.bodies;
        let mut bytes: usize = bodies.iter().map(|(_, b)| b.len()).sum();
        while bytes < MAX_BATCH_BYTES
            && let Ok(next) = queue.try_recv()
        {
            bytes += next.bodies.iter().map(|(_, b)| b.len()).sum::<usize>();
            bodies.extend(next.bodies);
            answers.push(next.answer);
        }
        let result = store.put(&bodies);
        if result.is_ok() {
            damaged.remove(bodies.iter().map(|(name, _)| name));
        }
        drop(bodies);
        if let Err(e) = &result
            && !matches!(e, DbError::Full(_))
        {
            on_failure(e.clone());
        }
        for answer in answers {
            let _ = answer.send(result.clone());
        }
    }
}

/// Names of bodies found damaged. They count as missing, so the next upload repairs them.
#[derive(Debug, Default)]
pub(crate) struct DamagedBodies {
    names: Mutex<HashSet<ChunkName>>,
}

impl DamagedBodies {
    fn with<T>(&self, f: impl FnOnce(&mut HashSet<ChunkName>) -> T) -> T {
        f(&mut self.names.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn add(&self, name: ChunkName) {
        self.with(|names| {
            if names.len() < MAX_DAMAGED {
                names.insert(name);
            }
        });
    }

    pub(crate) fn contains(&self, name: &ChunkName) -> bool {
        self.with(|names| names.contains(name))
    }

    fn remove<'a>(&self, repaired: impl Iterator<Item = &'a ChunkName>) {
        self.with(|names| {
            if !names.is_empty() {
                for name in repaired {
                    names.remove(name);
                }
            }
        });
    }
}
