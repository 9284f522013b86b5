//! Command handlers. Each one checks a command against the state and returns its reply and writes.
//!
//! Only `apply` calls them. Their parameter `c` is the command. This file has their shared helpers.

use tidepool_proto::wire::{MAX_RECORD_NAME, array};
use tidepool_proto::{CheckpointId, ErrorKind, SandboxId, SessionId};

use crate::kv::Write;
use crate::refusal::Refusal;
use crate::reply::Reply;

pub(crate) mod assignments;
pub mod certificates;
pub(crate) mod checkpoints;
pub(crate) mod chunks;
pub(crate) mod dead_nodes;
pub mod events;
pub(crate) mod expiry;
pub mod gc;
pub(crate) mod hosts;
pub(crate) mod images;
pub(crate) mod imports;
pub(crate) mod names;
pub(crate) mod nodes;
pub(crate) mod reservations;
pub(crate) mod retention_rules;
pub(crate) mod rows;
pub(crate) mod sandboxes;
pub(crate) mod splits;
pub(crate) mod stamps;

/// The reply and the writes of an accepted command.
pub(crate) struct Accepted {
    pub(crate) reply: Reply,
    pub(crate) writes: Vec<Write>,
}

pub(crate) type HandlerResult = Result<Accepted, Refusal>;

fn accept(reply: Reply, writes: Vec<Write>) -> HandlerResult {
    Ok(Accepted { reply, writes })
}

/// Accepts a command that has nothing to change, for example because it was applied before.
fn accept_unchanged(reply: Reply) -> HandlerResult {
    accept(reply, Vec::new())
}

fn refuse<T>(kind: ErrorKind, text: impl Into<String>) -> Result<T, Refusal> {
    Err(Refusal::new(kind, text))
}

fn parse_sandbox_id(bytes: &[u8]) -> Result<SandboxId, Refusal> {
    Ok(SandboxId(array(bytes, "a sandbox id must have 16 bytes")?))
}

fn parse_session_id(bytes: &[u8]) -> Result<SessionId, Refusal> {
    Ok(SessionId(array(bytes, "a session id must have 16 bytes")?))
}

fn parse_checkpoint_id(bytes: &[u8]) -> Result<CheckpointId, Refusal> {
    Ok(CheckpointId(array(
        bytes,
        "a checkpoint id must have 32 bytes",
    )?))
}

/// Checks the name of a sandbox, an image or a host; `of` says which.
fn check_name(name: &str, of: &str) -> Result<(), Refusal> {
    if name.is_empty() || name.len() > MAX_RECORD_NAME || name.chars().any(char::is_control) {
        return refuse(
            ErrorKind::Invalid,
            format!(
                "invalid name for {of}: {name:.80?}; use 1 to {MAX_RECORD_NAME} bytes without \
                 control characters"
            ),
        );
    }
    Ok(())
}

fn check_len(len: usize, max: usize, of: &str) -> Result<(), Refusal> {
    if len > max {
        return refuse(
            ErrorKind::Invalid,
            format!("{of} has {len} bytes; the limit is {max}"),
        );
    }
    Ok(())
}
