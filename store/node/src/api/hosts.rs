//! Requests about hosts: registrations, leases, and the assignment of sandboxes.
//!
//! The leader of the meta group answers all of them and keeps the leases in memory. It first
//! confirms that it still leads: a newer leader may have given the host's sandboxes away.
//!
//! For a host, the hosts and assignments of other domains do not exist.
//!
//! `Api::dispatch` calls these handlers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::features::{check_version, infer_version};
use tidepool_proto::hosts::{
    AssignSandbox, AssignmentInfo, AssignmentNews, AssignmentRequest, ChangeHost, Host, HostState,
    Hosts, LEASE, Lease, LeaveSandbox, RegisterHost, RenewLease, WatchAssignments,
};
use tidepool_proto::placement::{HostLoad, MAX_DEMANDS, PlaceSandboxes, Placement, Placements};
use tidepool_proto::wire::{array, request, response};
use tidepool_proto::{DomainId, ErrorKind, GroupId, HostId, HostRun, RefusalReason, SandboxId};
use tidepool_store_client::event_queue::NewEvent;
use tidepool_store_state_machine::hosts::{
    host_state, load_assignment_within, load_host, load_host_within, load_list_number, read_id,
};
use tidepool_store_state_machine::leases::Fleet;
use tidepool_store_state_machine::{Command, DomainScope, op, read_domain};

use super::{DONE, OperationResult, choose_domain, parse_sandbox_id};
use crate::context::NodeContext;
use crate::membership::host_records::{count_sandboxes, list_assignments, load_hosts};
use crate::membership::supervisor::find_led_meta;
use crate::request_error::RequestError;

/// How long a watch waits. Its host then asks again, and so finds a new leader.
const WATCH_TIME: Duration = Duration::from_secs(1);
/// How long a placement waits at most for the reports that a new leader lacks, and how often it
/// looks for them.
const REPORTS_TIME: Duration = Duration::from_secs(2);
const REPORTS_POLL: Duration = Duration::from_millis(50);

async fn propose(
    context: &Arc<NodeContext>,
    scope: &DomainScope,
    op: op::Op,
) -> Result<(), RequestError> {
    // These may leave a sandbox without an active holder.
    let may_displace = matches!(op, op::Op::LeaveSandbox(_) | op::Op::SetHostState(_));
    let command = Command::from(op).within(scope);
    context.propose_here(GroupId::META, command).await?;
    context.host_news.wake_hosts();
    if may_displace {
        context.host_news.wake_supervisor();
    }
    Ok(())
}

pub(super) async fn register_host(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    mut r: RegisterHost,
) -> OperationResult {
    let Some(host) = r.host.clone() else {
        return Err(RequestError::invalid("the registration has no host"));
    };
    let version = std::mem::take(&mut r.version);
    // Not `Fenced`, after which an old host would register again without a word.
    check_host_version(&host, &version)
        .map_err(|text| RequestError::new(ErrorKind::Conflict, text))?;
    let id = HostId(array(&host.id, "a host id must have 16 bytes")?);
    let own = scope.clone();
    let load = move |context: &NodeContext| Ok(load_host_within(&context.meta(), id, &own)?);
    let registering = context.registering.lock().await;
    let before = context.read_group(GroupId::META, load).await?;
    if let Some(holder) = before.as_ref().filter(|holder| host.is_rival_of(holder)) {
        return Err(describe_rival(context, id, holder));
    }
    propose(context, &scope, op::Op::RegisterHost(r)).await?;
    drop(registering);
    // A repeated request is no news.
    let is_repeated = before.as_ref().is_some_and(|before| before.run == host.run);
    let (kind, verb) = match before.map(|before| host_state(Some(&before))) {
        None => ("host.joined", "joined the cluster"),
        Some(HostState::Lost) => ("host.returned", "is back"),
        Some(_) => ("host.restarted", "registered again"),
    };
    let event = NewEvent::new(kind, format!("host {} {verb}", host.name));
    let event = event.on_host(&host.name).with("address", &host.addr);
    if !is_repeated {
        context.log_event(&choose_domain(&scope, "")?, event);
    }
    let renewal = RenewLease {
        host: host.id,
        run: host.run,
        // List numbers begin at 1, so the first lease always carries the assignments.
        seen: 0,
        load: None,
        version,
    };
    renew_lease(context, scope, renewal).await
}

fn check_host_version(host: &Host, told: &str) -> Result<(), String> {
    let version = infer_version(told, host.has_feature_of_0_8());
    let name = format!("host {:.80}", host.name);
    check_version(&name, version, "the store", "upgrade the host")
}

/// Refuses a second machine. A holder that has fallen silent may be the same machine after a boot.
fn describe_rival(context: &NodeContext, id: HostId, holder: &Host) -> RequestError {
    let text = format!(
        "host {} at {} has the id {id} and a lease",
        holder.name, holder.addr
    );
    let refusal = RequestError::new(ErrorKind::Fenced, text);
    match context.leases.lock().is_heard(id, context.clock.now()) {
        true => refusal.because(RefusalReason::IdTaken),
        false => refusal,
    }
}

