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
mod history;
mod hosts;
mod images;
mod sandboxes;

pub use exec::*;
pub use history::*;
pub use hosts::*;
pub use images::*;
pub use sandboxes::*;

use serde::{Deserialize, Serialize};

use crate::error::ErrorKind;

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

fn is_zero(n: &u64) -> bool {
    *n == 0
}
