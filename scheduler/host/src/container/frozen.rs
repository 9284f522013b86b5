//! Capturing files and processes in one frozen instant. `capture.rs` calls this.
//!
//! Whatever fails in between, a sandbox that was frozen here is resumed here. It stays frozen only
//! if files that the dump moved aside cannot get their names back. Chunking and sending the process
//! images waits until it runs again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_fs::images::TreePart;
use tidepool_inspector::observation::Observation;
use tidepool_inspector::summary::merge_file_effects;
use tidepool_inspector::{TaskTable, ThawOutcome, ThawWatch};
use tidepool_proto::manifest::ProcessImage;
use tidepool_proto::{ChunkName, ErrorKind};
use tidepool_runtime::signs_of_life::is_killed;
use tidepool_runtime::{Dump, Reuse, SandboxError};
use tidepool_scheduler_core::capture_policy::ProcessDemand;

use crate::backend::capturer::UntouchedServers;
use crate::container::files::{CaptureContext, CapturedFiles};
use crate::container::memory::dumps::DumpDir;
use crate::container::memory::packs::PackClaim;
use crate::container::observe::{observe_turn, take_file_effects};
use crate::container::observed::WatchedDump;
use crate::engine::{Slot, Stage};
use crate::error::{Context, HostError, Obstacle, Result, chain};

/// How long threads may take to stand still after a thaw. One that takes longer has work to do.
const SETTLE_TIME: Duration = Duration::from_millis(100);
/// The most tries to chunk process images. A try fails if the store lacks packs that they share.
const CUT_AGAIN: usize = 3;

/// The result of one frozen instant.
pub(crate) struct FrozenCapture {
    pub(crate) files: CapturedFiles,
    pub(crate) dump: Option<ProcessDump>,
    /// Why the dump that was asked for is missing.
    pub(crate) dump_failure: Option<String>,
    pub(crate) watched_dump: Option<Result<WatchedDump, String>>,
    pub(crate) observation: Observation,
    pub(crate) duration: Duration,
    /// None if the sandbox was paused before and stays so.
    pub(crate) settling: Option<Settling>,
}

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

