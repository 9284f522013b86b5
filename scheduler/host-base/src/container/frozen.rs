//! Capturing files and processes in one frozen instant. `capture.rs` calls this.
//!
//! A member keeps its images unless it has run, its kernel state has changed, or it may hold a file
//! that has changed. Whatever fails in between, a sandbox that was frozen here is resumed here. It
//! stays frozen only if files that a dump moved aside cannot get their names back. Chunking and
//! sending the process images waits until it runs again.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tidepool_inspector::summary::merge_file_effects;
use tidepool_inspector::{FileEffects, ThawWatch};
use tidepool_proto::ErrorKind;
use tidepool_proto::api::ChangeKind;
use tidepool_proto::manifest::ProcessImage;
use tidepool_runtime::signs_of_life::is_killed;
use tidepool_runtime::{SandboxError, SandboxName};
use tidepool_scheduler_core::capture_policy::{ProcessDemand, ProcessPlan};
use tidepool_scheduler_core::groups::volumes::VOLUMES_DIR;

use crate::backend::capturer::MAX_CHANGES;
use crate::container::files::{CapturedFiles, describe_outside_writer};
use crate::container::group::images::{GroupImages, join_dumps};
use crate::container::layout::select_below;
use crate::container::member::dump::{ProcessDump, Settling};
use crate::container::member::{ObservedMember, WatchedDump};
use crate::container::memory::dumps::DumpDir;
use crate::container::observed::{CaptureContext, Look, ObservedSandbox, Work};
use crate::engine::Stage;
use crate::error::{Context, HostError, Obstacle, Result};
use crate::state::state_dir::StagingDir;

/// The result of one frozen instant.
pub(crate) struct FrozenCapture {
    pub(crate) files: CapturedFiles,
    /// Set if members were due. It has the reason of a failure if the turn goes on with its files.
    pub(crate) dump: Option<Result<SandboxDump, String>>,
    pub(crate) watched_dump: Option<Result<WatchedDump, String>>,
    pub(crate) look: Look,
    pub(crate) duration: Duration,
    /// Empty if the sandbox was paused before and stays so.
    pub(crate) settlings: Vec<Settling>,
}

pub(crate) struct SandboxDump {
    /// The new images, by the positions of their members.
    members: BTreeMap<usize, ProcessDump>,
    /// The directory with the connections and the mounted volumes of a group.
    shared: Option<StagingDir>,
}

/// The directories for the images of members.
#[derive(Default)]
struct DumpDirs {
    by_position: BTreeMap<usize, DumpDir>,
    bytes: u64,
}

