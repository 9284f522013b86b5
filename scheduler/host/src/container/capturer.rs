//! The [`Capturer`] of a container. It runs the steps in `observe.rs`, `capture.rs` and
//! `remember.rs`, and words their findings for the turn's record.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use tidepool_basics::tasks;
use tidepool_fs::{NullSink, TreeIndex};
use tidepool_inspector::TaskInfo;
use tidepool_inspector::observation::Baseline;
use tidepool_proto::ChunkName;
use tidepool_proto::turn::Evidence;

use crate::backend::capturer::{Capture, CaptureRequest, Capturer, FileSummary, ProcessActivity};
use crate::container::capture::ContainerCapture;
use crate::container::files::{CaptureContext, UpperReader};
use crate::container::host::ContainerHost;
use crate::container::observe::{observe_needed_parts, take_file_effects};
use crate::container::observed::ObservedContainer;
use crate::error::{HostError, Result};

pub(super) struct ContainerCapturer {
    host: Arc<ContainerHost>,
    pub(super) running: ObservedContainer,
    /// The capture that awaits its commit, and the index on which it was built.
    pub(super) pending: Option<(ContainerCapture, Option<Arc<TreeIndex>>)>,
}

impl ContainerCapturer {
    pub(super) fn new(host: Arc<ContainerHost>, running: ObservedContainer) -> Self {
        Self {
            host,
            running,
            pending: None,
        }
    }

    /// Checks that the disk works, and needs no chunk that the pending capture gives up.
    async fn secure_disk(&self) -> Result<()> {
        let Some(disk) = self.running.disk.clone() else {
            return Ok(());
        };
        let files = self
            .pending
            .as_ref()
            .and_then(|(capture, _)| capture.files.as_ref());
        let after = files.map(|files| files.captured.index.clone());
        let before = self.running.committed_index.clone();
        let supplier = self.host.disks.computed.supplier.clone();
        let secure = move || {
            disk.probe("the sandbox")?;
            match (&disk.served, after) {
                (Some(served), Some(after)) => {
                    supplier.fetch_dropped(served, before.as_deref(), &after)
                }
                _ => Ok(()),
            }
        };
        tasks::spawn_blocking(secure).await?
    }

    /// Returns whether the inspector has seen a change of a file since the last turn.
    pub(super) async fn has_dirtied_files(&self) -> bool {
        let (inspector, running) = (self.host.inspector.clone(), &self.running);
        let (slot, mark) = (running.observed.slot, running.mark);
        let before = running.baseline.tasks.clone().unwrap_or_default();
        let read = tasks::spawn_blocking(move || inspector.activity_since(slot, &mark, &before));
        !matches!(read.await, Ok(Ok(activity)) if !activity.dirtied)
    }

    /// Returns the failure of the disk in place of an error that it may have caused.
    pub(super) async fn blame_disk(&self, error: HostError) -> HostError {
        let Some(disk) = self.running.disk.clone() else {
            return error;
        };
        match tasks::spawn_blocking(move || disk.probe("the sandbox")).await {
            Ok(Err(failure)) => failure.with_source(error),
            _ => error,
        }
    }

    async fn observe_and_capture(&mut self, request: &CaptureRequest<'_>) -> Result<Capture> {
        let (host, running) = (&*self.host, &mut self.running);
        // Put back only after the commit: if anything fails before, the next turn reads all files.
        let index = running.index.take();
        let dumps_if_ran = running.dumps_if_ran(request);
        let mut observation = observe_needed_parts(host, running, dumps_if_ran).await?;
        observation.files = running.add_early_changes(observation.files).await;
        let observed_at = Instant::now();
        let index = running.choose_index(index, request, &mut observation);
        let index = index.await?;
        let context = CaptureContext {
            host,
            running,
            request,
            last_index: index.as_ref(),
        };
        let capture = context.capture(observation).await?;
        let summary = summarize_capture(&capture, observed_at);
        self.pending = Some((capture, index));
        Ok(summary)
    }
}

#[async_trait]
impl Capturer for ContainerCapturer {
    async fn capture(&mut self, request: &CaptureRequest<'_>) -> Result<Capture> {
        match self.observe_and_capture(request).await {
            Err(e) => Err(self.blame_disk(e).await),
            captured => captured,
        }
    }

