//! The [`Capturer`] of a microVM. The guest observes, and the host decides as for a container, with
//! one more rule: a machine never stays beside newer files, since its disk would undo them.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tidepool_fs::{NullSink, TreeIndex};
use tidepool_guest::messages::{Activity, Report, Request, Serial};
use tidepool_proto::manifest::{Compat, ProcessImage};
use tidepool_proto::{ChunkName, ErrorKind};
use tidepool_runtime::vm::Note;
use tidepool_scheduler_core::capture_policy::{
    CapturePlan, LiveState, PreviousCheckpoint, ProcessDemand, ProcessPlan,
};

use crate::backend::capturer::{Capture, CaptureRequest, Capturer, FileSummary, ProcessActivity};
use crate::engine::Stage;
use crate::error::{HostError, Result};
use crate::vm::files::{Base, read_files};
use crate::vm::guest::Guest;
use crate::vm::host::VmHost;
use crate::vm::last_saved::LastSaved;
use crate::vm::link::Chunks;
use crate::vm::machine::{Description, Snapshot, StoredPages, VERSION};

pub(super) struct VmCapturer {
    host: Arc<VmHost>,
    guest: Arc<Guest>,
    committed: Known,
    pending: Known,
    /// Independent of commits: its packs are pinned before each use.
    pages: Option<StoredPages>,
    /// The last capture of files found only ignorable changes, so the checkpoint may lack them.
    has_ignored_changes: bool,
}

/// The state of the guest that a turn has seen.
#[derive(Clone, Default)]
pub(super) struct Known {
    pub(super) observation: Option<Serial>,
    pub(super) files: Option<Base>,
}

/// A machine that was saved, and the number of its processes.
type Saved = Option<(Snapshot, u32)>;

impl VmCapturer {
    pub(super) fn new(
        host: Arc<VmHost>,
        guest: Arc<Guest>,
        committed: Known,
        pages: Option<StoredPages>,
    ) -> Self {
        Self {
            host,
            guest,
            committed,
            pending: Known::default(),
            pages,
            has_ignored_changes: false,
        }
    }

    /// Does all that needs the guest, and leaves it as it was: running or stopped.
    async fn visit_guest(
        &mut self,
        request: &CaptureRequest<'_>,
        capture: &mut Capture,
    ) -> Result<Saved> {
        let guest = self.guest.clone();
        let _freezer = request
            .turn
            .lock_freezer()
            .await?
            .filter(|_| guest.is_paused());
        let mut is_still = guest.is_still.lock().await;
        let mut saved = Ok(None);
        if guest.is_paused() {
            guest.work(|guest| Ok(guest.vm.thaw()?)).await?;
        }
        if *is_still {
            saved = guest.work(|guest| guest.wake(false)).await.map(|()| None);
        }
        if saved.is_ok() {
            saved = self.capture_running(request, capture, &mut is_still).await;
        }
        if guest.is_paused() {
            guest.work(|guest| guest.stop(false)).await?;
        } else if *is_still {
            let woken = guest.work(|guest| guest.wake(false)).await;
            *is_still = woken.is_err();
            saved = saved.and_then(|saved| woken.map(|()| saved));
        }
        saved
    }

