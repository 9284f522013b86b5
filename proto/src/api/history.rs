//! Turns and checkpoints, and the requests that start from a checkpoint: restore, fork and merge.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::egress::{EgressPolicy, WriteInfo, WriteMode};
use super::{Incident, Incidents, Isolation, SandboxInfo};
use crate::ids::{CheckpointId, Epoch, SandboxId, TreeId, TurnNo};
use crate::turn::{Evidence, ExitStatus, TurnStats, Verdict};

/// A committed turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TurnInfo {
    pub turn: TurnNo,
    pub key: String,
    /// The command line, for people. It is cut at 4 KiB, or at 200 bytes by a release before 0.6.
    pub command: String,
    pub started_ms: u64,
    pub ended_ms: u64,
    pub verdict: Verdict,
    pub checkpoint: CheckpointId,
    pub evidence: Evidence,
    pub stats: TurnStats,
    /// Bytes of the turn record in the store, in addition to `stats.sent_bytes`.
    pub record_bytes: u64,
    /// `None` for a turn without a command.
    pub status: Option<ExitStatus>,
    /// `checkpoint` is the state before the command, and the next turn saves its effects. As a
    /// checkpoint, `@N` with this turn's number names the state after the command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub checkpoint_follows: bool,
    /// An earlier command ran again after a restore, and its result differed from the one that its
    /// caller got. The turns up to that of the next command have this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diverged: Option<String>,
    /// Requests to the outside that were refused, replayed or left in doubt, as sentences.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub egress: Vec<String>,
    /// The incidents of this command, and those of the sandbox since the last result.
    #[serde(default, skip_serializing_if = "Incidents::is_empty")]
    #[schema(value_type = Vec<Incident>)]
    pub incidents: Incidents,
    /// An incident may have changed the result. A trainer leaves such an episode out.
    #[serde(default)]
    pub masked: bool,
    /// The incidents that mask the sandbox's state at the end of a command or a checkpoint, also
    /// those that earlier results have told. A trainer leaves the episode out unless it is empty.
    #[serde(default, skip_serializing_if = "Incidents::is_empty")]
    #[schema(value_type = Vec<Incident>)]
    pub mask: Incidents,
}

impl TurnInfo {
    /// Adds an incident that concerns only one response, and that the turn's record lacks.
    pub fn add_incident(&mut self, incident: Incident) {
        self.masked |= incident.masked;
        self.incidents.add(incident);
    }
}

/// Selects a page of turns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct TurnRange {
    /// The first turn. Default: 1.
    pub from: Option<u64>,
    /// The most turns in the response. Default: 1000; more than 10,000 count as 10,000.
    pub limit: Option<u32>,
}

/// A committed checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckpointInfo {
    pub id: CheckpointId,
    pub sandbox: SandboxId,
    pub turn: TurnNo,
    pub epoch: Epoch,
    pub parent: Option<CheckpointId>,
    pub created_ms: u64,
    pub verdict: Verdict,
    pub image: String,
    pub image_tree: TreeId,
    pub upper_tree: TreeId,
    pub upper_bytes: u64,
    pub process_tree: Option<TreeId>,
    pub process_bytes: u64,
    pub process_count: u32,
}

/// A path that differs between two checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PathChange {
    pub path: String,
    pub change: ChangeKind,
    pub bytes_before: u64,
    pub bytes_after: u64,
}

/// The kind of a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    Added,
    Removed,
    /// The content or the type of file differs.
    Modified,
    /// Only mode, owner, times or extended attributes differ.
    Metadata,
}

/// Selects two checkpoints, each by an id, a unique prefix or `@TURN`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub struct DiffQuery {
    /// An id, a unique prefix or `@TURN`.
    pub from: String,
    /// The same. Default: the present state, which is saved first if the caller may write.
    pub to: Option<String>,
}

/// The differences between two checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CheckpointDiff {
    pub from: CheckpointId,
    pub to: CheckpointId,
    pub paths: Vec<PathChange>,
    /// The list is incomplete.
    pub truncated: bool,
    pub processes_differ: bool,
    /// The request named no `to`, and the running sandbox may have changes that no checkpoint
    /// holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_newer_changes: Option<bool>,
}

/// Restores a checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct RestoreRequest {
    /// An id, a unique prefix or `@TURN`. Default: the newest.
    pub checkpoint: Option<String>,
    /// Restores even if the sandbox runs here; it is stopped first.
    pub force: bool,
    /// Takes the checkpoint's files without its processes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub files_only: bool,
    /// If the checkpoint lacks chunks, restores the files that remain. The sandbox must be dead.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub salvage: bool,
    /// First reads and checks all of the checkpoint's files and memory in the store, and fetches
    /// all files before the start. The image is not read.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub verify: bool,
    /// If set, repeating the request restores nothing again. The restore becomes a turn.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
}

