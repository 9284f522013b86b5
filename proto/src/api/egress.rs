//! The way of a sandbox to the outside: rules, secrets, the ledger of writes, and transactions.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ids::{CheckpointId, TurnNo};

/// The rules for all traffic that leaves a sandbox. The default allows nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct EgressPolicy {
    /// Destinations: `example.com`, `*.example.com`, `*`, `192.0.2.7` or `192.0.2.0/24`, each with
    /// an optional `:PORT` or `:FIRST-LAST`.
    pub allow: Vec<String>,
    /// Also allows every destination that `deny` does not name.
    pub allow_others: bool,
    /// Addresses and ranges that `allow_others` leaves out.
    pub deny: Vec<String>,
    /// Reports forbidden destinations, and lets TCP and DNS reach them.
    pub report_only: bool,
    /// The secrets that it may use. Commands get each placeholder in a variable of that name.
    pub secrets: Vec<String>,
    /// Headers that the host sets in HTTPS requests, by destination. A value may hold
    /// `${secrets.NAME}`.
    pub headers: BTreeMap<String, BTreeMap<String, String>>,
    pub writes: WriteMode,
    /// Endpoints whose POSTs change nothing, as `HOST/PATH`. They include all paths below.
    pub reads: Vec<String>,
    /// Endpoints whose writes are safe to repeat, in the form of `reads`. They leave without an
    /// entry in the ledger. `@models` names the generating calls of well-known model APIs, and
    /// `@models=HOST` those at another host; only these also pass while writes are refused or
    /// deferred.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub repeatable: Vec<String>,
    /// Destinations whose TLS the host never opens.
    pub opaque: Vec<String>,
}

/// The treatment of requests that change something outside.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WriteMode {
    /// They leave unrecorded, and a recovery may repeat them.
    #[default]
    Allow,
    /// The ledger records them, and no recovery sends one again.
    Once,
    /// They are refused, and so are all protocols but HTTP.
    Reject,
}

/// Stores a secret, or a new version of it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct SetSecret {
    /// At most 16 KiB, without control characters.
    pub value: String,
    /// The destinations that may get the value, as in `allow` of a policy.
    pub hosts: Vec<String>,
    /// A client's own notes, at most 16 KiB.
    pub metadata: BTreeMap<String, String>,
}

/// A secret without its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SecretInfo {
    pub name: String,
    pub hosts: Vec<String>,
    /// The text that a sandbox sends in place of the value.
    pub placeholder: String,
    pub version: u64,
    pub metadata: BTreeMap<String, String>,
    pub created_ms: u64,
    pub updated_ms: u64,
}

/// An entry of a sandbox's ledger.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct WriteInfo {
    /// Its number in the ledger, from 1.
    pub number: u64,
    pub time_ms: u64,
    /// The newest turn at that time.
    pub after_turn: u64,
    /// The keys of the commands that ran at that time.
    pub commands: Vec<String>,
    /// The HTTP method, or `TCP`.
    pub method: String,
    pub host: String,
    pub port: u16,
    /// The start of the path, without the query.
    pub path: String,
    /// The operation and the subject that its query and body name, and the body's size.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub summary: String,
    pub state: WriteState,
    /// The HTTP status of its response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolution: Option<Resolution>,
    /// The running sandbox was restored to a state before this write, and has not repeated it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unseen: bool,
    /// Why it waits for a decision, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
}

impl fmt::Display for WriteInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (host, port, path) = (&self.host, self.port, &self.path);
        write!(
            f,
            "write {} ({} {host}:{port}{path:.80})",
            self.number, self.method
        )
    }
}

/// The progress of a write.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum WriteState {
    /// It may have arrived; no response is recorded.
    #[default]
    Unknown,
    /// Its response is recorded, which may be an error.
    Answered,
    /// It has not left, and never will.
    NotSent,
    /// It waits for the commit of its transaction.
    Deferred,
    /// A connection that the host cannot read. A recovery may repeat its effects.
    Opaque,
}

/// A person's decision about a write that blocks others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Resolution {
    /// It may be sent again.
    Repeat,
    /// It took effect. An equal write is not sent, and others pass.
    Done,
}

/// Decides about writes that block others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ResolveWrites {
    /// Default: all waiting, all unknown and all unseen writes.
    #[serde(default)]
    pub numbers: Vec<u64>,
    pub resolution: Resolution,
}

/// Begins a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BeginTransaction {
    pub writes: TransactionWrites,
    /// If set, repeating the request returns the transaction that it began.
    pub key: String,
}

/// The treatment of writes in a transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TransactionWrites {
    /// They leave through the ledger, unless the sandbox rejects writes.
    #[default]
    Allow,
    Reject,
    /// They get the status 202 at once, and leave at the commit.
    Defer,
}

/// A transaction of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TransactionInfo {
    pub key: String,
    /// The checkpoint that an abort returns to, and its turn.
    pub checkpoint: CheckpointId,
    pub turn: TurnNo,
    pub writes: TransactionWrites,
    pub state: TransactionState,
    /// The number that its first write has or gets.
    pub first_write: u64,
    /// Its entries of the ledger.
    pub ledger: Vec<WriteInfo>,
}

/// The progress of a transaction. New writes are refused while it commits or aborts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TransactionState {
    Open,
    Committing,
    Committed,
    Aborting,
    Aborted,
}
