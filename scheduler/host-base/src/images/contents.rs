//! Fetches the contents that an image lacks on this host: at once those that a program opens or
//! the image's read list names, and the rest in the background. `local.rs` starts this.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::erofs::{ContentName, ContentTarget, write_contents};
use tidepool_proto::ErrorKind;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

use crate::disks::detached_mount::name_descriptor;
use crate::error::{Context, HostError, Result};
use crate::images::builder::LoadedImage;
use crate::images::dirs::{ImageDir, ImageDirs, Mark};
use crate::images::hook::{ImageHook, LOST, SOCKET};
use crate::images::room::Space;
use crate::images::space::ImageSpace;
use crate::store::first_reads::{FirstReads, Subject};
use crate::store::history::restore_error;
use crate::store::transfer::Store;

/// A batch of the background fetch ends at one of these limits.
const BATCH_BYTES: u64 = 8 << 20;
const BATCH_FILES: usize = 256;
/// One batch is written while the next arrives.
const PARALLEL_BATCHES: usize = 2;
/// The first command is about to wait for the batches of the read list.
const PARALLEL_LISTED: usize = 6;
/// Bounds the threads and the memory that a sandbox can take by opening many files at once.
const PARALLEL_REQUESTS: usize = 16;
/// The background fetch leaves this time to the start of the first sandbox.
const HEAD_START: Duration = Duration::from_secs(1);
/// While programs keep opening missing files, the background waits up to so many head starts. The
/// read list would otherwise lack the files that the background has brought first.
const MAX_HEAD_STARTS: usize = 10;
/// The pause after a failed background fetch doubles up to this.
const LONGEST_PAUSE: Duration = Duration::from_secs(60);
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// An image that lacks contents.
pub(super) struct IncompleteImage {
    store: Store,
    dirs: ImageDirs,
    dir: ImageDir,
    loaded: LoadedImage,
    space: Arc<ImageSpace>,
    first_reads: FirstReads,
    hook: Mutex<Option<Arc<ImageHook>>>,
    /// The numbers of the hook's requests that are being served.
    requests: watch::Sender<BTreeSet<u64>>,
    next_request: AtomicU64,
    request_slots: Semaphore,
}

impl IncompleteImage {
    pub(super) fn new(
        store: Store,
        dirs: ImageDirs,
        dir: ImageDir,
        loaded: LoadedImage,
        space: Arc<ImageSpace>,
    ) -> Arc<Self> {
        Arc::new(Self {
            first_reads: FirstReads::new(store.clone(), Subject::Image, loaded.tree.id()),
            store,
            dirs,
            dir,
            loaded,
            space,
            hook: Mutex::default(),
            requests: watch::Sender::default(),
            next_request: AtomicU64::new(0),
            request_slots: Semaphore::new(PARALLEL_REQUESTS),
        })
    }

    /// Returns the hook for a new overlay, and starts one if none runs.
    pub(super) fn ensure_hook(&self) -> Result<Arc<ImageHook>> {
        let mut hook = self.hook.lock();
        if let Some(running) = hook.as_ref().filter(|hook| hook.is_alive()) {
            return Ok(running.clone());
        }
        Ok(hook.insert(Arc::new(ImageHook::start(&self.dir)?)).clone())
    }

    /// Waits for the contents that programs are waiting for at this moment.
    pub(super) async fn wait_for_requests(&self) {
        let next = self.next_request.load(Ordering::Acquire);
        let are_served = |open: &BTreeSet<u64>| open.first().is_none_or(|oldest| *oldest >= next);
        let _ = self.requests.subscribe().wait_for(are_served).await;
    }

    /// Opens the socket of the image's hooks, those of earlier daemons included.
    pub(super) fn listen(&self) -> Result<UnixListener> {
        let dir = File::open(&self.dir.0).context("opening the image")?;
        // The full path may be too long for a socket.
        let path = name_descriptor(&dir).join(SOCKET);
        let _ = fs::remove_file(&path);
        UnixListener::bind(path).context("listening for the image hook")
    }

    /// Fetches the listed contents, and those that the hooks ask for. It never ends.
    pub(super) async fn serve(self: Arc<Self>, listener: UnixListener) {
        tokio::join!(self.fetch_listed(), self.answer_hooks(listener));
    }

    async fn fetch_listed(self: &Arc<Self>) {
        let measure = |part: u64| self.loaded.sizes.get(part as usize).copied();
        let fetch = |parts: Vec<u64>| async move { self.fetch_parts(parts).await.is_ok() };
        self.first_reads
            .fetch_listed(PARALLEL_LISTED, measure, fetch)
            .await;
    }

    async fn answer_hooks(self: &Arc<Self>, listener: UnixListener) {
        loop {
            match listener.accept().await {
                Ok((hook, _)) => drop(tasks::spawn(self.clone().serve_request(hook))),
                Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
            }
        }
    }

