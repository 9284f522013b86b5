//! The promises that a run can find broken.

use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Kind {
    /// Files, memory or a replayed result differ from the model.
    WrongState,
    MissingCheckpoint,
    RunsTwice,
    /// A paused or stopped sandbox runs.
    RunsUnasked,
    /// A member of a team saw or did more than it may.
    BeyondRights,
    /// A request fails without a fault, or long after the last one has ended.
    Refused,
    Hang,
    WrongHealth,
    /// A daemon ends by itself, panics, or does not start.
    Crash,
}

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Violation {
    pub(crate) kind: Kind,
    pub(crate) message: String,
}

pub(crate) type Checked<T = ()> = Result<T, Violation>;

impl Kind {
    pub(crate) fn with(self, message: impl Into<String>) -> Violation {
        Violation {
            kind: self,
            message: message.into(),
        }
    }

    pub(crate) fn unless(self, holds: bool, describe: impl FnOnce() -> String) -> Checked {
        if holds {
            Ok(())
        } else {
            Err(self.with(describe()))
        }
    }
}
