//! Dumps the frozen processes of one member, and uploads their images. `frozen.rs` calls this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_fs::images::TreePart;
use tidepool_inspector::{TaskTable, ThawOutcome, ThawWatch};
use tidepool_proto::{ChunkName, ErrorKind, TreeId};
use tidepool_runtime::{Dump, Reuse, SandboxError};

use super::ObservedMember;
use crate::backend::capturer::CaptureRequest;
use crate::container::group::images::{ImageSize, MemberImage};
use crate::container::memory::dumps::DumpDir;
use crate::container::memory::packs::PackClaim;
use crate::engine::Stage;
use crate::error::{HostError, Obstacle, Result, chain};
use crate::store::transfer::Upload;

/// How long threads may take to stand still after a thaw. One that takes longer has work to do.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// The most tries to chunk process images. A try fails if the store lacks packs that they share.
const CUT_AGAIN: usize = 3;
/// So many bytes of deleted files and of queues fit into the slack of each reservation.
const LITTLE_BYTES: u64 = 1 << 20;

/// CRIU's images of all processes.
pub(crate) struct ProcessDump {
    dir: DumpDir,
    images: Dump,
    /// Processes besides init.
    alive: u64,
    /// Keeps the packs of its page server on this host, even if the dump ends that server.
    served: Option<Arc<PackClaim>>,
}

/// Yields the tasks as they rest after the thaw, or None if something ran, or may have.
pub(crate) type Settling = tasks::BlockingTask<Option<TaskTable>>;

impl ObservedMember {
    /// Returns the bytes to reserve for a dump.
    pub(crate) async fn prepare_dump(&self) -> Result<u64> {
        let runtime = &self.host.runtime;
        // The estimate in the freeze counts all, and enlarges the reservation if it has to.
        let counts_held = !self.held_little.load(Ordering::Relaxed);
        let (estimate, ()) = tokio::join!(
            runtime.estimate_images(&self.name, counts_held),
            runtime.prepare_dump(&self.name)
        );
        // The memory can still grow until the freeze.
        Ok(estimate.map(|own| own.bytes + own.bytes / 8)?)
    }

    /// `last` is its dump in the last checkpoint. The inner error is that of the dump itself.
    pub(crate) async fn dump(
        &self,
        dir: DumpDir,
        last: Option<TreeId>,
        alive: u64,
    ) -> Result<Result<ProcessDump, SandboxError>> {
        let runtime = &self.host.runtime;
        let memory = &self.host.memory;
        self.pages.lock().begin_dump(last, &memory.restored_packs);
        let served = memory.page_servers.find_claim(&self.name);
        if last.is_none() && served.as_ref().is_some_and(|claim| claim.has_spent()) {
            // No checkpoint has kept those packs from the collection, and no file has them.
            self.pages.lock().note_lost_packs();
        }
        if last.is_none() {
            runtime.forget_written_pages(&self.name);
        }
        let reuse = self.pages.lock().choose_reuse();
        let estimate = runtime.estimate_images(&self.name, true).await?;
        let held_little = estimate.held_bytes < LITTLE_BYTES;
        self.held_little.store(held_little, Ordering::Relaxed);
        let mut bytes = estimate.bytes;
        if reuse == Reuse::Nothing {
            bytes += memory.page_servers.estimate_owed_bytes(&self.name);
        }
        let dir = memory.dumps.ensure_size(dir, bytes).await?;
        let dumped = runtime.dump(&self.name, &dir.path(), reuse).await;
        Ok(dumped.map(|images| ProcessDump {
            dir,
            images,
            alive,
            served,
        }))
    }

    /// Starts a watch that tells wake-ups by the thaw from real work. Without a watch, every living
    /// process counts as having run.
    pub(crate) fn watch_thaw(&self) -> Option<ThawWatch> {
        let watch = self.host.inspector.watch_thaw(self.slot);
        (watch.inspect_err(|e| tracing::debug!(error = %e, "cannot watch a thaw"))).ok()
    }