    async fn allow_commit(&self, capture: &Capture) -> Result<()> {
        self.secure_disk().await?;
        let (servers, name) = (&self.host.memory.page_servers, &self.running.name);
        let has_processes = capture.processes.is_some();
        servers.allow_commit(name, has_processes).await
    }

    async fn remember(&mut self, ignored_chunks: Option<HashSet<ChunkName>>) -> Result<()> {
        let Some((capture, index)) = self.pending.take() else {
            return Err(HostError::failed("a committed turn has no capture"));
        };
        self.running
            .remember(capture, index, ignored_chunks)
            .await?;
        if let Some(index) = self.running.committed_index.clone() {
            self.host.disks.computed.recent.note(self.running.id, index);
        }
        Ok(())
    }

    fn forget(&mut self) {
        self.pending = None;
        self.running.index = None;
        self.running.committed_index = None;
        self.running.ignored = None;
        self.running.baseline = Baseline::default();
        self.running.watched_dump = None;
    }

    fn knows_files(&self) -> bool {
        let disk = self.running.disk.as_ref();
        self.running.index.is_some() && disk.is_none_or(|disk| disk.find_failure().is_none())
    }

    async fn read_activity(&self, is_exempt: &(dyn Fn(u32) -> bool + Sync)) -> ProcessActivity {
        let running = &self.running;
        let (inspector, slot) = (self.host.inspector.clone(), running.observed.slot);
        let Ok(Ok(now)) = tasks::spawn_blocking(move || inspector.tasks(slot)).await else {
            return ProcessActivity::MayHaveRun;
        };
        let counts = |task: &TaskInfo| task.tgid != running.init_pid && !is_exempt(task.ns_tgid);
        match &running.baseline.tasks {
            Some(before) if !now.ran_since(before).iter().any(|r| counts(&r.task)) => {
                ProcessActivity::Rested
            }
            None if !now.tasks.iter().any(counts) => ProcessActivity::NoneLeft,
            _ => ProcessActivity::MayHaveRun,
        }
    }

    async fn may_have_new_files(&self) -> bool {
        let running = &self.running;
        if running.index.is_none() || running.ignored.is_some() {
            return true;
        }
        self.has_dirtied_files().await
    }

    async fn read_files(&mut self) -> Result<TreeIndex> {
        // The inspector ignores the daemon's writes, which may follow. So the index stays away.
        let index = self.running.index.take();
        let effects = take_file_effects(&self.host, &self.running).await?;
        let effects = self.running.add_early_changes(effects).await;
        let mut reader = UpperReader::new(&self.host, &self.running, index);
        let read = move || reader.read_upper(&effects, &mut NullSink);
        let read = tasks::spawn_blocking(read).await??;
        read.map(|read| read.index).ok_or_else(|| {
            HostError::failed(
                "files changed while the sandbox was frozen: something outside writes to them",
            )
        })
    }
}

pub(super) fn summarize_capture(capture: &ContainerCapture, observed_at: Instant) -> Capture {
    let observation = &capture.observation;
    let differs = observation.differs.as_deref().unwrap_or_default();
    let outside = observation.around.outside.iter();
    let closed = outside.map(|c| format!("connection {c}: closed by a restore"));
    // A restore makes the network anew, and mounts too if it restores no processes.
    let lost = differs
        .iter()
        .filter(|d| d.starts_with("network ") || d.starts_with("mount "))
        .map(|d| format!("{d}: made inside"));
    let happened = match capture.kept_dump_at {
        Some(at) => vec![Evidence::describe_kept_dump(at.elapsed())],
        None => [&observation.happened[..], differs].concat(),
    };
    Capture {
        files: capture.files.as_ref().map(|files| FileSummary {
            tree: files.captured.tree,
            bytes: files.captured.bytes,
            read_bytes: files.captured.read_bytes,
            changes: files.changes.clone(),
            ignorable: files.ignorable.clone(),
        }),
        processes: capture.processes.clone(),
        lacks_processes: capture.lacks_processes.clone(),
        dumped: capture.dumped,
        kept_dump_at: capture.kept_dump_at,
        observed_at,
        captured_at: capture.captured_at,
        frozen_for: capture.frozen_for,
        reasons: [&capture.reasons[..], observation.memory.unsure.as_slice()].concat(),
        happened,
        not_covered: closed.chain(lost).collect(),
        beside_tree: Vec::new(),
    }
}
