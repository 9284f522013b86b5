//! Fetches the contents that served disks and images lack: at once those that a server asks for or
//! a read list names, then their neighbours, and the rest in the background. `computed.rs` and
//! `images/served.rs` start this.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::ext4::{BaseFile, PIECE_BYTES};
use tidepool_fs::{TreeIndex, find_dropped_chunks};
use tidepool_proto::{ChunkName, ErrorKind, TreeId};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OnceCell, Semaphore};

use crate::disks::free_space::{DiskSpace, Promise};
use crate::disks::read_ahead::ReadAhead;
use crate::disks::served_disk::ServedDisk;
use crate::disks::server::{LOST, NO_ROOM};
use crate::error::{Context, HostError, Result};
use crate::store::fetch_waits::Fetched;
use crate::store::first_reads::FirstReads;
use crate::store::history::restore_error;
use crate::store::transfer::Store;

/// The most pieces of one fetch.
const BATCH_PIECES: usize = 128;
/// One batch of a read list is written while the next arrives.
const PARALLEL_LISTED: usize = 2;
/// The background leaves the CPUs to the restore and its first command for so long.
const HEAD_START: Duration = Duration::from_secs(1);
/// The pause after a failed background fetch doubles up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The background waits so long, and at most so often in a row, while programs wait for pieces.
const YIELD_TIME: Duration = Duration::from_millis(100);
const MAX_YIELDS: usize = 10;
const MAX_SUSPECTS: usize = 1 << 16;

/// The ways in which the base of an image differs from that of a disk.
pub(crate) trait ImageBase: Send + Sync {
    fn tree(&self) -> TreeId;

    /// Fetches sorted pieces. Blocks.
    fn fetch_pieces(&self, base: &BaseFile, pieces: &[u64]) -> Result<()>;

    /// Fails unless the missing pieces have a promise of space. Blocks.
    fn promise_rest(&self) -> Result<()>;

    /// Masks the sandboxes of the image for a read that has found no room. Returns whether that
    /// read may fail.
    fn mask_readers(&self) -> bool;

    /// Whether the pieces that no program reads are fetched too.
    fn wants_all(&self) -> bool;

    fn note_complete(&self);
}

/// A base that one or more disks use.
pub(crate) struct Base {
    pub(super) file: BaseFile,
    image: Option<Box<dyn ImageBase>>,
    /// The space for its missing contents.
    space: Mutex<Option<Promise>>,
    /// Held during fetches for a server, so that forks fetch a piece once.
    urgent: Semaphore,
    /// `None` for the base of an earlier daemon, whose tree is unknown.
    first_reads: Option<FirstReads>,
    /// One disk fetches the listed pieces for all disks of the base.
    has_listed: OnceCell<()>,
}

impl Base {
    pub(super) fn new(
        file: BaseFile,
        space: Option<Promise>,
        first_reads: Option<FirstReads>,
    ) -> Arc<Self> {
        Arc::new(Self::build(file, space, first_reads))
    }

    pub(crate) fn for_image(
        file: BaseFile,
        first_reads: FirstReads,
        image: impl ImageBase + 'static,
    ) -> Arc<Self> {
        Arc::new(Self {
            image: Some(Box::new(image)),
            ..Self::build(file, None, Some(first_reads))
        })
    }

    fn build(file: BaseFile, space: Option<Promise>, first_reads: Option<FirstReads>) -> Self {
        Self {
            file,
            image: None,
            space: Mutex::new(space),
            urgent: Semaphore::new(1),
            first_reads,
            has_listed: OnceCell::new(),
        }
    }

    /// Opens the base of a disk of an earlier daemon, unless it is `known` by its inode.
    fn reopen(
        disk: &ServedDisk,
        space: &Arc<DiskSpace>,
        known: &mut HashMap<u64, Arc<Self>>,
    ) -> Result<Arc<Self>> {
        let file = disk.open_base()?;
        let inode = file.file().metadata().context("reading a base")?.ino();
        if let Some(base) = known.get(&inode) {
            return Ok(base.clone());
        }
        let missing = file.list_missing(0..u64::MAX).context("reading a base")?;
        // Without that space, its fetches wait.
        let space = space.promise(missing.len() as u64 * PIECE_BYTES, "the base of a disk");
        let base = Self::new(file, space.ok(), None);
        known.insert(inode, base.clone());
        Ok(base)
    }
}

pub(crate) struct Supplier {
    store: Store,
    background: Semaphore,
    /// A server has asked for pieces since the background last looked.
    is_wanted: AtomicBool,
    /// The chunks of pieces that the store could not give, until a plain disk has got them.
    suspects: Mutex<HashSet<ChunkName>>,
}

