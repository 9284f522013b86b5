//! Capturing a turn's files and processes. `capturer.rs` calls this after observing.
//!
//! Files are first read while the sandbox runs. The result is discarded if anything ran or changed
//! meanwhile, or if a living process may hold a changed file: its image in the last dump would not
//! fit the new files. Then, or if a dump is needed anyway, the sandbox is captured in one frozen
//! instant ([`crate::container::frozen`]).

use std::time::{Duration, Instant};

use tidepool_inspector::observation::Observation;
use tidepool_proto::manifest::ProcessImage;
use tidepool_scheduler_core::capture_policy::{LiveState, ProcessPlan};

use crate::backend::capturer::UntouchedServers;
use crate::container::files::{CaptureContext, CapturedFiles, UnfrozenFiles};
use crate::container::frozen::Settling;
use crate::container::observe::summarize_effects;
use crate::container::observed::WatchedDump;
use crate::container::untouched::Keeping;
use crate::error::Result;

/// The state at the end of a turn, captured and uploaded but not committed.
pub(crate) struct ContainerCapture {
    /// None if no file had to be read.
    pub(crate) files: Option<CapturedFiles>,
    /// The process image of the new checkpoint: a new one, or that of the previous checkpoint.
    /// `None` if the checkpoint holds files only.
    pub(crate) processes: Option<ProcessImage>,
    /// Why the checkpoint has no image of the processes that live.
    pub(crate) lacks_processes: Option<String>,
    /// The process image is a new one.
    pub(crate) dumped: bool,
    /// The watch on a new process image, if the sandbox skips untouched servers.
    pub(crate) watched_dump: Option<Result<WatchedDump, String>>,
    /// The time of the process image, if untouched servers have run since.
    pub(crate) kept_dump_at: Option<Instant>,
    /// The observation at the instant of the capture.
    pub(crate) observation: Observation,
    /// Waits until all threads rest after the thaw. `None` if this capture thawed nothing.
    pub(crate) settling: Option<Settling>,
    pub(crate) frozen_for: Duration,
    /// When the state was captured, and the sandbox ran on.
    pub(crate) captured_at: Instant,
    /// Why this much was captured.
    pub(crate) reasons: Vec<String>,
}

impl CaptureContext<'_> {
    /// Captures what the observed effects ask for.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(crate) async fn capture(&self, observation: Observation) -> Result<ContainerCapture> {
        let (turn, previous) = (self.request.turn, self.request.previous);
        let mut plan = turn.decide(summarize_effects(&observation, self.running, self.request));
        let live = LiveState {
            has_processes: observation.processes.alive > 0 || turn.has_open_jobs(),
            has_kernel_state: false,
        };
        let is_dropped = plan.apply_demand(self.request.processes, live);
        let lacks_processes = self.request.processes.explain_loss(live).map(String::from);
        let (needs_files, mut process_plan) = (plan.verdict.files(), plan.processes);
        let (mut files, mut reasons, mut kept_dump_at) = (None, Vec::new(), None);
        if process_plan == ProcessPlan::Dump && self.request.untouched == UntouchedServers::Keep {
            match self.try_to_keep_dump(&observation, needs_files).await? {
                Keeping::Kept {
                    files: read,
                    dumped_at,
                } => {
                    (files, kept_dump_at) = (read.map(|read| *read), Some(dumped_at));
                    (process_plan, plan.reasons) = (ProcessPlan::Keep, Vec::new());
                }
                Keeping::Refused(why) => reasons.push(format!("servers: {why}")),
            }
        } else if !is_dropped && needs_files && process_plan != ProcessPlan::Dump {
            match self.read_unfrozen(&observation).await? {
                UnfrozenFiles::Consistent(read) => files = Some(*read),
                UnfrozenFiles::Held => {
                    reasons.push("a living process may hold a file that changed".into());
                    process_plan = ProcessPlan::Dump;
                }
                UnfrozenFiles::Disturbed => {
                    reasons.push("the sandbox changed while its files were read".into());
                    if observation.processes.alive > 0 {
                        process_plan = ProcessPlan::Dump;
                    }
                }
            }
        }
        if !observation.is_partial {
            reasons.extend(plan.reasons);
        }
        let kept_image = match process_plan {
            ProcessPlan::Drop => None,
            _ => previous.and_then(|(_, m)| m.processes.clone()),
        };
        let needs_dump = process_plan == ProcessPlan::Dump;
        let is_complete = !needs_dump && (files.is_some() || !needs_files);
        let unfrozen = ContainerCapture {
            files,
            processes: kept_image,
            lacks_processes,
            dumped: false,
            watched_dump: None,
            kept_dump_at,
            observation,
            settling: None,
            frozen_for: Duration::ZERO,
            captured_at: Instant::now(),
            reasons,
        };
        if is_complete {
            turn.end_capture();
            return Ok(unfrozen);
        }
        self.complete_frozen(unfrozen, needs_dump).await
    }

    /// Captures the files, and the processes if they need a dump, in one frozen instant.
    async fn complete_frozen(
        &self,
        mut unfrozen: ContainerCapture,
        needs_dump: bool,
    ) -> Result<ContainerCapture> {
        let (turn, previous) = (self.request.turn, self.request.previous);
        let committed = previous.and_then(|(_, m)| Some(m.processes.as_ref()?.tree));
        (self.running.pages.lock()).begin_dump(committed, &self.host.memory.restored_packs);
        let frozen = self
            .capture_frozen(&unfrozen.observation, needs_dump)
            .await?;
        turn.end_capture();
        let captured_at = Instant::now();
        if unfrozen.observation.is_partial {
            // The freeze has woken every process, so only the first observation knows which ran.
            let mut effects = summarize_effects(&unfrozen.observation, self.running, self.request);
            let whole = summarize_effects(&frozen.observation, self.running, self.request);
            (effects.tmpfs, effects.held) = (whole.tmpfs, whole.held);
            unfrozen.reasons.extend(turn.decide(effects).reasons);
        }
        // The freeze is over: the upload delays no process.
        let processes = match frozen.dump {
            Some(dump) => Some(self.upload_process_image(dump).await?.0),
            // The last image does not fit the files any more if a new one was needed.
            None => unfrozen.processes.filter(|_| !needs_dump),
        };
        Ok(ContainerCapture {
            files: Some(frozen.files),
            dumped: needs_dump && processes.is_some(),
            watched_dump: frozen.watched_dump,
            kept_dump_at: None,
            processes,
            lacks_processes: unfrozen.lacks_processes.or(frozen.dump_failure),
            observation: frozen.observation,
            settling: frozen.settling,
            frozen_for: frozen.duration,
            captured_at,
            reasons: unfrozen.reasons,
        })
    }
}
