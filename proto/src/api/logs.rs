//! The log of a sandbox: the output of its commands, and of the processes that they leave behind.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::ids::SandboxId;

/// Chooses a page of a sandbox's log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(default, deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct LogQuery {
    /// The `next` of the previous page. Default: the log from its beginning.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// Only so many of the last lines. It does not apply to a page with `after`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tail: Option<u32>,
    /// Only output from this time on, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// Only the output of the command with this key, and of the processes that it has started.
    /// `entrypoint` also stands for the key of a main command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// Only the output of the program of this service of a group. Its key is `service:NAME`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Waits for up to 5 s while there is no new output.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub wait: bool,
}

/// A part of a sandbox's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogPage {
    /// Ask for further pages by this id, since another sandbox may get the name.
    pub sandbox: SandboxId,
    /// Oldest first.
    pub entries: Vec<LogEntry>,
    /// The `after` of the next page.
    pub next: String,
    /// The sandbox was stopped or killed, so no output follows until a user restores it.
    pub is_stopped: bool,
    /// The main command of the sandbox has ended, and this page reaches the end of its output. It
    /// is false if the request asks for the output of another command.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_main_ended: bool,
    /// Sentences for people about output that the page lacks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// A piece of output. It may begin and end within a line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LogEntry {
    /// When it was printed. The output of a short command has the time of the command's end.
    pub time_ms: u64,
    /// The key of the command that has printed it, or has started the process that did.
    pub key: String,
    /// It went to the error output.
    pub is_stderr: bool,
    /// The bytes, in base64.
    pub data: String,
}