impl Supplier {
    /// Supplies the disks that an earlier daemon has left in the directory of sandboxes.
    pub(super) fn start(
        store: Store,
        space: &Arc<DiskSpace>,
        sandboxes: &Path,
    ) -> Result<Arc<Self>> {
        let this = Arc::new(Self {
            store,
            background: Semaphore::new(1),
            is_wanted: AtomicBool::new(false),
            suspects: Mutex::default(),
        });
        let entries = std::fs::read_dir(sandboxes).context("reading the sandboxes' directory")?;
        let disks = entries
            .flatten()
            .filter_map(|entry| ServedDisk::open(&entry.path()).ok()?);
        let mut bases = HashMap::new();
        for disk in disks.filter(ServedDisk::is_in_use) {
            let base = Base::reopen(&disk, space, &mut bases);
            if let Err(e) = base.and_then(|base| this.supply(disk, base, ())) {
                tracing::error!(error = %e, "cannot supply a disk with its contents");
            }
        }
        Ok(this)
    }

    /// Supplies a disk as long as it is in use, and keeps `companion` for that time.
    pub(crate) fn supply(
        self: &Arc<Self>,
        disk: ServedDisk,
        base: Arc<Base>,
        companion: impl Send + 'static,
    ) -> Result<()> {
        let (this, listener) = (self.clone(), disk.listen()?);
        let subject = match &base.image {
            Some(image) => Fetched::Image(image.tree()),
            None => Fetched::Disk(disk.read_dir_inode()?),
        };
        tasks::spawn(async move {
            let answers = this.answer_server(&base, listener, subject);
            let work = futures::future::join(answers, this.fill(&base));
            let end = async {
                while disk.is_in_use() {
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                _ = work => {}
                () = end => {}
            }
            // Closing a large file takes a while.
            tasks::spawn_blocking(move || drop((base, companion)));
        });
        Ok(())
    }

    pub(super) fn suspects_any<'a>(&self, mut chunks: impl Iterator<Item = &'a ChunkName>) -> bool {
        let suspects = self.suspects.lock();
        !suspects.is_empty() && chunks.any(|name| suspects.contains(name))
    }

