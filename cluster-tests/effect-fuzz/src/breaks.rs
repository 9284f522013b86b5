//! Deliberately broken inspectors, which the fuzzer must catch. `--break` selects one.
//!
//! `WOnly`, `NoJournal` and `PagesOnly` leave out real hooks, and `NoOutside` sets an option of the
//! inspector. The others change its results or the re-arming, as a plausible bug would.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use tidepool_inspector::{FileEffects, ProbeSet};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Break {
    /// The `ext4` set attaches only `writeback_mark_inode_dirty`.
    WOnly,
    /// The `ext4` set does not attach `ext4_journal_start_inode`.
    NoJournal,
    /// The `ctime` set attaches only `writeback_dirty_folio`.
    PagesOnly,
    /// The map of dirty inodes holds eight and forgets the oldest.
    Lru,
    /// Shared writable mappings are not re-armed.
    NoRearm,
    /// Only currently writable mappings are re-armed, and by a name that the file may no longer
    /// have.
    RearmByName,
    /// A second change of a file within a second is missed, as with coarse time stamps.
    NoTickGuard,
    /// Memory-backed files are ignored.
    NoTmpfs,
    /// Dirty directories are ignored.
    NoDirectories,
    /// Tasks and their kernel state are ignored.
    NoProcesses,
    /// Mounts and the kernel state of processes are ignored; only processes that ran count.
    NoSurroundings,
    /// Writes by others to the memory of a sleeping process are ignored.
    NoPokes,
    /// Writes of the host to the upper are ignored.
    NoOutside,
}

impl Break {
    /// Returns the tracepoints to leave out and their probe set, or `None` if any set will do.
    #[must_use]
    pub fn leave_out(self) -> Option<(ProbeSet, &'static [&'static str])> {
        Some(match self {
            Break::WOnly => (
                ProbeSet::Ext4,
                &["ext4_mark_inode_dirty", "ext4_journal_start_inode"],
            ),
            Break::NoJournal => (ProbeSet::Ext4, &["ext4_journal_start_inode"]),
            Break::PagesOnly => (ProbeSet::Ctime, &["ctime_ns_xchg"]),
            _ => return None,
        })
    }
}

/// The resolution of coarse time stamps. Far longer than a turn, so that the error shows reliably.
const TICK_NS: i64 = 1_000_000_000;

/// Drops dirty inodes from readings, as the chosen [`Break`] demands.
pub(crate) struct Broken {
    defect: Option<Break>,
    /// For `NoTickGuard`: by inode, a file's change time when it last stayed in a reading.
    changed: HashMap<u64, i64>,
}

impl Broken {
    pub(crate) fn new(defect: Option<Break>) -> Self {
        Self {
            defect,
            changed: HashMap::new(),
        }
    }

    pub(crate) fn drop_inodes(&mut self, files: &mut FileEffects, upper: &Path) {
        let FileEffects::Inodes(inodes) = files else {
            return;
        };
        match self.defect {
            Some(Break::Lru) => {
                let excess = inodes.len().saturating_sub(8);
                inodes.drain(..excess);
            }
            Some(Break::NoDirectories) => {
                let all = read_inodes(upper);
                inodes.retain(|i| all.get(&i.ino).is_none_or(|(dir, _)| !dir));
            }
            Some(Break::NoTickGuard) => {
                let all = read_inodes(upper);
                inodes.retain(|i| {
                    let Some((false, now)) = all.get(&i.ino) else {
                        return true;
                    };
                    match self.changed.get(&i.ino) {
                        Some(before) if before / TICK_NS == now / TICK_NS => false,
                        _ => {
                            self.changed.insert(i.ino, *now);
                            true
                        }
                    }
                });
            }
            _ => {}
        }
    }
}

/// Returns for each inode whether it is a directory, and its change time in nanoseconds.
fn read_inodes(upper: &Path) -> HashMap<u64, (bool, i64)> {
    let mut found = HashMap::new();
    let mut todo = vec![upper.to_owned()];
    while let Some(path) = todo.pop() {
        let Ok(meta) = std::fs::symlink_metadata(&path) else {
            continue;
        };
        let changed = meta.ctime() * 1_000_000_000 + meta.ctime_nsec();
        found.insert(meta.ino(), (meta.is_dir(), changed));
        if meta.is_dir()
            && let Ok(entries) = std::fs::read_dir(&path)
        {
            todo.extend(entries.flatten().map(|e| e.path()));
        }
    }
    found
}
