//! The key of an instance's fingerprints, and the pages that its restore has written itself.
//! `lazy` fills this in, and the first dump compares with it.

use super::comparison::{PrintedRun, describe_packs};
use super::layout::{ListedPages, StoredRun};
use crate::fingerprints::{Fingerprint, FingerprintKey, PackPrints};

pub(crate) struct SandboxPrints {
    pub(super) key: FingerprintKey,
    /// A page server with this key takes fingerprints of the pages that it places.
    pub(super) has_server: bool,
    pub(super) written: WrittenPages,
}

/// Stored pages that processes have got. Nothing tells whether they still have them.
#[derive(Default)]
pub(super) struct WrittenPages {
    runs: ListedPages,
    prints: PackPrints,
}

impl SandboxPrints {
    pub(super) fn draw_key() -> Self {
        Self {
            key: FingerprintKey::draw(),
            has_server: false,
            written: WrittenPages::default(),
        }
    }
}

impl WrittenPages {
    /// `pid` is that inside the sandbox.
    pub(super) fn note(&mut self, pid: i32, run: StoredRun, prints: &[Fingerprint]) {
        self.runs.entry(pid).or_default().push(run);
        self.prints.note(run.pack, run.offset, prints);
    }

    /// Takes the pages of one process.
    pub(super) fn take(&mut self, pid: i32) -> Vec<PrintedRun> {
        let mut runs = self.runs.remove(&pid).unwrap_or_default();
        runs.sort_unstable_by_key(|run| run.address);
        describe_packs(&runs, &self.prints)
    }
}
