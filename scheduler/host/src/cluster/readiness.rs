//! Finds out which store nodes live, so that a failover need not wait for that.
//! `daemon/startup.rs` starts the loop.

use std::sync::Arc;
use std::time::Duration;

use crate::host::Host;
use crate::membership::Membership;

/// The least time between two looks at the store nodes. It is short, so that this host knows of a
/// dead store leader before the failover of that machine's sandboxes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// In a larger store, the looks are so much rarer that a host asks this many nodes an interval.
const NODES_PER_INTERVAL: usize = 5;

/// Asks all store nodes for a sign of life as long as the daemon lives.
pub(crate) async fn probe_store(host: Arc<Host>, membership: Arc<Membership>) {
    loop {
        // The client remembers the silent nodes and the current leaders.
        let copies = host.store.client.count_copies().await;
        // The count is 0 while a shard elects its leader, which says nothing about its copies.
        *membership.copies.lock() = copies.ok().filter(|n| *n > 0).map(|n| n as u64);
        tokio::time::sleep(PROBE_INTERVAL).await;
        let further_pause = choose_further_pause(host.store.client.count_known_nodes());
        // The announcement of a failover ends the pause.
        let _ = tokio::time::timeout(further_pause, membership.probe_request.notified()).await;
    }
}

/// Returns the pause between two looks at so many nodes, beyond the first interval.
fn choose_further_pause(nodes: usize) -> Duration {
    PROBE_INTERVAL * (nodes.saturating_sub(1) / NODES_PER_INTERVAL) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_asks_at_most_five_nodes_a_second() {
        for nodes in 0..=1024 {
            let seconds = (PROBE_INTERVAL + choose_further_pause(nodes)).as_secs() as usize;
            assert_eq!(seconds, nodes.div_ceil(5).max(1));
        }
    }
}