    pub(crate) fn begin_settling(&self, watch: Option<ThawWatch>) -> Settling {
        let init_pid = self.init_pid;
        tasks::spawn_blocking(move || wait_until_settled(watch?, init_pid))
    }

    /// Chunks process images and offers them to the upload.
    #[tracing::instrument(name = "chunk", level = "debug", skip_all)]
    pub(crate) async fn upload_dump(
        &self,
        dump: ProcessDump,
        request: &CaptureRequest<'_>,
    ) -> Result<MemberImage> {
        let upload = request.upload;
        upload.mark_used();
        let runtime = self.host.runtime.clone();
        let name = self.name.clone();
        tasks::spawn(async move { runtime.prepare_dump(&name).await });
        let dump = Arc::new(dump);
        let _slot = (self
            .host
            .store
            .engine
            .enter_stage(Stage::Chunk, request.priority))
        .await;
        for _ in 0..CUT_AGAIN {
            let pages = self.pages.clone();
            let key = self.host.store.key.clone();
            let own = dump.clone();
            let mut sink = upload.sink();
            let captured = tasks::spawn_blocking(move || {
                (pages.lock()).capture(&own.dir.path(), &own.images, &key, &mut sink)
            });
            let captured = captured.await?;
            dump.dir.probe()?;
            let captured = captured?;
            let mut missing = self.pin_shared_packs(upload, &captured.packs).await?;
            if let Some(served) = dump.served.clone().filter(|_| !missing.is_empty()) {
                // A checkpoint without processes has left the owed packs to the collection.
                let mut sink = upload.sink();
                tasks::spawn_blocking(move || served.offer_packs(&missing, &mut sink)).await??;
                missing = self.pin_shared_packs(upload, &captured.packs).await?;
            }
            let mut pages = self.pages.lock();
            if missing.is_empty() {
                let part = TreePart {
                    tree: captured.tree,
                    root: captured.root.clone(),
                };
                let count = u32::try_from(dump.alive).unwrap_or(u32::MAX);
                let size = ImageSize {
                    bytes: captured.bytes,
                    count,
                };
                pages.remember(dump.images.pages.serial, captured);
                // Freeing the memory of the images need not delay the commit.
                tasks::spawn_blocking(move || drop(dump));
                return Ok(MemberImage { part, size });
            }
            // The packs were collected, or the upload of an earlier dump failed.
            pages.forget_packs(&missing);
        }
        self.pages.lock().note_lost_packs();
        let text = "the store lacks memory pages of an earlier dump; try again";
        Err(HostError::new(ErrorKind::Unavailable, text).hindered_by(Obstacle::Collected))
    }

    /// Pins the packs that these images reuse from earlier dumps and so did not offer. Returns the
    /// packs that the store lacks.
    async fn pin_shared_packs(
        &self,
        upload: &Upload,
        packs: &BTreeSet<ChunkName>,
    ) -> Result<Vec<ChunkName>> {
        let offered = upload.offered();
        let shared = packs.iter().filter(|pack| !offered.contains(pack));
        let shared: Vec<ChunkName> = shared.copied().collect();
        if shared.is_empty() {
            return Ok(Vec::new());
        }
        let client = &self.host.store.client;
        let pinned = client.pin(upload.session(), &shared).await?;
        if pinned.missing.is_empty() {
            upload.rests_on(&shared, pinned.round);
        }
        Ok(pinned.missing)
    }
}

/// Waits until all threads stand still again after a thaw.
fn wait_until_settled(watch: ThawWatch, init_pid: u32) -> Option<TaskTable> {
    let until = Instant::now() + SETTLE_TIME;
    while Instant::now() < until {
        match watch.poll(init_pid) {
            Ok(ThawOutcome::Pending) => std::thread::sleep(Duration::from_millis(1)),
            Ok(ThawOutcome::Quiet { tasks, .. }) => return Some(tasks),
            Ok(ThawOutcome::Ran(_)) => return None,
            Err(e) => {
                tracing::debug!(error = %chain(&e), "cannot watch a thaw");
                return None;
            }
        }
    }
    None
}
