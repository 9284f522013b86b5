//! The time by which the store ages things, and which no single clock decides.
//!
//! Each node feeds its [`ClockWatch`] with the clocks of all nodes. [`confirm_time`] decides in a
//! cluster, and [`LoneClock`] on a lone node. See `docs/design/115-agreed-time.md`.

use serde::{Deserialize, Serialize};

use crate::lone_clock::{JUMP_MS, LoneClock, Skip};

/// Clocks confirm each other if they differ by at most so much.
pub const TOLERANCE_MS: u64 = 2 * 60_000;
/// A longer time without an agreement is an outage.
pub const LONGEST_GAP_MS: u64 = 10_000;

/// The present time, as far as the clocks confirm it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AgreedTime {
    /// It is at least so late. Deletions count with this time.
    pub earliest_ms: u64,
    /// It is at most so late. Uses are stamped with this time.
    pub latest_ms: u64,
    /// The time since the last outage or jump of the clocks.
    pub steady_ms: u64,
    /// The last interruption was a jump.
    pub has_jumped: bool,
    /// The jumps of a lone node's clock, which add no age. The oldest comes first.
    pub skips: Vec<Skip>,
}

impl AgreedTime {
    /// Returns the time that is left until a stamp has the given age.
    pub fn find_wait_ms(&self, stamp_ms: u64, age_ms: u64) -> u64 {
        let skipped_ms = self.sum_skips(|skip| stamp_ms < skip.before_ms);
        let due_ms = stamp_ms.saturating_add(skipped_ms).saturating_add(age_ms);
        due_ms.saturating_sub(self.earliest_ms)
    }

    /// Returns a present time by which no stamp seems to have `age_ms`, or less, too early.
    pub fn find_now_ms(&self, age_ms: u64) -> u64 {
        let oldest_ms =
            (self.earliest_ms.saturating_sub(age_ms)).saturating_sub(self.sum_skips(|_| true));
        let skipped_ms = self.sum_skips(|skip| oldest_ms < skip.before_ms);
        self.earliest_ms.saturating_sub(skipped_ms)
    }

    fn sum_skips(&self, is_counted: impl Fn(&&Skip) -> bool) -> u64 {
        let counted = self.skips.iter().filter(is_counted);
        counted.fold(0, |sum, skip| sum.saturating_add(skip.length_ms))
    }

    /// Returns this time after the monotonic clock has run on.
    #[must_use]
    pub fn advance(&self, passed_ms: u64) -> Self {
        Self {
            earliest_ms: self.earliest_ms.saturating_add(passed_ms),
            latest_ms: self.latest_ms.saturating_add(passed_ms),
            steady_ms: self.steady_ms.saturating_add(passed_ms),
            ..self.clone()
        }
    }

    fn is_near(&self, other: &Self) -> bool {
        self.earliest_ms <= other.latest_ms.saturating_add(JUMP_MS)
            && other.earliest_ms <= self.latest_ms.saturating_add(JUMP_MS)
    }
}

/// Returns the time that a majority of `nodes` confirms. `walls_ms` has the wall clocks of the nodes
/// that have responded. If a majority of the nodes is right, the true time lies within the result.
pub fn confirm_time(walls_ms: &[u64], nodes: usize) -> Option<AgreedTime> {
    let majority = nodes / 2 + 1;
    let mut sorted = walls_ms.to_vec();
    sorted.sort_unstable();
    let agrees = |clocks: &[u64]| clocks[majority - 1] - clocks[0] <= TOLERANCE_MS;
    sorted.windows(majority).any(agrees).then(|| AgreedTime {
        earliest_ms: sorted[sorted.len() - majority],
        latest_ms: sorted[majority - 1],
        ..AgreedTime::default()
    })
}

/// The clocks of one node, as it tells them to the others.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClockReading {
    pub wall_ms: u64,
    pub agreed: Option<AgreedTime>,
}

impl ClockReading {
    #[must_use]
    pub fn advance(&self, passed_ms: u64) -> Self {
        Self {
            wall_ms: self.wall_ms.saturating_add(passed_ms),
            agreed: self.agreed.as_ref().map(|time| time.advance(passed_ms)),
        }
    }
}

/// The clocks of a cluster at one instant, as one node sees them.
#[derive(Debug, Clone, Copy)]
pub struct Clocks<'a> {
    /// The monotonic clock of this node.
    pub uptime_ms: u64,
    pub wall_ms: u64,
    /// The other nodes. `None` stands for a node that has not responded.
    pub others: &'a [Option<ClockReading>],
}

/// The knowledge of one node about the time, from the start of that node.
#[derive(Debug, Default)]
pub struct ClockWatch {
    /// The last agreement, and the uptime at which it was found.
    last: Option<(u64, AgreedTime)>,
    lone: LoneClock,
    is_disputed: bool,
}

impl ClockWatch {
    pub fn new(lone: LoneClock) -> Self {
        Self {
            lone,
            ..Self::default()
        }
    }

    /// Returns `None` unless the clocks have agreed a moment ago.
    pub fn read_time(&self, uptime_ms: u64) -> Option<AgreedTime> {
        let (at_ms, time) = self.last.as_ref()?;
        let passed_ms = uptime_ms.saturating_sub(*at_ms);
        (passed_ms <= LONGEST_GAP_MS).then(|| time.advance(passed_ms))
    }

    /// Whether a majority of the nodes has responded, and has no common time.
    pub fn is_disputed(&self) -> bool {
        self.is_disputed
    }

    /// Returns the state that must outlast a restart of the node.
    pub fn lone_clock(&self) -> &LoneClock {
        &self.lone
    }

    /// Compares the clocks, and notes outages and jumps.
    pub fn observe(&mut self, clocks: Clocks<'_>) {
        let (uptime_ms, wall_ms) = (clocks.uptime_ms, clocks.wall_ms);
        let answers = || clocks.others.iter().flatten();
        let previous = self.read_time(uptime_ms);
        let (mut time, has_jumped) = if clocks.others.is_empty() {
            let has_jumped = self.lone.observe(uptime_ms, wall_ms);
            let latest_ms = self.lone.read_ms(uptime_ms);
            let time = AgreedTime {
                earliest_ms: latest_ms.min(wall_ms),
                latest_ms,
                ..AgreedTime::default()
            };
            (time, has_jumped)
        } else {
            self.lone.stop();
            let walls = answers().map(|other| other.wall_ms).chain([wall_ms]);
            let (walls, nodes) = (Vec::from_iter(walls), clocks.others.len() + 1);
            let Some(time) = confirm_time(&walls, nodes) else {
                self.is_disputed = walls.len() > nodes / 2;
                return;
            };
            let has_jumped = previous.as_ref().is_some_and(|old| !old.is_near(&time));
            (time, has_jumped)
        };
        // A node that has restarted learns from the others that the cluster has had no outage.
        let own = previous.as_ref().filter(|_| !has_jumped);
        let others = answers().filter_map(|other| other.agreed.as_ref());
        let witnesses = others.filter(|other| other.is_near(&time)).chain(own);
        (time.steady_ms, time.has_jumped) = (witnesses.max_by_key(|known| known.steady_ms))
            .map_or((0, has_jumped), |known| (known.steady_ms, known.has_jumped));
        time.skips = self.lone.list_skips().to_vec();
        self.last = Some((uptime_ms, time));
        self.is_disputed = false;
    }
}
