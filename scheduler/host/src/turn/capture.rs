//! Capturing a turn's files and processes. `Sandbox::end_turn` calls this after observing.
//!
//! Files are first read while the sandbox runs. The result is discarded if anything ran or changed
//! meanwhile, or if a living process may hold a changed file: its image in the last dump would not
//! fit the new files. Then, or if a dump is needed anyway, the sandbox is captured in one frozen
//! instant ([`crate::turn::frozen`]).

use std::time::{Duration, Instant};

use tidepool_inspector::observation::Observation;
use tidepool_proto::CheckpointId;
use tidepool_proto::manifest::{Manifest, ProcessImage};
use tidepool_scheduler_core::capture_policy::{ProcessPlan, decide};

use crate::error::Result;
use crate::sandbox::restore_plan::NO_USER_NAMESPACE;
use crate::turn::files::{CaptureContext, CapturedFiles, UnfrozenFiles};
use crate::turn::frozen::Settling;
use crate::turn::observe::summarize_effects;

/// The state at the end of a turn, captured and uploaded but not committed.
pub(crate) struct Capture {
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
    pub(crate) async fn capture(
        &self,
        observation: Observation,
        previous: Option<&(CheckpointId, Manifest)>,
    ) -> Result<Capture> {
        let mut plan = decide(&summarize_effects(&observation, self.running, previous));
        let (needs_files, mut process_plan) = (plan.verdict.files(), plan.processes);
        let (mut files, mut reasons) = (None, Vec::new());
        let mut lacks_processes = None;
        if self.running.local.lacks_user_namespace || self.command.drops_memory {
            process_plan = ProcessPlan::Drop;
            let has_processes = observation.processes.alive > 0 || !self.running.jobs.is_empty();
            let why = if self.command.drops_memory {
                "the sandbox was stopped without its memory"
            } else {
                NO_USER_NAMESPACE
            };
            lacks_processes = has_processes.then(|| why.to_owned());
        } else if self.command.is_files_only {
            process_plan = ProcessPlan::Drop;
            plan.reasons = vec!["the agent can resume from its files".into()];
        } else if needs_files && process_plan != ProcessPlan::Dump {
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
            self.end_capture();
            return Ok(Capture {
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
        (self.running.pages.lock()).begin_dump(committed, &self.host.restored_packs);
        let frozen = self.capture_frozen(&observation, needs_dump).await?;
        self.end_capture();
        let captured_at = Instant::now();
        // The freeze is over: the upload delays no process.
        let processes = match frozen.dump {
            Some(dump) => Some(self.upload_process_image(dump).await?),
            // The last image does not fit the files any more if a new one was needed.
            None => kept_image.filter(|_| !needs_dump),
        };
        Ok(Capture {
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

    fn end_capture(&self) {
        if let Some(boundary) = self.boundary {
            boundary.end_capture();
        }
    }
}
