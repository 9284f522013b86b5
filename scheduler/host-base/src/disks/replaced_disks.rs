//! Keeps the disk of a replaced instance until the store has shown that it has the files on it. If
//! the store has lost a chunk, it gets that chunk back from such a disk.
//!
//! `host/predecessor.rs` hands the disks over. See `docs/design/37-computed-disks.md`.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_fs::{ChunkSource, SourceError};
use tidepool_proto::{ChunkName, SandboxId, SessionId, TreeId};
use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use crate::disks::replaced_disk::{LastFiles, ReplacedDisk};
use crate::disks::sandbox_dir::SandboxDir;
use crate::disks::served_disk::ServedDisk;
use crate::disks::trash::{HeldMounts, Trash};
use crate::error::{Context, HostError, Result};
use crate::store::transfer::{Rescuer, Store, is_loss, source_error};

/// A restore waits while its sandbox has more replaced disks.
const MAX_PER_SANDBOX: usize = 4;
const BATCH_CHUNKS: usize = 256;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after a check that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(5);

/// The instance that has taken the place of a replaced one.
pub(crate) struct Successor {
    /// The files with which it has begun.
    pub(crate) tree: TreeId,
    /// `None` if its disk is plain, and so has all contents.
    pub(crate) served: Option<ServedDisk>,
}

struct KeptDisk {
    disk: Arc<ReplacedDisk>,
    mounts: HeldMounts,
    check: AbortHandle,
}

pub struct ReplacedDisks {
    dir: PathBuf,
    /// It has no rescuer.
    store: Store,
    trash: Arc<Trash>,
    kept: Mutex<Vec<KeptDisk>>,
}

impl ReplacedDisks {
    /// Goes on with the disks that an earlier daemon has left in `dir`.
    pub(super) fn open(dir: PathBuf, store: Store, trash: Arc<Trash>) -> Result<Arc<Self>> {
        fs::create_dir_all(&dir).context(format!("making {}", dir.display()))?;
        let left = fs::read_dir(&dir).context(format!("reading {}", dir.display()))?;
        let kept = Mutex::default();
        let this = Arc::new(Self {
            dir,
            store,
            trash,
            kept,
        });
        for path in left.flatten().map(|entry| entry.path()) {
            match ReplacedDisk::open(&path) {
                Some(disk) => this.start_check(disk, HeldMounts::new(), None),
                None => SandboxDir(path).discard(&this.trash)?,
            }
        }
        Ok(this)
    }

