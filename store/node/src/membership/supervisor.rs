//! Declares silent hosts lost and gives their sandboxes to others, while this node leads the meta
//! group.
//!
//! [`supervisor::plan`] decides. This loop reads the state and proposes the commands.
//! `Node::start` spawns [`run`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::hosts::{Host, HostState};
use tidepool_proto::wire::{request, response};
use tidepool_proto::{GroupId, HostId, SandboxId};
use tidepool_store_client::event_queue::NewEvent;
use tidepool_store_raft::GroupStatus;
use tidepool_store_state_machine::hosts::{NO_HOST, load_assignment, read_id};
use tidepool_store_state_machine::leases::Fleet;
use tidepool_store_state_machine::supervisor::{self, displaces_sandboxes};
use tidepool_store_state_machine::{Command, op, read_domain};
use tokio::task::JoinSet;

use super::host_records::{list_assignments, list_some_sandboxes, load_hosts};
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
    propose_all(context, &fleet, commands).await?;
    if !silent.is_empty() {
        let announce = move |context: &NodeContext| announce_successors(context, &silent);
        context.run_blocking(announce).await?;
    }
    // A host that was just declared lost has an expiry in the past: its sandboxes follow at once.
    let expiry = context.leases.lock().find_next_expiry(&fleet);
    let left = expiry.map_or(INTERVAL, |at| at.saturating_sub(context.clock.now()));
    Ok(left.min(INTERVAL))
}

/// Proposes commands together, so that they share a write. The next pass plans failed ones again.
async fn propose_all(
    context: &Arc<NodeContext>,
    fleet: &Fleet,
    commands: Vec<op::Op>,
) -> Result<(), RequestError> {
    let mut proposals = JoinSet::new();
    for op in commands {
        let (context, command) = (context.clone(), op.clone());
        proposals.spawn(async move {
            let proposed = context.propose_here(GroupId::META, Command::from(command));
            proposed.await.map(|_| op)
        });
    }
    let outcomes = proposals.join_all().await;
    if outcomes.iter().any(Result::is_ok) {
        context.host_news.wake_hosts();
    }
    let mut result = Ok(());
    for outcome in outcomes {
        match outcome {
            Ok(done) => log_change(context, fleet, done),
            Err(e) => result = Err(e),
        }
    }
    result
}

fn log_change(context: &Arc<NodeContext>, fleet: &Fleet, done: op::Op) {
    let find_host = |id: &[u8]| fleet.hosts.iter().find(|host| host.id == id);
    let (id, kind, news) = match done {
        op::Op::LoseHost(c) => (c.host, "host.lost", "is lost: its lease has expired"),
        op::Op::ForgetHost(c) => (c.host, "host.forgotten", "stayed lost, and is forgotten"),
        op::Op::AssignSandbox(c) => {
            let host = find_host(&c.host).map(|host| host.name.clone());
            tasks::spawn(log_assignment(context.clone(), c, host.unwrap_or_default()));
            return;
        }
        _ => return,
    };
    if let Some(host) = find_host(&id)
        && let Ok(domain) = read_domain(&host.domain)
    {
        tracing::info!(host = %host.name, "a host {news}");
        let message = format!("host {} {news}", host.name);
        // The next host of each sandbox counts the lost time from the last renewal.
        let silence = (context.leases.lock()).measure_silence(host, context.clock.now());
        let silent_ms = (kind == "host.lost").then_some(silence.as_millis());
        let event = NewEvent::new(kind, message).on_host(&host.name);
        context.log_event(&domain, event.with_optional("silent_ms", silent_ms));
    }
}

/// Logs a new holder with the name of its sandbox, which only the sandbox's shard knows.
async fn log_assignment(context: Arc<NodeContext>, done: op::AssignSandbox, host: String) {
    let Ok(id) = done.sandbox.as_ref().try_into().map(SandboxId) else {
        return;
    };
    let get = request::Op::Sandbox(request::Sandbox { id: done.sandbox });
    let group = context.shard_map.of_sandbox(&id);
    let name = match context.client.call_group(group, get).await {
        Ok(response::Op::Sandboxes(page)) => page.items.into_iter().next().map(|found| found.name),
        _ => None,
    };
    tracing::info!(sandbox = name, %id, host, reason = done.reason, "gave a sandbox to a host");
}

/// Tells hosts which sandboxes they get if the `silent` hosts do not come back.
fn announce_successors(context: &NodeContext, silent: &[HostId]) -> Result<(), RequestError> {
    let mut hosts = load_hosts(context)?;
    for host in &mut hosts {
        if read_id(&host.id).is_some_and(|id| silent.contains(&id)) {
            host.state = HostState::Lost.code();
        }
    }
    let fleet = complete_fleet(context, hosts)?;
    let successors =
        supervisor::foresee_successors(&fleet, &mut context.leases.lock(), context.clock.now());
    context.host_news.announce(successors);
    Ok(())
}

/// Returns the status of the meta group, if this node leads it.
pub(crate) fn find_led_meta(context: &NodeContext) -> Option<GroupStatus> {
    let mut statuses = context.driver.statuses().into_iter();
    statuses.find(|s| s.group == GroupId::META && s.leads)
}

fn load_fleet(context: &NodeContext) -> Result<Fleet, RequestError> {
    complete_fleet(context, load_hosts(context)?)
}

fn complete_fleet(context: &NodeContext, hosts: Vec<Host>) -> Result<Fleet, RequestError> {
    let displacing = hosts.iter().filter(|host| displaces_sandboxes(host));
    let displacing: Vec<HostId> = displacing.filter_map(|host| read_id(&host.id)).collect();
    let limit = supervisor::choose_page_size(displacing.len());
    // Each pass begins elsewhere, so that sandboxes which no host takes hide no others.
    let (first, mut sandboxes) = (SandboxId(rand::random()), BTreeSet::new());
    for host in &displacing {
        sandboxes.extend(list_some_sandboxes(context, *host, first, limit)?);
    }
    if !sandboxes.is_empty() {
        let urgent = context.leases.lock().failovers.list_urgent();
        sandboxes.extend((urgent.iter()).flat_map(|id| id.as_ref().try_into().map(SandboxId)));
    }
    // Assignments without a holder are listed under `NO_HOST`.
    let mut displaced = list_assignments(context, NO_HOST)?;
    for id in sandboxes {
        let assignment = load_assignment(&context.meta(), id)?;
        displaced.extend(assignment.filter(|a| !a.holder.is_empty() || !a.wanted));
    }
    Ok(Fleet { hosts, displaced })
}
