//! Observing and capturing an instance. `Turns::end_turn` calls a [`Capturer`], which asks its
//! [`TurnControl`] for the verdict.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tidepool_fs::{IgnorableChanges, TreeIndex};
use tidepool_proto::api::PathChange;
use tidepool_proto::manifest::{Manifest, ProcessImage};
use tidepool_proto::{CheckpointId, ChunkName, TreeId};
use tidepool_scheduler_core::background_work::WorkSample;
use tidepool_scheduler_core::capture_policy::{CapturePlan, ProcessDemand, TurnEffects};
use tidepool_scheduler_core::ignore::IgnoreRules;

use crate::engine::Priority;
use crate::error::Result;
use crate::state::lease::FreezerLock;
use crate::store::transfer::Upload;

/// The most changed paths to list. A longer list counts as unknown.
pub(crate) const MAX_CHANGES: usize = 4096;

/// Knows how an instance differs from its last turn. Dropping it ends the observation.
#[async_trait]
pub trait Capturer: Send + Sync {
    /// Observes the instance, and offers the state that the verdict asks for to the upload.
    async fn capture(&mut self, request: &CaptureRequest<'_>) -> Result<Capture>;

    /// Must pass between the end of the upload and the commit.
    async fn allow_commit(&self, capture: &Capture) -> Result<()>;

    /// Makes the last capture, which is committed, the base of the next. `ignored_chunks` has the
    /// chunks of its upload if only ignorable files changed, so that no checkpoint keeps them.
    async fn remember(&mut self, ignored_chunks: Option<HashSet<ChunkName>>) -> Result<()>;

    /// Makes the next capture read all files, and count the other state as changed.
    fn forget(&mut self);

    /// Returns whether it knows the files as of the last turn.
    fn knows_files(&self) -> bool;

    /// Looks whether processes ran since the last turn, besides init and the exempt pids inside.
    async fn read_activity(&self, is_exempt: &(dyn Fn(u32) -> bool + Sync)) -> ProcessActivity;

    /// Returns whether the files may differ from those of the last checkpoint.
    async fn may_have_new_files(&self) -> bool {
        let activity = self.read_activity(&|_| false).await;
        !matches!(activity, ProcessActivity::Rested)
    }

    /// Reads its processes besides init and the exempt pids inside, if it can do so from outside.
    async fn sample_work(&self, _is_exempt: &(dyn Fn(u32) -> bool + Sync)) -> Option<WorkSample> {
        None
    }

    /// Returns the sample of the last committed capture.
    fn take_captured_work(&mut self) -> Option<WorkSample> {
        None
    }

    /// Returns a number that changes with each new process, each end and each first change of a
    /// file, if that number costs next to nothing.
    fn count_events(&self) -> Option<u64> {
        None
    }

    /// Looks whether a read has shown a change that the last capture lacks.
    async fn judge_shown_files(&self, shown: ShownFiles<'_>) -> ShownChange {
        let may_have_run = shown.has_programs
            && shown.paths.is_none_or(|paths| !paths.is_empty())
            && !matches!(
                self.read_activity(shown.is_tool).await,
                ProcessActivity::Rested
            );
        if may_have_run {
            ShownChange::Possible
        } else {
            ShownChange::None
        }
    }

    /// Indexes the own files of a frozen instance. The next capture reads all of them.
    async fn read_files(&mut self) -> Result<TreeIndex>;
}

/// The files that one read has looked at.
pub struct ShownFiles<'a> {
    pub(crate) service: Option<&'a str>,
    /// Paths from the root, which need not exist. `None` stands for all files.
    pub(crate) paths: Option<Vec<String>>,
    /// A file with an earlier time of change is as the last capture has seen it.
    pub(crate) changed_from_ms: u64,
    pub(crate) has_programs: bool,
    pub(crate) is_tool: &'a (dyn Fn(u32) -> bool + Sync),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ShownChange {
    None,
    Possible,
    Certain,
}

pub enum ProcessActivity {
    Rested,
    MayHaveRun,
    /// None lives, and it is unknown whether some have ended.
    NoneLeft,
}

/// The host's side of a capture.
#[async_trait]
pub trait TurnControl: Sync {
    /// Applies the capture policy to the observed effects and the open jobs.
    fn decide(&self, effects: TurnEffects) -> CapturePlan;

    fn has_open_jobs(&self) -> bool;

    /// Returns whether the init of a group's service knows more than its last process images.
    fn has_unsaved_job(&self, service: &str) -> bool;

    /// Returns whether the instance is frozen, and has to stay so.
    fn is_paused(&self) -> bool;

    /// Returns whether an agent has half an answer. Its processes must not be saved then.
    fn is_answer_passing(&self) -> bool;

    /// Waits for the right to freeze and thaw the instance.
    async fn lock_freezer(&self) -> Result<Option<FreezerLock>>;

    /// Reports that the state is captured, so that answers can pass before the commit.
    fn end_capture(&self);
}

pub struct CaptureRequest<'a> {
    pub turn: &'a dyn TurnControl,
    pub upload: &'a Upload,
    pub(crate) priority: &'a Priority,
    pub previous: Option<&'a (CheckpointId, Manifest)>,
    /// `None` ignores nothing.
    pub(crate) rules: Option<&'a IgnoreRules>,
    /// No change is ignorable, and the capture has those that earlier turns have ignored.
    pub(crate) is_whole: bool,
    pub(crate) processes: ProcessDemand,
    pub(crate) untouched: UntouchedServers,
}

/// The treatment of dumped processes that ran, and that nothing has touched since their dump.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UntouchedServers {
    Dump,
    /// This turn dumps them, and later turns may keep that dump.
    DumpAndWatch,
    Keep,
}

impl CaptureRequest<'_> {
    /// Returns the rules by which changes are ignorable, or `None` if no change is.
    pub(crate) fn choose_rules(&self) -> Option<IgnoreRules> {
        (!self.is_whole).then(|| self.rules.cloned().unwrap_or_default())
    }
}

/// The state at the end of a turn, captured and uploaded but not committed.
pub struct Capture {
    /// None if no file had to be read.
    pub files: Option<FileSummary>,
    /// The process image of the new checkpoint: a new one, or that of the previous checkpoint.
    /// `None` if the checkpoint holds files only.
    pub processes: Option<ProcessImage>,
    /// Why the checkpoint has no image of the processes that live.
    pub lacks_processes: Option<String>,
    /// The process image is a new one.
    pub dumped: bool,
    /// The time of the process image, if untouched servers have run since.
    pub kept_dump_at: Option<Instant>,
    /// When the changes were known.
    pub observed_at: Instant,
    /// When the state was captured, and the sandbox ran on.
    pub captured_at: Instant,
    pub frozen_for: Duration,
    /// Why this much was captured.
    pub reasons: Vec<String>,
    /// The changes besides those of files, for users.
    pub happened: Vec<String>,
    /// State that a restore loses, such as connections to other hosts.
    pub not_covered: Vec<String>,
    /// The connections to other hosts, each as `LOCAL to REMOTE`.
    pub connections: Vec<String>,
    /// Directories whose files are only in the process image.
    pub beside_tree: Vec<String>,
}

/// The files of a capture.
pub struct FileSummary {
    pub tree: TreeId,
    pub bytes: u64,
    pub read_bytes: u64,
    /// Paths that changed since the last checkpoint. None if they are not known or too many.
    pub changes: Option<Vec<PathChange>>,
    /// Set if only ignorable files changed since the last checkpoint.
    pub ignorable: Option<IgnorableChanges>,
}
