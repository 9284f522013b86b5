//! A sandbox's members and files, and the subject of one capture of them. `capture.rs`, `frozen.rs`
//! and `untouched.rs` share these steps.

use std::sync::Arc;

use futures::future::join_all;
use tidepool_basics::tasks;
use tidepool_fs::TreeIndex;
use tidepool_inspector::FileEffects;
use tidepool_inspector::observation::Observation;
use tidepool_inspector::summary::{merge_file_effects, summarize, summarize_files};
use tidepool_proto::api::PathChange;
use tidepool_proto::manifest::ProcessImage;
use tidepool_runtime::SandboxName;
use tidepool_scheduler_core::capture_policy::{
    CapturePlan, LiveState, PreviousCheckpoint, ProcessPlan, TurnEffects, decide,
};
use tidepool_thread_safe::ThreadSafe;

use crate::backend::capturer::CaptureRequest;
use crate::container::files::{CapturedFiles, SandboxFiles, UpperReader};
use crate::container::group::images::GroupImages;
use crate::container::host::ContainerHost;
use crate::container::layout::Layout;
use crate::container::member::ObservedMember;
use crate::error::Result;

const NO_FILES: FileEffects = FileEffects::Inodes(Vec::new());

#[derive(ThreadSafe)]
pub(crate) struct ObservedSandbox {
    pub(crate) host: Arc<ContainerHost>,
    pub(crate) claim: SandboxName,
    pub(crate) layout: Layout,
    pub(crate) files: SandboxFiles,
    pub(crate) members: Vec<ObservedMember>,
    /// The parts of a group's last process image. Without them, all its members are dumped.
    pub(crate) group_images: Option<GroupImages>,
}

/// The observation of all members at one moment.
pub(crate) struct Look {
    /// The changed files of all members. Their own observations have none.
    pub(crate) files: FileEffects,
    pub(crate) members: Vec<Observation>,
}

/// The parts of a sandbox that a turn has to capture.
#[derive(Default)]
pub(crate) struct Work {
    pub(crate) reads_files: bool,
    /// The request wants no process image.
    pub(crate) is_dropped: bool,
    /// Why that loses processes.
    pub(crate) loss: Option<&'static str>,
    pub(crate) members: Vec<MemberWork>,
}

pub(crate) struct MemberWork {
    pub(crate) plan: CapturePlan,
    /// The reasons that the capture has found, besides those of the policy.
    pub(crate) findings: Vec<String>,
}

impl ObservedSandbox {
    /// `dumps_if_ran` tells for which members a partial observation is enough.
    pub(crate) async fn observe(
        &self,
        dumps_if_ran: &(dyn Fn(&ObservedMember) -> bool + Sync),
    ) -> Result<Look> {
        let mut looks = Vec::new();
        for member in &self.members {
            looks.push(member.observe(dumps_if_ran(member)));
        }
        let mut members: Vec<_> = join_all(looks).await.into_iter().collect::<Result<_>>()?;
        let own = members
            .iter_mut()
            .map(|seen| std::mem::replace(&mut seen.files, NO_FILES));
        let files = own.reduce(|all, own| merge_file_effects(&all, own));
        let files = files.unwrap_or(NO_FILES);
        Ok(Look { files, members })
    }

    /// Takes the inodes that any member has dirtied since the last reading.
    pub(crate) async fn take_file_effects(&self) -> Result<FileEffects> {
        let mut all = NO_FILES;
        for member in &self.members {
            all = merge_file_effects(&all, member.take_file_effects().await?);
        }
        Ok(all)
    }
}

impl Work {
    /// Lists the positions of the members that need a dump.
    pub(crate) fn list_due(&self) -> Vec<usize> {
        Vec::from_iter((0..self.members.len()).filter(|at| self.is_due(*at)))
    }

    pub(crate) fn is_due(&self, position: usize) -> bool {
        self.members[position].plan.processes == ProcessPlan::Dump
    }

    pub(crate) fn make_due(&mut self, position: usize, finding: &str) {
        self.members[position].plan.processes = ProcessPlan::Dump;
        self.members[position].findings.push(finding.into());
    }
}

/// The subject of a capture, for all its steps.
#[derive(Clone, Copy)]
pub(crate) struct CaptureContext<'a> {
    pub(crate) sandbox: &'a ObservedSandbox,
    pub(crate) request: &'a CaptureRequest<'a>,
    /// The index of the last capture. Without it, all files are read.
    pub(crate) last_index: Option<&'a Arc<TreeIndex>>,
}

