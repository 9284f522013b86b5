//! Effects of one sandbox that were drained from the kernel and wait for its next reading. Pure.
//! `log_reader` fills them, and the registry takes them.
//!
//! The kernel's logs are shared by all sandboxes and drained for all at once. Beyond the limits the
//! details are dropped: the reading reports lost events, or that every file may have changed.

use super::records::{DirtyRecord, EVENT_EXEC, EVENT_EXIT, EVENT_FORK, EventRecord};
use crate::effects::{DirtyInode, ExecEvent, ExitEvent, FileEffects, ProcessEvent};

/// Limits of the effects that may wait for one sandbox.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PendingLimits {
    pub(crate) inodes: usize,
    pub(crate) events: usize,
}

/// Dirty inodes of one reading.
#[derive(Debug, Default)]
struct PendingFiles {
    /// Number and generation, in the order of the log, with repetitions.
    inodes: Vec<(u64, u32)>,
    /// Different inodes among them at the last count.
    distinct: usize,
    /// Why every file may have changed, if so.
    everything: Option<String>,
}

/// Effects that wait for the next reading of one sandbox.
#[derive(Debug)]
pub(crate) struct PendingEffects {
    /// The interval that ends with the next reading. Later entries belong to the reading after it.
    interval: u64,
    files: PendingFiles,
    /// Inodes of later intervals than `interval`.
    files_after: PendingFiles,
    pub(crate) born: Vec<ProcessEvent>,
    pub(crate) execs: Vec<ExecEvent>,
    pub(crate) exited: Vec<ExitEvent>,
    pub(crate) events_lost: bool,
}

impl PendingFiles {
    fn assume_everything(&mut self, reason: impl Into<String>) {
        self.inodes = Vec::new();
        self.distinct = 0;
        self.everything.get_or_insert_with(|| reason.into());
    }

    fn push(&mut self, inode: (u64, u32), limit: usize) {
        if self.everything.is_some() {
            return;
        }
        self.inodes.push(inode);
        // The log repeats little. Counting only after the list has doubled keeps this cheap.
        if self.inodes.len() > limit && self.inodes.len() > 2 * self.distinct {
            self.inodes.sort_unstable();
            self.inodes.dedup();
            self.distinct = self.inodes.len();
            if self.distinct > limit {
                self.assume_everything(format!("more than {limit} inodes were changed"));
            }
        }
    }
}

impl PendingEffects {
    /// Creates the state of a new sandbox. Its first reading reports every file, with `reason`.
    pub(crate) fn new(interval: u64, reason: &str) -> Self {
        let mut new = Self {
            interval,
            files: PendingFiles::default(),
            files_after: PendingFiles::default(),
            born: Vec::new(),
            execs: Vec::new(),
            exited: Vec::new(),
            events_lost: false,
        };
        new.assume_everything(reason);
        new
    }

    /// Has the next reading report that every file may have changed. The first reason stays.
    pub(crate) fn assume_everything(&mut self, reason: impl Into<String>) {
        self.files.assume_everything(reason);
    }

    pub(crate) fn push_dirty(&mut self, dirty: DirtyRecord, limits: PendingLimits) {
        // A program that was late logs under an earlier interval; that belongs to the next reading
        // too.
        let files = match dirty.interval <= self.interval {
            true => &mut self.files,
            false => &mut self.files_after,
        };
        files.push((dirty.ino, dirty.generation), limits.inodes);
    }

    pub(crate) fn push_event(&mut self, event: EventRecord, limits: PendingLimits) {
        if self.born.len() + self.execs.len() + self.exited.len() >= limits.events {
            self.events_lost = true;
            return;
        }
        let process = ProcessEvent {
            tid: event.tid,
            tgid: event.tgid,
            ns_tid: event.ns_tid,
            ns_tgid: event.ns_tgid,
            parent_tgid: event.parent_tgid,
            start_boottime_ns: event.start_boottime,
            comm: event.comm,
        };
        match event.kind {
            EVENT_FORK => self.born.push(process),
            EVENT_EXEC => self.execs.push(ExecEvent {
                process,
                path: event.path,
            }),
            EVENT_EXIT => self.exited.push(ExitEvent {
                process,
                status: event.exit_code,
            }),
            _ => self.events_lost = true,
        }
    }

