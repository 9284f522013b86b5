//! Capturing a turn's files and processes. `capturer.rs` calls this after observing.
//!
//! Files are first read while the sandbox runs. The result is discarded if anything ran or changed
//! meanwhile, or if a living process may hold a changed file: its image in the last dump would not
//! fit the new files. Then, or if a dump is needed anyway, the sandbox is captured in one frozen
//! instant ([`crate::container::frozen`]).

use std::time::{Duration, Instant};

use tidepool_proto::manifest::ProcessImage;
use tidepool_scheduler_core::capture_policy::ProcessPlan;

use crate::backend::capturer::UntouchedServers;
use crate::container::files::CapturedFiles;
use crate::container::group::images::GroupImages;
use crate::container::member::WatchedDump;
use crate::container::member::dump::Settling;
use crate::container::observed::{CaptureContext, Look, Work};
use crate::container::untouched::Keeping;
use crate::error::Result;

/// The state at the end of a turn, captured and uploaded but not committed.
pub(crate) struct ContainerCapture {
    /// None if no file had to be read.
    pub(crate) files: Option<CapturedFiles>,
    /// The process image of the new checkpoint: a new one, or that of the previous checkpoint.
    /// `None` if the checkpoint holds files only.
    pub(crate) processes: Option<ProcessImage>,
    /// The parts of a group's new process image.
    pub(crate) group_images: Option<GroupImages>,
    /// Why the checkpoint has no image of the processes that live.
    pub(crate) lacks_processes: Option<String>,
    /// The process image is a new one.
    pub(crate) dumped: bool,
    /// The watch on a new process image, if the sandbox skips untouched servers.
    pub(crate) watched_dump: Option<Result<WatchedDump, String>>,
    /// The time of the process image, if untouched servers have run since.
    pub(crate) kept_dump_at: Option<Instant>,
    /// The observation at the instant of the capture.
    pub(crate) look: Look,
    /// One for each member, if this capture has thawed them.
    pub(crate) settlings: Vec<Settling>,
    pub(crate) frozen_for: Duration,
    /// When the state was captured, and the sandbox ran on.
    pub(crate) captured_at: Instant,
    /// Why this much was captured.
    pub(crate) reasons: Vec<String>,
}

impl CaptureContext<'_> {
    /// Captures what the observed effects ask for.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(crate) async fn capture(&self, look: Look, mut work: Work) -> Result<ContainerCapture> {
        let mut files = None;
        let mut kept_dump_at = None;
        let has_due = !work.list_due().is_empty();
        if has_due && self.request.untouched == UntouchedServers::Keep {
            let keeping = self.try_to_keep_dump(&look, work.reads_files).await?;
            let only = &mut work.members[0];
            match keeping {
                Keeping::Kept {
                    files: read,
                    dumped_at,
                } => {
                    files = read.map(|read| *read);
                    kept_dump_at = Some(dumped_at);
                    only.plan.processes = ProcessPlan::Keep;
                    only.plan.reasons.clear();
                }
                Keeping::Refused(why) => only.findings.push(format!("servers: {why}")),
            }
        } else if !has_due && !work.is_dropped && work.reads_files {
            files = self.read_unfrozen(&look, &mut work).await?;
        }
        let drops = work
            .members
            .iter()
            .any(|own| own.plan.processes == ProcessPlan::Drop);
        let unfrozen = ContainerCapture {
            files,
            processes: self.find_last_image().filter(|_| !drops).cloned(),
            group_images: None,
            lacks_processes: work.loss.map(String::from),
            dumped: false,
            watched_dump: None,
            kept_dump_at,
            look,
            settlings: Vec::new(),
            frozen_for: Duration::ZERO,
            captured_at: Instant::now(),
            reasons: self.list_reasons(&work),
        };
        if work.list_due().is_empty() && (unfrozen.files.is_some() || !work.reads_files) {
            self.request.turn.end_capture();
            return Ok(unfrozen);
        }
        self.complete_frozen(unfrozen, work).await
    }

    /// Reads the files while the sandbox runs. Returns nothing if that takes a freeze after all.
    async fn read_unfrozen(&self, look: &Look, work: &mut Work) -> Result<Option<CapturedFiles>> {
        const DISTURBED: &str = "the sandbox changed while its files were read";
        let files = self.capture_files(&look.files).await?;
        if let Some(files) = &files {
            self.add_holders(work, look, files).await;
            self.add_holders_of_lost_files(work).await?;
        }
        // This check comes last, so that it covers both the files and the lists of held files.
        let mut is_consistent = true;
        for (position, member) in self.sandbox.members.iter().enumerate() {
            let seen = &look.members[position];
            if files.is_none() || !member.is_quiet_since(seen).await? {
                is_consistent = false;
                match seen.processes.alive {
                    0 => work.members[position].findings.push(DISTURBED.into()),
                    _ => work.make_due(position, DISTURBED),
                }
            }
        }
        Ok(files.filter(|_| is_consistent && work.list_due().is_empty()))
    }

    /// Captures the files, and the members that need a dump, in one frozen instant.
    async fn complete_frozen(
        &self,
        unfrozen: ContainerCapture,
        mut work: Work,
    ) -> Result<ContainerCapture> {
        let frozen = self.capture_frozen(&unfrozen.look, &mut work).await?;
        self.request.turn.end_capture();
        let captured_at = Instant::now();
        for (position, own) in work.members.iter_mut().enumerate() {
            if unfrozen.look.members[position].is_partial {
                // The freeze has woken every process, so only the first look knows which ran.
                let mut effects = self.summarize_effects(&unfrozen.look, position);
                let whole = self.summarize_effects(&frozen.look, position);
                (effects.tmpfs, effects.held) = (whole.tmpfs, whole.held);
                own.plan.reasons = self.decide(position, effects).reasons;
            }
        }
        let mut capture = ContainerCapture {
            files: Some(frozen.files),
            watched_dump: frozen.watched_dump,
            kept_dump_at: None,
            look: frozen.look,
            settlings: frozen.settlings,
            frozen_for: frozen.duration,
            captured_at,
            reasons: self.list_reasons(&work),
            ..unfrozen
        };
        match frozen.dump {
            // The freeze is over: the upload delays no process.
            Some(Ok(dump)) => {
                let (whole, parts) = self.upload_images(dump).await?;
                capture.processes = Some(whole);
                capture.group_images = parts;
                capture.dumped = true;
            }
            // The last image does not fit the files any more.
            Some(Err(why)) => {
                capture.processes = None;
                capture.lacks_processes.get_or_insert(why);
            }
            None => {}
        }
        Ok(capture)
    }

    /// A group names only the reasons of the services that it dumps.
    fn list_reasons(&self, work: &Work) -> Vec<String> {
        let layout = &self.sandbox.layout;
        let due = work.list_due();
        let services = Vec::from_iter(due.iter().filter_map(|at| layout.name_service(*at)));
        let mut lines = Vec::new();
        if !services.is_empty() {
            lines.push(format!("services to dump: {}", services.join(", ")));
        }
        for (position, own) in work.members.iter().enumerate() {
            if layout.group.is_none() || due.contains(&position) {
                let reasons = own.findings.iter().chain(&own.plan.reasons);
                lines.extend(reasons.map(|line| layout.label_line(position, line.clone())));
            }
        }
        lines
    }
}