pub(super) async fn renew_lease(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: RenewLease,
) -> OperationResult {
    let id = HostId(array(&r.host, "a host id has 16 bytes")?);
    let run = HostRun(array(&r.run, "the id of a run has 16 bytes")?);
    let (seen, load, version) = (r.seen, r.load, r.version);
    context
        .read_group(GroupId::META, move |context| {
            let host = load_host_within(&context.meta(), id, &scope)?;
            // An old host that has outlasted the store's upgrade has to register, and is told why.
            let has_lease = host.as_ref().is_some_and(|host| {
                host_state(Some(host)).has_lease()
                    && host.run == run.0[..]
                    && check_host_version(host, &version).is_ok()
            });
            // Renew only after the read, so that a host that was declared lost is refused.
            if !has_lease || !context.leases.lock().renew(id, run, context.clock.now()) {
                let text = format!("the lease of host {id} expired; register the host again");
                return Err(RequestError::new(ErrorKind::Fenced, text));
            }
            if let Some(load) = load {
                accept_report(context, id, load);
            }
            let list = load_list_number(&context.meta(), id)?;
            // The list has a version number. A host that has seen this version gets no copy.
            let assignments = match list == seen {
                true => Vec::new(),
                false => list_assignments(context, id)?,
            };
            Ok(response::Op::Lease(Lease {
                length_ms: LEASE.as_millis() as u64,
                list,
                assignments,
                is_draining: host_state(host.as_ref()) == HostState::Draining,
                lacks_features: false,
            }))
        })
        .await
}

fn accept_report(context: &NodeContext, host: HostId, load: HostLoad) {
    let mut leases = context.leases.lock();
    let has_free_slot = leases.loads.accept_report(host, load, context.clock.now());
    if has_free_slot && leases.failovers.has_backlog() {
        context.host_news.wake_supervisor();
    }
}

/// Chooses hosts for sandboxes that a host is about to create or to give away.
pub(super) async fn place_sandboxes(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: PlaceSandboxes,
) -> OperationResult {
    if r.demands.len() > MAX_DEMANDS {
        let text = format!("a request places at most {MAX_DEMANDS} sandboxes");
        return Err(RequestError::invalid(text));
    }
    let asked = Arc::new((scope, r));
    let until = context.clock.now() + REPORTS_TIME;
    loop {
        let asked = asked.clone();
        let place = move |context: &NodeContext| try_placing(context, &asked.0, &asked.1, until);
        if let Some(placements) = context.read_group(GroupId::META, place).await? {
            return Ok(response::Op::Placements(Placements { placements }));
        }
        tokio::time::sleep(REPORTS_POLL).await;
    }
}

/// Returns `None` while a new leader waits for the reports of hosts, but not after `until`.
fn try_placing(
    context: &NodeContext,
    scope: &DomainScope,
    request: &PlaceSandboxes,
    until: Duration,
) -> Result<Option<Vec<Placement>>, RequestError> {
    let fleet = Fleet {
        hosts: load_hosts_within(context, scope)?,
        displaced: Vec::new(),
    };
    let term = find_led_meta(context).map(|meta| meta.term);
    let mut leases = context.leases.lock();
    let now = context.clock.now();
    let must_wait = now < until && term.is_some_and(|t| leases.awaits_reports(&fleet, t, now));
    Ok((!must_wait).then(|| leases.place(&fleet, request, now)))
}

fn load_hosts_within(
    context: &NodeContext,
    scope: &DomainScope,
) -> Result<Vec<Host>, RequestError> {
    let mut hosts = load_hosts(context)?;
    hosts.retain(|host| read_domain(&host.domain).is_ok_and(|domain| scope.includes(&domain)));
    Ok(hosts)
}

pub(super) async fn watch_assignments(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: WatchAssignments,
) -> OperationResult {
    let id = HostId(array(&r.host, "a host id has 16 bytes")?);
    let until = tokio::time::Instant::now() + WATCH_TIME;
    let mut changes = context.host_news.subscribe();
    require_host(context, scope, id).await?;
    loop {
        // News are hints, so this node need not confirm again that it leads.
        let load = move |context: &NodeContext| Ok(load_list_number(&context.meta(), id)?);
        let list = context.run_blocking(load).await?;
        let expected = context.host_news.take_expected(id);
        let has_news = list != r.seen || !expected.is_empty();
        if has_news || (tokio::time::timeout_at(until, changes.changed()).await).is_err() {
            let news = AssignmentNews { list, expected };
            return Ok(response::Op::AssignmentNews(news));
        }
    }
}

/// Fails unless a host is registered in a domain of `scope`.
async fn require_host(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    id: HostId,
) -> Result<(), RequestError> {
    let load = move |context: &NodeContext| Ok(load_host_within(&context.meta(), id, &scope)?);
    if context.read_group(GroupId::META, load).await?.is_none() {
        let text = format!("host {id} is not registered");
        return Err(RequestError::new(ErrorKind::NotFound, text));
    }
    Ok(())
}