    /// Ends the instance in `dir` by `destroy`, and keeps its disk for as long as that may have the
    /// only whole copy of a file.
    pub(crate) async fn retire_instance(
        self: &Arc<Self>,
        files: LastFiles,
        dir: &SandboxDir,
        successor: Option<Successor>,
        destroy: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let (mounts, linked) = (dir.hold_mounts(), ReplacedDisk::link_base(dir));
        destroy.await?;
        let (sandbox, tree) = (files.sandbox, files.tree);
        let is_copied = |new: &Successor| new.tree == tree && new.served.is_none();
        // The host never mounts the disk of a microVM.
        if successor.as_ref().is_some_and(is_copied) || !dir.disk().is_mounted() {
            return dir.discard_held(&self.trash, mounts);
        }
        match linked.and_then(|()| ReplacedDisk::move_in(dir, &self.dir, files)) {
            Ok(disk) => self.start_check(disk, mounts, successor),
            Err(e) => {
                // A full disk may refuse the new names.
                tracing::warn!(%sandbox, error = %e, "cannot keep a replaced disk");
                dir.discard_held(&self.trash, mounts)?;
            }
        }
        while self.count_disks(sandbox) > MAX_PER_SANDBOX {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Discards the disks of a sandbox that is deleted.
    pub fn discard_of_sandbox(&self, sandbox: SandboxId) {
        self.discard_if(|disk| disk.files.sandbox == sandbox);
    }

    /// Discards all disks, because the machine shuts down.
    pub fn discard_all(&self) {
        self.discard_if(|_| true);
    }

    fn count_disks(&self, sandbox: SandboxId) -> usize {
        let kept = self.kept.lock();
        kept.iter()
            .filter(|k| k.disk.files.sandbox == sandbox)
            .count()
    }

    fn discard_if(&self, is_due: impl Fn(&ReplacedDisk) -> bool) {
        // The lock is held throughout, so that every caller returns after the unmounts.
        let mut kept = self.kept.lock();
        for KeptDisk {
            disk,
            mounts,
            check,
        } in kept.extract_if(.., |k| is_due(&k.disk))
        {
            check.abort();
            if let Err(e) = disk.dir.discard_held(&self.trash, mounts) {
                let sandbox = disk.files.sandbox;
                tracing::warn!(%sandbox, error = %e, "cannot remove a replaced disk");
            }
        }
    }

    fn start_check(
        self: &Arc<Self>,
        disk: ReplacedDisk,
        mounts: HeldMounts,
        successor: Option<Successor>,
    ) {
        // The task must find its disk in the list.
        let (mut kept, disk) = (self.kept.lock(), Arc::new(disk));
        let (this, checked) = (self.clone(), disk.clone());
        let task = tasks::spawn(async move {
            let copied = wait_for_copy(&checked, successor).await;
            while let Err(e) = this.check_chunks(&checked, copied).await {
                let sandbox = checked.files.sandbox;
                tracing::warn!(%sandbox, error = %e, "cannot check the files of a replaced disk");
                sleep(RETRY_PAUSE).await;
            }
            this.discard_if(|disk| disk.dir.0 == checked.dir.0);
        });
        let check = task.abort_handle();
        kept.push(KeptDisk {
            disk,
            mounts,
            check,
        });
    }

    /// Reads a disk's chunks in the store, but for those of `except`, and rescues the lost ones.
    async fn check_chunks(
        self: &Arc<Self>,
        disk: &Arc<ReplacedDisk>,
        except: Option<TreeId>,
    ) -> Result<()> {
        let (this, disk) = (self.clone(), disk.clone());
        let chunks = tasks::spawn_blocking(move || disk.list_chunks(&this.store, except)).await?;
        let names = Vec::from_iter(chunks.map_err(|e| source_error(&e))?.names().copied());
        for batch in names.chunks(BATCH_CHUNKS) {
            let (this, batch) = (self.clone(), batch.to_vec());
            let check = move || match this.store.fetcher().skip_cache().get(&batch) {
                Err(e) if is_loss(&e) => this.rescue_chunks(&batch).map(drop),
                read => read.map(drop),
            };
            tasks::spawn_blocking(check)
                .await?
                .map_err(|e| source_error(&e))?;
        }
        Ok(())
    }

    fn read_chunk(&self, name: &ChunkName) -> Result<Option<Vec<u8>>, SourceError> {
        let disks = Vec::from_iter(self.kept.lock().iter().map(|k| k.disk.clone()));
        let mut copies = disks.iter().map(|disk| disk.read_chunk(&self.store, name));
        copies.find_map(Result::transpose).transpose()
    }
}

/// Returns the successor's tree once the successor has all that this disk has of that tree.
/// Returns `None` if the successor ends before.
async fn wait_for_copy(disk: &ReplacedDisk, successor: Option<Successor>) -> Option<TreeId> {
    let Successor { tree, served } = successor?;
    let Some(served) = served else {
        return Some(tree);
    };
    let base = served.open_base().ok()?;
    while !disk.has_base(&base) && !base.list_missing(0..u64::MAX).ok()?.is_empty() {
        if !served.is_in_use() {
            return None;
        }
        sleep(POLL_INTERVAL).await;
    }
    Some(tree)
}

impl Rescuer for ReplacedDisks {
    fn rescue_chunks(&self, names: &[ChunkName]) -> Result<bool, SourceError> {
        let (store, mut bodies, mut has_any) = (&self.store, Vec::new(), false);
        for name in names {
            let Some(plain) = self.read_chunk(name)? else {
                continue;
            };
            has_any = true;
            // A node takes a chunk again only after a read has found its own copy damaged.
            match store.fetcher().skip_cache().get(&[*name]) {
                Err(e) if is_loss(&e) => {
                    let body = store.key.encode(name, &plain, &[], Some(rand::random()));
                    bodies.push((*name, Bytes::from(body)));
                }
                read => drop(read?),
            }
        }
        let Some(&(name, _)) = bodies.first() else {
            return Ok(has_any);
        };
        let (session, count) = (SessionId(rand::random()), bodies.len());
        let put = Handle::current().block_on(store.client.put(session, bodies));
        store.end_session(Some(session));
        put.map_err(|e| SourceError::Failed {
            name,
            reason: format!("the store has lost it, and does not take it again: {e}"),
            source: Some(Box::new(HostError::from(e))),
        })?;
        tracing::warn!(
            count,
            "gave the store lost chunks back from a replaced disk"
        );
        Ok(true)
    }
}
