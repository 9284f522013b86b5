//! [`UnreachableNodes`]: the nodes that failed to answer lately, kept by `known_nodes`.
//!
//! They are asked last and given little time. A leader among them still gets a request now and then
//! (a *probe*), because a restarted node may lead again soon.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

/// A failed node is avoided for this long.
const AVOID_FOR: Duration = Duration::from_secs(5);
/// A failed leader is probed after this time.
const PROBE_AFTER: Duration = Duration::from_millis(400);

#[derive(Clone, Copy)]
struct Outage {
    first_failure: Instant,
    last_failure: Instant,
}

impl Outage {
    fn is_over(&self, now: Instant) -> bool {
        now - self.last_failure >= AVOID_FOR
    }
}

/// Addresses with a recent failure.
#[derive(Default)]
pub(crate) struct UnreachableNodes(Mutex<HashMap<SocketAddr, Outage>>);

impl UnreachableNodes {
    fn lock(&self) -> MutexGuard<'_, HashMap<SocketAddr, Outage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Notes a failure.
    pub(crate) fn insert(&self, addr: SocketAddr, now: Instant) {
        let mut nodes = self.lock();
        let outage = nodes.entry(addr).or_insert(Outage {
            first_failure: now,
            last_failure: now,
        });
        if outage.is_over(now) {
            outage.first_failure = now;
        }
        outage.last_failure = now;
    }

    /// Notes an answer.
    pub(crate) fn remove(&self, addr: SocketAddr) {
        self.lock().remove(&addr);
    }

    pub(crate) fn contains(&self, addr: SocketAddr, now: Instant) -> bool {
        self.lock().get(&addr).is_some_and(|o| !o.is_over(now))
    }

    /// Returns whether the last request to this address failed, however long ago.
    pub(crate) fn has_failed(&self, addr: SocketAddr) -> bool {
        self.lock().contains_key(&addr)
    }

    /// Returns whether a caller may ask this address. An unreachable one gets one probe in each
    /// [`PROBE_AFTER`]; the probe counts as a failure until it is answered.
    pub(crate) fn allows_request(&self, addr: SocketAddr, now: Instant) -> bool {
        match self.lock().get_mut(&addr) {
            Some(outage) if !outage.is_over(now) => {
                let due = now - outage.last_failure >= PROBE_AFTER;
                if due {
                    outage.last_failure = now;
                }
                due
            }
            _ => true,
        }
    }

    /// Returns whether an outage has just begun. A node that fails for longer gets more time again:
    /// it may be far away.
    pub(crate) fn began_failing_recently(&self, addr: SocketAddr, now: Instant) -> bool {
        let outage = self.lock().get(&addr).copied();
        outage.is_some_and(|o| !o.is_over(now) && now - o.first_failure < AVOID_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_node_is_avoided_for_a_while_and_probed_by_one_caller_at_a_time() {
        let (nodes, mut now) = (UnreachableNodes::default(), Instant::now());
        let addr = "192.0.2.1:1".parse().unwrap();
        assert!(
            !nodes.contains(addr, now)
                && nodes.allows_request(addr, now)
                && !nodes.began_failing_recently(addr, now)
        );
        nodes.insert(addr, now);
        assert!(
            nodes.contains(addr, now)
                && !nodes.allows_request(addr, now)
                && nodes.began_failing_recently(addr, now)
        );
        now += PROBE_AFTER;
        assert!(nodes.allows_request(addr, now) && !nodes.allows_request(addr, now));
        // A node that fails again and again gets more time.
        for _ in 0..3 {
            now += AVOID_FOR / 2;
            nodes.insert(addr, now);
        }
        assert!(nodes.contains(addr, now) && !nodes.began_failing_recently(addr, now));
        now += AVOID_FOR;
        assert!(!nodes.contains(addr, now) && nodes.allows_request(addr, now));
        nodes.insert(addr, now);
        assert!(nodes.began_failing_recently(addr, now));
        nodes.remove(addr);
        assert!(!nodes.contains(addr, now));
    }
}
