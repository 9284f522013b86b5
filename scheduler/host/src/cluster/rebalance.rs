//! Moves sandboxes from full hosts to emptier ones, when an operator asks. The API calls this.

use std::cmp::Reverse;
use std::time::Duration;

use futures::future::join_all;
use tidepool_host_client::calls;
use tidepool_proto::api::{MovePlan, RebalanceHosts};
use tidepool_proto::hosts::{Host as HostRecord, Hosts};
use tidepool_proto::placement::{MoveCost, Placement};

use crate::cluster::mover::{Offer, offer_running, place_offers};
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::host::placement::judge_move_cost;

/// The sandboxes that leave a host at the same time.
const MOVES_AT_ONCE: usize = 4;
/// The request waits no longer for one move.
const MOVE_TIME: Duration = Duration::from_secs(10 * 60);
const MOVE_POLL: Duration = Duration::from_millis(100);

/// Lets one host after the other give sandboxes away, the fullest first.
pub(crate) async fn rebalance_hosts(host: &Host, request: &RebalanceHosts) -> Result<MovePlan> {
    let peers = &host.require_membership()?.peers;
    let Hosts { mut hosts, loads } = host.store.client.hosts_with_loads().await?;
    let find_load = |other: &HostRecord| loads.iter().find(|load| load.host == other.id);
    hosts.retain(|other| other.takes_sandboxes() && find_load(other).is_some());
    if hosts.is_empty() {
        let text = "no active host has reported its load yet; see `tidepool host list`";
        return Err(HostError::conflict(text));
    }
    hosts.sort_by_key(|other| Reverse(find_load(other).map(|load| load.used_bytes)));
    let mut plan = MovePlan::default();
    for other in &hosts {
        // Its load is in flux, and it was among the emptiest a moment ago.
        if plan.moves.iter().any(|planned| planned.to == other.name) {
            continue;
        }
        let part = match other.addr.parse() {
            _ if other.id == host.encode_id() => give_away_surplus(host, request).await,
            Ok(addr) => peers.ask(addr, calls::rebalance_hosts(request)).await,
            Err(e) => Err(HostError::caused_by(e)),
        };
        let part = part.context(format!("rebalancing host {}", other.name))?;
        plan.moves.extend(part.moves);
        plan.stays.extend(part.stays);
    }
    Ok(plan)
}

/// Moves sandboxes of this host as long as that evens out the hosts, idle ones first.
pub(crate) async fn give_away_surplus(host: &Host, request: &RebalanceHosts) -> Result<MovePlan> {
    let mut offers = offer_running(host, host.require_membership()?).await?;
    offers.retain(|offer| {
        let sandbox = &offer.sandbox;
        judge_move_cost(sandbox) != MoveCost::Bound && sandbox.info().lacks_processes.is_none()
    });
    offers.sort_by_cached_key(|offer| judge_move_cost(&offer.sandbox));
    for offer in &mut offers {
        offer.demand.is_for_balance = true;
    }
    let placements = place_offers(host, &offers, request.dry_run).await?;
    let mut chosen = Vec::from_iter(offers.iter().zip(&placements));
    chosen.retain(|(offer, placement)| offer.is_accepted(placement));
    let mut plan = MovePlan::default();
    for batch in chosen.chunks(MOVES_AT_ONCE) {
        let moves = (batch.iter()).map(|(offer, to)| move_sandbox(host, offer, to, request));
        for ((offer, to), moved) in batch.iter().zip(join_all(moves).await) {
            match moved {
                Ok(()) => plan.moves.push(offer.describe_move(host, to)),
                Err(e) => plan.stays.push(offer.describe_stay(e.message)),
            }
        }
    }
    Ok(plan)
}

/// Returns once the sandbox has left this host.
async fn move_sandbox(
    host: &Host,
    offer: &Offer,
    to: &Placement,
    request: &RebalanceHosts,
) -> Result<()> {
    if request.dry_run {
        return Ok(());
    }
    offer
        .hand_over(host, to, "an operator evened out the hosts")
        .await?;
    let departure = async {
        loop {
            let now = host
                .store
                .client
                .assignment(offer.sandbox.id)
                .await?
                .assignment;
            match now.filter(|now| now.wanted) {
                Some(now) if now.holder == host.encode_id() => {
                    return Err(HostError::failed(now.reason));
                }
                Some(now) if now.leaving == host.encode_id() => tokio::time::sleep(MOVE_POLL).await,
                _ => return Ok(()),
            }
        }
    };
    let left = tokio::time::timeout(MOVE_TIME, departure).await;
    left.unwrap_or_else(|_| Err(HostError::failed("its move is still under way")))
}
