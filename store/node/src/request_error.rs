//! The error of a single request, as its client receives it.

use std::fmt::Display;

use tidepool_proto::wire::{self, Response, WireError, response};
use tidepool_proto::{ErrorKind, GroupId, NodeId, RefusalReason};
use tidepool_store_client::ClientError;
use tidepool_store_state_machine::{ReadError, Refusal};

use crate::replication::driver::DriverError;
use crate::storage::db::DbError;

#[derive(Debug)]
pub(crate) struct RequestError {
    kind: ErrorKind,
    text: String,
    reason: Option<RefusalReason>,
    /// The error came through this node's client, usually from another node.
    is_remote: bool,
    /// A retry may succeed.
    again: bool,
    /// Garbage collection may have removed uploaded chunks. The client has to pin them again.
    upload_again: bool,
    /// A collection may free the space that the request needs.
    disk_full: bool,
    /// This node does not lead the group. Names the leader to ask, if this node knows it.
    not_leader: Option<response::NotLeader>,
}

impl RequestError {
    pub(crate) fn new(kind: ErrorKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
            reason: None,
            is_remote: false,
            again: false,
            upload_again: false,
            disk_full: false,
            not_leader: None,
        }
    }

    pub(crate) fn invalid(text: impl Into<String>) -> Self {
        Self::new(ErrorKind::Invalid, text)
    }

    pub(crate) fn corruption(text: impl Into<String>) -> Self {
        Self::new(ErrorKind::Corruption, text)
    }

    /// Asks the client to retry.
    pub(crate) fn retry(text: impl Into<String>) -> Self {
        Self {
            again: true,
            ..Self::new(ErrorKind::Unavailable, text)
        }
    }

    /// Asks the client to upload its chunks again.
    pub(crate) fn upload_again(text: impl Into<String>) -> Self {
        Self {
            upload_again: true,
            ..Self::new(ErrorKind::Conflict, text)
        }
    }

    pub(crate) fn disk_full() -> Self {
        let text = "the store's disk is full; delete checkpoints or add space, then retry";
        Self {
            disk_full: true,
            ..Self::new(ErrorKind::Unavailable, text)
        }
    }

    pub(crate) fn unexpected_answer(of: impl Display) -> Self {
        Self::new(ErrorKind::Failed, format!("unexpected answer from {of}"))
    }

    pub(crate) fn because(self, reason: RefusalReason) -> Self {
        let reason = Some(reason);
        Self { reason, ..self }
    }

    /// Adds the subject in front of the text.
    pub(crate) fn about(self, subject: impl Display) -> Self {
        Self {
            text: format!("{subject}: {}", self.text),
            ..self
        }
    }

    /// Whether data of this node is damaged. Another node counts its own damage.
    pub(crate) fn is_local_corruption(&self) -> bool {
        self.kind == ErrorKind::Corruption && !self.is_remote
    }

    pub(crate) fn kind(&self) -> ErrorKind {
        self.kind
    }

    pub(crate) fn text(&self) -> &str {
        &self.text
    }

    /// Whether the request failed because this node does not lead the group.
    pub(crate) fn is_not_leader(&self) -> bool {
        self.not_leader.is_some()
    }

    /// Returns the group that another node leads.
    pub(crate) fn group_led_elsewhere(&self) -> Option<GroupId> {
        self.not_leader.as_ref().map(|reply| GroupId(reply.group))
    }

    pub(crate) fn into_response(self) -> Response {
        if let Some(not_leader) = self.not_leader {
            return response::Op::NotLeader(not_leader).into();
        }
        response::Op::Error(response::Error {
            kind: wire::kind_code(self.kind),
            text: self.text,
            again: self.again,
            upload_again: self.upload_again,
            disk_full: self.disk_full,
            reason: RefusalReason::encode(self.reason),
        })
        .into()
    }
}

impl Display for RequestError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.text)
    }
}

impl From<WireError> for RequestError {
    fn from(e: WireError) -> Self {
        Self::invalid(e.to_string())
    }
}

impl From<Refusal> for RequestError {
    fn from(e: Refusal) -> Self {
        Self {
            reason: e.reason,
            again: e.again,
            upload_again: e.upload_again,
            ..Self::new(e.kind, e.text)
        }
    }
}

impl From<ReadError> for RequestError {
    fn from(e: ReadError) -> Self {
        Self::corruption(e.0)
    }
}

impl From<tokio::task::JoinError> for RequestError {
    fn from(e: tokio::task::JoinError) -> Self {
        Self::new(
            ErrorKind::Failed,
            format!("a task of the store failed: {e}"),
        )
    }
}

impl From<DbError> for RequestError {
    fn from(e: DbError) -> Self {
        match e {
            DbError::Corruption(text) => Self::corruption(text),
            DbError::Full(_) => Self::disk_full(),
            DbError::Failed(text) => Self::new(ErrorKind::Failed, text),
        }
    }
}

impl From<ClientError> for RequestError {
    fn from(e: ClientError) -> Self {
        Self {
            reason: e.reason(),
            is_remote: true,
            again: e.kind() == ErrorKind::Unavailable,
            upload_again: e.upload_again(),
            disk_full: e.is_disk_full(),
            ..Self::new(e.kind(), e.to_string())
        }
    }
}

impl From<DriverError> for RequestError {
    fn from(e: DriverError) -> Self {
        match e {
            DriverError::Refused(refusal) => refusal.into(),
            DriverError::Again(why) => Self::retry(why),
            DriverError::NotLeader { group, leader } => Self {
                not_leader: Some(response::NotLeader {
                    group: group.0,
                    leader: NodeId::write_optional(leader),
                }),
                ..Self::retry(format!("group {group} is led by another node"))
            },
            DriverError::Full => Self::disk_full(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corruption_on_another_node_is_not_local() {
        assert!(RequestError::corruption("row 1").is_local_corruption());
        let remote = RequestError::from(ClientError::new(ErrorKind::Corruption, "row 1"));
        assert!(!remote.is_local_corruption());
        assert_eq!(
            remote.into_response(),
            RequestError::corruption("row 1").into_response()
        );
    }
}
