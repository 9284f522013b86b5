//! Captures a group in one frozen instant: its files, the members that need a dump, and all
//! connections. `capturer.rs` calls this.
//!
//! A member keeps its images unless it has run, its kernel state has changed, or it may hold a file
//! that has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tidepool_basics::tasks;
use tidepool_inspector::observation::Observation;
use tidepool_inspector::summary::merge_file_effects;
use tidepool_inspector::{FileEffects, ThawWatch};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{ChangeKind, PathChange};
use tidepool_runtime::{SandboxError, SandboxName};
use tidepool_scheduler_core::capture_policy::{
    PreviousCheckpoint, ProcessDemand, ProcessPlan, decide,
};
use tidepool_scheduler_core::groups::GroupSpec;
use tidepool_scheduler_core::groups::volumes::{VOLUMES_DIR, list_bound, locate_source};

use super::images::{GroupImages, ImageSize, MemberImage, join_dumps};
use crate::backend::capturer::{CaptureRequest, MAX_CHANGES};
use crate::container::files::{CaptureContext, CapturedFiles};
use crate::container::frozen::{ProcessDump, Settling, add_earlier, describe_outside_writer};
use crate::container::host::ContainerHost;
use crate::container::memory::dumps::DumpDir;
use crate::container::observe::{
    is_quiet_since, observe_turn, summarize_effects, take_file_effects,
};
use crate::engine::Stage;
use crate::error::{Context, HostError, Obstacle, Result};
use crate::state::state_dir::StagingDir;

const NO_FILES: FileEffects = FileEffects::Inodes(Vec::new());

/// The subject of a group's capture, for all its steps.
pub(super) struct GroupTurn<'a> {
    pub(super) host: &'a ContainerHost,
    pub(super) claim: &'a SandboxName,
    pub(super) plan: &'a GroupSpec,
    pub(super) request: &'a CaptureRequest<'a>,
    pub(super) members: Vec<CaptureContext<'a>>,
    pub(super) committed: Option<&'a GroupImages>,
}

/// The parts of a group that a turn has to capture.
#[derive(Default)]
pub(super) struct Work {
    pub(super) reads_files: bool,
    /// The members to dump, with the reasons.
    pub(super) due: BTreeMap<usize, Vec<String>>,
}

/// The state of a group at the end of a turn, captured and uploaded but not committed.
pub(super) struct GroupCapture {
    pub(super) observations: Vec<Observation>,
    pub(super) files: Option<CapturedFiles>,
    pub(super) images: Option<GroupImages>,
    /// Some of those images are new.
    pub(super) is_dumped: bool,
    pub(super) dump_failure: Option<String>,
    /// One for each member, if this capture has thawed them.
    pub(super) settlings: Vec<Settling>,
    pub(super) frozen_for: Duration,
    pub(super) at: Instant,
    pub(super) reasons: Vec<String>,
}

impl GroupCapture {
    pub(super) fn of_quiet(observations: Vec<Observation>, images: Option<GroupImages>) -> Self {
        Self {
            observations,
            files: None,
            images,
            is_dumped: false,
            dump_failure: None,
            settlings: Vec::new(),
            frozen_for: Duration::ZERO,
            at: Instant::now(),
            reasons: Vec::new(),
        }
    }
}

/// The directories for the images of members, and the bytes of all of them.
#[derive(Default)]
struct DumpDirs(BTreeMap<usize, DumpDir>, u64);

/// The new images of members, and the directory with the connections of all.
struct GroupDump(BTreeMap<usize, ProcessDump>, StagingDir);