    async fn capture_running(
        &mut self,
        request: &CaptureRequest<'_>,
        capture: &mut Capture,
        is_still: &mut bool,
    ) -> Result<Saved> {
        let serial = Serial(rand::random());
        let report = self.observe(serial).await?;
        let plan = self.plan_capture(request, &report, capture);
        if !plan.verdict.files() && plan.processes != ProcessPlan::Dump {
            return Ok(None);
        }
        let mut pages = None;
        if plan.processes == ProcessPlan::Dump || capture.processes.is_some() {
            let mut last = self.pages.take();
            if let (None, Some(machine)) = (&last, &capture.processes) {
                last = StoredPages::recover(&self.host, &self.guest, machine.tree).await;
            }
            pages = Some(StoredPages::secure(last, &self.host, &self.guest, request.upload).await?);
        }
        *is_still = true;
        let files = self.capture_files(serial, request).await?;
        let Some(pages) = pages else {
            capture.files = Some(files);
            return Ok(None);
        };
        if plan.processes == ProcessPlan::Keep {
            if files.ignorable.is_some() && !report.has_kernel_state {
                (self.pages, self.pending.files) = (Some(pages), self.committed.files.clone());
                return Ok(None);
            }
            capture
                .reasons
                .push("the disk of a saved machine has changed".into());
        }
        if request.turn.is_answer_passing() {
            let text = "an agent is in the middle of an answer; try again";
            return Err(HostError::new(ErrorKind::Unavailable, text));
        }
        let (host, shape, upper) = (self.host.clone(), self.guest.identity.shape, files.tree);
        let description = Description {
            version: VERSION,
            qemu: None,
            shape,
            cpu_vendor: host.setup.cpu_vendor.clone(),
            image_digest: self.guest.identity.image_digest.clone(),
            upper,
            serial,
        };
        capture.files = Some(files);
        let snapshot = self
            .guest
            .work(move |guest| pages.take_snapshot(&host, guest, description));
        Ok(Some((snapshot.await?, report.alive)))
    }

    #[tracing::instrument(level = "debug", skip_all)]
    async fn observe(&mut self, serial: Serial) -> Result<Report> {
        let request = Request::Observe {
            serial,
            known: self.committed.observation,
        };
        let mut report: Report = self
            .guest
            .work(move |guest| guest.call(&request, Chunks::None))
            .await?;
        report.tame_lines();
        self.guest
            .vm
            .write_note(Note::OomKills, &report.oom_kills.to_string())?;
        self.pending.observation = Some(serial);
        Ok(report)
    }

    /// Decides, and words the findings for the turn's record.
    fn plan_capture(
        &self,
        request: &CaptureRequest<'_>,
        report: &Report,
        capture: &mut Capture,
    ) -> CapturePlan {
        let mut effects = report.effects.clone();
        effects.previous = PreviousCheckpoint::of(request.previous.map(|(_, manifest)| manifest));
        if self.guest.is_paused() && report.alive > 0 {
            effects.forced = Some("its processes run until the machine is saved".into());
        }
        if request.is_whole && self.has_ignored_changes {
            effects.files.add_ignored();
        }
        let mut plan = request.turn.decide(effects);
        let live = LiveState {
            has_processes: report.alive > 0 || request.turn.has_open_jobs(),
            has_kernel_state: report.has_kernel_state,
        };
        plan.apply_demand(request.processes, live);
        capture.lacks_processes = request.processes.explain_loss(live).map(String::from);
        capture
            .processes
            .take_if(|_| plan.processes == ProcessPlan::Drop);
        capture.observed_at = Instant::now();
        capture.reasons.clone_from(&plan.reasons);
        capture.happened.clone_from(&report.happened);
        capture.beside_tree.clone_from(&report.beside_tree);
        capture.connections.clone_from(&report.connections);
        let closed = report
            .connections
            .iter()
            .map(|c| format!("connection {c}: closed by a restore"));
        capture.not_covered = closed.collect();
        plan
    }

    async fn capture_files(
        &mut self,
        serial: Serial,
        request: &CaptureRequest<'_>,
    ) -> Result<FileSummary> {
        let (host, base, mut sink) = (
            self.host.clone(),
            self.committed.files.clone(),
            request.upload.sink(),
        );
        let rules = request.choose_rules();
        let read = self.guest.work(move |guest| {
            let read = read_files(&host, guest, serial, base, &mut sink)?;
            Ok((read.summarize(rules.as_ref()), read))
        });
        let (summary, read) = read.await.map_err(|e| e.context("capturing files"))?;
        self.has_ignored_changes = summary.ignorable.is_some();
        if let Some(base) = &mut self.committed.files {
            base.index = read.base;
        }
        self.pending.files = Some(Base {
            serial,
            tree: summary.tree,
            index: Some(read.index.into()),
        });
        Ok(summary)
    }

