//! Shortcuts: faster ways that need something of the kernel or of CRIU. Each has a plain way too.
//!
//! The code of a shortcut proves it at the daemon's start. `tidepool host show` lists the results.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::userfault::Writes;

/// A faster way that a host may lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Shortcut {
    /// Images are mounted as EROFS, with equal inode numbers on all hosts.
    ErofsImages,
    /// Equal files of images lie on the host once.
    SharedContents,
    /// A sandbox starts before the files of its image have arrived.
    LazyImages,
    /// A restored sandbox starts before the contents of its own files have arrived.
    LazyFiles,
    /// CRIU is started before a dump needs it.
    WaitingCriu,
    /// The host packs `/dev` and `/dev/shm`, instead of `tar` and `gzip`.
    TmpfsArchives,
    /// A dump reads only the pages that were written since the last one. Without it, dumps and
    /// restores use only the calls of Linux 6.1.
    WriteTracking,
    /// No shortcut any more, since CRIU always restores without the OCI runtime. Options that name
    /// it still work, and change nothing.
    DirectRestore,
    /// Restored processes get their large memory when they touch it.
    LazyMemory,
    /// A capture reads only the changed ranges of a large file.
    ChangedRanges,
    /// A container is made before the next sandbox of a series needs it.
    SpareContainers,
    /// A checkpoint is restored before the next fork or rollback needs it.
    ReadyInstances,
}

const NAMES: &[(Shortcut, &str)] = &[
    (Shortcut::ErofsImages, "erofs-images"),
    (Shortcut::SharedContents, "shared-contents"),
    (Shortcut::LazyImages, "lazy-images"),
    (Shortcut::LazyFiles, "lazy-files"),
    (Shortcut::WaitingCriu, "waiting-criu"),
    (Shortcut::TmpfsArchives, "tmpfs-archives"),
    (Shortcut::WriteTracking, "write-tracking"),
    (Shortcut::DirectRestore, "direct-restore"),
    (Shortcut::LazyMemory, "lazy-memory"),
    (Shortcut::ChangedRanges, "changed-ranges"),
    (Shortcut::SpareContainers, "spare-containers"),
    (Shortcut::ReadyInstances, "ready-instances"),
];

impl fmt::Display for Shortcut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match NAMES.iter().find(|(shortcut, _)| shortcut == self) {
            Some((_, name)) => f.write_str(name),
            None => write!(f, "{self:?}"),
        }
    }
}

impl FromStr for Shortcut {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = NAMES.iter().find(|(_, name)| *name == text);
        found.map(|(shortcut, _)| *shortcut).ok_or_else(|| {
            let offered = NAMES.iter().filter(|(s, _)| *s != Shortcut::DirectRestore);
            let names: Vec<&str> = offered.map(|(_, name)| *name).collect();
            format!("no such shortcut: choose from {}", names.join(", "))
        })
    }
}

/// The shortcuts of a host, each on or with the reason why it is off. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Shortcuts(Arc<Mutex<BTreeMap<Shortcut, Result<(), String>>>>);

impl Shortcuts {
    /// Starts with these shortcuts off for good.
    pub fn without(unwanted: &[Shortcut]) -> Self {
        let off = |shortcut: &Shortcut| (*shortcut, Err("switched off by an option".to_owned()));
        let unwanted = unwanted.iter().filter(|s| **s != Shortcut::DirectRestore);
        Self(Arc::new(Mutex::new(unwanted.map(off).collect())))
    }

    /// Runs the trial of a shortcut, unless it is off already. Returns whether it is on.
    pub fn prove(&self, shortcut: Shortcut, trial: impl FnOnce() -> Result<(), String>) -> bool {
        if self.is_off(shortcut) {
            return false;
        }
        let result = trial();
        if let Err(reason) = &result {
            tracing::info!(%shortcut, reason, "a shortcut is off");
        }
        self.0.lock().insert(shortcut, result);
        self.is_on(shortcut)
    }

    /// Returns whether a shortcut has passed its trial.
    pub fn is_on(&self, shortcut: Shortcut) -> bool {
        matches!(self.0.lock().get(&shortcut), Some(Ok(())))
    }

    /// Returns whether a shortcut is off. Before its trial, only an option can be the reason.
    pub(crate) fn is_off(&self, shortcut: Shortcut) -> bool {
        matches!(self.0.lock().get(&shortcut), Some(Err(_)))
    }

    /// Returns the mode of the userfaultfds of lazy memory.
    pub(crate) fn choose_writes(&self) -> Writes {
        if self.is_on(Shortcut::WriteTracking) {
            Writes::Tracked
        } else {
            Writes::Untracked
        }
    }

    /// Lists the shortcuts that were tried or switched off, each with the reason if it is off.
    pub fn list(&self) -> Vec<(Shortcut, Result<(), String>)> {
        self.0.lock().clone().into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortcut_is_on_only_if_it_is_wanted_and_passes_its_trial() {
        let shortcuts = Shortcuts::without(&["waiting-criu".parse().unwrap()]);
        assert!(!shortcuts.prove(Shortcut::WaitingCriu, || panic!("it is not tried")));
        assert!(!shortcuts.is_on(Shortcut::TmpfsArchives));
        assert!(shortcuts.prove(Shortcut::TmpfsArchives, || Ok(())));
        assert!(!shortcuts.prove(Shortcut::WriteTracking, || Err("too old".into())));
        let last = (Shortcut::WriteTracking, Err("too old".to_owned()));
        assert_eq!(shortcuts.list().last(), Some(&last));
        let refused = "fast".parse::<Shortcut>().unwrap_err();
        assert!(refused.contains("write-tracking"), "{refused}");
    }

    #[test]
    fn name_of_a_former_shortcut_is_accepted_and_never_listed() {
        let shortcuts = Shortcuts::without(&["direct-restore".parse().unwrap()]);
        assert_eq!(shortcuts.list(), []);
        assert!(!"fast".parse::<Shortcut>().unwrap_err().contains("direct"));
    }
}
