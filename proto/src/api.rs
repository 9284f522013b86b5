//! The host daemon's API: HTTP/1.1 with JSON over a unix socket.
//!
//! | request | body | answer |
//! |---|---|---|
//! | `GET /v1/status` | | [`HostStatus`] |
//! | `GET /metrics` | | OpenMetrics text |
//! | `GET /v1/hosts` | | `[HostInfo]` |
//! | `POST /v1/hosts` | [`InviteHosts`] | [`HostInvitation`] |
//! | `POST /v1/hosts/{host}/state` | [`ChangeHost`] | `{}` |
//! | `POST /v1/hosts/{host}/evacuate` | [`EvacuateHost`] | events, then [`Evacuation`] |
//! | `GET /v1/images` | | `[ImageInfo]` |
//! | `POST /v1/images` | [`ImportImage`] | events: [`Progress`], then [`ImageInfo`] |
//! | `GET /v1/sandboxes` | | `[SandboxInfo]` |
//! | `POST /v1/sandboxes` | [`CreateSandbox`] | events, then [`SandboxInfo`] |
//! | `GET /v1/sandboxes/{sandbox}` | | [`SandboxInfo`] |
//! | `DELETE /v1/sandboxes/{sandbox}?forget=bool` | | `{}`; with `forget` its checkpoints go too |
//! | `POST /v1/sandboxes/{sandbox}/pause`, `/resume` | | [`SandboxInfo`] |
//! | `POST /v1/sandboxes/{sandbox}/stop` | | `{}`; the sandbox ends after a checkpoint |
//! | `GET /v1/sandboxes/{sandbox}/usage` | | [`SandboxUsage`] |
//! | `GET /v1/annotations` | | `[Annotation]` of all sandboxes that have one |
//! | `GET /v1/sandboxes/{sandbox}/annotation` | | [`Annotation`] |
//! | `POST /v1/sandboxes/{sandbox}/annotation` | [`Annotation`] | `{}` |
//! | `/v1/sandboxes/{sandbox}/files...` | see [`files`] | |
//! | `GET /v1/sandboxes/{sandbox}/ports/{port}` with `Upgrade: tcp` | | 101, then a TCP stream |
//! | `POST /v1/sandboxes/{sandbox}/exec` | [`ExecRequest`] | lines of [`ExecEvent`] |
//! | `GET /v1/sandboxes/{sandbox}/execs` | | `[ExecInfo]`: the commands under way |
//! | `GET /v1/sandboxes/{sandbox}/jobs` | | `[JobInfo]`: the running ones in detail |
//! | `POST /v1/sandboxes/{sandbox}/execs/{key}/input` | [`SendInput`] | `{}` |
//! | `POST /v1/sandboxes/{sandbox}/execs/{key}/stdin` | a stream; its end closes stdin | `{}` |
//! | `POST /v1/sandboxes/{sandbox}/execs/{key}/resize` | [`Resize`] | `{}` |
//! | `POST /v1/sandboxes/{sandbox}/execs/{key}/signal` | [`SendSignal`] | `{}` |
//! | `GET /v1/sandboxes/{sandbox}/turns?from=N&limit=N` | | `[TurnInfo]` |
//! | `GET /v1/sandboxes/{sandbox}/checkpoints` | | `[CheckpointInfo]` |
//! | `POST /v1/sandboxes/{sandbox}/checkpoints` | | events, then [`TurnInfo`] |
//! | `GET /v1/sandboxes/{sandbox}/checkpoints/{checkpoint}` | | [`CheckpointInfo`] |
//! | `GET /v1/sandboxes/{sandbox}/diff?from=C[&to=C]` | | [`CheckpointDiff`] up to `to` or newest |
//! | `POST /v1/sandboxes/{sandbox}/restore` | [`RestoreRequest`] | events, then [`RestoreInfo`] |
//! | `POST /v1/sandboxes/{sandbox}/rollback` | [`RestoreRequest`] | events, then [`RestoreInfo`] |
//! | `POST /v1/sandboxes/{sandbox}/move` | [`MoveSandbox`] | [`SandboxInfo`], once it runs there |
//! | `POST /v1/sandboxes/{sandbox}/fork` | [`ForkRequest`] | events, then [`RestoreInfo`] |
//! | `POST /v1/sandboxes/{sandbox}/forks` | [`ForkMany`] | events, then [`Forks`] |
//! | `POST /v1/sandboxes/{sandbox}/merge` | [`MergeRequest`] | events, then [`MergeInfo`] |
//! | any `/v1/sandboxes/{sandbox}/model/{service}/...` | for the model | of the model |
//!
//! `{sandbox}` is a name, an id or a unique prefix of an id (at least 4 digits); `{checkpoint}` an
//! id, a unique prefix, or a turn as `@N`. "Events" are lines of JSON ([`Event`]): any number of
//! `progress`, then one `done` or `error`. A failure before the first line has the HTTP status of
//! its [`ErrorKind`] and a body of [`ApiError`].

