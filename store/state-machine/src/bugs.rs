//! Deliberate bugs. The simulation arms them one at a time to prove that its checker finds them.
//!
//! Without the feature `bugs` none can be armed, and [`is_armed`] is a constant. With the feature,
//! one bug at a time is armed for the calling thread. The bugs are in this crate and in
//! `store/raft`.

/// A deliberate bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Bug {
    /// Messages and replies leave before the batch that they depend on is synced.
    AckBeforeFsync,
    /// A follower accepts an append before it has the bodies.
    AppendBeforeBodies,
    /// A commit may be based on pins from before the fence of a collection.
    NoFence,
    /// `apply` reads the clock of its node instead of the command's time.
    ApplyReadsClock,
    /// The end of a conflicting log suffix stays on disk.
    ForgetTruncation,
    /// A leader answers reads without checking that it still leads.
    StaleRead,
    /// A sweep deletes bodies that an unapplied entry needs.
    SweepNamed,
    /// A raft snapshot is installed before its bodies are stored.
    InstallBeforeBodies,
    /// A new leader of the meta group declares hosts lost without waiting for their leases.
    NoLeaseGrace,
    /// A new leader of the meta group waits only as long as hosts need to find it.
    ShortLeaseGrace,
    /// A sandbox moves from a living host without waiting until that host has stopped its copy.
    MoveWithoutLeaving,
    /// The supervisor does not look for a new host.
    NoFailover,
    /// A refounding ignores the entries that a survivor has stored but not applied.
    RefoundWithoutLog,
    /// A refounding keeps checkpoints of which chunks are missing.
    RefoundWithHoles,
    /// After its split, a shard still takes the chunks that belong to other shards.
    AcceptMovedChunks,
    /// Automatic retention acts although labels or checkpoints have changed since it decided.
    StaleRetention,
    /// A silent node is declared dead before its time.
    MendEarly,
    /// A dead node is replaced although the nodes run different releases.
    MendDuringUpgrade,
    /// A dead node is drained although too few nodes or zones are left.
    MendWithoutSuccessor,
    /// A dead node is removed before other nodes have its replicas.
    RemoveBeforeCopy,
    /// A replica that has left its group is deleted although the leader may lack a whole body.
    DeleteBeforeHandOver,
}

impl Bug {
    pub const ALL: [Bug; 21] = [
        Bug::AckBeforeFsync,
        Bug::AppendBeforeBodies,
        Bug::NoFence,
        Bug::ApplyReadsClock,
        Bug::ForgetTruncation,
        Bug::StaleRead,
        Bug::SweepNamed,
        Bug::InstallBeforeBodies,
        Bug::NoLeaseGrace,
        Bug::ShortLeaseGrace,
        Bug::MoveWithoutLeaving,
        Bug::NoFailover,
        Bug::RefoundWithoutLog,
        Bug::RefoundWithHoles,
        Bug::AcceptMovedChunks,
        Bug::StaleRetention,
        Bug::MendEarly,
        Bug::MendDuringUpgrade,
        Bug::MendWithoutSuccessor,
        Bug::RemoveBeforeCopy,
        Bug::DeleteBeforeHandOver,
    ];
}

#[cfg(feature = "bugs")]
mod armed {
    use std::cell::Cell;

    use super::Bug;

    thread_local! {
        static ARMED: Cell<Option<Bug>> = const { Cell::new(None) };
        static CLOCK_MS: Cell<u64> = const { Cell::new(0) };
    }

    /// Arms a bug for this thread, or disarms all. Returns false if this build has no bugs to arm.
    pub fn arm(bug: Option<Bug>) -> bool {
        ARMED.set(bug);
        true
    }

    /// Returns whether the bug is armed for this thread.
    pub fn is_armed(bug: Bug) -> bool {
        ARMED.get() == Some(bug)
    }

    /// Sets the clock that [`Bug::ApplyReadsClock`] reads.
    pub fn set_clock(now_ms: u64) {
        CLOCK_MS.set(now_ms);
    }

    pub(crate) fn clock_ms() -> u64 {
        CLOCK_MS.get()
    }
}

#[cfg(not(feature = "bugs"))]
mod armed {
    use super::Bug;

    /// Arms a bug for this thread, or disarms all. Returns false if this build has no bugs to arm.
    pub fn arm(bug: Option<Bug>) -> bool {
        bug.is_none()
    }

    /// Returns whether the bug is armed for this thread.
    #[inline(always)]
    pub const fn is_armed(_: Bug) -> bool {
        false
    }

    /// Sets the clock that [`Bug::ApplyReadsClock`] reads.
    #[inline(always)]
    pub const fn set_clock(_: u64) {}

    pub(crate) const fn clock_ms() -> u64 {
        0
    }
}

pub use armed::{arm, is_armed, set_clock};

/// Returns the time that `apply` may use for a command.
pub(crate) fn command_time(now_ms: u64) -> u64 {
    match is_armed(Bug::ApplyReadsClock) {
        true => armed::clock_ms(),
        false => now_ms,
    }
}
