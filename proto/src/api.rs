//! The types of the host daemon's API: HTTP/1.1 with JSON, on a unix socket or over TLS.
//!
//! `docs/reference/api.md` lists the requests. It is generated from these types and from the
//! handlers in `scheduler/host/src/api`, so the comments here are read by users.

pub mod backup;
mod builds;
pub mod certificates;
pub mod changes;
pub mod compose;
pub mod egress;
pub mod egress_change;
pub mod events;
mod exec;
pub mod files;
pub mod groups;
pub mod health;
mod history;
mod hosts;
mod images;
mod incidents;
mod lifetimes;
pub mod logs;
pub mod overview;
mod ready;
pub mod retention;
mod sandboxes;
pub mod space;
pub mod store;
pub mod teams;
pub mod volumes;

pub use builds::*;
pub use exec::*;
pub use history::*;
pub use hosts::*;
pub use images::*;
pub use incidents::*;
pub use lifetimes::*;
pub use ready::*;
pub use sandboxes::*;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::error::{ErrorKind, ErrorReason};

/// The error of a failed request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub kind: ErrorKind,
    pub message: String,
    /// Absent only in errors of hosts that know no reasons.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<ErrorReason>,
}

impl ApiError {
    /// Makes an error whose kind says all.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            reason: Some(ErrorReason::Other),
        }
    }
}

/// A line of a long request's response.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Event<T> {
    Progress(Progress),
    Done { result: T },
    Error { error: ApiError },
}

/// The progress of a long request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Progress {
    /// The current stage, such as `reading files` or `sending chunks`.
    pub stage: String,
    /// Bytes done in this stage.
    pub done: u64,
    /// Bytes to do, if known.
    pub total: Option<u64>,
}

/// The response of a request that has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EmptyResult {}

fn is_zero(n: &u64) -> bool {
    *n == 0
}