mod exec;
pub mod files;

pub use exec::*;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::error::ErrorKind;
use crate::ids::{CheckpointId, DomainId, Epoch, SandboxId, TreeId, TurnNo};
use crate::turn::{Evidence, ExitStatus, TurnStats, Verdict};

/// The error of a failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub kind: ErrorKind,
    pub message: String,
}

/// A line of a long request's response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Event<T> {
    Progress(Progress),
    Done { result: T },
    Error { error: ApiError },
}

/// The progress of a long request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The current stage, such as `reading files` or `sending chunks`.
    pub stage: String,
    /// Bytes done in this stage.
    pub done: u64,
    /// Bytes to do, if known.
    pub total: Option<u64>,
}

/// The state of the daemon and its host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostStatus {
    pub version: String,
    pub host: String,
    pub uptime_s: u64,
    pub state_dir: String,
    /// The inspector's probe set: `ctime`, `ext4`, `trampoline`, `syscalls` or `walk`.
    pub probe_set: String,
    /// Reasons why better probe sets are not in use, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub probe_fallbacks: Vec<String>,
    pub runc: Option<String>,
    pub criu: Option<String>,
    pub kernel: String,
    /// Features that do not work on this host, one sentence each.
    pub warnings: Vec<String>,
    pub store: StoreStatus,
    pub sandboxes_running: u64,
    pub sandboxes_total: u64,
}

/// A host of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostInfo {
    pub id: String,
    pub name: String,
    /// The address of its API for other hosts.
    pub addr: String,
    /// `active`, `draining`, `lost` or `removed`.
    pub state: String,
    pub kernel: String,
    pub memory_bytes: u64,
    /// The number of sandboxes that run there.
    pub sandboxes: u64,
    /// This host answered the request.
    pub is_this: bool,
}

/// Asks for a token with which hosts join the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InviteHosts {
    /// The lifetime of the token.
    pub minutes: u64,
    /// How many hosts may use the token.
    pub uses: u32,
}

/// A token for `tidepool-host --join`. Whoever has it can read everything in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostInvitation {
    pub token: String,
}

/// Changes the state of a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeHost {
    /// `active`, `draining` or `removed`.
    pub state: String,
}

/// Moves all sandboxes of a host to others, because its machine will be taken away.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvacuateHost {
    /// The time from now until the machine is taken away.
    pub deadline_ms: u64,
}

/// The result of an evacuation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evacuation {
    /// The number of sandboxes that left the host.
    pub moved: u64,
    /// The names of the sandboxes still on the host. If its machine stops now, other hosts restore
    /// them from their last checkpoint.
    pub remaining: Vec<String>,
}

/// Moves a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveSandbox {
    /// The name of the new host, or the start of its id.
    pub host: String,
}

/// The state of the daemon's store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreStatus {
    /// `embedded`, or the addresses of the nodes.
    pub endpoint: String,
    pub chunks: u64,
    /// The size of these chunks on the node that answers.
    pub chunk_bytes: u64,
    /// The size of the images, files and memory of all running sandboxes if they shared nothing.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub logical_bytes: u64,
    pub ready: bool,
    /// The lowest number of living voters in any raft group of the store. `None` outside a cluster,
    /// or if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copies: Option<u64>,
}

/// Imports an image from this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImportImage {
    pub name: String,
    /// An absolute path: a directory, a tar (plain, gzip or zstd) or an OCI layout (directory or
    /// tar).
    pub source: String,
    /// Detected if absent.
    pub kind: Option<ImageKind>,
}

/// The kind of an image's source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageKind {
    Directory,
    Tar,
    OciLayout,
}

/// An imported image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageInfo {
    pub name: String,
    pub tree: TreeId,
    pub domain: DomainId,
    /// Logical bytes of its files.
    pub bytes: u64,
    pub files: u64,
    /// Bytes sent to the store: 0 if it had everything.
    pub sent_bytes: u64,
    pub created_ms: u64,
    /// Defaults from an OCI configuration.
    #[serde(default)]
    pub env: Vec<String>,
    #[serde(default)]
    pub cwd: String,
}