pub(super) async fn list_hosts(context: &Arc<NodeContext>, scope: DomainScope) -> OperationResult {
    let read = move |context: &NodeContext| {
        let hosts = load_hosts_within(context, &scope)?;
        let (leases, now) = (context.leases.lock(), context.clock.now());
        let living = (hosts.iter()).filter(|host| host_state(Some(host)).has_lease());
        let reports = living.filter_map(|host| leases.loads.find_report(read_id(&host.id)?, now));
        let loads = reports.cloned().collect();
        Ok(response::Op::Hosts(Hosts { hosts, loads }))
    };
    context.read_group(GroupId::META, read).await
}

/// Drains a host, makes it active again, or removes it.
pub(super) async fn change_host(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: ChangeHost,
) -> OperationResult {
    if HostState::of(r.state) == Some(HostState::Lost) {
        return Err(RequestError::invalid("only the store declares a host lost"));
    }
    // A host never changes its domain, so the command need not check it again.
    let id = HostId(array(&r.host, "a host id has 16 bytes")?);
    require_host(context, scope, id).await?;
    let empty_list = match HostState::of(r.state) {
        Some(HostState::Removed) => {
            let read = move |context: &NodeContext| read_empty_list_number(context, id);
            Some(context.read_group(GroupId::META, read).await?)
        }
        _ => None,
    };
    let set = op::SetHostState {
        host: r.host,
        state: r.state,
        // The run matters only when a host is declared lost.
        run: Bytes::new(),
        empty_list,
    };
    propose(context, &DomainScope::All, op::Op::SetHostState(set)).await?;
    Ok(DONE)
}

/// Returns the number of a host's list of assignments if the list is empty, and 0 otherwise.
fn read_empty_list_number(context: &NodeContext, id: HostId) -> Result<u64, RequestError> {
    // Read the number first: a change during the count then outdates it.
    let number = load_list_number(&context.meta(), id)?;
    let is_empty = count_sandboxes(context, id)? == 0;
    Ok(if is_empty { number } else { 0 })
}

pub(super) async fn get_assignment(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: AssignmentRequest,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    context
        .read_group(GroupId::META, move |context| {
            let meta = context.meta();
            let assignment = load_assignment_within(&meta, id, &scope)?;
            let holder = assignment
                .as_ref()
                .and_then(|a| a.holder.as_ref().try_into().ok());
            let holder = match holder {
                Some(id) => load_host(&meta, HostId(id))?,
                None => None,
            };
            if let Some(wanted) = assignment.as_ref().filter(|a| a.wanted) {
                // A host that asks for the sandbox of a silent one has a request for it.
                let (mut leases, now) = (context.leases.lock(), context.clock.now());
                if !read_id(&wanted.holder).is_some_and(|holder| leases.is_heard(holder, now)) {
                    leases.failovers.note_awaited(&id.0, now);
                }
            }
            let info = AssignmentInfo { assignment, holder };
            Ok(response::Op::Assignment(Box::new(info)))
        })
        .await
}

/// Gives a sandbox to a host of its domain.
pub(super) async fn assign_sandbox(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: AssignSandbox,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    let sandbox = r.sandbox.clone();
    let scope = match find_domain(context, id).await? {
        Some(domain) if !scope.includes(&domain) => {
            let text = format!("sandbox {id} does not exist");
            return Err(RequestError::new(ErrorKind::NotFound, text));
        }
        Some(domain) => DomainScope::Only(domain),
        // A host claims the sandbox that it is about to create.
        None => scope,
    };
    let assign = op::AssignSandbox {
        sandbox: r.sandbox,
        host: r.host,
        reason: r.reason,
        only_free: r.only_free,
        expected_version: r.expected_version,
        needs: r.needs,
    };
    propose(context, &scope, op::Op::AssignSandbox(assign)).await?;
    get_assignment(context, scope, AssignmentRequest { sandbox }).await
}

/// Asks the shard of a sandbox for its domain, which never changes. The meta group knows only the
/// domains of assigned sandboxes.
async fn find_domain(
    context: &NodeContext,
    id: SandboxId,
) -> Result<Option<DomainId>, RequestError> {
    let group = context.shard_map.of_sandbox(&id);
    let get = request::Op::Sandbox(request::Sandbox {
        id: Bytes::copy_from_slice(&id.0),
    });
    match context.client.call_group(group, get).await? {
        response::Op::Sandboxes(page) => {
            let domain = page.items.first().map(|found| read_domain(&found.domain));
            Ok(domain.transpose()?)
        }
        _ => Err(RequestError::unexpected_answer(format!("group {group}"))),
    }
}

pub(super) async fn leave_sandbox(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: LeaveSandbox,
) -> OperationResult {
    propose(context, &scope, op::Op::LeaveSandbox(r)).await?;
    Ok(DONE)
}