    /// Notes that a plain disk has got these chunks, so that later disks can have a server again.
    pub(super) fn clear_suspects<'a>(&self, chunks: impl Iterator<Item = &'a ChunkName>) {
        let mut suspects = self.suspects.lock();
        if !suspects.is_empty() {
            chunks.for_each(|name| _ = suspects.remove(name));
        }
    }

    /// Tells whether a base may still need a chunk that the store could not give. Blocks.
    pub(crate) fn suspects_base(&self, base: &BaseFile) -> bool {
        let suspects = self.suspects.lock().clone();
        !suspects.is_empty() && !base.list_needy(&suspects).is_ok_and(|all| all.is_empty())
    }

    /// Fetches the contents that a collection may take once `after` is the newest checkpoint in
    /// place of `before`. That is all of them if `before` is unknown. Blocks.
    pub(crate) fn fetch_dropped(
        &self,
        disk: &ServedDisk,
        before: Option<&TreeIndex>,
        after: &TreeIndex,
    ) -> Result<()> {
        let base = disk.open_base()?;
        let mut pieces = base.list_missing(0..u64::MAX).context("reading a base")?;
        if let Some(before) = before.filter(|_| !pieces.is_empty())
            && let Ok(dropped) = find_dropped_chunks(before, after, &mut self.store.fetcher())
        {
            if dropped.is_empty() {
                return Ok(());
            }
            pieces = base.list_needy(&dropped).context("reading a base")?;
        }
        self.fetch(&Base::new(base, None, None), &pieces).map(drop)
    }

    async fn answer_server(
        self: &Arc<Self>,
        base: &Arc<Base>,
        listener: UnixListener,
        subject: Fetched,
    ) {
        let mut ahead = ReadAhead::default();
        loop {
            let accepted = listener.accept().await.context("accepting a disk server");
            let _wait = self.store.fetch_waits.begin(subject);
            let answered = match accepted {
                Ok((server, _)) => self.answer_request(base, server, &mut ahead).await,
                Err(e) => Err(e),
            };
            if let Err(e) = answered {
                tracing::warn!(error = %e, "cannot fetch files of a sandbox, its reads wait");
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    }

    async fn answer_request(
        self: &Arc<Self>,
        base: &Arc<Base>,
        server: UnixStream,
        ahead: &mut ReadAhead,
    ) -> Result<()> {
        let (mut server, mut line) = (BufReader::new(server), String::new());
        let _ = server.read_line(&mut line).await;
        let pieces: Vec<u64> = serde_json::from_str(&line).map_err(HostError::caused_by)?;
        let window = ahead.choose_window(&pieces, BATCH_PIECES as u64);
        self.is_wanted.store(true, Relaxed);
        if let Some(reads) = &base.first_reads {
            reads.note_parts(pieces.iter().copied().chain(window.clone()));
            reads.wait_for_batches(&pieces).await;
        }
        let _urgent = base.urgent.acquire().await;
        match self.fetch_on_thread(base, pieces).await {
            Ok(true) => {}
            Ok(false) => drop(server.write_all(&[LOST]).await),
            Err(e)
                if e.is_no_room() && base.image.as_ref().is_some_and(|own| own.mask_readers()) =>
            {
                tracing::warn!(error = %e, "cannot fetch a part of an image, its read fails");
                let _ = server.write_all(&[NO_ROOM]).await;
                return Ok(());
            }
            Err(e) => return Err(e),
        }
        drop(server);
        if !window.is_empty()
            && let Err(e) = self.fetch_on_thread(base, window.collect()).await
            && !e.is_no_room()
        {
            return Err(e);
        }
        Ok(())
    }

    async fn fetch_listed(self: &Arc<Self>, base: &Arc<Base>) {
        let Some(reads) = &base.first_reads else {
            return;
        };
        let measure = |piece: u64| (piece < base.file.count_pieces()).then_some(PIECE_BYTES);
        let fetch = |pieces: Vec<u64>| async move {
            self.fetch_on_thread(base, pieces).await.unwrap_or(false)
        };
        reads.fetch_listed(PARALLEL_LISTED, measure, fetch).await;
    }

    async fn fill(self: &Arc<Self>, base: &Arc<Base>) {
        base.has_listed
            .get_or_init(|| self.fetch_listed(base))
            .await;
        if base.image.as_ref().is_some_and(|image| !image.wants_all()) {
            return;
        }
        tokio::time::sleep(HEAD_START).await;
        let mut pause = HEAD_START;
        for first in (0..base.file.count_pieces()).step_by(BATCH_PIECES) {
            while let Err(e) = self
                .fetch_gently(base, first..first + BATCH_PIECES as u64)
                .await
            {
                tracing::warn!(error = %e, "cannot fetch files of a sandbox, trying again");
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(LONGEST_PAUSE);
            }
        }
        base.space.lock().take();
        // The loop goes past the pieces that the store has lost.
        let is_whole = || (base.file.list_missing(0..u64::MAX)).is_ok_and(|left| left.is_empty());
        if let Some(image) = base.image.as_ref().filter(|_| is_whole()) {
            image.note_complete();
        }
    }

    /// All disks of the host together fetch in the background for at most half of the time.
    async fn fetch_gently(self: &Arc<Self>, base: &Arc<Base>, pieces: Range<u64>) -> Result<()> {
        let _turn = self.background.acquire().await;
        let (began, missing) = (
            Instant::now(),
            base.file.list_missing(pieces).context("reading a base")?,
        );
        if !missing.is_empty() {
            let own = base.clone();
            let promise = move || own.image.as_ref().map(|image| image.promise_rest());
            tasks::spawn_blocking(promise).await?.transpose()?;
            self.fetch_on_thread(base, missing).await?;
            tokio::time::sleep(began.elapsed().min(CHECK_INTERVAL)).await;
            for _ in (0..MAX_YIELDS).take_while(|_| self.is_wanted.swap(false, Relaxed)) {
                tokio::time::sleep(YIELD_TIME).await;
            }
        }
        Ok(())
    }

    async fn fetch_on_thread(self: &Arc<Self>, base: &Arc<Base>, pieces: Vec<u64>) -> Result<bool> {
        let (this, base) = (self.clone(), base.clone());
        tasks::spawn_blocking(move || this.fetch(&base, &pieces)).await?
    }

    /// Fetches sorted pieces. Returns false if the store has lost some. The others arrive even so.
    fn fetch(&self, base: &Base, pieces: &[u64]) -> Result<bool> {
        let (mut source, mut is_whole) = (self.store.fetcher(), true);
        for batch in pieces.chunks(BATCH_PIECES) {
            let fetched = match &base.image {
                Some(image) => image.fetch_pieces(&base.file, batch),
                None => (base.file.fetch(batch.iter().copied(), &mut source))
                    .map_err(|e| restore_error(&e)),
            };
            match (fetched, batch) {
                (Ok(()), _) => {}
                (Err(e), _) if e.kind != ErrorKind::Corruption => return Err(e),
                (Err(e), [piece]) => {
                    tracing::error!(error = %e, "the store has lost a part of a sandbox's files");
                    self.add_suspects(base.file.list_chunks(*piece).context("reading a base")?);
                    is_whole = false;
                }
                (Err(_), _) => {
                    for piece in batch {
                        is_whole &= self.fetch(base, &[*piece])?;
                    }
                }
            }
        }
        Ok(is_whole)
    }

    fn add_suspects(&self, chunks: Vec<ChunkName>) {
        let mut suspects = self.suspects.lock();
        if suspects.len() > MAX_SUSPECTS {
            suspects.clear();
        }
        suspects.extend(chunks);
    }
}
