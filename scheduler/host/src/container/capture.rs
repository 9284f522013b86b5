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

use crate::container::files::{CaptureContext, CapturedFiles, UnfrozenFiles};
use crate::container::frozen::Settling;
use crate::container::observe::summarize_effects;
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
        let (mut files, mut reasons) = (None, Vec::new());
        if !is_dropped && needs_files && process_plan != ProcessPlan::Dump {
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
        reasons.extend(plan.reasons);
        let kept_image = match process_plan {
            ProcessPlan::Drop => None,
            _ => previous.and_then(|(_, m)| m.processes.clone()),
        };
        let needs_dump = process_plan == ProcessPlan::Dump;
        if !needs_dump && (files.is_some() || !needs_files) {
            turn.end_capture();
            return Ok(ContainerCapture {
                files,
                processes: kept_image,
                lacks_processes,
                dumped: false,
                observation,
                settling: None,
                frozen_for: Duration::ZERO,
                captured_at: Instant::now(),
                reasons,
            });
        }
        let committed = previous.and_then(|(_, m)| Some(m.processes.as_ref()?.tree));
        (self.running.pages.lock()).begin_dump(committed, &self.host.memory.restored_packs);
        let frozen = self.capture_frozen(&observation, needs_dump).await?;
        turn.end_capture();
        let captured_at = Instant::now();
        // The freeze is over: the upload delays no process.
        let processes = match frozen.dump {
            Some(dump) => Some(self.upload_process_image(dump).await?.0),
            // The last image does not fit the files any more if a new one was needed.
            None => kept_image.filter(|_| !needs_dump),
        };
        Ok(ContainerCapture {
            files: Some(frozen.files),
            dumped: needs_dump && processes.is_some(),
            processes,
            lacks_processes: lacks_processes.or(frozen.dump_failure),
            observation: frozen.observation,
            settling: frozen.settling,
            frozen_for: frozen.duration,
            captured_at,
            reasons,
        })
    }
}
