//! The table of registered sandboxes: the map `SANDBOXES` in this process's memory. The registry
//! claims one cell for each sandbox.
//!
//! It is an open hash table by the inode of the pid namespace. Programs look into it without a
//! call, and this side reads counters and begins intervals without a system call.
//!
//! Invariants: a cell's `pid_ns` is written last when the cell is claimed and first when it is
//! released. Its interval never goes back. See `docs/design/01-dirty-inodes.md`.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering, fence};

use super::mapped_array::{MappedArray, SharedWithKernel};
use super::records::Counters;

/// `CELLS` of `bpf/maps.h`.
const CELLS: u32 = 16384;
/// `PROBES` of `bpf/maps.h`: a sandbox is in one of this many cells, starting at its hash.
const CELLS_PROBED: u32 = 4;
/// `SEEN` of `bpf/records.h`.
const SEEN: usize = 64;

/// Keeps the table sparse. Even below this limit, all probed cells of a sandbox can be taken.
pub(crate) const MAX_SANDBOXES: u32 = CELLS / 4;

/// `struct sandbox` of `bpf/records.h`, which says which side writes which field.
#[repr(C)]
struct Cell {
    pid_ns: AtomicU32,
    slot: AtomicU32,
    dev: AtomicU32,
    pad: AtomicU32,
    interval: AtomicU64,
    allow: AtomicU64,
    full: AtomicU64,
    no_space: AtomicU64,
    pad1: [AtomicU64; 2],
    logged: AtomicU64,
    overflow: AtomicU64,
    events: AtomicU64,
    events_lost: AtomicU64,
    calls: AtomicU64,
    last_call: AtomicU64,
    rings: AtomicU64,
    outside: AtomicU64,
    seen: [AtomicU64; SEEN],
}

const _: () = assert!(size_of::<Cell>() == 128 + 8 * SEEN);

// SAFETY: atomics only, in the layout of `struct sandbox`.
unsafe impl SharedWithKernel for Cell {}

/// The cell of a registered sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CellIndex(u32);

impl CellIndex {
    /// The map key of the cell.
    pub(super) fn to_key(self) -> u32 {
        self.0
    }
}

pub(crate) struct SandboxTable {
    cells: MappedArray<Cell>,
}

impl SandboxTable {
    pub(super) fn map(map: BorrowedFd<'_>) -> io::Result<Self> {
        let cells = MappedArray::map(map, CELLS as usize)?;
        Ok(Self { cells })
    }

    fn cell(&self, index: CellIndex) -> &Cell {
        &self.cells[index.0 as usize]
    }

    /// Claims a cell for a namespace and begins an interval in it. None if all its cells are taken.
    /// Also returns the cell's counters from before the sandbox could log anything.
    ///
    /// `log_quota` is the number of inodes that the sandbox may log before the log is drained.
    pub(crate) fn claim(
        &self,
        pid_ns: u32,
        slot: u32,
        dev: u32,
        log_quota: u64,
    ) -> Option<(CellIndex, Counters)> {
        let index = (0..CELLS_PROBED)
            .map(|i| CellIndex(pid_ns.wrapping_add(i) & (CELLS - 1)))
            .find(|index| self.cell(*index).pid_ns.load(Ordering::Acquire) == 0)?;
        let cell = self.cell(index);
        cell.slot.store(slot, Ordering::Relaxed);
        cell.dev.store(dev, Ordering::Relaxed);
        // Readings compare `rings` with 0, and the other counters with their previous values.
        cell.rings.store(0, Ordering::Relaxed);
        cell.no_space.store(0, Ordering::Relaxed);
        cell.interval.fetch_add(1, Ordering::SeqCst);
        let counters = self.read_counters(index);
        let limit = counters.logged + log_quota;
        cell.allow.store(limit, Ordering::Relaxed);
        cell.pid_ns.store(pid_ns, Ordering::SeqCst);
        Some((index, counters))
    }

    pub(crate) fn release(&self, index: CellIndex) {
        self.cell(index).pid_ns.store(0, Ordering::SeqCst);
    }

    /// Begins a new interval. Returns the one that is over, and the counters read after its end.
    pub(crate) fn begin_interval(&self, index: CellIndex) -> (u64, Counters) {
        let over = self.cell(index).interval.fetch_add(1, Ordering::SeqCst);
        fence(Ordering::SeqCst);
        (over, self.read_counters(index))
    }

    pub(crate) fn read_counters(&self, index: CellIndex) -> Counters {
        let cell = self.cell(index);
        let read = |counter: &AtomicU64| counter.load(Ordering::SeqCst);
        Counters {
            logged: read(&cell.logged),
            overflow: read(&cell.overflow),
            events: read(&cell.events),
            events_lost: read(&cell.events_lost),
            calls: read(&cell.calls),
            last_call: read(&cell.last_call),
            rings: read(&cell.rings),
            outside: read(&cell.outside),
        }
    }

    /// Returns whether a call has failed for lack of space since the last take.
    pub(crate) fn take_no_space(&self, index: CellIndex) -> bool {
        self.cell(index).no_space.swap(0, Ordering::SeqCst) != 0
    }

    /// Lets a sandbox log inodes until its `logged` counter reaches this value.
    pub(crate) fn set_log_limit(&self, index: CellIndex, logged: u64) {
        self.cell(index).allow.store(logged, Ordering::SeqCst);
    }
}