    async fn upload_machine(
        &mut self,
        (snapshot, count): (Snapshot, u32),
        request: &CaptureRequest<'_>,
    ) -> Result<ProcessImage> {
        let _slot = self
            .host
            .store
            .engine
            .enter_stage(Stage::Chunk, request.priority)
            .await;
        let (tree, bytes, pages) = snapshot.upload(&self.host, request.upload).await?;
        self.pages = Some(pages);
        LastSaved(&self.guest.vm).set(tree, !self.guest.is_paused())?;
        // A machine needs nothing of its host's kernel. Its description has the rest.
        let compat = Compat {
            arch: std::env::consts::ARCH.into(),
            ..Compat::default()
        };
        Ok(ProcessImage {
            tree,
            bytes,
            count,
            compat,
        })
    }
}

#[async_trait]
impl Capturer for VmCapturer {
    async fn capture(&mut self, request: &CaptureRequest<'_>) -> Result<Capture> {
        let previous = request.previous.map(|(_, manifest)| manifest);
        let notes = previous
            .map(|manifest| self.host.store.open_notes(manifest))
            .transpose()?;
        let mut capture = Capture {
            files: None,
            processes: previous.and_then(|manifest| manifest.processes.clone()),
            lacks_processes: None,
            dumped: false,
            kept_dump_at: None,
            observed_at: Instant::now(),
            captured_at: Instant::now(),
            frozen_for: Duration::ZERO,
            reasons: Vec::new(),
            happened: Vec::new(),
            not_covered: Vec::new(),
            connections: Vec::new(),
            beside_tree: notes.map(|notes| notes.beside_tree).unwrap_or_default(),
        };
        self.pending = self.committed.clone();
        let is_saved = |image: &ProcessImage| LastSaved(&self.guest.vm).equals_guest(image.tree);
        let mut saved = None;
        if !capture.processes.as_ref().is_some_and(is_saved) {
            saved = self.visit_guest(request, &mut capture).await?;
        } else if let ProcessDemand::Dropped(why) = request.processes {
            (capture.processes, capture.lacks_processes) = (None, Some(why.into()));
        }
        request.turn.end_capture();
        capture.captured_at = Instant::now();
        if let Some(saved) = saved {
            (capture.dumped, capture.frozen_for) = (true, saved.0.held_at.elapsed());
            capture.processes = Some(self.upload_machine(saved, request).await?);
        }
        Ok(capture)
    }

    /// Its memory and its disk are whole from the start, so nothing can have failed to come.
    async fn allow_commit(&self, _: &Capture) -> Result<()> {
        Ok(())
    }

    async fn remember(&mut self, ignored_chunks: Option<HashSet<ChunkName>>) -> Result<()> {
        self.committed.observation = self.pending.observation;
        // Otherwise the next capture reads the ignored files again.
        if ignored_chunks.is_none() {
            self.committed.files = self.pending.files.take();
        }
        Ok(())
    }

    fn forget(&mut self) {
        self.committed = Known::default();
    }

    fn knows_files(&self) -> bool {
        self.committed.files.is_some()
    }

    async fn read_activity(&self, is_exempt: &(dyn Fn(u32) -> bool + Sync)) -> ProcessActivity {
        let are_exempt = |pids: &[u32]| pids.iter().all(|pid| is_exempt(*pid));
        match self
            .guest
            .ask(Request::ReadActivity {
                known: self.committed.observation,
            })
            .await
        {
            Ok(Activity { ran: Some(ran), .. }) if are_exempt(&ran) => ProcessActivity::Rested,
            Ok(Activity {
                ran: None, alive, ..
            }) if are_exempt(&alive) => ProcessActivity::NoneLeft,
            _ => ProcessActivity::MayHaveRun,
        }
    }

    /// Leaves the agent running beside frozen programs, for the edits that follow.
    async fn read_files(&mut self) -> Result<TreeIndex> {
        self.committed.observation = None;
        let (host, base) = (self.host.clone(), self.committed.files.clone());
        let read = self.guest.work(move |guest| {
            guest.wake(true)?;
            let read = read_files(&host, guest, Serial(rand::random()), base, &mut NullSink)?;
            guest.wake(true).map(|()| read.index)
        });
        read.await
    }
}