impl CaptureContext<'_> {
    /// Freezes the sandbox, captures its files and, if asked, its processes, and lets it go on.
    pub(crate) async fn capture_frozen(
        &self,
        before: &Observation,
        needs_dump: bool,
    ) -> Result<FrozenCapture> {
        let (runtime, name) = (&self.host.runtime, &self.running.name);
        // A thread that waits for a file of its image cannot be frozen.
        let image = self.running.image;
        self.host.images.local.wait_for_requests(image).await;
        // Reserve memory for the dump before the freeze, because reserving may have to wait.
        let dump_dir = match needs_dump {
            true => {
                self.prepare_watch().await?;
                let (bytes, ()) =
                    tokio::join!(runtime.estimate_images(name), runtime.prepare_dump(name));
                let bytes = bytes?;
                // The sandbox's memory can still grow until the freeze.
                Some(self.host.memory.dumps.make_dir(bytes + bytes / 8).await?)
            }
            false => None,
        };
        let stage = match &dump_dir {
            Some(dir) if !dir.is_small => Stage::LargeCapture,
            _ => Stage::Capture,
        };
        let _slot = self.enter_stage(stage).await;
        if self.request.turn.is_paused() {
            return self.capture_while_frozen(before, dump_dir).await;
        }
        // Waits for a valid lease, and keeps the lease guard from thawing the sandbox meanwhile.
        let freezer = self.request.turn.lock_freezer().await?;
        let since = Instant::now();
        runtime.pause(name).await?;
        let captured = self.capture_while_frozen(before, dump_dir).await;
        let watch = captured.is_ok().then(|| self.watch_thaw()).flatten();
        let resumed = runtime.resume(name).await.map_err(HostError::from);
        let duration = since.elapsed();
        drop(freezer);
        // A sandbox that stays frozen is worse than a turn that is not committed.
        resumed.context("resuming the sandbox")?;
        Ok(FrozenCapture {
            duration,
            settling: Some(self.begin_settling(watch)),
            ..captured?
        })
    }

    pub(crate) fn begin_settling(&self, watch: Option<ThawWatch>) -> Settling {
        let init_pid = self.running.init_pid;
        tasks::spawn_blocking(move || wait_until_settled(watch?, init_pid))
    }

    pub(crate) async fn enter_stage(&self, stage: Stage) -> Slot<'_> {
        let engine = &self.host.store.engine;
        engine.enter_stage(stage, self.request.priority).await
    }

    #[tracing::instrument(name = "frozen", level = "debug", skip_all)]
    async fn capture_while_frozen(
        &self,
        before: &Observation,
        dump_dir: Option<DumpDir>,
    ) -> Result<FrozenCapture> {
        let mut observation = observe_turn(self.host, self.running).await?;
        add_earlier(&mut observation, before);
        let (mut process_dump, mut dump_failure) = (None, None);
        if let Some(dir) = dump_dir {
            match self
                .dump_processes(dir, observation.processes.alive)
                .await?
            {
                Ok(dump) => process_dump = Some(dump),
                Err(why) => dump_failure = Some(why),
            }
            // CRIU works inside the sandbox's root: what it touched there is dirty too.
            let touched = take_file_effects(self.host, self.running).await?;
            observation.files = merge_file_effects(&observation.files, touched);
        }
        let files = self.capture_files(&observation.files).await?;
        let files = files.ok_or_else(describe_outside_writer)?;
        let mut watched_dump = None;
        let has_servers = process_dump.as_ref().is_some_and(|dump| dump.alive > 0);
        if has_servers && self.request.untouched != UntouchedServers::Dump {
            watched_dump = Some(self.watch_dump(&observation).await);
        }
        Ok(FrozenCapture {
            files,
            dump: process_dump,
            dump_failure,
            watched_dump,
            observation,
            // `capture_frozen` fills in these two after the thaw.
            duration: Duration::ZERO,
            settling: None,
        })
    }

    /// Dumps the frozen processes. Returns the reason of a failure if the turn goes on with its
    /// files.
    pub(crate) async fn dump_processes(
        &self,
        dir: DumpDir,
        alive: u64,
    ) -> Result<Result<ProcessDump, String>> {
        // An answer that has waited too long passes even during a capture. A dump must not hold an
        // agent with half an answer.
        if self.request.turn.is_answer_passing() {
            let text = "an agent is in the middle of an answer; try again";
            return Err(HostError::new(ErrorKind::Unavailable, text));
        }
        let (runtime, name) = (&self.host.runtime, &self.running.name);
        let reuse = self.running.pages.lock().choose_reuse();
        let mut bytes = runtime.estimate_images(name).await?;
        if reuse == Reuse::Nothing {
            bytes += self.host.memory.page_servers.estimate_owed_bytes(name);
        }
        let dir = self.host.memory.dumps.ensure_size(dir, bytes).await?;
        let served = self.host.memory.page_servers.find_claim(name);
        match runtime.dump(name, &dir.path(), reuse).await {
            Ok(images) => Ok(Ok(ProcessDump {
                dir,
                images,
                alive,
                served,
            })),
            Err(e) => self.accept_dump_failure(e).map(Err),
        }
    }

    /// Returns the reason of a failed dump if the turn goes on with its files, or else the error.
    pub(crate) fn accept_dump_failure(&self, error: SandboxError) -> Result<String> {
        let may_go_on = self.request.processes == ProcessDemand::IfPossible
            && !is_killed(self.running.init_pid);
        match error {
            SandboxError::Dump { reason, .. } if may_go_on => Ok(reason),
            missing @ SandboxError::MissingCriu { .. } if may_go_on => Ok(missing.to_string()),
            other => Err(other.into()),
        }
    }

    /// Starts a watch that tells wake-ups by the thaw from real work. Without a watch, every living
    /// process counts as having run.
    pub(crate) fn watch_thaw(&self) -> Option<ThawWatch> {
        let watch = self.host.inspector.watch_thaw(self.running.observed.slot);
        watch
            .inspect_err(|e| tracing::debug!(error = %e, "cannot watch a thaw"))
            .ok()
    }

    /// Chunks process images and offers them to the upload.
    #[tracing::instrument(name = "chunk", level = "debug", skip_all)]
    pub(crate) async fn upload_process_image(
        &self,
        dump: ProcessDump,
    ) -> Result<(ProcessImage, TreePart)> {
        self.request.upload.mark_used();
        let (runtime, name) = (self.host.runtime.clone(), self.running.name.clone());
        tasks::spawn(async move { runtime.prepare_dump(&name).await });
        let dump = Arc::new(dump);
        let _slot = self.enter_stage(Stage::Chunk).await;
        for _ in 0..CUT_AGAIN {
            let (pages, key) = (self.running.pages.clone(), self.host.store.key.clone());
            let (mut sink, own) = (self.request.upload.sink(), dump.clone());
            let captured = tasks::spawn_blocking(move || {
                own.images.add_init()?;
                (pages.lock()).capture(&own.dir.path(), &own.images.pages, &key, &mut sink)
            });
            let captured = captured.await?;
            dump.dir.probe()?;
            let captured = captured?;
            let mut missing = self.pin_shared_packs(&captured.packs).await?;
            if let Some(served) = dump.served.clone().filter(|_| !missing.is_empty()) {
                // A checkpoint without processes has left the owed packs to the collection.
                let mut sink = self.request.upload.sink();
                tasks::spawn_blocking(move || served.offer_packs(&missing, &mut sink)).await??;
                missing = self.pin_shared_packs(&captured.packs).await?;
            }
            let mut pages = self.running.pages.lock();
            if missing.is_empty() {
                let image = ProcessImage {
                    tree: captured.tree,
                    bytes: captured.bytes,
                    count: dump.alive.min(u64::from(u32::MAX)) as u32,
                    compat: self.host.compat.clone(),
                };
                let (tree, root) = (captured.tree, captured.root.clone());
                pages.remember(dump.images.pages.serial, captured);
                // Freeing the memory of the images need not delay the commit.
                tasks::spawn_blocking(move || drop(dump));
                return Ok((image, TreePart { tree, root }));
            }
            // The packs were collected, or the upload of an earlier dump failed.
            pages.forget_packs(&missing);
        }
        self.running.pages.lock().note_lost_packs();
        let text = "the store lacks memory pages of an earlier dump; try again";
        Err(HostError::new(ErrorKind::Unavailable, text).hindered_by(Obstacle::Collected))
    }

    /// Pins the packs that these images reuse from earlier dumps and so did not offer. Returns the
    /// packs that the store lacks.
    async fn pin_shared_packs(&self, packs: &BTreeSet<ChunkName>) -> Result<Vec<ChunkName>> {
        let offered = self.request.upload.offered();
        let shared = packs.iter().filter(|pack| !offered.contains(pack));
        let shared: Vec<ChunkName> = shared.copied().collect();
        if shared.is_empty() {
            return Ok(Vec::new());
        }
        let client = &self.host.store.client;
        let pinned = client.pin(self.request.upload.session(), &shared).await?;
        if pinned.missing.is_empty() {
            self.request.upload.rests_on(&shared, pinned.round);
        }
        Ok(pinned.missing)
    }
}

/// Adds the files and events of an earlier observation of the same turn.
pub(crate) fn add_earlier(observation: &mut Observation, before: &Observation) {
    observation.files = merge_file_effects(&before.files, observation.files.clone());
    let earlier = before.happened.iter();
    let earlier = earlier.filter(|happened| !observation.happened.contains(happened));
    let earlier = Vec::from_iter(earlier.cloned());
    observation.happened.extend(earlier);
}

pub(crate) fn describe_outside_writer() -> HostError {
    HostError::failed(
        "files changed while the sandbox was frozen: something outside writes to its upper",
    )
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
