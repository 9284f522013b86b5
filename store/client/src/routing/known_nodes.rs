//! The nodes a client knows, and its choice among them. The router asks here before each attempt.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use tidepool_proto::{GroupId, NodeId};
use tokio::time::Instant;

use super::route::Route;
use super::topology::ClusterMap;
use super::unreachable_nodes::UnreachableNodes;
use crate::config::ClientConfig;
use crate::connection::exchange::Patience;

/// Round-trip times are rounded down to this step, so that similar nodes count as equally near.
const RTT_STEP: Duration = Duration::from_millis(2);

/// The attempts of one call.
#[derive(Default)]
pub(super) struct Attempts {
    pub(super) count: u32,
    /// Addresses that could not help since the call last tried all of them.
    pub(super) useless: HashSet<SocketAddr>,
}

/// The configured addresses, the cluster map, and the nodes that failed recently.
pub(super) struct KnownNodes {
    configured: Vec<SocketAddr>,
    /// The present addresses of the names behind `configured`.
    suggested: parking_lot::Mutex<Vec<SocketAddr>>,
    zone: Option<String>,
    map: RwLock<Option<Arc<ClusterMap>>>,
    /// Index into `configured` of the address for requests without a known leader.
    preferred: AtomicUsize,
    unreachable: UnreachableNodes,
}

impl KnownNodes {
    pub(super) fn new(config: &ClientConfig) -> Self {
        Self {
            configured: config.addrs.clone(),
            suggested: Default::default(),
            zone: config.zone.clone(),
            map: RwLock::default(),
            preferred: AtomicUsize::default(),
            unreachable: UnreachableNodes::default(),
        }
    }

    pub(super) fn map(&self) -> Option<Arc<ClusterMap>> {
        let map = self.map.read().unwrap_or_else(PoisonError::into_inner);
        map.clone()
    }

    /// Changes the map with `change` and returns its result; false if there is no map yet.
    pub(super) fn update_map(&self, change: impl FnOnce(&mut ClusterMap) -> bool) -> bool {
        let mut map = self.map.write().unwrap_or_else(PoisonError::into_inner);
        map.as_mut().is_some_and(|m| change(Arc::make_mut(m)))
    }

    /// Replaces the map. Leaders that only the old map knows are kept.
    pub(super) fn replace_map(&self, mut new: ClusterMap) {
        let mut map = self.map.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(old) = &*map {
            new.keep_leaders(old);
        }
        *map = Some(Arc::new(new));
    }

    pub(super) fn suggest(&self, mut addrs: Vec<SocketAddr>) {
        addrs.retain(|addr| !self.configured.contains(addr));
        *self.suggested.lock() = addrs;
    }

    /// Returns the configured addresses, then the suggested ones and those of the map.
    fn addresses(&self) -> Vec<SocketAddr> {
        let mut addresses = [&self.configured[..], &self.suggested.lock()].concat();
        if let Some(map) = self.map() {
            for addr in map.nodes().filter_map(|n| map.addr(n)) {
                if !addresses.contains(&addr) {
                    addresses.push(addr);
                }
            }
        }
        addresses
    }

    /// Returns whether an address has failed, and the map has no node there. Once the configured
    /// nodes are replaced, their time-outs would otherwise use up each request for a new map.
    fn is_abandoned(&self, addr: SocketAddr) -> bool {
        self.unreachable.has_failed(addr) && self.map().is_some_and(|m| m.node_at(addr).is_none())
    }

    /// Returns all addresses, the preferred one first, and abandoned and unreachable ones last.
    pub(super) fn addresses_by_preference(&self) -> Vec<SocketAddr> {
        let mut addresses = self.addresses();
        let start = self.preferred.load(Relaxed) % addresses.len();
        addresses.rotate_left(start);
        let now = Instant::now();
        let rank = |a: &SocketAddr| (self.unreachable.contains(*a, now), self.is_abandoned(*a));
        addresses.sort_by_cached_key(rank);
        addresses
    }