    /// Serves the hooks and fetches in the background, until the image is complete.
    pub(super) async fn fill(self: Arc<Self>, listener: UnixListener) {
        let serve = self.answer_hooks(listener);
        let fetch = async {
            self.fetch_listed().await;
            self.give_head_start().await;
            let mut pause = HEAD_START;
            loop {
                let Err(e) = self.fetch_all().await else {
                    return;
                };
                let image = self.dir.0.display();
                tracing::warn!(%image, error = %e, "cannot fetch an image, trying again");
                pause = (pause * 2).min(LONGEST_PAUSE);
                tokio::time::sleep(pause).await;
            }
        };
        tokio::select! {
            () = serve => {}
            () = fetch => {}
        }
    }

    async fn give_head_start(&self) {
        for _ in 0..MAX_HEAD_STARTS {
            let before = self.next_request.load(Ordering::Acquire);
            tokio::time::sleep(HEAD_START).await;
            if self.next_request.load(Ordering::Acquire) == before {
                return;
            }
        }
    }

    /// Fetches all missing contents, and marks the image as complete.
    pub(super) async fn fetch_all(self: &Arc<Self>) -> Result<()> {
        let (this, mut running) = (self.clone(), JoinSet::new());
        let count_missing = move || {
            this.space
                .set_missing(this.loaded.measure_absent(&this.dirs))
        };
        tasks::spawn_blocking(count_missing).await?;
        for batch in split_into_batches(&self.loaded.sizes) {
            if running.len() == PARALLEL_BATCHES
                && let Some(fetched) = running.join_next().await
            {
                fetched??;
            }
            self.wait_for_requests().await;
            let this = self.clone();
            running.spawn_blocking(move || {
                this.space.promise_rest()?;
                this.fetch(batch)
            });
        }
        while let Some(fetched) = running.join_next().await {
            fetched??;
        }
        self.space.set_missing(Space::default());
        self.dir.mark(Mark::Complete)?;
        self.dir.sync_later();
        Ok(())
    }

    async fn serve_request(self: Arc<Self>, hook: UnixStream) {
        let (mut hook, mut line) = (BufReader::new(hook), String::new());
        let _ = hook.read_line(&mut line).await;
        let Some(name) = ContentName::parse(line.trim_end().as_bytes()) else {
            return;
        };
        let request = self.next_request.fetch_add(1, Ordering::AcqRel);
        self.requests.send_if_modified(|open| open.insert(request));
        let fetched = self.fetch_opened(&name).await;
        self.requests.send_if_modified(|open| open.remove(&request));
        // After other errors the hook asks again.
        if let Err(e) = fetched
            && (matches!(e.kind, ErrorKind::Corruption | ErrorKind::NotFound)
                || e.is_no_room() && self.space.mask_readers())
        {
            tracing::error!(content = %name, error = %e, "cannot fetch a file of an image");
            let _ = hook.write_all(&[LOST]).await;
        }
    }

    async fn fetch_opened(self: &Arc<Self>, name: &ContentName) -> Result<()> {
        let position = self.loaded.tree.locate_content(name);
        let part = position.ok_or_else(|| HostError::not_found("the image lacks it"))? as u64;
        self.first_reads.note_parts([part]);
        self.first_reads.wait_for_batches(&[part]).await;
        let _slot = self.request_slots.acquire().await;
        self.fetch_parts(vec![part]).await
    }

    /// Fetches contents by their positions.
    async fn fetch_parts(self: &Arc<Self>, parts: Vec<u64>) -> Result<()> {
        let this = self.clone();
        let fetch = move || this.fetch(parts.iter().map(|at| *at as usize));
        tasks::spawn_blocking(fetch).await?
    }

    /// Fetches the contents at these positions, unless this host has them.
    fn fetch(&self, positions: impl IntoIterator<Item = usize>) -> Result<()> {
        let contents = self.loaded.tree.contents();
        let is_missing = |at: &usize| !self.dirs.share_content(&self.dir, &contents[*at].name);
        let missing = Vec::from_iter(positions.into_iter().filter(is_missing));
        let space = self.loaded.measure(missing.iter().copied());
        self.space.write(space, || self.write_files(&missing))
    }

    /// Each content gets its name only when it is whole.
    fn write_files(&self, positions: &[usize]) -> Result<()> {
        let mut files = Vec::new();
        for at in positions {
            let content = &self.loaded.tree.contents()[*at];
            let file = self.dir.create_unnamed(content.content.len());
            files.push((content, file.context("making a file of an image")?));
        }
        let targets = files.iter().map(|(content, file)| ContentTarget {
            content,
            file,
            offset: 0,
        });
        let mut source = self.store.fetcher();
        write_contents(&self.loaded.tree, &Vec::from_iter(targets), &mut source)
            .map_err(|e| restore_error(&e))?;
        for (content, file) in &files {
            let added = self.dirs.add_content(&self.dir, &content.name, file);
            added.context("naming a file of an image")?;
        }
        Ok(())
    }
}

fn split_into_batches(sizes: &[u64]) -> Vec<Range<usize>> {
    let (mut batches, mut first, mut bytes) = (Vec::new(), 0, 0);
    for (index, size) in sizes.iter().enumerate() {
        bytes += size;
        if bytes >= BATCH_BYTES || index + 1 - first == BATCH_FILES {
            batches.push(first..index + 1);
            (first, bytes) = (index + 1, 0);
        }
    }
    batches.push(first..sizes.len());
    batches
}