/// Creates and starts a sandbox.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CreateSandbox {
    pub name: String,
    pub image: String,
    /// `KEY=VALUE`, for every exec.
    pub env: Vec<String>,
    /// The working directory of execs. Default: the image's, or `/`.
    pub cwd: Option<String>,
    /// `uid[:gid]` or a name in the image.
    pub user: Option<String>,
    /// Limits. Default: those of the daemon.
    pub memory_bytes: Option<u64>,
    pub pids: Option<u32>,
    pub disk_bytes: Option<u64>,
    /// Gives the sandbox access to public addresses through NAT.
    pub network: bool,
    /// With `network`: also to the private networks that the host reaches.
    pub private_networks: bool,
    /// Host directories to mount. No checkpoint covers them.
    pub mounts: Vec<MountSpec>,
    /// Lines of gitignore syntax, from the sandbox's root. Changes of matching paths alone need no
    /// checkpoint.
    pub ignore: Vec<String>,
    /// The profile of its agent. With one, the sandbox has a model proxy.
    pub agent: Option<String>,
    /// URLs of model services by their name, instead of the public ones or beside them.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub model_urls: BTreeMap<String, String>,
    /// If no host can restore the newest checkpoint after a failure, restore an older one. The
    /// turns after it are lost.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_older: bool,
    /// The text of its [`Annotation`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub annotation: String,
    /// If set, repeating the request makes no second sandbox: it answers with the first.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
}

/// A text that a client keeps with a sandbox. Rollbacks leave it, and forks do not inherit it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Annotation {
    /// The sandbox's name.
    pub sandbox: String,
    /// At most 128 KiB.
    pub text: String,
    /// A write must carry the version that it replaces. Any other version is a conflict.
    pub version: u64,
}

/// The resources that a running sandbox uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxUsage {
    /// Processor time since its last start or restore.
    pub cpu_us: u64,
    /// Includes `cache_bytes`.
    pub memory_bytes: u64,
    pub cache_bytes: u64,
    pub disk_bytes: u64,
}

/// A host directory mounted into a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountSpec {
    pub source: String,
    pub target: String,
    #[serde(default)]
    pub read_only: bool,
}

/// The state of a sandbox on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SandboxState {
    Running,
    Paused,
    /// Not running here. It can be restored from its last checkpoint.
    Dead,
    /// The sandbox is being created or restored.
    Starting,
}

impl SandboxState {
    /// Returns the state of a sandbox that runs here and may be paused.
    pub fn of_running(paused: bool) -> Self {
        if paused { Self::Paused } else { Self::Running }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxInfo {
    pub id: SandboxId,
    pub name: String,
    pub image: String,
    pub domain: DomainId,
    pub state: SandboxState,
    /// The host of the cluster that runs it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    pub epoch: Epoch,
    /// The last committed turn.
    pub turn: TurnNo,
    /// The checkpoint with the state at that turn's end.
    pub checkpoint: Option<CheckpointId>,
    /// The size of that state without the image: new and changed files, and memory.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub checkpoint_bytes: u64,
    pub created_ms: u64,
    /// The error of the last capture, if it failed. The sandbox runs on, but its newest state is
    /// not safe yet.
    pub capture_error: Option<String>,
    /// State that no checkpoint covers, such as `host directory /data at /mnt`.
    pub not_covered: Vec<String>,
    /// Lines of gitignore syntax: the daemon's rules, the agent's and the sandbox's own. Changes of
    /// matching paths alone need no checkpoint.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ignore: Vec<String>,
    /// The profile of its agent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// The last time that the sandbox died by itself, since the daemon started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_death: Option<SandboxDeath>,
    /// Why no host runs the sandbox, although it should be running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stranded: Option<String>,
    /// How the sandbox came to its present host, if the store assigned it there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub arrival: Option<Arrival>,
    /// Processes that the kernel killed for lack of memory while the sandbox lived on.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub oom_kills: u64,
    #[serde(default)]
    pub limits: SandboxLimits,
    #[serde(default, skip_serializing_if = "Activity::is_empty")]
    pub activity: Activity,
}

/// The turns of a sandbox on its present host, since the daemon started.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activity {
    /// The number of boundaries with each verdict.
    pub verdicts: BTreeMap<Verdict, u64>,
    pub sent_bytes: u64,
    /// How long the last results and answers were held back, oldest first.
    pub exposed_us: Vec<u64>,
    /// Answers that came from the journal.
    pub replayed_answers: u64,
    /// Answers that an agent got although their checkpoint or journal entry was late or had failed.
    pub unprotected_answers: u64,
}

impl Activity {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

fn is_zero(n: &u64) -> bool {
    *n == 0
}

/// A restore on another host. Its times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arrival {
    /// Why the sandbox did not stay, such as `host a is lost`.
    pub reason: String,
    /// The last turn that the restored sandbox has. Later commands ran anew, or not at all.
    pub turn: TurnNo,
    /// Why committed turns after `turn` are lost, if the newest checkpoint could not be restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub went_back: Option<String>,
    /// When the store chose the new host.
    pub assigned_ms: u64,
    /// When the new host began the restore.
    pub began_ms: u64,
    /// When the new host had fetched the files and process images.
    pub fetched_ms: u64,
    pub restored_ms: u64,
    pub fetched_bytes: u64,
}

/// An end of a sandbox that no user asked for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxDeath {
    pub reason: DeathReason,
    /// When the daemon noticed it.
    pub at_ms: u64,
    /// Why a sandbox that ran out of memory was not restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_restored: Option<String>,
}