impl CaptureContext<'_> {
    /// Returns the process image of the last checkpoint, if this turn could keep it.
    pub(crate) fn find_last_image(&self) -> Option<&ProcessImage> {
        let has_parts = self.sandbox.layout.group.is_none() || self.sandbox.group_images.is_some();
        self.request
            .previous?
            .1
            .processes
            .as_ref()
            .filter(|_| has_parts)
    }

    /// Sums the observation of a member up for the capture policy.
    pub(crate) fn summarize_effects(&self, look: &Look, position: usize) -> TurnEffects {
        let pristine = self.sandbox.members[position].pristine.as_ref();
        let mut effects = summarize(&look.members[position], pristine);
        effects.files = summarize_files(&look.files);
        if self.request.is_whole && self.sandbox.files.has_ignored_changes() {
            effects.files.add_ignored();
        }
        effects.previous = match self.request.previous {
            Some(_) if self.find_last_image().is_none() => PreviousCheckpoint::FilesOnly,
            previous => PreviousCheckpoint::of(previous.map(|(_, manifest)| manifest)),
        };
        effects
    }

    /// Applies the capture policy to a member. A service counts only its own jobs.
    pub(crate) fn decide(&self, position: usize, effects: TurnEffects) -> CapturePlan {
        let Some(service) = self.sandbox.layout.name_service(position) else {
            return self.request.turn.decide(effects);
        };
        let mut plan = decide(&effects);
        if self.request.turn.has_unsaved_job(service) {
            plan.processes = ProcessPlan::Dump;
            plan.reasons.push("a command has started or changed".into());
        }
        plan
    }

    pub(crate) fn plan_work(&self, look: &Look) -> Work {
        let demand = self.request.processes;
        let live = LiveState {
            has_processes: look.members.iter().any(|seen| seen.processes.alive > 0)
                || self.request.turn.has_open_jobs(),
            // No agent can rebuild the state of the services from its files.
            has_kernel_state: self.sandbox.layout.group.is_some(),
        };
        let mut work = Work {
            loss: demand.explain_loss(live),
            ..Work::default()
        };
        for position in 0..look.members.len() {
            let mut plan = self.decide(position, self.summarize_effects(look, position));
            work.is_dropped |= plan.apply_demand(demand, live);
            work.reads_files |= plan.verdict.files();
            let findings = Vec::new();
            work.members.push(MemberWork { plan, findings });
        }
        work
    }

    /// Re-arms mapped files and captures the upper: the dirty inodes if they are known, else all of
    /// it. None if a file changed while it was read.
    pub(crate) async fn capture_files(
        &self,
        effects: &FileEffects,
    ) -> Result<Option<CapturedFiles>> {
        let ObservedSandbox {
            host,
            files,
            members,
            ..
        } = self.sandbox;
        let mut mappers = Vec::new();
        for member in members {
            let upper = files.dir.locate_upper(member.service.as_deref());
            mappers.push((upper, member.list_other_pids().await?));
        }
        let reader = UpperReader::new(host, files, self.last_index.cloned());
        let rules = self.request.choose_rules();
        let effects = effects.clone();
        let mut sink = self.request.upload.sink();
        let capture = move || reader.capture(&effects, &mappers, rules.as_ref(), &mut sink);
        tasks::spawn_blocking(capture).await?
    }

    /// Makes the members due that may hold a changed file. Their last images would not fit it.
    pub(crate) async fn add_holders(&self, work: &mut Work, look: &Look, files: &CapturedFiles) {
        // With only ignorable changes, the previous checkpoint stays, and fits its own files.
        if work.is_dropped || (files.ignorable.is_some() && work.list_due().is_empty()) {
            return;
        }
        for (position, member) in self.sandbox.members.iter().enumerate() {
            let has_holders =
                look.members[position].processes.alive > 0 || member.service.is_some();
            if has_holders
                && !work.is_due(position)
                && self.may_hold(position, files.changes.as_deref()).await
            {
                work.make_due(position, "a living process may hold a file that changed");
            }
        }
    }

    async fn may_hold(&self, position: usize, changes: Option<&[PathChange]>) -> bool {
        match changes.and_then(|all| self.sandbox.layout.select_changes(position, all)) {
            Some(own) => !own.is_empty() && self.sandbox.members[position].may_hold(&own).await,
            None => true,
        }
    }
}
