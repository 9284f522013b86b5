//! The commands of the raft log, defined in `command.proto`. Some contain the message of a client
//! request.

pub use messages::Command;
use tidepool_proto::ErrorKind;

use crate::domain_scope::DomainScope;
use crate::refusal::Refusal;

#[allow(unreachable_pub)]
mod messages {
    include!(concat!(env!("OUT_DIR"), "/tidepool.command.rs"));
}

impl Command {
    pub fn new(now_ms: u64, op: op::Op) -> Self {
        Self {
            now_ms,
            domain: String::new(),
            op: Some(op),
        }
    }

    /// Limits the command to the domains of the request that it carries out.
    pub fn within(self, scope: &DomainScope) -> Self {
        let domain = match scope {
            DomainScope::All => String::new(),
            DomainScope::Only(domain) => domain.to_string(),
        };
        Self { domain, ..self }
    }

    /// Returns whether the command writes down a time from which a retention rule counts.
    pub fn writes_age(&self) -> bool {
        use op::Op::*;
        match &self.op {
            Some(MarkTurn(_) | MarkRound(_) | MarkStopped(_) | MarkAsleep(_) | MarkUse(_)) => true,
            Some(SetRetentionRules(_) | MarkRules(_)) => true,
            Some(MarkImage(mark)) => !mark.forget,
            _ => false,
        }
    }

    /// Gives such a command the agreed time, or `None` while the clocks do not agree.
    pub fn stamp(self, agreed_ms: Option<u64>) -> Self {
        let inner = Self {
            op: self.op,
            ..Self::default()
        };
        let stamped = op::Stamped {
            agreed_ms,
            command: Some(Box::new(inner)),
        };
        Self {
            op: Some(op::Op::Stamped(Box::new(stamped))),
            ..self
        }
    }

    /// Returns the domains that the command may touch.
    pub(crate) fn scope(&self) -> Result<DomainScope, Refusal> {
        if self.domain.is_empty() {
            return Ok(DomainScope::All);
        }
        let domain = self.domain.parse().map(DomainScope::Only);
        domain.map_err(|e| Refusal::new(ErrorKind::Invalid, e.to_string()))
    }
}

impl From<op::Op> for Command {
    /// Builds a command without a time. The leader sets it.
    fn from(op: op::Op) -> Self {
        Self::new(0, op)
    }
}

/// The operations of a [`Command`].
pub mod op {
    pub use super::messages::command::*;

    /// A bit of [`AddChunks::kinds`]: the body comes with this entry. Otherwise the chunk must
    /// exist when the entry is applied.
    pub const BROUGHT: u8 = 1;
    /// A bit of [`AddChunks::kinds`]: the body links to other chunks.
    pub const LINKED: u8 = 2;
}
