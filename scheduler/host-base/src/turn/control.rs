//! The host's side of a capture: the verdict, and the order with answers and the lease.
//! `Turns::end_turn` lends it to the instance's capturer.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use async_trait::async_trait;
use tidepool_proto::api::SandboxState;
use tidepool_scheduler_core::awaited_calls::CallId;
use tidepool_scheduler_core::capture_policy::{CapturePlan, ProcessDemand, TurnEffects, decide};

use crate::backend::abilities::Ability;
use crate::backend::capturer::{TurnControl, UntouchedServers};
use crate::context::HostContext;
use crate::error::Result;
use crate::sandbox::Sandbox;
use crate::sandbox::call_watch::CallWatch;
use crate::sandbox::open_jobs::OpenJobs;
use crate::sandbox::order::Boundary;
use crate::sandbox::record::LocalRecord;
use crate::state::lease::FreezerLock;
use crate::turn::command::FinishedCommand;

pub(super) struct EndingTurn<'a> {
    pub(super) host: &'a HostContext,
    pub(super) sandbox: &'a Sandbox,
    pub(super) local: &'a LocalRecord,
    pub(super) jobs: &'a OpenJobs,
    pub(super) are_jobs_unlisted: bool,
    pub(super) boundary: Option<&'a Boundary>,
    pub(super) calls: Option<CallsOfCapture<'a>>,
}

/// The calls to a model at both ends of a capture. The frozen instant lies between them.
pub(super) struct CallsOfCapture<'a> {
    watch: &'a CallWatch,
    before: BTreeMap<CallId, u64>,
    after: OnceLock<BTreeMap<CallId, u64>>,
}

impl<'a> CallsOfCapture<'a> {
    pub(super) fn begin(watch: &'a CallWatch) -> Self {
        Self {
            watch,
            before: watch.list(),
            after: OnceLock::new(),
        }
    }

    fn end(&self) -> &BTreeMap<CallId, u64> {
        self.after.get_or_init(|| self.watch.list())
    }

    pub(super) fn list_names(&self) -> Vec<u64> {
        let all = BTreeMap::from_iter(self.before.iter().chain(self.end()));
        all.into_values().copied().collect()
    }
}

impl EndingTurn<'_> {
    pub(super) fn choose_demand(&self, command: &FinishedCommand) -> ProcessDemand {
        let is_required = self.sandbox.record.require_processes;
        choose_demand(command, is_required)
    }

    pub(super) fn choose_for_untouched(&self, command: &FinishedCommand) -> UntouchedServers {
        let record = &self.sandbox.record;
        let skips =
            record.skip_untouched_servers && Ability::UntouchedServers.works_for(&record.spec);
        if !skips || command.is_last {
            UntouchedServers::Dump
        } else if command.may_keep_dump && self.jobs.are_dumped() && !self.are_jobs_unlisted {
            UntouchedServers::Keep
        } else {
            UntouchedServers::DumpAndWatch
        }
    }
}

fn choose_demand(command: &FinishedCommand, are_processes_required: bool) -> ProcessDemand {
    if command.drops_memory {
        ProcessDemand::Dropped("the sandbox was stopped without its memory")
    } else if command.is_files_only {
        ProcessDemand::Unneeded
    } else if command.must_commit && !are_processes_required {
        ProcessDemand::IfPossible
    } else {
        ProcessDemand::Required
    }
}

#[async_trait]
impl TurnControl for EndingTurn<'_> {
    fn decide(&self, mut effects: TurnEffects) -> CapturePlan {
        self.jobs.add_to(&mut effects.processes);
        // A frozen init cannot tell whether it keeps the result of a command.
        let may_hold_jobs = self.are_jobs_unlisted && !self.local.is_pause_saved;
        if may_hold_jobs && effects.processes.alive == Some(0) {
            effects.processes.alive = Some(1);
        }
        decide(&effects)
    }

    fn has_open_jobs(&self) -> bool {
        !self.jobs.is_empty()
    }

    fn has_unsaved_job(&self, service: &str) -> bool {
        self.jobs.needs_dump_of(service)
    }

    fn is_paused(&self) -> bool {
        self.sandbox.state() == SandboxState::Paused
    }

    fn is_answer_passing(&self) -> bool {
        self.sandbox.order().is_answer_passing()
    }

    async fn lock_freezer(&self) -> Result<Option<FreezerLock>> {
        self.host.lock_freezer(&self.sandbox.dir.0).await
    }

    fn end_capture(&self) {
        if let Some(calls) = &self.calls {
            calls.end();
        }
        if let Some(boundary) = self.boundary {
            boundary.end_capture();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ProcessDemand::{Dropped, IfPossible, Required, Unneeded};

    #[test]
    fn only_a_turn_with_work_may_fall_back_to_files_and_a_loss_outranks_all() {
        let checkpoint = FinishedCommand::new(String::new(), String::new());
        assert_eq!(choose_demand(&checkpoint, false), Required);
        let mut work = FinishedCommand::of_work(String::new(), String::new());
        assert_eq!(choose_demand(&work, false), IfPossible);
        assert_eq!(choose_demand(&work, true), Required);
        work.is_files_only = true;
        assert_eq!(choose_demand(&work, false), Unneeded);
        work.drops_memory = true;
        assert!(matches!(choose_demand(&work, true), Dropped(_)));
    }
}
