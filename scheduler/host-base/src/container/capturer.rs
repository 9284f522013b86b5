//! The [`Capturer`] of a sandbox's containers. It observes them, lets `capture.rs` save what has
//! changed, words the findings for the turn's record, and keeps them for the next turn.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tidepool_basics::tasks;
use tidepool_fs::{NullSink, TreeIndex};
use tidepool_inspector::observation::Baseline;
use tidepool_inspector::{FileEffects, TaskTable};
use tidepool_proto::turn::Evidence;
use tidepool_proto::{ChunkName, SandboxId};
use tidepool_scheduler_core::background_work::{ProcessState, Processes, WorkSample};
use tidepool_scheduler_core::groups::networks::ends_inside;

use crate::backend::capturer::{Capture, CaptureRequest, Capturer, FileSummary, ProcessActivity};
use crate::backend::capturer::{ShownChange, ShownFiles};
use crate::container::capture::ContainerCapture;
use crate::container::files::{UpperReader, describe_outside_writer};
use crate::container::member::ObservedMember;
use crate::container::observed::{CaptureContext, ObservedSandbox};
use crate::container::shown_files::ChangeFinder;
use crate::error::{HostError, Result};
use crate::images::joined::join_images;

/// A sandbox can make the look at its paths hang, as with a file system of its own.
const PATH_TIME: Duration = Duration::from_secs(1);

pub(super) struct ContainerCapturer {
    id: SandboxId,
    sandbox: ObservedSandbox,
    /// The capture that awaits its commit, and the index on which it was built.
    pending: Option<(ContainerCapture, Option<Arc<TreeIndex>>)>,
    captured_work: Option<WorkSample>,
}

impl ContainerCapturer {
    pub(super) fn new(id: SandboxId, sandbox: ObservedSandbox) -> Self {
        let pending = None;
        Self {
            id,
            sandbox,
            pending,
            captured_work: None,
        }
    }

    async fn observe_and_capture(&mut self, request: &CaptureRequest<'_>) -> Result<Capture> {
        let sandbox = &mut self.sandbox;
        let previous = request.previous.and_then(|(_, m)| m.processes.as_ref());
        (sandbox.group_images).take_if(|images| Some(&images.whole) != previous);
        if let (Some(plan), None) = (&sandbox.layout.group, request.previous) {
            join_images(&sandbox.host.store, plan, request.upload.sink()).await?;
        }
        // Put back only after the commit: if anything fails before, the next turn reads all files.
        let mut index = sandbox.files.index.take();
        let mut look = sandbox.observe(&|own| own.dumps_if_ran(request)).await?;
        sandbox.files.add_early_changes(&mut look.files).await;
        let observed_at = Instant::now();
        if index.is_none() {
            let reason = "the last look at the files is not known".into();
            look.files = FileEffects::Everything { reason };
        }
        let work = CaptureContext {
            sandbox,
            request,
            last_index: None,
        }
        .plan_work(&look);
        if let Some(last) = index.take_if(|_| work.reads_files || !work.list_due().is_empty()) {
            index = (sandbox
                .files
                .secure_index(last, request.upload, &mut look.files))
            .await?;
        }
        let context = CaptureContext {
            sandbox,
            request,
            last_index: index.as_ref(),
        };
        // The files to read may have become more.
        let work = context.plan_work(&look);
        let capture = context.capture(look, work).await?;
        let summary = self.summarize(&capture, observed_at);
        self.pending = Some((capture, index));
        Ok(summary)
    }

    fn summarize(&self, capture: &ContainerCapture, observed_at: Instant) -> Capture {
        let layout = &self.sandbox.layout;
        let mut reasons = capture.reasons.clone();
        let mut happened = Vec::new();
        let mut not_covered = Vec::new();
        let mut connections = Vec::new();
        for (position, seen) in capture.look.members.iter().enumerate() {
            let label = |line: &String| layout.label_line(position, line.clone());
            let differs = seen.differs.as_deref().unwrap_or_default();
            reasons.extend(seen.memory.unsure.iter().map(label));
            happened.extend(seen.happened.iter().chain(differs).map(label));
            for connection in &seen.around.outside {
                if !(layout.group.iter()).any(|plan| ends_inside(&plan.group, connection)) {
                    connections.push(connection.clone());
                    not_covered.push(label(&format!(
                        "connection {connection}: closed by a restore"
                    )));
                }
            }
            // A restore makes the network anew, and mounts too if it restores no processes.
            let lost = differs
                .iter()
                .filter(|d| d.starts_with("network ") || d.starts_with("mount "));
            not_covered.extend(lost.map(|d| label(&format!("{d}: made inside"))));
        }
        if let Some(at) = capture.kept_dump_at {
            happened = vec![Evidence::describe_kept_dump(at.elapsed())];
        }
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
            reasons,
            happened,
            not_covered,
            connections,
            beside_tree: Vec::new(),
        }
    }
}