fn default_verified() -> bool {
    true
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoreInfo {
    pub sandbox: SandboxInfo,
    pub checkpoint: CheckpointId,
    pub turn: TurnNo,
    /// Deprecated, and always true. Use `contents_verified`.
    #[serde(default = "default_verified")]
    #[schema(deprecated, required = true)]
    pub verified: bool,
    /// All contents of the checkpoint's files were fetched and checked before this response. It is
    /// always true with `verify`. Otherwise each chunk is checked before a program reads it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents_verified: Option<bool>,
    pub processes_restored: u32,
    /// Why processes that lived at the checkpoint are missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processes_lost: Option<String>,
    /// Present if a checkpoint that lacks chunks was salvaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salvaged: Option<Salvaged>,
    /// The writes of the ledger that left after the checkpoint. No restore undoes them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub writes_not_undone: Vec<WriteInfo>,
    /// Present if the sandbox began from a ready instance: the time for which that instance had
    /// waited. Its clocks and timers have advanced by this time, as in a pause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_for_ms: Option<u64>,
    /// The incidents of the restored state. The next command's result repeats the list.
    #[serde(default, skip_serializing_if = "Incidents::is_empty")]
    #[schema(value_type = Vec<Incident>)]
    pub incidents: Incidents,
    /// As in [`TurnInfo`].
    #[serde(default)]
    pub masked: bool,
    pub fetched_bytes: u64,
    /// The part of `duration_ms` until the checkpoint was ready to start.
    #[serde(default)]
    pub fetch_ms: u64,
    pub duration_ms: u64,
}

/// The losses of a checkpoint that lacked chunks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Salvaged {
    pub lost: Vec<LostPath>,
    /// A turn whose result was journaled, and whose effects are in no checkpoint.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_turn: Option<TurnNo>,
}

/// A file that is lost, or a directory whose list of entries is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostPath {
    /// That of a directory ends with a slash.
    pub path: String,
    /// The directory has the contents that it had after this earlier turn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_from: Option<TurnNo>,
}

/// Creates a new sandbox from a checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ForkRequest {
    pub name: String,
    /// As in [`RestoreRequest`]. Default: a checkpoint taken now if the sandbox runs here.
    pub checkpoint: Option<String>,
    /// Does not start the fork. It keeps the checkpoint, whatever becomes of its parent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    /// Takes the checkpoint's files without its processes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub files_only: bool,
    /// As in [`RestoreRequest`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub verify: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub annotation: String,
    /// The fork's limit of CPU time in thousandths of a CPU. Default: that of its parent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_millis: Option<u32>,
    /// Default: that of its parent. Another one needs `files_only`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// The fork's rules. Default: those of its parent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress: Option<EgressPolicy>,
    /// Replaces `writes` in the fork's rules.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes: Option<WriteMode>,
    /// As in [`CreateSandbox`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// As in [`CreateSandbox`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
}

/// The most forks of one [`ForkMany`].
pub const MAX_FORKS: u32 = 1000;

/// Creates many sandboxes from one checkpoint, on all hosts that take new ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct ForkMany {
    /// The forks are called `NAME-1`, `NAME-2` and so on.
    pub name: String,
    pub count: u32,
    /// The first forks take these names instead of the numbered ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// As in [`ForkRequest`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes: Option<WriteMode>,
    /// As in [`ForkRequest`].
    pub checkpoint: Option<String>,
    /// Takes the checkpoint's files without its processes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub files_only: bool,
    /// As in [`RestoreRequest`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub verify: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub annotation: String,
    pub key: String,
}

/// The result of [`ForkMany`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Forks {
    pub made: Vec<RestoreInfo>,
    pub failed: Vec<FailedFork>,
}

/// A fork that no host could make.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailedFork {
    pub name: String,
    pub reason: String,
}

/// Merges the file changes of another sandbox into this one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct MergeRequest {
    /// The sandbox that made the changes: a fork of this one, or any with a common checkpoint.
    pub from: String,
    /// Applies the changes. If false, the answer only lists them.
    pub apply: bool,
    /// The version to take where both sandboxes changed a path. Without it, nothing is applied if
    /// there is such a path.
    pub prefer: Option<MergeSide>,
    /// The idempotency key, as in [`ExecRequest`].
    pub key: String,
}

/// A side of a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MergeSide {
    /// The sandbox that receives the changes.
    Ours,
    /// The sandbox that made them.
    Theirs,
}

/// A path that both sandboxes of a merge changed, each in its own way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MergeConflict {
    pub path: String,
    pub ours: ChangeKind,
    pub theirs: ChangeKind,
}

/// The result of a merge or of its dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MergeInfo {
    /// The checkpoint with the state that both sandboxes have in common.
    pub base: CheckpointId,
    /// The checkpoint of the other sandbox, from which the changes come.
    pub theirs: CheckpointId,
    /// The changes to the receiving sandbox. A removed directory is listed without its entries.
    pub paths: Vec<PathChange>,
    pub conflicts: Vec<MergeConflict>,
    /// The lists are incomplete.
    pub truncated: bool,
    /// The turn that committed the merge. None if nothing was applied.
    pub turn: Option<TurnInfo>,
    /// One of the sandboxes may have changes that no checkpoint holds, and that the lists lack.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_newer_changes: bool,
}