impl GroupTurn<'_> {
    fn name_service(&self, position: usize) -> &str {
        &self.plan.services()[position].name
    }

    /// The first observation gets the changed files of all.
    pub(super) async fn observe_members(&self) -> Result<Vec<Observation>> {
        let mut looks = Vec::new();
        for member in &self.members {
            looks.push(observe_turn(self.host, member.running));
        }
        let mut seen: Vec<Observation> =
            join_all(looks).await.into_iter().collect::<Result<_>>()?;
        let mut files = NO_FILES;
        for observation in &mut seen {
            files = merge_file_effects(&files, std::mem::replace(&mut observation.files, NO_FILES));
        }
        seen[0].files = files;
        Ok(seen)
    }

    fn keeps_processes(&self) -> bool {
        !matches!(self.request.processes, ProcessDemand::Dropped(_))
    }

    /// Applies the capture policy to each member.
    pub(super) fn plan_work(&self, seen: &[Observation]) -> Work {
        let mut work = Work::default();
        for (position, (member, observation)) in self.members.iter().zip(seen).enumerate() {
            let mut effects = summarize_effects(observation, member.running, self.request);
            if self.request.previous.is_some() && self.committed.is_none() {
                effects.previous = PreviousCheckpoint::FilesOnly;
            }
            let mut plan = decide(&effects);
            if self
                .request
                .turn
                .has_unsaved_job(self.name_service(position))
            {
                plan.processes = ProcessPlan::Dump;
                plan.reasons.push("a command has started or changed".into());
            }
            work.reads_files |= plan.verdict.files();
            if plan.processes == ProcessPlan::Dump && self.keeps_processes() {
                work.due.insert(position, plan.reasons);
            }
        }
        work
    }

    /// Freezes the group, captures it, and lets it go on.
    pub(super) async fn capture_frozen(
        &self,
        before: &[Observation],
        work: Work,
    ) -> Result<GroupCapture> {
        let (runtime, turn) = (&self.host.runtime, self.request.turn);
        // A thread that waits for a file of its image cannot be frozen.
        for image in &self.plan.images {
            self.host.images.local.wait_for_requests(*image).await;
        }
        let mut dirs = DumpDirs::default();
        self.reserve_dirs(&work, &mut dirs, false).await?;
        let stage = match dirs.0.values().all(|dir| dir.is_small) {
            true => Stage::Capture,
            false => Stage::LargeCapture,
        };
        let slot = self.members[0].enter_stage(stage).await;
        let (mut capture, dump) = if turn.is_paused() {
            self.capture_while_frozen(before, &[], work, dirs).await?
        } else {
            let freezer = turn.lock_freezer().await?;
            let resting = self.watch_resting(before, &work).await?;
            let since = Instant::now();
            runtime.pause(self.claim).await?;
            let still = self.list_still(resting);
            let captured = self.capture_while_frozen(before, &still, work, dirs).await;
            let watches = Vec::from_iter(self.members.iter().map(CaptureContext::watch_thaw));
            let resumed = runtime.resume(self.claim).await.map_err(HostError::from);
            drop(freezer);
            resumed.context("resuming the sandbox")?;
            let (mut capture, dump) = captured?;
            capture.frozen_for = since.elapsed();
            for (member, watch) in self.members.iter().zip(watches) {
                capture.settlings.push(member.begin_settling(watch));
            }
            (capture, dump)
        };
        drop(slot);
        turn.end_capture();
        capture.at = Instant::now();
        if let Some(dump) = dump {
            (capture.images, capture.is_dumped) = (Some(self.upload_images(dump).await?), true);
        }
        Ok(capture)
    }

    /// Watches the members that still rest, since the freeze will look like a run of theirs.
    async fn watch_resting(
        &self,
        before: &[Observation],
        work: &Work,
    ) -> Result<Vec<(usize, ThawWatch)>> {
        let mut watches = Vec::new();
        for (position, member) in self.members.iter().enumerate() {
            if !work.due.contains_key(&position)
                && let Some(watch) = member.watch_thaw()
                && is_quiet_since(self.host, member.running, &before[position]).await?
            {
                watches.push((position, watch));
            }
        }
        Ok(watches)
    }

    /// Lists the watched members that have not run before the freeze.
    fn list_still(&self, mut watches: Vec<(usize, ThawWatch)>) -> Vec<usize> {
        watches.retain(|(position, watch)| {
            let init_pid = self.members[*position].running.init_pid;
            watch.has_stood_still(init_pid).unwrap_or(false)
        });
        watches.iter().map(|(position, _)| *position).collect()
    }

    /// Adds a directory for each due member that has none.
    async fn reserve_dirs(&self, work: &Work, dirs: &mut DumpDirs, is_frozen: bool) -> Result<()> {
        let runtime = &self.host.runtime;
        let lacking = work.due.keys().filter(|at| !dirs.0.contains_key(at));
        let (lacking, mut estimates) = (Vec::from_iter(lacking.copied()), Vec::new());
        for position in &lacking {
            let name = &self.members[*position].running.name;
            estimates.push(async move {
                let both = tokio::join!(runtime.estimate_images(name), runtime.prepare_dump(name));
                // The member's memory can still grow until the freeze.
                both.0.map(|bytes| bytes + bytes / 8)
            });
        }
        let mut sizes = Vec::new();
        for estimate in join_all(estimates).await {
            sizes.push(estimate?);
        }
        dirs.1 += sizes.iter().sum::<u64>();
        // They queue together, so that two groups do not wait for each other's memory.
        let (dumps, mut made) = (&self.host.memory.dumps, Vec::new());
        for bytes in sizes {
            made.push(dumps.make_dir_among(bytes, dirs.1, is_frozen));
        }
        for (position, dir) in lacking.into_iter().zip(join_all(made).await) {
            dirs.0.insert(position, dir?);
        }
        Ok(())
    }

    #[tracing::instrument(name = "frozen", level = "debug", skip_all)]
    async fn capture_while_frozen(
        &self,
        before: &[Observation],
        still: &[usize],
        mut work: Work,
        mut dirs: DumpDirs,
    ) -> Result<(GroupCapture, Option<GroupDump>)> {
        let mut seen = self.observe_members().await?;
        for (observation, before) in seen.iter_mut().zip(before) {
            add_earlier(observation, before);
        }
        for &position in still {
            (seen[position].processes).clone_from(&before[position].processes);
            (seen[position].happened).clone_from(&before[position].happened);
        }
        work.due.extend(self.plan_work(&seen).due);
        let mut files = self.capture_files(&seen[0].files).await?;
        // With only ignorable changes, the previous checkpoint stays, and fits its own files.
        if self.keeps_processes() && (files.ignorable.is_none() || !work.due.is_empty()) {
            self.add_holders(&mut work, files.changes.as_deref()).await;
        }
        let mut capture = GroupCapture::of_quiet(seen, self.committed.cloned());
        let mut dump = None;
        if !work.due.is_empty() {
            self.reserve_dirs(&work, &mut dirs, true).await?;
            match self.dump_members(dirs, &capture.observations).await? {
                Ok(dumped) => dump = Some(dumped),
                Err(why) => (capture.images, capture.dump_failure) = (None, Some(why)),
            }
            let effects = &mut capture.observations[0].files;
            files = self.add_touched(files, effects, dump.is_some()).await?;
            capture.reasons = self.describe_work(work);
        }
        capture.files = Some(files);
        Ok((capture, dump))
    }

    fn describe_work(&self, work: Work) -> Vec<String> {
        let names = Vec::from_iter(work.due.keys().map(|at| self.name_service(*at)));
        let mut lines = vec![format!("services to dump: {}", names.join(", "))];
        for (name, reasons) in names.iter().zip(work.due.values()) {
            lines.extend(reasons.iter().map(|reason| format!("{name}: {reason}")));
        }
        lines
    }

    async fn capture_files(&self, effects: &FileEffects) -> Result<CapturedFiles> {
        let mut mappers = Vec::new();
        for (position, member) in self.members.iter().enumerate() {
            let upper = member.running.dir.upper().join(self.name_service(position));
            mappers.push((upper, member.list_other_pids().await?));
        }
        let files = self.members[0].capture_mapped_files(effects, mappers);
        files.await?.ok_or_else(describe_outside_writer)
    }

    /// Adds the members that may hold a changed file. Their last images would not fit it.
    async fn add_holders(&self, work: &mut Work, changes: Option<&[PathChange]>) {
        for (position, member) in self.members.iter().enumerate() {
            if work.due.contains_key(&position) {
                continue;
            }
            let may_hold = match changes {
                None => true,
                Some(changes) if self.has_changed_volume(position, changes) => true,
                Some(changes) => {
                    let own = select_changes(changes, Path::new(self.name_service(position)));
                    !own.is_empty() && member.may_be_held(Some(&own)).await
                }
            };
            if may_hold {
                let reason = "a living process may hold a file that changed".into();
                work.due.insert(position, vec![reason]);
            }
        }
    }

    /// Links in an image can put a volume at another path, so the held paths would not tell.
    fn has_changed_volume(&self, position: usize, changes: &[PathChange]) -> bool {
        let mounts = list_bound(&self.plan.group, position).into_iter();
        let volumes =
            BTreeSet::from_iter(mounts.map(|own| Path::new(VOLUMES_DIR).join(&own.volume)));
        (volumes.iter()).any(|volume| !select_changes(changes, volume).is_empty())
    }

    async fn check_volumes(&self) -> Result<(), SandboxError> {
        let mut users = Vec::new();
        for (position, member) in self.members.iter().enumerate() {
            let mounts = list_bound(&self.plan.group, position).into_iter();
            let sources = Vec::from_iter(mounts.map(locate_source));
            if !sources.is_empty() {
                let service = self.name_service(position).to_owned();
                users.push((member.running.name.clone(), service, sources));
            }
        }
        self.host.runtime.check_volumes(users).await
    }

    /// Returns the reason of a failed dump if the turn goes on with its files.
    async fn dump_members(
        &self,
        dirs: DumpDirs,
        seen: &[Observation],
    ) -> Result<Result<GroupDump, String>> {
        if let Err(e) = self.check_volumes().await {
            return self.members[0].accept_dump_failure(e).map(Err);
        }
        let (positions, mut runs) = (Vec::from_iter(dirs.0.keys().copied()), Vec::new());
        for (position, dir) in dirs.0 {
            let member = &self.members[position];
            let last = self.committed.map(|all| all.members[position].part.tree);
            (member.running.pages.lock()).begin_dump(last, &self.host.memory.restored_packs);
            runs.push(member.dump_processes(dir, seen[position].processes.alive));
        }
        let mut dumps = BTreeMap::new();
        for (position, dumped) in positions.into_iter().zip(join_all(runs).await) {
            let service = format!("service {}", self.name_service(position));
            match dumped.context(&service)? {
                Ok(dump) => dumps.insert(position, dump),
                Err(why) => return Ok(Err(format!("{service}: {why}"))),
            };
        }
        let shared = StagingDir::create(&self.host.staging_dir, "dump.")?;
        let names = Vec::from_iter(self.members.iter().map(|own| own.running.name.clone()));
        match (self.host.runtime.save_connections(&names, shared.path())).await {
            Ok(()) => Ok(Ok(GroupDump(dumps, shared))),
            Err(e) => self.members[0].accept_dump_failure(e).map(Err),
        }
    }

    /// Reads the files again if CRIU, or a member between two tries of its dump, has touched some.
    async fn add_touched(
        &self,
        files: CapturedFiles,
        effects: &mut FileEffects,
        has_images: bool,
    ) -> Result<CapturedFiles> {
        let mut touched = NO_FILES;
        for member in &self.members {
            let own = take_file_effects(self.host, member.running).await?;
            touched = merge_file_effects(&touched, own);
        }
        if matches!(&touched, FileEffects::Inodes(inodes) if inodes.is_empty()) {
            return Ok(files);
        }
        *effects = merge_file_effects(effects, touched);
        let again = self.capture_files(effects).await?;
        let late = (again.captured.index).changes_since(&files.captured.index, MAX_CHANGES);
        let shared = select_changes(&late.changes, Path::new(VOLUMES_DIR));
        if has_images && shared.iter().any(|own| own.change != ChangeKind::Metadata) {
            let text = "a service wrote to a volume while others were dumped; try again";
            return Err(
                HostError::new(ErrorKind::Unavailable, text).hindered_by(Obstacle::Disturbed)
            );
        }
        Ok(again)
    }

    /// Chunks the new images, and joins them with those that stay.
    async fn upload_images(&self, GroupDump(dumps, shared): GroupDump) -> Result<GroupImages> {
        let (positions, mut uploads) = (Vec::from_iter(dumps.keys().copied()), Vec::new());
        for (position, dump) in dumps {
            uploads.push(self.members[position].upload_process_image(dump));
        }
        let kept = self
            .committed
            .into_iter()
            .flat_map(|all| all.members.clone());
        let mut members = BTreeMap::from_iter(kept.enumerate());
        for (position, uploaded) in positions.into_iter().zip(join_all(uploads).await) {
            let (image, part) = uploaded?;
            let (bytes, count) = (image.bytes, image.count);
            let size = ImageSize { bytes, count };
            members.insert(position, MemberImage { part, size });
        }
        if members.len() != self.members.len() {
            return Err(HostError::failed("a service has no process image"));
        }
        let (plan, members) = (self.plan.clone(), Vec::from_iter(members.into_values()));
        let (key, compat) = (self.host.store.key.clone(), self.host.compat.clone());
        let mut sink = self.request.upload.sink();
        let join = move || join_dumps((&plan, members), shared.path(), (&key, compat), &mut sink);
        tasks::spawn_blocking(join).await?
    }
}

/// Selects the changes at and below a directory, with paths relative to it.
fn select_changes(changes: &[PathChange], dir: &Path) -> Vec<PathChange> {
    let select = |change: &PathChange| {
        let rest = Path::new(change.path.trim_start_matches('/')).strip_prefix(dir);
        Some(PathChange {
            path: rest.ok()?.to_str()?.to_owned(),
            ..change.clone()
        })
    };
    changes.iter().filter_map(select).collect()
}