#[async_trait]
impl Capturer for ContainerCapturer {
    async fn capture(&mut self, request: &CaptureRequest<'_>) -> Result<Capture> {
        match self.observe_and_capture(request).await {
            Err(e) => Err(self.sandbox.files.blame_disk(e).await),
            captured => captured,
        }
    }

    async fn allow_commit(&self, capture: &Capture) -> Result<()> {
        let ObservedSandbox {
            host,
            files,
            members,
            ..
        } = &self.sandbox;
        let read = (self.pending.as_ref()).and_then(|(pending, _)| pending.files.as_ref());
        (files.secure_disk(host, read.map(|read| read.captured.index.clone()))).await?;
        for member in members {
            let has_processes = capture.processes.is_some();
            (host
                .memory
                .page_servers
                .allow_commit(&member.name, has_processes))
            .await?;
        }
        Ok(())
    }

    async fn remember(&mut self, ignored_chunks: Option<HashSet<ChunkName>>) -> Result<()> {
        let Some((mut capture, index)) = self.pending.take() else {
            return Err(HostError::failed("a committed turn has no capture"));
        };
        let sandbox = &mut self.sandbox;
        match capture.files {
            Some(files) => (sandbox.files).remember(files, capture.look.files, ignored_chunks),
            None => sandbox.files.index = index,
        }
        if let Some(index) = sandbox.files.committed_index.clone() {
            sandbox.host.disks.computed.recent.note(self.id, index);
        }
        if capture.dumped {
            sandbox.group_images = capture.group_images;
        }
        let mut settlings = capture.settlings.into_iter();
        let work = self.captured_work.insert(WorkSample::default());
        for (member, seen) in sandbox.members.iter_mut().zip(capture.look.members) {
            add_processes(&mut work.processes, &seen.tasks, member.init_pid, |_| false);
            work.file_changes += seen.mark.count_file_changes();
            member.mark = seen.mark;
            if capture.kept_dump_at.is_some() {
                // The old baseline stays, so the servers count as changed until their next dump.
                continue;
            }
            if capture.dumped || capture.processes.is_none() {
                member.watched_dump = capture.watched_dump.take();
            }
            member.baseline = Baseline {
                tasks: match settlings.next() {
                    // `None` if a thread may have run since the thaw: processes count as changed.
                    Some(settling) => settling.await?,
                    None => Some(seen.tasks),
                },
                memory: Some(seen.memory),
                ipc: seen.ipc,
                around: Some(seen.around),
            };
        }
        Ok(())
    }

    fn forget(&mut self) {
        self.pending = None;
        self.sandbox.files.forget();
        for member in &mut self.sandbox.members {
            member.baseline = Baseline::default();
            member.watched_dump = None;
        }
    }

    fn knows_files(&self) -> bool {
        self.sandbox.files.index.is_some() && !self.sandbox.files.has_failed()
    }

    async fn read_activity(&self, is_exempt: &(dyn Fn(u32) -> bool + Sync)) -> ProcessActivity {
        let default = self.sandbox.layout.find_default();
        let mut all = ProcessActivity::Rested;
        for (position, member) in self.sandbox.members.iter().enumerate() {
            // Each member has pids of its own.
            let is_exempt = |pid| position == default && is_exempt(pid);
            match member.read_process_activity(&is_exempt).await {
                ProcessActivity::MayHaveRun => return ProcessActivity::MayHaveRun,
                ProcessActivity::NoneLeft => all = ProcessActivity::NoneLeft,
                ProcessActivity::Rested => {}
            }
        }
        all
    }

    async fn may_have_new_files(&self) -> bool {
        let files = &self.sandbox.files;
        let mut may_differ = files.index.is_none() || files.has_ignored_changes();
        for member in &self.sandbox.members {
            may_differ = may_differ || member.has_dirtied_files().await;
        }
        may_differ
    }

