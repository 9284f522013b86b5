//! The rules by which sandboxes fit the memory of a host. The store chooses hosts by them, and each
//! host admits and evicts sandboxes by them. See `docs/design/87-placement.md`.

use std::cmp::Reverse;

use crate::SandboxId;
pub use crate::messages::{Demand, HostLoad, PlaceSandboxes, Placement, Placements};

/// The memory that a sandbox counts for until it has started.
pub const START_BYTES: u64 = 8 << 20;
/// The most demands of one request.
pub const MAX_DEMANDS: usize = 1024;
/// The most tickets of one report.
pub const MAX_TICKETS: usize = 1024;

/// New sandboxes may fill a host up to this percentage of its memory.
const NEW_PERCENT: u64 = 90;
/// The same for sandboxes that exist. Evictions empty a host down to it.
const FULL_PERCENT: u64 = 95;
/// Up to this percentage, a host takes any sandbox that is no larger than its memory.
const EMPTY_PERCENT: u64 = 10;

fn take_percent(bytes: u64, percent: u64) -> u64 {
    bytes / 100 * percent
}

/// Derives the ticket of a sandbox from its id, or from its name if it has no id yet.
pub fn derive_ticket(id_or_name: &[u8]) -> u64 {
    let hash = blake3::hash(id_or_name);
    u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}

impl Demand {
    /// Returns whether the sandbox fits a host whose sandboxes use this much of their total.
    pub fn fits_memory(&self, used_bytes: u64, total_bytes: u64) -> bool {
        let percent = if self.is_new {
            NEW_PERCENT
        } else {
            FULL_PERCENT
        };
        let is_empty = used_bytes <= take_percent(total_bytes, EMPTY_PERCENT);
        used_bytes.saturating_add(self.memory_bytes) <= take_percent(total_bytes, percent)
            || (is_empty && self.memory_bytes <= total_bytes)
    }
}

/// A running sandbox that its host could give up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resident {
    pub id: SandboxId,
    pub memory_bytes: u64,
    pub cost: MoveCost,
}

/// The harm of moving a sandbox, the least first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MoveCost {
    Idle,
    /// A command or an agent works in it.
    Busy,
    /// It has moved within the last minutes.
    Moved,
    /// It has host directories, or a command whose input cannot be sent twice.
    Bound,
}

/// Chooses the sandboxes that leave a host whose memory is overfull. Chooses none if all of them
/// together could not end the shortage.
pub fn choose_evictions(
    residents: &[Resident],
    used_bytes: u64,
    total_bytes: u64,
) -> Vec<Resident> {
    // A larger sandbox would never be admitted again.
    let fits = |resident: &&Resident| (1..=total_bytes).contains(&resident.memory_bytes);
    let mut left: Vec<Resident> = residents.iter().filter(fits).copied().collect();
    if left.iter().map(|r| r.memory_bytes).sum::<u64>() < used_bytes.saturating_sub(total_bytes) {
        return Vec::new();
    }
    let mut excess = used_bytes.saturating_sub(take_percent(total_bytes, FULL_PERCENT));
    let mut chosen = Vec::new();
    while let Some(largest) = left.iter().map(|r| r.memory_bytes).max()
        && excess > 0
    {
        // Many tiny sandboxes would have to move in place of a single large one.
        let worthwhile = excess.min(largest) / 4;
        // The smallest one that is enough, or else the largest one.
        let rank = |r: &Resident| {
            let (covered, beyond) = (r.memory_bytes.min(excess), r.memory_bytes.max(excess));
            (
                r.memory_bytes < worthwhile,
                r.cost,
                Reverse(covered),
                beyond,
            )
        };
        let best = (0..left.len()).min_by_key(|index| rank(&left[*index]));
        let resident = left.swap_remove(best.expect("there is a largest one"));
        excess = excess.saturating_sub(resident.memory_bytes);
        chosen.push(resident);
    }
    chosen
}

/// The fewest starts that a host runs at a time. Much of a start is waiting.
const MIN_START_SLOTS: u32 = 4;
const MAX_START_SLOTS: u32 = 128;

/// Returns the forks or restores that a host with so many CPUs runs at a time. A start keeps about
/// one CPU busy, and a quarter of the CPUs stays with the running sandboxes.
pub fn choose_start_slots(cpus: u32) -> u32 {
    (cpus - cpus / 4).clamp(MIN_START_SLOTS, MAX_START_SLOTS)
}

impl HostLoad {
    /// Returns the starts that its host runs at a time, within the bounds of a valid report.
    pub fn count_start_slots(&self) -> u32 {
        self.start_slots.clamp(MIN_START_SLOTS, MAX_START_SLOTS)
    }
}
