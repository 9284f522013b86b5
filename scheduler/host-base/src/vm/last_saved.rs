//! Notes the stored machine that a guest equals, or differs from only by the ranges that are marked
//! as written. With this note, the next daemon goes on with incremental snapshots.

use tidepool_proto::TreeId;
use tidepool_runtime::vm::{Note, Vm};

use crate::error::Result;

const HAS_RUN: &str = "has run since ";

pub(super) struct LastSaved<'a>(pub(super) &'a Vm);

impl LastSaved<'_> {
    fn read(&self) -> String {
        self.0.read_note(Note::SavedAs).unwrap_or_default()
    }

    pub(super) fn equals_guest(&self, machine: TreeId) -> bool {
        self.read() == machine.to_string()
    }

    pub(super) fn is_base_of_tracking(&self, machine: TreeId) -> bool {
        self.read().trim_start_matches(HAS_RUN) == machine.to_string()
    }

    pub(super) fn set(&self, machine: TreeId, has_run: bool) -> Result<()> {
        let prefix = if has_run { HAS_RUN } else { "" };
        Ok(self
            .0
            .write_note(Note::SavedAs, &format!("{prefix}{machine}"))?)
    }

    /// Has to precede each run of the guest.
    pub(super) fn note_run(&self) -> Result<()> {
        match self.read() {
            text if text.starts_with(HAS_RUN) => Ok(()),
            text if text.is_empty() => self.clear(),
            // An empty note fits on a full disk too.
            machine => (self
                .0
                .write_note(Note::SavedAs, &format!("{HAS_RUN}{machine}")))
            .or_else(|_| self.clear()),
        }
    }

    /// Has to precede each take of written ranges, which would be lost with this daemon.
    pub(super) fn clear(&self) -> Result<()> {
        Ok(self.0.write_note(Note::SavedAs, "")?)
    }
}
