//! Drains the kernel's logs for all sandboxes, and keeps the entries of each until its next
//! reading. The registry owns the one [`LogReader`].
//!
//! `docs/design/01-dirty-inodes.md` explains why no change falls between two readings.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::options::InspectorOptions;
use super::pending::{PendingEffects, PendingLimits};
use super::probes::{LoadedProbes, SkippedHooks};
use super::records::Counters;
use super::sandbox_table::CellIndex;
use crate::effects::SandboxSlot;
use crate::error::InspectorError;

/// Far longer than a program needs to write one entry.
const MAX_WAIT: Duration = Duration::from_millis(200);
const SPINS_BEFORE_YIELD: u32 = 1000;

pub(crate) struct LogReader {
    limits: PendingLimits,
    /// Inodes that one sandbox may log between two drains.
    quota: u64,
    /// Skipped hooks that were already reported to all sandboxes.
    skipped: SkippedHooks,
    /// By slot.
    logs: HashMap<u32, SandboxLog>,
}

/// The log entries of one sandbox.
struct SandboxLog {
    /// None with the `walk` probe set.
    cell: Option<CellIndex>,
    /// Entries drained so far, to compare with the kernel's counters.
    inodes_read: u64,
    events_read: u64,
    /// Entries that were given up may have come after all, so the two counts may be too high.
    has_given_up: bool,
    pending: PendingEffects,
}

impl SandboxLog {
    fn misses_inodes(&self, counters: &Counters) -> bool {
        self.inodes_read < counters.logged
    }

    fn misses_events(&self, counters: &Counters) -> bool {
        self.events_read < counters.events_delivered()
    }

    /// Treats the missing entries as read, and reports the loss at the next reading.
    fn give_up(&mut self, counters: &Counters) {
        self.has_given_up = true;
        if self.misses_inodes(counters) {
            self.inodes_read = counters.logged;
            self.pending
                .assume_everything("the log of dirty inodes could not be read to its end");
        }
        if self.misses_events(counters) {
            self.events_read = counters.events_delivered();
            self.pending.events_lost = true;
        }
    }
}

impl LogReader {
    pub(crate) fn new(options: &InspectorOptions, skipped: SkippedHooks) -> Self {
        Self {
            limits: PendingLimits {
                inodes: options.max_dirty_inodes as usize,
                events: options.max_process_events as usize,
            },
            quota: u64::from(options.max_dirty_inodes.max(1)),
            skipped,
            logs: HashMap::new(),
        }
    }

    /// Begins to keep the entries of a sandbox. `counters` must count none of them: an entry that
    /// is counted there and drained later would count twice, and hide a missing one.
    pub(crate) fn add(
        &mut self,
        slot: u32,
        cell: Option<CellIndex>,
        ended_interval: u64,
        counters: &Counters,
    ) {
        let log = SandboxLog {
            cell,
            inodes_read: counters.logged,
            events_read: counters.events_delivered(),
            has_given_up: false,
            pending: PendingEffects::new(
                ended_interval + 1,
                "this is the first reading since the sandbox was registered",
            ),
        };
        self.logs.insert(slot, log);
    }

    pub(crate) fn remove(&mut self, slot: u32) {
        self.logs.remove(&slot);
    }

    pub(crate) fn quota(&self) -> u64 {
        self.quota
    }

    /// The effects that wait for the next reading of a sandbox.
    pub(crate) fn pending(
        &mut self,
        slot: SandboxSlot,
    ) -> Result<&mut PendingEffects, InspectorError> {
        let log = self.logs.get_mut(&slot.0);
        let log = log.ok_or(InspectorError::UnknownSlot(slot))?;
        Ok(&mut log.pending)
    }

    /// Drains until all entries that `counters` counts for a sandbox are read. After `MAX_WAIT` it
    /// gives up, and the reading reports the loss.
    pub(crate) fn drain_until(
        &mut self,
        probes: &mut LoadedProbes,
        slot: u32,
        counters: &Counters,
    ) {
        let start = Instant::now();
        for round in 0u32.. {
            let Some(log) = self.logs.get(&slot) else {
                return;
            };
            let inodes = log.has_given_up || log.misses_inodes(counters);
            let events = log.has_given_up || log.misses_events(counters);
            if inodes {
                self.drain_dirty_inodes(probes);
            }
            if events {
                self.drain_events(probes);
            }
            let Some(log) = self.logs.get_mut(&slot) else {
                return;
            };
            if !log.misses_inodes(counters) && !log.misses_events(counters) {
                return;
            }
            // A program is just writing an entry. That takes some instructions without preemption,
            // and longer only if the whole machine stands still.
            if start.elapsed() > MAX_WAIT {
                log.give_up(counters);
                return;
            }
            match round {
                0..SPINS_BEFORE_YIELD => std::hint::spin_loop(),
                _ => std::thread::yield_now(),
            }
        }
    }

    /// Drains the logs of all sandboxes once.
    pub(crate) fn drain(&mut self, probes: &mut LoadedProbes) {
        self.drain_dirty_inodes(probes);
        self.drain_events(probes);
    }

    fn drain_dirty_inodes(&mut self, probes: &mut LoadedProbes) {
        // Neighbouring entries mostly belong to one sandbox.
        let mut touched: Vec<u32> = Vec::new();
        probes.drain_dirty_log(|dirty| {
            if let Some(log) = self.logs.get_mut(&dirty.slot) {
                log.inodes_read += 1;
                if touched.last() != Some(&dirty.slot) {
                    touched.push(dirty.slot);
                }
                log.pending.push_dirty(dirty, self.limits);
            }
        });
        // Renew the quota of each sandbox whose entries were drained.
        touched.sort_unstable();
        touched.dedup();
        for slot in touched {
            if let Some(log) = self.logs.get(&slot)
                && let Some(cell) = log.cell
            {
                let limit = log.inodes_read + self.quota;
                probes.sandboxes.set_log_limit(cell, limit);
            }
        }
    }

    fn drain_events(&mut self, probes: &mut LoadedProbes) {
        let mut undecodable = false;
        probes.drain_event_log(|event| match event {
            Some(event) => {
                if let Some(log) = self.logs.get_mut(&event.slot) {
                    log.events_read += 1;
                    log.pending.push_event(event, self.limits);
                }
            }
            None => undecodable = true,
        });
        if undecodable {
            for log in self.logs.values_mut() {
                log.pending.events_lost = true;
            }
        }
    }

    /// Whether the kernel skipped hooks that no sandbox was told about yet.
    pub(crate) fn has_new_skipped_hooks(
        &self,
        probes: &LoadedProbes,
    ) -> Result<bool, InspectorError> {
        Ok(probes.count_skipped_hooks()? != self.skipped)
    }

    /// Reports hooks that the kernel skipped to all sandboxes, since any of them may be affected.
    pub(crate) fn check_skipped_hooks(
        &mut self,
        probes: &LoadedProbes,
    ) -> Result<(), InspectorError> {
        let skipped = probes.count_skipped_hooks()?;
        let files = skipped.on_files != self.skipped.on_files;
        let processes = skipped.on_processes != self.skipped.on_processes;
        if !files && !processes {
            return Ok(());
        }
        self.skipped = skipped;
        tracing::warn!(files, processes, "the kernel skipped eBPF hooks");
        for log in self.logs.values_mut() {
            if files {
                log.pending.assume_everything("the kernel skipped a hook");
            }
            if processes {
                log.pending.events_lost = true;
            }
        }
        Ok(())
    }
}
