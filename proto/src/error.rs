//! The kinds of error that cross a process boundary.
//!
//! A kind tells the caller how to react. The text beside it says what happened.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The kind of a failed request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorKind {
    /// The request is wrong; a retry fails again.
    Invalid,
    /// The named object does not exist.
    NotFound,
    /// The request conflicts with existing state, such as a name in use or a turn already recorded.
    Conflict,
    /// The caller's epoch is too old: another holder took over the sandbox.
    Fenced,
    /// Temporarily impossible: no leader, no room, starting or stopping. A retry may work.
    Unavailable,
    /// Stored data is damaged.
    Corruption,
    /// The caller lacks the permission.
    Denied,
    /// Any other failure.
    Failed,
}

/// The cause of a failed request, for programs. It refines the [`ErrorKind`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorReason {
    /// The sandbox runs on another host, or is on its way there. Repeat the request.
    Moved,
    /// The sandbox is about to start. Repeat the request.
    Starting,
    /// The sandbox ended during the request. A retry works, or tells that it is dead.
    Interrupted,
    /// A host cannot be reached, cannot reach its cluster, or shuts down. Ask another one.
    HostUnavailable,
    /// The sandbox was stopped or killed. It starts only when it is restored.
    Dead,
    /// The sandbox ran out of memory while the command ran. A retry may kill it again.
    OutOfMemory,
    /// Every host that fits the sandbox has failed to restore it.
    Stranded,
    /// The sandbox has to be resumed first.
    Paused,
    /// A rollback has ended or undone the command. A retry would undo that rollback.
    RolledBack,
    /// The sandbox has no user of the requested name.
    UnknownUser,
    /// The working directory of the command does not exist.
    MissingCwd,
    /// The request has no token, or one that is unknown, revoked or expired.
    Unauthenticated,
    /// The team is at a quota of sandboxes, CPUs, memory or stored bytes.
    QuotaExceeded,
    /// The team has sent too many requests. Repeat it later.
    RateLimited,
    /// No host has enough free memory for the sandbox. Repeat the request later.
    NoRoom,
    /// The volume has a writer, which must be removed or restored first.
    VolumeInUse,
    /// Another client has taken the sandbox over.
    TakenOver,
    /// The kind says all. Also stands for reasons that a later version adds.
    #[serde(other)]
    Other,
}

/// The cause of a refusal of the store, for the hosts that act on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RefusalReason {
    NameTaken = 1,
    /// The host that claims a sandbox is not active.
    HostClosed = 2,
    /// Another machine renews the lease of the host that registers.
    IdTaken = 3,
    /// The reservations of a team are in the other of their two forms.
    OtherReservations = 4,
    /// A reservation would exceed a quota.
    BeyondQuota = 5,
}

impl RefusalReason {
    /// Returns the number of a reason on the wire, which is 0 for none.
    pub fn encode(reason: Option<Self>) -> u32 {
        reason.map_or(0, |reason| reason as u32)
    }

    pub fn decode(number: u32) -> Option<Self> {
        let all = [
            Self::NameTaken,
            Self::HostClosed,
            Self::IdTaken,
            Self::OtherReservations,
            Self::BeyondQuota,
        ];
        all.into_iter().find(|reason| *reason as u32 == number)
    }
}

impl ErrorKind {
    /// Returns the exit code of `tidepool` for this kind.
    pub fn exit_code(self) -> u8 {
        match self {
            ErrorKind::Invalid => 2,
            ErrorKind::NotFound => 10,
            ErrorKind::Conflict | ErrorKind::Fenced => 11,
            ErrorKind::Unavailable => 12,
            ErrorKind::Corruption => 13,
            ErrorKind::Denied | ErrorKind::Failed => 1,
        }
    }

    /// Returns the HTTP status of the host API for this kind.
    pub fn http_status(self) -> u16 {
        match self {
            ErrorKind::Invalid => 400,
            ErrorKind::Denied => 403,
            ErrorKind::NotFound => 404,
            ErrorKind::Conflict | ErrorKind::Fenced => 409,
            ErrorKind::Unavailable => 503,
            ErrorKind::Corruption | ErrorKind::Failed => 500,
        }
    }
}