/// The reason of a sandbox's death.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeathReason {
    /// The kernel killed it for lack of memory. The daemon restores the newest checkpoint.
    OutOfMemory,
    /// Somebody killed it. It stays dead until it is restored.
    Killed,
}

/// The limits of a sandbox. A sandbox of an older version may have no limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxLimits {
    pub memory_bytes: Option<u64>,
    /// Processes and threads.
    pub pids: Option<u32>,
    /// The space for the sandbox's own files, without its image.
    pub disk_bytes: Option<u64>,
}

/// A committed turn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TurnInfo {
    pub turn: TurnNo,
    pub key: String,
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
}

/// A committed checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathChange {
    pub path: String,
    pub change: ChangeKind,
    pub bytes_before: u64,
    pub bytes_after: u64,
}

/// The kind of a difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    Added,
    Removed,
    /// The content or the type of file differs.
    Modified,
    /// Only mode, owner, times or extended attributes differ.
    Metadata,
}

/// The differences between two checkpoints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointDiff {
    pub from: CheckpointId,
    pub to: CheckpointId,
    pub paths: Vec<PathChange>,
    /// The list is incomplete.
    pub truncated: bool,
    pub processes_differ: bool,
}

/// Restores a checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RestoreRequest {
    /// An id, a unique prefix or `@TURN`. Default: the newest.
    pub checkpoint: Option<String>,
    /// Restores even if the sandbox runs here; it is stopped first.
    pub force: bool,
    /// If set, repeating the request restores nothing again. The restore becomes a turn.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
}

/// Creates a new sandbox from a checkpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForkRequest {
    pub name: String,
    /// As in [`RestoreRequest`]. Default: a checkpoint taken now if the sandbox runs here.
    pub checkpoint: Option<String>,
    /// Does not start the fork. It keeps the checkpoint, whatever becomes of its parent.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub stopped: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub annotation: String,
    /// As in [`CreateSandbox`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub key: String,
}

/// The most forks of one [`ForkMany`].
pub const MAX_FORKS: u32 = 1000;

/// Creates many sandboxes from one checkpoint, on all hosts that take new ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ForkMany {
    /// The forks are called `NAME-1`, `NAME-2` and so on.
    pub name: String,
    pub count: u32,
    /// The first forks take these names instead of the numbered ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// As in [`ForkRequest`].
    pub checkpoint: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub annotation: String,
    pub key: String,
}

/// The result of [`ForkMany`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forks {
    pub made: Vec<RestoreInfo>,
    pub failed: Vec<FailedFork>,
}

/// A fork that no host could make.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedFork {
    pub name: String,
    pub reason: String,
}

/// Merges the file changes of another sandbox into this one.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MergeSide {
    /// The sandbox that receives the changes.
    Ours,
    /// The sandbox that made them.
    Theirs,
}

/// A path that both sandboxes of a merge changed, each in its own way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeConflict {
    pub path: String,
    pub ours: ChangeKind,
    pub theirs: ChangeKind,
}

/// The result of a merge or of its dry run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
}

/// The result of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreInfo {
    pub sandbox: SandboxInfo,
    pub checkpoint: CheckpointId,
    pub turn: TurnNo,
    /// The restored files were read again and equal the checkpoint's tree.
    pub verified: bool,
    pub processes_restored: u32,
    pub fetched_bytes: u64,
    /// The part of `duration_ms` until everything was fetched and verified.
    #[serde(default)]
    pub fetch_ms: u64,
    pub duration_ms: u64,
}
