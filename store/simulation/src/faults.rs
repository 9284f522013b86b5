//! The faults of a seed: their kinds and how often they occur.
//!
//! `world::fault_injection` applies them.
//!
//! Each seed has its own selection, so that some seeds are full of crashes and others of
//! partitions. The fault model, with its limits: `docs/design/31-simulated-faults.md`.

use std::collections::BTreeMap;

use tidepool_proto::NodeId;

use crate::network::Link;
use crate::rng::Rng;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    Crash,
    TornWrite,
    CrashAll,
    Partition,
    OneWayPartition,
    IsolatedLeader,
    PacketLoss,
    FullDisk,
    SlowDisk,
    BitRot,
    ClockJump,
    Pause,
    LeaderTransfer,
    NodeLoss,
    /// A node is down or cut off for so long that the store may replace it.
    Absence,
    Upgrade,
}

impl Fault {
    /// The faults that any seed may select.
    const COMMON: [Fault; 14] = [
        Fault::Crash,
        Fault::TornWrite,
        Fault::CrashAll,
        Fault::Partition,
        Fault::OneWayPartition,
        Fault::IsolatedLeader,
        Fault::PacketLoss,
        Fault::FullDisk,
        Fault::SlowDisk,
        Fault::BitRot,
        Fault::ClockJump,
        Fault::Pause,
        Fault::LeaderTransfer,
        Fault::NodeLoss,
    ];

    /// Returns the name in reports. Scripts may compare reports, so these names stay.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Fault::Crash => "crash",
            Fault::TornWrite => "torn write",
            Fault::CrashAll => "crash of all",
            Fault::Partition => "partition",
            Fault::OneWayPartition => "one-way cut",
            Fault::IsolatedLeader => "leader cut off",
            Fault::PacketLoss => "loss",
            Fault::FullDisk => "full disk",
            Fault::SlowDisk => "slow disk",
            Fault::BitRot => "bit rot",
            Fault::ClockJump => "clock jump",
            Fault::Pause => "pause",
            Fault::LeaderTransfer => "leader moved",
            Fault::NodeLoss => "death",
            Fault::Absence => "long absence",
            Fault::Upgrade => "upgrade",
        }
    }
}

/// A fault that lasts for a while, with the values needed to undo it.
pub(crate) enum LastingFault {
    BlockedLinks(Vec<Link>),
    PacketLoss { percent: u64 },
    FullDisk { node: NodeId },
    SlowDisk { node: NodeId, sync_us_before: u64 },
}

/// The selected faults of a seed, and those in effect.
pub(crate) struct FaultPlan {
    pub(crate) selected: Vec<Fault>,
    /// The longest time between two faults.
    pub(crate) max_interval_ms: u64,
    last_number: u64,
    lasting: BTreeMap<u64, LastingFault>,
    /// Some clocks run much too fast or too slowly.
    pub(crate) has_clock_drift: bool,
    /// Nodes join and leave.
    pub(crate) changes_membership: bool,
    /// The end of the last long absence, in microseconds of the world's time.
    pub(crate) absence_end_us: u64,
    /// The release that each node gets at its next start.
    pub(crate) release: u32,
    pub(crate) counts: BTreeMap<&'static str, u64>,
}

impl FaultPlan {
    pub(crate) fn new(rng: &mut Rng, mends: bool) -> Self {
        let mut plan = Self {
            selected: Fault::COMMON
                .into_iter()
                .filter(|_| rng.chance(60))
                .collect(),
            max_interval_ms: [600, 2000, 5000][rng.below(3) as usize],
            last_number: 0,
            lasting: BTreeMap::new(),
            has_clock_drift: rng.chance(50),
            changes_membership: rng.chance(60),
            absence_end_us: 0,
            release: 0,
            counts: BTreeMap::new(),
        };
        if mends {
            plan.selected
                .extend([Fault::NodeLoss, Fault::Absence, Fault::Absence]);
            plan.selected
                .extend(rng.chance(50).then_some(Fault::Upgrade));
        }
        plan
    }

    /// Adds a fault in effect and returns its number.
    pub(crate) fn begin(&mut self, fault: LastingFault) -> u64 {
        self.last_number += 1;
        self.lasting.insert(self.last_number, fault);
        self.last_number
    }

    pub(crate) fn end(&mut self, number: u64) -> Option<LastingFault> {
        self.lasting.remove(&number)
    }

    pub(crate) fn numbers_in_effect(&self) -> Vec<u64> {
        self.lasting.keys().copied().collect()
    }
}
