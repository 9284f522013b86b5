//! The packs of memory pages that page servers read, one file each for the whole host.
//!
//! `staged_images.rs` claims the packs of a checkpoint. They are fetched in the background,
//! or at once when a server asks or a read list names them, and deleted when nothing claims them.

use std::collections::{HashMap, HashSet};
use std::io::Write;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{CWD, Mode, mkfifoat};
use tidepool_basics::tasks;
use tidepool_fs::{ChunkSink, ChunkSource, SourceError};
use tidepool_proto::{ChunkName, ErrorKind, MAX_CHUNK_LEN, TreeId};
use tidepool_runtime::{PackDir, SPENT_PACK, SlotChannel};
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

use crate::container::memory::pack_feed::Feed;
use crate::container::memory::pack_order::EarlierCheckpoint;
use crate::disks::free_space::{DiskSpace, Promise};
use crate::error::{Context, HostError, Result};
use crate::store::fetch_waits::Fetched;
use crate::store::first_reads::{FirstReads, Subject};
use crate::store::transfer::{Fetcher, Store, source_error};

/// The packs of one fetch in the background. A waiting process may queue behind them.
const BATCH_PACKS: usize = 8;
/// One batch of a read list is written while the next arrives.
const PARALLEL_LISTED: usize = 2;
/// Fewer missing packs arrive so soon that their order does not matter.
const LEAST_SORTED_PACKS: usize = 64;
/// The background leaves the CPUs to the restore for so long.
const HEAD_START: Duration = Duration::from_millis(500);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub(crate) struct PackCache {
    pub(crate) dir: PackDir,
    store: Store,
    /// The number of claims of each pack that may have a file.
    claims: Mutex<HashMap<ChunkName, usize>>,
    /// The packs that are on their way.
    begun: Mutex<HashSet<ChunkName>>,
    /// The packs that the store has lost. Servers find a file for each.
    lost: Mutex<HashSet<[u8; 32]>>,
    background: Semaphore,
    /// The claimed dumps that lacked packs.
    learners: Mutex<Vec<Weak<DumpReads>>>,
}

/// The read list of a dump, and the numbers that its packs have in that list.
struct DumpReads {
    reads: FirstReads,
    parts: HashMap<ChunkName, u64>,
}

/// Keeps packs on this host, and fetches those that are missing.
pub(crate) struct PackClaim {
    cache: Arc<PackCache>,
    names: Vec<ChunkName>,
    feed: Arc<Feed>,
    /// Closes when the last pack is here, spent or lost.
    fetching: watch::Receiver<()>,
    /// Its result keeps the read list learning.
    _task: AbortOnDropHandle<Option<Arc<DumpReads>>>,
}

/// Reads chunks from the cache or the store, and keeps the claimed ones.
pub(crate) struct CachingSource {
    cache: Arc<PackCache>,
    pub(crate) fetcher: Fetcher,
}

impl PackCache {
    /// Opens the directory, and begins to answer page servers.
    pub(crate) fn open(dir: PathBuf, store: Store) -> Result<Arc<Self>> {
        let opening = format!("opening {}", dir.display());
        std::fs::create_dir_all(&dir).context(&opening)?;
        let mut claims = HashMap::new();
        for entry in std::fs::read_dir(&dir).context(&opening)?.flatten() {
            match entry.file_name().to_string_lossy().parse::<ChunkName>() {
                Ok(name) => drop(claims.insert(name, 0)),
                Err(_) => std::fs::remove_file(entry.path()).context(&opening)?,
            }
        }
        let dir = PackDir(dir);
        mkfifoat(CWD, dir.requests(), Mode::RUSR | Mode::WUSR).context(&opening)?;
        // As a writer too, or the pipe would end after each request.
        let requests = pipe::OpenOptions::new()
            .read_write(true)
            .open_receiver(dir.requests());
        let this = Arc::new(Self {
            dir,
            store,
            claims: Mutex::new(claims),
            begun: Mutex::default(),
            lost: Mutex::default(),
            background: Semaphore::new(1),
            learners: Mutex::default(),
        });
        tasks::spawn(this.clone().answer_servers(requests.context(&opening)?));
        Ok(this)
    }

