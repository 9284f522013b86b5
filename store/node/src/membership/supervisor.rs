//! Declares silent hosts lost and gives their sandboxes to others, while this node leads the meta
//! group.
//!
//! [`supervisor::plan`] decides. This loop reads the state and proposes the commands.
//! `Node::start` spawns [`run`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::GroupId;
use tidepool_proto::hosts::{Host, HostState};
use tidepool_store_state_machine::Command;
use tidepool_store_state_machine::hosts::{NO_HOST, host_state, read_id};
use tidepool_store_state_machine::supervisor::{self, Fleet};

use super::host_records::{count_sandboxes, list_assignments, load_hosts};
use crate::context::NodeContext;
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_millis(200);

/// Runs until the task is aborted.
pub(crate) async fn run(context: Arc<NodeContext>) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(e) = supervise_hosts(&context).await {
            tracing::debug!(error = %e, "cannot look after the hosts");
        }
    }
}

async fn supervise_hosts(context: &Arc<NodeContext>) -> Result<(), RequestError> {
    let Some(term) = find_own_term(context) else {
        return Ok(());
    };
    context.leases.lock().lead(term);
    // A store without hosts skips the quorum read. A stale answer only delays it to a later pass.
    if context.run_blocking(load_hosts).await?.is_empty() {
        return Ok(());
    }
    // A new leader must not judge by a state that lacks the last commands of the old one.
    let fleet = context.read_group(GroupId::META, load_fleet).await?;
    if find_own_term(context) != Some(term) {
        // Another node may have renewed leases meanwhile, so those in memory here are outdated.
        return Ok(());
    }
    let commands = {
        let mut leases = context.leases.lock();
        supervisor::plan(&fleet, &mut leases, context.clock.now())
    };
    for op in commands {
        tracing::info!(?op, "looking after the hosts");
        // The next pass plans refused or lost commands again.
        let command = Command::from(op);
        context.propose_here(GroupId::META, command).await?;
    }
    Ok(())
}

/// Returns the term of the meta group, if this node leads it.
fn find_own_term(context: &NodeContext) -> Option<u64> {
    let statuses = context.driver.statuses();
    let meta = statuses.iter().find(|s| s.group == GroupId::META)?;
    meta.leads.then_some(meta.term)
}

fn load_fleet(context: &NodeContext) -> Result<Fleet, RequestError> {
    let hosts = load_hosts(context)?;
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