    /// Takes the file effects of the reading of `interval`. `dev` is the device as in `stat`.
    pub(crate) fn take_files(&mut self, dev: u64, interval: u64) -> FileEffects {
        self.interval = interval + 1;
        let next = std::mem::take(&mut self.files_after);
        let files = std::mem::replace(&mut self.files, next);
        if let Some(reason) = files.everything {
            return FileEffects::Everything { reason };
        }
        let mut inodes = files.inodes;
        inodes.sort_unstable();
        inodes.dedup();
        let to_inode = |(ino, generation)| DirtyInode {
            ino,
            dev,
            generation,
        };
        let mut inodes: Vec<_> = inodes.into_iter().map(to_inode).collect();
        // `DirtyInode` has its own order.
        inodes.sort_unstable();
        FileEffects::Inodes(inodes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: PendingLimits = PendingLimits {
        inodes: 2,
        events: 2,
    };

    fn dirty(ino: u64, interval: u64) -> DirtyRecord {
        DirtyRecord {
            ino,
            slot: 1,
            generation: 3,
            interval,
        }
    }

    /// A sandbox after its first reading.
    fn after_first_reading() -> PendingEffects {
        let mut pending = PendingEffects::new(0, "just registered");
        pending.take_files(1, 0);
        pending
    }

    fn inode(ino: u64) -> DirtyInode {
        DirtyInode {
            ino,
            dev: 1,
            generation: 3,
        }
    }

    fn event(kind: u32) -> EventRecord {
        EventRecord {
            kind,
            slot: 1,
            tid: 2,
            tgid: 2,
            ns_tid: 1,
            ns_tgid: 1,
            parent_tgid: 1,
            exit_code: 256,
            start_boottime: 9,
            comm: String::new(),
            path: String::new(),
        }
    }

    #[test]
    fn first_reading_reports_everything_and_second_does_not() {
        let mut pending = PendingEffects::new(7, "just registered");
        pending.push_dirty(dirty(5, 7), LIMITS);
        assert_eq!(
            pending.take_files(1, 7),
            FileEffects::Everything {
                reason: "just registered".into()
            }
        );
        assert!(pending.take_files(1, 8).is_none());
    }

    #[test]
    fn repeated_inodes_are_reported_once_in_order() {
        let mut pending = after_first_reading();
        for ino in [9, 4, 9] {
            pending.push_dirty(dirty(ino, 1), LIMITS);
        }
        assert_eq!(
            pending.take_files(1, 1),
            FileEffects::Inodes(vec![inode(4), inode(9)])
        );
    }

    #[test]
    fn inode_of_later_interval_waits_and_inode_of_earlier_interval_does_not() {
        let mut pending = after_first_reading();
        pending.push_dirty(dirty(4, 2), LIMITS);
        pending.push_dirty(dirty(5, 1), LIMITS);
        assert_eq!(
            pending.take_files(1, 1),
            FileEffects::Inodes(vec![inode(5)])
        );
        pending.push_dirty(dirty(6, 1), LIMITS);
        pending.push_dirty(dirty(6, 2), LIMITS);
        assert_eq!(
            pending.take_files(1, 2),
            FileEffects::Inodes(vec![inode(4), inode(6)])
        );
    }

    #[test]
    fn inodes_over_the_limit_report_everything_in_their_own_reading() {
        let mut pending = after_first_reading();
        for ino in 0..4 {
            pending.push_dirty(dirty(ino, 2), LIMITS);
        }
        assert!(pending.take_files(1, 1).is_none());
        assert!(matches!(
            pending.take_files(1, 2),
            FileEffects::Everything { .. }
        ));
    }

    #[test]
    fn repetitions_do_not_count_towards_the_limit() {
        let mut pending = after_first_reading();
        for ino in 0..100 {
            pending.push_dirty(dirty(ino % 2, 1), LIMITS);
        }
        assert!(matches!(
            pending.take_files(1, 1),
            FileEffects::Inodes(inodes) if inodes.len() == 2
        ));
    }

    #[test]
    fn events_over_the_limit_are_reported_as_lost() {
        let mut pending = after_first_reading();
        pending.push_event(event(EVENT_FORK), LIMITS);
        pending.push_event(event(EVENT_EXIT), LIMITS);
        assert!(!pending.events_lost);
        pending.push_event(event(EVENT_EXEC), LIMITS);
        assert!(pending.events_lost);
        assert_eq!((pending.born.len(), pending.exited[0].status), (1, 256));
    }

    #[test]
    fn event_of_unknown_kind_is_reported_as_lost() {
        let mut pending = after_first_reading();
        pending.push_event(event(99), LIMITS);
        assert!(pending.events_lost);
    }
}