    /// Claims packs if the disk has space for them, and none is known to be lost.
    pub(crate) fn try_claim(
        self: &Arc<Self>,
        dump: TreeId,
        names: &[[u8; 32]],
        space: &Arc<DiskSpace>,
        earlier: Option<EarlierCheckpoint>,
    ) -> Option<PackClaim> {
        let missing = names.iter().filter(|name| !self.dir.pack(name).exists());
        let missing = Vec::from_iter(missing);
        let dump = (!missing.is_empty()).then_some(dump);
        let earlier = earlier.filter(|_| missing.len() >= LEAST_SORTED_PACKS);
        let space = space.promise((missing.len() * MAX_CHUNK_LEN) as u64, "memory");
        let space = space.ok().filter(|_| !self.has_lost(missing))?;
        Some(self.claim(names, Some(space), earlier, dump))
    }

    pub(crate) fn claim(
        self: &Arc<Self>,
        names: &[[u8; 32]],
        space: Option<Promise>,
        earlier: Option<EarlierCheckpoint>,
        dump: Option<TreeId>,
    ) -> PackClaim {
        let names = Vec::from_iter(names.iter().copied().map(ChunkName));
        let mut claims = self.claims.lock();
        for name in &names {
            *claims.entry(*name).or_default() += 1;
        }
        let (this, mut all, (done, fetching)) = (self.clone(), names.clone(), watch::channel(()));
        let feed = Arc::<Feed>::default();
        let own_feed = feed.clone();
        let task = tasks::spawn(async move {
            let listed = async { Some(this.fetch_listed(dump?, &all).await) };
            let (learner, ()) = tokio::join!(listed, tokio::time::sleep(HEAD_START));
            if let Some(earlier) = earlier {
                earlier.sort_packs(&this.store, &mut all).await;
            }
            this.fetch_all(&all, &own_feed).await;
            drop((space, done));
            learner
        });
        PackClaim {
            cache: self.clone(),
            names,
            feed,
            fetching,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Fetches the packs in the read list of a dump. The list learns while the result lives.
    async fn fetch_listed(self: &Arc<Self>, dump: TreeId, names: &[ChunkName]) -> Arc<DumpReads> {
        let learner = Arc::new(DumpReads {
            reads: FirstReads::new(self.store.clone(), Subject::Memory, dump),
            parts: names.iter().copied().zip(0..).collect(),
        });
        self.learners.lock().retain(|old| old.strong_count() > 0);
        self.learners.lock().push(Arc::downgrade(&learner));
        let measure = |part: u64| (part < names.len() as u64).then_some(MAX_CHUNK_LEN as u64);
        let fetch = |parts: Vec<u64>| {
            let task =
                self.begin_fetch(&Vec::from_iter(parts.iter().map(|at| names[*at as usize])));
            async move { task.await.unwrap_or(false) }
        };
        learner
            .reads
            .fetch_listed(PARALLEL_LISTED, measure, fetch)
            .await;
        learner
    }

    fn has_lost<'a>(&self, names: impl IntoIterator<Item = &'a [u8; 32]>) -> bool {
        let lost = self.lost.lock();
        names.into_iter().any(|name| lost.contains(name))
    }

    /// Deletes the packs that nothing claims. Blocks.
    pub(crate) fn sweep(&self) {
        let claims = self.claims.lock();
        let unused = Vec::from_iter(claims.iter().filter(|(_, n)| **n == 0).map(|(p, _)| *p));
        drop(claims);
        for name in unused {
            let mut claims = self.claims.lock();
            if claims.get(&name) == Some(&0) {
                claims.remove(&name);
                let _ = std::fs::remove_file(self.dir.pack(&name.0));
            }
        }
    }

    pub(crate) fn source(self: &Arc<Self>) -> CachingSource {
        CachingSource {
            cache: self.clone(),
            fetcher: self.store.fetcher(),
        }
    }

    async fn answer_servers(self: Arc<Self>, mut requests: pipe::Receiver) {
        let mut name = ChunkName([0; 32]);
        while requests.read_exact(&mut name.0).await.is_ok() {
            // After a failure, the server asks again.
            self.begin_fetch(&[name]);
            self.note_asked(name);
            let (this, wait) = (self.clone(), self.store.fetch_waits.begin(Fetched::Memory));
            // The pack may be on its way in a batch of the background.
            tasks::spawn(async move {
                tokio::time::sleep(RETRY_PAUSE).await;
                while this.begun.lock().contains(&name) {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                drop(wait);
            });
        }
    }

    /// Adds a pack to the read lists of its dumps.
    fn note_asked(&self, name: ChunkName) {
        for dump in self.learners.lock().iter().filter_map(Weak::upgrade) {
            dump.reads.note_parts(dump.parts.get(&name).copied());
        }
    }

    /// Starts a task for those packs that are not on their way yet. It tells whether they came.
    fn begin_fetch(self: &Arc<Self>, names: &[ChunkName]) -> JoinHandle<bool> {
        let (this, mut names) = (self.clone(), names.to_vec());
        names.retain(|name| self.begun.lock().insert(*name));
        tasks::spawn(async move {
            let have_come = names.is_empty() || this.fetch(&names).await;
            this.begun.lock().retain(|name| !names.contains(name));
            have_come
        })
    }

    /// Returns when all these packs are here, spent or lost.
    async fn fetch_all(self: &Arc<Self>, names: &[ChunkName], feed: &Feed) {
        for batch in names.chunks(BATCH_PACKS) {
            feed.wait_until_idle().await;
            let _turn = self.background.acquire().await;
            let batch = feed.drop_spent(batch);
            if !self.begin_fetch(&batch).await.unwrap_or(false) {
                break;
            }
        }
        // Any fetch may have failed. No server waits behind these retries.
        for batch in names.chunks(BATCH_PACKS) {
            while !self.fetch_in_background(&feed.drop_spent(batch)).await {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }

    async fn fetch_in_background(self: &Arc<Self>, names: &[ChunkName]) -> bool {
        let _turn = self.background.acquire().await;
        if self.fetch(names).await {
            return true;
        }
        // One by one, to find a lost one.
        for name in names {
            if !self.fetch(&[*name]).await {
                return false;
            }
        }
        true
    }

    /// Returns whether all these packs are here or lost afterwards.
    async fn fetch(self: &Arc<Self>, names: &[ChunkName]) -> bool {
        let (this, mut names, mut fetcher) = (self.clone(), names.to_vec(), self.store.fetcher());
        let fetch = move || -> Result<()> {
            names.retain(|name| !this.dir.pack(&name.0).exists() && !this.has_lost([&name.0]));
            match (
                fetcher.get(&names).map_err(|e| source_error(&e)),
                &names[..],
            ) {
                (Ok(packs), _) => names
                    .iter()
                    .zip(packs)
                    .try_for_each(|(n, p)| this.keep(n, &p)),
                (Err(e), [name]) if e.kind == ErrorKind::Corruption => {
                    tracing::error!(error = %e, "the store has lost memory of a sandbox");
                    let reason = format!("the store has lost a part of it: {e}");
                    // Locked first: a restore may follow as soon as a server sees the file.
                    let mut lost = this.lost.lock();
                    std::fs::write(this.dir.loss(&name.0), reason).context("noting a lost pack")?;
                    lost.insert(name.0);
                    Ok(())
                }
                (Err(e), _) => Err(e),
            }
        };
        let fetched = tasks::spawn_blocking(fetch).await;
        let fetched = fetched.unwrap_or_else(|e| Err(e.into()));
        fetched
            .inspect_err(|e| tracing::warn!(error = %e, "cannot fetch memory of a sandbox"))
            .is_ok()
    }

    /// Writes the file of a pack, if it is claimed. Without a sync: no server outlives the machine.
    fn keep(&self, name: &ChunkName, plain: &[u8]) -> Result<()> {
        if !self.claims.lock().contains_key(name) {
            return Ok(());
        }
        let write = || -> std::io::Result<()> {
            let mut file = tempfile::NamedTempFile::new_in(&self.dir.0)?;
            file.write_all(plain)?;
            let claims = self.claims.lock();
            if claims.contains_key(name) {
                file.persist(self.dir.pack(&name.0))?;
            }
            Ok(())
        };
        write().context(format!("writing a pack to {}", self.dir.0.display()))
    }
}

impl PackClaim {
    /// Returns slots for the page server of the claim's only user.
    pub(crate) fn open_slots(&self) -> Option<SlotChannel> {
        let cache = self.cache.clone();
        let fetch = move |name, needs_file| {
            let _wait = cache.store.fetch_waits.begin(Fetched::Memory);
            cache.note_asked(name);
            let mut source = cache.source();
            let packs = match needs_file {
                true => source.get(&[name]),
                false => source.fetcher.get(&[name]),
            };
            packs.ok()?.pop()
        };
        self.feed.open(Arc::new(fetch), &self.names)
    }

    /// Prepares the claim for a further user. Returns false if it will never have some packs.
    pub(crate) fn share(&self) -> bool {
        self.feed.end();
        !self.has_spent() && !self.has_lost()
    }

    /// Waits until the store is no longer needed for these packs.
    pub(crate) async fn wait_until_fetched(&self) {
        self.feed.end();
        let _ = self.fetching.clone().changed().await;
    }

    /// Offers packs to an upload, as far as this host has them. Blocks.
    pub(crate) fn offer_packs(&self, names: &[ChunkName], sink: &mut dyn ChunkSink) -> Result<()> {
        for name in names {
            if let Ok(plain) = std::fs::read(self.cache.dir.pack(&name.0))
                && self.cache.store.key.name(&plain) == *name
            {
                sink.chunk(*name, &plain, &[])
                    .map_err(HostError::caused_by)?;
            }
        }
        Ok(())
    }

    pub(crate) fn max_bytes(&self) -> u64 {
        (self.feed.drop_spent(&self.names).len() * MAX_CHUNK_LEN) as u64
    }

    /// Notes that an adopted server has spent packs, whose names are not known.
    pub(crate) fn note_spent_earlier(&self) {
        self.feed.note_spent(ChunkName(SPENT_PACK));
    }

    /// Whether this host has no file of some packs whose pages a process has.
    pub(crate) fn has_spent(&self) -> bool {
        self.feed.has_spent()
    }

    pub(crate) fn has_lost(&self) -> bool {
        self.cache.has_lost(self.names.iter().map(|name| &name.0))
    }
}

impl Drop for PackClaim {
    fn drop(&mut self) {
        let mut claims = self.cache.claims.lock();
        for name in &self.names {
            claims.entry(*name).and_modify(|count| *count -= 1);
        }
    }
}

impl ChunkSource for CachingSource {
    fn get(&mut self, names: &[ChunkName]) -> Result<Vec<Vec<u8>>, SourceError> {
        let read = |name: &ChunkName| std::fs::read(self.cache.dir.pack(&name.0)).ok();
        let mut chunks = Vec::from_iter(names.iter().map(read));
        let missing = names.iter().zip(&mut chunks).filter(|(_, c)| c.is_none());
        let (missing, places): (Vec<ChunkName>, Vec<_>) = missing.map(|(n, c)| (*n, c)).unzip();
        let fetched = self.fetcher.get(&missing)?;
        for ((name, place), plain) in missing.iter().zip(places).zip(fetched) {
            // The background tries again.
            let _ = self.cache.keep(name, &plain);
            *place = Some(plain);
        }
        Ok(chunks.into_iter().flatten().collect())
    }
}