    async fn sample_work(&self, is_exempt: &(dyn Fn(u32) -> bool + Sync)) -> Option<WorkSample> {
        let (sandbox, mut work) = (&self.sandbox, WorkSample::default());
        let default = sandbox.layout.find_default();
        for (position, member) in sandbox.members.iter().enumerate() {
            let (inspector, slot) = (sandbox.host.inspector.clone(), member.slot);
            work.file_changes += inspector.read_mark(slot).count_file_changes();
            let tasks = tasks::spawn_blocking(move || inspector.tasks(slot)).await;
            let is_exempt = |pid| position == default && is_exempt(pid);
            add_processes(
                &mut work.processes,
                &tasks.ok()?.ok()?,
                member.init_pid,
                is_exempt,
            );
        }
        Some(work)
    }

    fn take_captured_work(&mut self) -> Option<WorkSample> {
        self.captured_work.take()
    }

    fn count_events(&self) -> Option<u64> {
        let inspector = &self.sandbox.host.inspector;
        let marks = (self.sandbox.members.iter()).map(|member| inspector.read_mark(member.slot));
        Some(
            marks
                .map(|mark| mark.count_file_changes() + mark.count_process_events())
                .sum(),
        )
    }

    async fn judge_shown_files(&self, shown: ShownFiles<'_>) -> ShownChange {
        let sandbox = &self.sandbox;
        let has_run = shown.has_programs
            && !matches!(
                self.read_activity(shown.is_tool).await,
                ProcessActivity::Rested
            );
        let mut is_disk_dirty = has_run && sandbox.files.index.is_none();
        for member in &sandbox.members {
            let mark = sandbox.host.inspector.read_mark(member.slot);
            // The probe set `walk` counts nothing.
            let is_unknown = has_run && mark == Default::default();
            is_disk_dirty |= shown.has_programs
                && (is_unknown || mark.count_file_changes() != member.mark.count_file_changes());
        }
        let is_named = |own: &&ObservedMember| own.service.as_deref() == shown.service;
        let default = &sandbox.members[sandbox.layout.find_default()];
        let member = sandbox.members.iter().find(is_named).unwrap_or(default);
        let paths = match shown.paths {
            Some(paths) if has_run || is_disk_dirty => paths,
            None if is_disk_dirty => return ShownChange::Possible,
            _ => return ShownChange::None,
        };
        let index = sandbox.files.committed_index.clone();
        let finder = ChangeFinder {
            init_pid: member.init_pid,
            changed_from_ms: shown.changed_from_ms,
            is_disk_dirty,
            upper: (index.filter(|_| sandbox.layout.group.is_none()))
                .map(|index| (sandbox.files.dir.upper(), index)),
        };
        let judged = tasks::spawn_blocking(move || finder.judge_paths(&paths));
        match tokio::time::timeout(PATH_TIME, judged).await {
            Ok(Ok(change)) => change,
            _ => ShownChange::Possible,
        }
    }

    async fn read_files(&mut self) -> Result<TreeIndex> {
        let sandbox = &mut self.sandbox;
        // The inspector ignores the daemon's writes, which may follow. So the index stays away.
        let index = sandbox.files.index.take();
        let mut effects = sandbox.take_file_effects().await?;
        sandbox.files.add_early_changes(&mut effects).await;
        let mut reader = UpperReader::new(&sandbox.host, &sandbox.files, index);
        let read = tasks::spawn_blocking(move || reader.read_upper(&effects, &mut NullSink));
        Ok(read.await??.ok_or_else(describe_outside_writer)?.index)
    }
}

/// Adds the living processes of one member, by their pids on the host.
fn add_processes(
    processes: &mut Processes,
    table: &TaskTable,
    init_pid: u32,
    is_exempt: impl Fn(u32) -> bool,
) {
    let living = table.tasks.iter().filter(|task| !task.exited);
    for task in living.filter(|task| task.tgid != init_pid && !is_exempt(task.ns_tgid)) {
        let parent = Some(task.parent_tgid).filter(|parent| *parent != init_pid);
        let new = ProcessState { parent, cpu_ns: 0 };
        processes.entry(task.tgid).or_insert(new).cpu_ns += task.sum_exec_runtime_ns;
    }
}