    /// Chooses the next address for a call: the leader of the group, then members and other nodes
    /// that the call has not tried. Unreachable nodes are skipped unless all are unreachable.
    ///
    /// A leader that could not help is asked again on every fourth attempt. An unreachable leader
    /// is asked when its probe is due, if a reply or a new map has named it as the leader again.
    pub(super) fn choose_address(&self, route: Route, attempts: &mut Attempts) -> SocketAddr {
        let (map, addresses, now) = (self.map(), self.addresses(), Instant::now());
        if let (Route::Leader(group), Some(map)) = (route, &map)
            && let Some(leader) = map.leader(group).and_then(|l| map.addr(l))
            && (!attempts.useless.contains(&leader) || attempts.count % 4 == 3)
            && self.unreachable.allows_request(leader, now)
        {
            return leader;
        }
        let mut candidates: Vec<SocketAddr> = Vec::new();
        if let (Route::Leader(group), Some(map)) = (route, &map) {
            let members = map.members(group).iter().copied().chain(map.nodes());
            candidates.extend(members.filter_map(|m| map.addr(m)));
        }
        let start = self.preferred.load(Relaxed);
        let from_preferred = |i: usize| addresses[(start + i) % addresses.len()];
        candidates.extend((0..addresses.len()).map(from_preferred));
        candidates.retain(|a| !self.unreachable.contains(*a, now));
        candidates.sort_by_cached_key(|a| self.is_abandoned(*a));
        let untried = candidates.iter().find(|a| !attempts.useless.contains(*a));
        if let Some(addr) = untried {
            return *addr;
        }
        // The call has tried every reachable node: begin again. If none is reachable, take turns.
        attempts.useless.clear();
        let first = candidates.first().copied();
        first.unwrap_or_else(|| from_preferred(attempts.count as usize))
    }

    /// Returns the replicas of a group in the order to read from: reachable ones first, then the
    /// client's own zone, then the nearest. The group id breaks ties, to spread the reads.
    pub(super) fn rank_replicas(
        &self,
        map: &ClusterMap,
        group: GroupId,
        rtt: impl Fn(SocketAddr) -> Option<Duration>,
    ) -> Vec<NodeId> {
        let now = Instant::now();
        let is_unreachable = |n: &NodeId| {
            map.addr(*n)
                .is_some_and(|a| self.unreachable.contains(a, now))
        };
        let is_other_zone = |n: &NodeId| self.zone.as_deref().is_some_and(|z| z != map.zone(*n));
        let distance = |n: &NodeId| {
            let rtt = map.addr(*n).and_then(&rtt);
            // A node without an open connection counts as nearest, so a read will measure it.
            rtt.map_or(0, |rtt| rtt.as_micros() / RTT_STEP.as_micros())
        };
        let mut replicas: Vec<NodeId> = map.members(group).to_vec();
        replicas.retain(|n| map.addr(*n).is_some());
        if !replicas.is_empty() {
            let start = group.0 as usize % replicas.len();
            replicas.rotate_left(start);
        }
        replicas.sort_by_cached_key(|n| (is_unreachable(n), is_other_zone(n), distance(n)));
        replicas
    }

    /// Returns how long a request may wait for this address.
    pub(super) fn patience(&self, addr: SocketAddr) -> Patience {
        let has_others = self.configured.len() > 1 || self.map().is_some_and(|m| !m.is_single());
        if !has_others {
            Patience::OnlyNode
        } else if self
            .unreachable
            .began_failing_recently(addr, Instant::now())
        {
            Patience::RecentlyUnreachable
        } else {
            Patience::OneOfMany
        }
    }

    pub(super) fn is_unreachable(&self, addr: SocketAddr) -> bool {
        self.unreachable.contains(addr, Instant::now())
    }

    pub(super) fn mark_reachable(&self, addr: SocketAddr) {
        self.unreachable.remove(addr);
    }

    /// Notes that an address did not answer. The map forgets the node as a leader, because its
    /// groups will soon elect others.
    pub(super) fn mark_unreachable(&self, addr: SocketAddr) {
        if let Some(node) = self.map().and_then(|m| m.node_at(addr)) {
            self.update_map(|m| {
                m.forget_leader(node);
                true
            });
        }
        self.unreachable.insert(addr, Instant::now());
        let count = self.configured.len();
        let preferred = self.preferred.load(Relaxed);
        if self.configured[preferred % count] == addr {
            self.preferred.store((preferred + 1) % count, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use tidepool_proto::cluster::{NodeInfo, Topology};

    use super::*;
    use crate::identity::ClientIdentity;

    #[test]
    fn configured_address_that_has_left_the_cluster_comes_last_long_after_its_failure() {
        let [old, new] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let identity = ClientIdentity {
            ca: String::new(),
            cert: String::new(),
            key: String::new(),
        };
        let nodes = KnownNodes::new(&ClientConfig::new(vec![old], identity));
        let topology = Topology {
            shards: 1,
            node: 2,
            nodes: vec![NodeInfo {
                id: 2,
                ..NodeInfo::default()
            }],
            ..Topology::default()
        };
        nodes.replace_map(ClusterMap::from_topology(&topology, new).unwrap());
        assert_eq!(nodes.addresses_by_preference(), [old, new]);
        let long_ago = Instant::now() - Duration::from_secs(10);
        nodes.unreachable.insert(old, long_ago);
        assert!(!nodes.is_unreachable(old));
        assert_eq!(nodes.addresses_by_preference(), [new, old]);
        let chosen = nodes.choose_address(Route::Any, &mut Attempts::default());
        assert_eq!(chosen, new);
    }
}