impl CaptureContext<'_> {
    /// Freezes the sandbox, captures its files and the due members, and lets it go on.
    pub(crate) async fn capture_frozen(
        &self,
        before: &Look,
        work: &mut Work,
    ) -> Result<FrozenCapture> {
        let ObservedSandbox {
            host,
            claim,
            members,
            ..
        } = self.sandbox;
        for member in members {
            // A thread that waits for a file of its image cannot be frozen.
            host.images.local.wait_for_requests(member.image).await;
        }
        if !work.list_due().is_empty() {
            self.prepare_watch().await?;
        }
        // Reserve memory for the dumps before the freeze, because reserving may have to wait.
        let mut dirs = DumpDirs::default();
        self.reserve_dirs(work, &mut dirs, false).await?;
        let stage = match dirs.by_position.values().all(|dir| dir.is_small) {
            true => Stage::Capture,
            false => Stage::LargeCapture,
        };
        let _slot = (host.store.engine.enter_stage(stage, self.request.priority)).await;
        if self.request.turn.is_paused() {
            return self
                .capture_while_frozen(before, Vec::new(), work, dirs)
                .await;
        }
        // Waits for a valid lease, and keeps the lease guard from thawing the sandbox meanwhile.
        let freezer = self.request.turn.lock_freezer().await?;
        let resting = self.watch_resting(before, work).await?;
        let since = Instant::now();
        host.runtime.pause(claim).await?;
        let captured = self.capture_while_frozen(before, resting, work, dirs).await;
        let watches = Vec::from_iter(members.iter().map(|member| member.watch_thaw()));
        let resumed = host.runtime.resume(claim).await.map_err(HostError::from);
        let duration = since.elapsed();
        drop(freezer);
        // A sandbox that stays frozen is worse than a turn that is not committed.
        resumed.context("resuming the sandbox")?;
        let captured = captured?;
        let both = members.iter().zip(watches);
        Ok(FrozenCapture {
            duration,
            settlings: both.map(|(own, watch)| own.begin_settling(watch)).collect(),
            ..captured
        })
    }

    /// Watches the members that still rest, since the freeze will look like a run of theirs.
    async fn watch_resting(&self, before: &Look, work: &Work) -> Result<Vec<(usize, ThawWatch)>> {
        let mut watches = Vec::new();
        for (position, member) in self.sandbox.members.iter().enumerate() {
            if !work.is_dropped
                && !work.is_due(position)
                && let Some(watch) = member.watch_thaw()
                && member.is_quiet_since(&before.members[position]).await?
            {
                watches.push((position, watch));
            }
        }
        Ok(watches)
    }

    /// Adds a directory for each due member that has none.
    async fn reserve_dirs(&self, work: &Work, dirs: &mut DumpDirs, is_frozen: bool) -> Result<()> {
        let mut lacking = work.list_due();
        lacking.retain(|position| !dirs.by_position.contains_key(position));
        let mut estimates = Vec::new();
        for position in &lacking {
            estimates.push(self.sandbox.members[*position].prepare_dump());
        }
        let sizes: Vec<u64> = join_all(estimates)
            .await
            .into_iter()
            .collect::<Result<_>>()?;
        dirs.bytes += sizes.iter().sum::<u64>();
        // They queue together, so that two groups do not wait for each other's memory.
        let all_bytes = (self.sandbox.members.len() > 1).then_some(dirs.bytes);
        let mut made = Vec::new();
        for bytes in sizes {
            made.push((self.sandbox.host.memory.dumps).make_dir_among(bytes, all_bytes, is_frozen));
        }
        for (position, dir) in lacking.into_iter().zip(join_all(made).await) {
            dirs.by_position.insert(position, dir?);
        }
        Ok(())
    }

    /// Observes the frozen members, and makes those due that have run since the look `before`.
    async fn look_again(
        &self,
        before: &Look,
        mut resting: Vec<(usize, ThawWatch)>,
        work: &mut Work,
    ) -> Result<Look> {
        let members = &self.sandbox.members;
        resting.retain(|(at, watch)| {
            watch
                .has_stood_still(members[*at].init_pid)
                .unwrap_or(false)
        });
        let mut look = self.sandbox.observe(&|_| false).await?;
        look.files = merge_file_effects(&before.files, look.files);
        for (position, seen) in look.members.iter_mut().enumerate() {
            let before = &before.members[position];
            if resting.iter().any(|(at, _)| *at == position) {
                seen.processes.clone_from(&before.processes);
                seen.happened.clear();
            }
            let mut earlier = before.happened.clone();
            earlier.retain(|line| !seen.happened.contains(line));
            seen.happened.extend(earlier);
        }
        for (position, now) in self.plan_work(&look).members.into_iter().enumerate() {
            if !work.is_due(position) && now.plan.processes == ProcessPlan::Dump {
                work.members[position].plan = now.plan;
            }
        }
        Ok(look)
    }

    #[tracing::instrument(name = "frozen", level = "debug", skip_all)]
    async fn capture_while_frozen(
        &self,
        before: &Look,
        resting: Vec<(usize, ThawWatch)>,
        work: &mut Work,
        mut dirs: DumpDirs,
    ) -> Result<FrozenCapture> {
        let mut look = self.look_again(before, resting, work).await?;
        let mut early_files = None;
        // The files tell which other members are due, and whether one writes while others wait.
        if work.members.len() > 1 || !work.is_due(0) {
            let files = self.read_frozen_files(&look.files).await?;
            self.add_holders(work, &look, &files).await;
            early_files = Some(files);
        }
        let mut dump = None;
        let mut is_touched = false;
        self.add_holders_of_lost_files(work).await?;
        if !work.list_due().is_empty() {
            self.reserve_dirs(work, &mut dirs, true).await?;
            dump = Some(self.dump_members(dirs, &look).await?);
            // CRIU works inside the roots, and a member runs between two tries of its dump.
            let touched = self.sandbox.take_file_effects().await?;
            is_touched = !matches!(&touched, FileEffects::Inodes(inodes) if inodes.is_empty());
            look.files = merge_file_effects(&look.files, touched);
        }
        let is_dumped = matches!(dump, Some(Ok(_)));
        let files = match early_files {
            Some(files) if !is_touched => files,
            early_files => {
                let files = self.read_frozen_files(&look.files).await?;
                if let Some(early) = early_files.filter(|_| is_dumped && work.members.len() > 1) {
                    check_volumes_rested(&early, &files)?;
                }
                files
            }
        };
        Ok(FrozenCapture {
            files,
            dump,
            watched_dump: if is_dumped {
                self.watch_dump(&look).await
            } else {
                None
            },
            look,
            // `capture_frozen` fills in these two after the thaw.
            duration: Duration::ZERO,
            settlings: Vec::new(),
        })
    }

    async fn read_frozen_files(&self, effects: &FileEffects) -> Result<CapturedFiles> {
        let files = self.capture_files(effects).await?;
        files.ok_or_else(describe_outside_writer)
    }

    /// Returns the reason of a failed dump if the turn goes on with its files.
    async fn dump_members(
        &self,
        dirs: DumpDirs,
        look: &Look,
    ) -> Result<Result<SandboxDump, String>> {
        let ObservedSandbox {
            host,
            layout,
            members,
            group_images,
            ..
        } = self.sandbox;
        // An answer that has waited too long passes even during a capture. A dump must not hold an
        // agent with half an answer.
        if self.request.turn.is_answer_passing() {
            let text = "an agent is in the middle of an answer; try again";
            return Err(HostError::new(ErrorKind::Unavailable, text));
        }
        let positions = Vec::from_iter(dirs.by_position.keys().copied());
        let mut runs = Vec::new();
        for (position, dir) in dirs.by_position {
            let last = match group_images {
                Some(all) => Some(all.members[position].part.tree),
                None => self.find_last_image().map(|image| image.tree),
            };
            runs.push(members[position].dump(dir, last, look.members[position].processes.alive));
        }
        let mut dumps = BTreeMap::new();
        for (position, dumped) in positions.into_iter().zip(join_all(runs).await) {
            match dumped.map_err(|e| layout.label_error(position, e))? {
                Ok(dump) => dumps.insert(position, dump),
                Err(e) => return self.accept_failure(e, Some(position)).map(Err),
            };
        }
        let mut shared = None;
        if layout.group.is_some() {
            let dir = shared.insert(StagingDir::create(&host.staging_dir, "dump.")?);
            if let Err(e) = self.save_shared_state(dir.path()).await {
                return self.accept_failure(e, None).map(Err);
            }
        }
        Ok(Ok(SandboxDump {
            members: dumps,
            shared,
        }))
    }

    /// Lists the container and the service of each member that mounts volumes, if any does.
    fn list_volume_users(&self) -> Option<Vec<Option<(SandboxName, String)>>> {
        let describe = |(position, member): (usize, &ObservedMember)| {
            let has_volumes = !self.sandbox.layout.list_sources(position).is_empty();
            let service = member.service.clone().filter(|_| has_volumes)?;
            Some((member.name.clone(), service))
        };
        let users = Vec::from_iter(self.sandbox.members.iter().enumerate().map(describe));
        users.iter().any(Option::is_some).then_some(users)
    }

    /// A write to such a file changes no path, so only a dump saves it.
    pub(super) async fn add_holders_of_lost_files(&self, work: &mut Work) -> Result<()> {
        let users = self.list_volume_users().filter(|_| !work.is_dropped);
        let Some(users) = users.filter(|users| work.list_due().len() < users.len()) else {
            return Ok(());
        };
        let (groups, files) = (self.sandbox.host.runtime.groups(), &self.sandbox.files);
        for position in groups.list_holders(users, files.dir.upper()).await? {
            if !work.is_due(position) {
                work.make_due(
                    position,
                    "it holds a file of a volume that has lost its name",
                );
            }
        }
        Ok(())
    }

    /// Saves what the members of a group have in common, after their dumps.
    async fn save_shared_state(&self, dir: &Path) -> Result<(), SandboxError> {
        let (groups, files) = (self.sandbox.host.runtime.groups(), &self.sandbox.files);
        if let Some(users) = self.list_volume_users() {
            groups.save_volumes(users, files.dir.upper(), dir).await?;
        }
        let names = Vec::from_iter(self.sandbox.members.iter().map(|own| own.name.clone()));
        groups.save_connections(&names, dir).await
    }

    /// Returns the reason of a failed dump if the turn goes on with its files, or else the error.
    fn accept_failure(&self, error: SandboxError, position: Option<usize>) -> Result<String> {
        let label = |e: HostError| match position {
            Some(position) => self.sandbox.layout.label_error(position, e),
            None => e,
        };
        let may_go_on = self.request.processes == ProcessDemand::IfPossible
            && !(self.sandbox.members.iter()).any(|member| is_killed(member.init_pid));
        let reason = match error {
            SandboxError::Dump { reason, .. } if may_go_on => reason,
            missing @ SandboxError::MissingCriu { .. } if may_go_on => missing.to_string(),
            other => return Err(label(other.into())),
        };
        Ok(label(HostError::failed(reason)).message)
    }

    /// Chunks the new images. Those of a group are joined with the images that stay.
    pub(crate) async fn upload_images(
        &self,
        dump: SandboxDump,
    ) -> Result<(ProcessImage, Option<GroupImages>)> {
        let ObservedSandbox {
            host,
            layout,
            members,
            group_images,
            ..
        } = self.sandbox;
        let positions = Vec::from_iter(dump.members.keys().copied());
        let mut uploads = Vec::new();
        for (position, own) in dump.members {
            uploads.push(members[position].upload_dump(own, self.request));
        }
        let kept = group_images.iter().flat_map(|all| all.members.clone());
        let mut images = BTreeMap::from_iter(kept.enumerate());
        for (position, uploaded) in positions.into_iter().zip(join_all(uploads).await) {
            images.insert(position, uploaded?);
        }
        if images.len() != members.len() {
            return Err(HostError::failed("a member has no process image"));
        }
        let images = Vec::from_iter(images.into_values());
        let Some((plan, shared)) = layout.group.clone().zip(dump.shared) else {
            return Ok((images[0].describe(&host.compat), None));
        };
        let all = join_dumps(host, plan, images, shared, self.request.upload).await?;
        Ok((all.whole.clone(), Some(all)))
    }
}

fn check_volumes_rested(before_dumps: &CapturedFiles, after: &CapturedFiles) -> Result<()> {
    let late = (after.captured.index).changes_since(&before_dumps.captured.index, MAX_CHANGES);
    let shared = select_below(&late.changes, Path::new(VOLUMES_DIR));
    if shared.iter().all(|own| own.change == ChangeKind::Metadata) {
        return Ok(());
    }
    let text = "a service wrote to a volume while others were dumped; try again";
    Err(HostError::new(ErrorKind::Unavailable, text).hindered_by(Obstacle::Disturbed))
}
