//! Declares silent hosts lost and gives their sandboxes to others, while this node leads the meta
//! group.
//!
//! [`supervisor::plan`] decides. This loop reads the state and proposes the commands.
//! `Node::start` spawns [`run`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::features::Feature;
use tidepool_proto::hosts::{Host, HostState};
use tidepool_proto::{GroupId, HostId};
use tidepool_store_client::event_queue::NewEvent;
use tidepool_store_raft::GroupStatus;
use tidepool_store_state_machine::hosts::{NO_HOST, host_state, read_id};
use tidepool_store_state_machine::supervisor::{self, Fleet};
use tidepool_store_state_machine::{Command, op, read_domain};

use super::host_records::{count_sandboxes, list_assignments, load_hosts};
use crate::context::NodeContext;
use crate::request_error::RequestError;

/// The longest time between two passes.
const INTERVAL: Duration = Duration::from_millis(200);

/// Runs until the task is aborted.
pub(crate) async fn run(context: Arc<NodeContext>) {
    let mut pause = INTERVAL;
    loop {
        let _ = tokio::time::timeout(pause, context.host_news.wait_for_supervisor_wake()).await;
        pause = supervise_hosts(&context).await.unwrap_or_else(|e| {
            tracing::debug!(error = %e, "cannot look after the hosts");
            INTERVAL
        });
    }
}

/// Makes one pass. Returns the time until the next one.
async fn supervise_hosts(context: &Arc<NodeContext>) -> Result<Duration, RequestError> {
    let Some(meta) = find_led_meta(context) else {
        return Ok(INTERVAL);
    };
    {
        let mut leases = context.leases.lock();
        leases.lead(meta.term, meta.earlier_leaders_end);
        leases.note_cold_start(meta.cold_start);
    }
    // A store without hosts skips the quorum read. A stale answer only delays it to a later pass.
    if context.run_blocking(load_hosts).await?.is_empty() {
        return Ok(INTERVAL);
    }
    // A new leader must not judge by a state that lacks the last commands of the old one.
    let fleet = context.read_group(GroupId::META, load_fleet).await?;
    if find_led_meta(context).is_none_or(|now| now.term != meta.term) {
        // Another node may have renewed leases meanwhile, so those in memory here are outdated.
        return Ok(INTERVAL);
    }
    let (commands, silent) = {
        let (mut leases, now) = (context.leases.lock(), context.clock.now());
        leases.excuse_own_stall(now);
        let commands = supervisor::plan(&fleet, &mut leases, now);
        (commands, leases.take_newly_silent(&fleet, now))
    };
    for op in commands {
        tracing::info!(?op, "looking after the hosts");
        // The next pass plans refused or lost commands again.
        let command = Command::from(keep_drain(context, op.clone()));
        context.propose_here(GroupId::META, command).await?;
        log_change(context, &fleet, op);
        context.host_news.wake_hosts();
    }
    if !silent.is_empty() {
        let announce = move |context: &NodeContext| announce_successors(context, &silent);
        context.run_blocking(announce).await?;
    }
    // A host that was just declared lost has an expiry in the past: its sandboxes follow at once.
    let expiry = context.leases.lock().find_next_expiry(&fleet);
    let left = expiry.map_or(INTERVAL, |at| at.saturating_sub(context.clock.now()));
    Ok(left.min(INTERVAL))
}

/// Turns the loss of a host into the command that keeps its drain, once all nodes know that.
fn keep_drain(context: &NodeContext, planned: op::Op) -> op::Op {
    match planned {
        op::Op::SetHostState(lost) if context.features.is_agreed(Feature::LastingDrains) => {
            let (host, run) = (lost.host, lost.run);
            op::Op::LoseHost(op::LoseHost { host, run })
        }
        other => other,
    }
}

fn log_change(context: &NodeContext, fleet: &Fleet, done: op::Op) {
    let (id, kind, news) = match done {
        op::Op::SetHostState(c) => (c.host, "host.lost", "is lost: its lease has expired"),
        op::Op::ForgetHost(c) => (c.host, "host.forgotten", "stayed lost, and is forgotten"),
        _ => return,
    };
    if let Some(host) = fleet.hosts.iter().find(|host| host.id == id)
        && let Ok(domain) = read_domain(&host.domain)
    {
        let message = format!("host {} {news}", host.name);
        let event = NewEvent::new(kind, message).on_host(&host.name);
        context.log_event(&domain, event);
    }
}

/// Tells hosts which sandboxes they get if the `silent` hosts do not come back.
fn announce_successors(context: &NodeContext, silent: &[HostId]) -> Result<(), RequestError> {
    let mut hosts = load_hosts(context)?;
    for host in &mut hosts {
        if read_id(&host.id).is_some_and(|id| silent.contains(&id)) {
            host.state = HostState::Lost.code();
        }
    }
    let successors = supervisor::foresee_successors(&complete_fleet(context, hosts)?);
    context.host_news.announce(successors);
    Ok(())
}

/// Returns the status of the meta group, if this node leads it.
fn find_led_meta(context: &NodeContext) -> Option<GroupStatus> {
    let mut statuses = context.driver.statuses().into_iter();
    statuses.find(|s| s.group == GroupId::META && s.leads)
}

fn load_fleet(context: &NodeContext) -> Result<Fleet, RequestError> {
    complete_fleet(context, load_hosts(context)?)
}

fn complete_fleet(context: &NodeContext, hosts: Vec<Host>) -> Result<Fleet, RequestError> {
    let is_active = |host: &&Host| host_state(Some(host)) == HostState::Active;
    let (active, others): (Vec<&Host>, Vec<&Host>) = hosts.iter().partition(is_active);
    let others = others.into_iter().filter_map(|host| read_id(&host.id));
    let mut displaced = Vec::new();
    // Assignments without a holder are listed under `NO_HOST`.
    for host in others.chain([NO_HOST]) {
        displaced.extend(list_assignments(context, host)?);
    }
    let mut load = BTreeMap::new();
    if !displaced.is_empty() {
        for host in active.into_iter().filter_map(|host| read_id(&host.id)) {
            load.insert(host, count_sandboxes(context, host)?);
        }
    }
    Ok(Fleet {
        hosts,
        load,
        displaced,
    })
}
