//! Hosts: their registration and their state.
//!
//! A *run* is one life of a host's daemon; a lease belongs to one run.

use tidepool_proto::cluster::MAX_ZONE;
use tidepool_proto::hosts::{Host, HostState, MAX_CPU_FLAGS, MAX_HOST_NAME, RegisterHost};
use tidepool_proto::needs::check_names;
use tidepool_proto::{ErrorKind, HostId};

use super::{HandlerResult, accept, accept_unchanged, check_len, check_name, refuse};
use crate::command::op;
use crate::domain_scope::{DomainScope, write_domain};
use crate::hosts::{host_state, load_host, load_host_within, load_list_number, save_host};
use crate::keys;
use crate::kv::{KvRead, Write};
use crate::refusal::Refusal;
use crate::reply::Reply;

/// The most bytes of a short text in a host's `HostProfile`, such as its kernel version.
const MAX_PROPERTY: usize = 128;

pub(super) fn parse_host_id(bytes: &[u8]) -> Result<HostId, Refusal> {
    let id = tidepool_proto::wire::array(bytes, "a host id must have 16 bytes")?;
    if id == [0; 16] {
        return refuse(ErrorKind::Invalid, "a host id must not be zero");
    }
    Ok(HostId(id))
}

/// Registers a new run of a host. It becomes active, unless it is draining or was lost so.
pub(crate) fn register_host(
    state: &dyn KvRead,
    c: &RegisterHost,
    scope: &DomainScope,
) -> HandlerResult {
    let Some(new) = &c.host else {
        return refuse(ErrorKind::Invalid, "the registration has no host");
    };
    let id = parse_host_id(&new.id)?;
    check_host(new)?;
    let old = load_host(state, id)?;
    if old.is_some() && load_host_within(state, id, scope)?.is_none() {
        return refuse(
            ErrorKind::Conflict,
            format!("host {id} belongs to another domain"),
        );
    }
    let old_state = old.as_ref().map(|old| host_state(Some(old)));
    let same_run = old.as_ref().is_some_and(|old| old.run == new.run);
    // A late announcement must not bring back a run whose sandboxes have gone to others.
    if new.is_restarting() && !same_run {
        return refuse(
            ErrorKind::Fenced,
            format!("this run of host {} has ended", new.name),
        );
    }
    let key = keys::host_drain(&id);
    let was_draining = state.get(&key)?.is_some();
    let new_state = match old_state {
        Some(HostState::Removed) => {
            return refuse(
                ErrorKind::Conflict,
                format!(
                    "host {} was removed; delete its state directory and join again",
                    new.name
                ),
            );
        }
        Some(HostState::Lost) if same_run => {
            return refuse(
                ErrorKind::Fenced,
                format!("the lease of host {} expired", new.name),
            );
        }
        Some(HostState::Draining) => HostState::Draining,
        _ if was_draining => HostState::Draining,
        _ => HostState::Active,
    };
    let host = Host {
        state: new_state.code(),
        domain: write_domain(&scope.owner()),
        ..new.clone()
    };
    if old.as_ref() == Some(&host) {
        return accept_unchanged(Reply::Done);
    }
    let mut writes = vec![save_host(id, &host)];
    writes.extend(was_draining.then_some(Write::Delete { key }));
    accept(Reply::Done, writes)
}

fn check_host(host: &Host) -> Result<(), Refusal> {
    check_name(&host.name, "a host")?;
    check_len(host.name.len(), MAX_HOST_NAME, "the name of a host")?;
    if host.run.len() != 16 {
        return refuse(ErrorKind::Invalid, "the id of a run must have 16 bytes");
    }
    if host.addr.parse::<std::net::SocketAddr>().is_err() {
        return refuse(
            ErrorKind::Invalid,
            format!("invalid address {:.80?} of a host; use IP:PORT", host.addr),
        );
    }
    let profile = host.profile.clone().unwrap_or_default();
    check_len(
        profile.cpu_flags.len(),
        MAX_CPU_FLAGS,
        "the CPU features of a host",
    )?;
    for text in [&profile.arch, &profile.kernel, &profile.criu, &profile.zone] {
        check_len(
            text.len(),
            MAX_ZONE.max(MAX_PROPERTY),
            "a property of a host",
        )?;
    }
    check_names(&profile.features).or_else(|why| refuse(ErrorKind::Invalid, why))
}

/// Changes the state of a host. To declare it lost, the command must name its current run.
pub(crate) fn set_host_state(state: &dyn KvRead, c: &op::SetHostState) -> HandlerResult {
    let id = parse_host_id(&c.host)?;
    let Some(new) = HostState::of(c.state) else {
        return refuse(
            ErrorKind::Invalid,
            format!("unknown host state {}", c.state),
        );
    };
    let Some(mut host) = load_host(state, id)? else {
        return refuse(ErrorKind::NotFound, format!("host {id} does not exist"));
    };
    let old = host_state(Some(&host));
    let may_change = match (old, new) {
        (old, new) if old == new => return accept_unchanged(Reply::Done),
        (HostState::Removed, _) => false,
        (_, HostState::Lost) => host.run == c.run,
        // A lost host returns only by registering again.
        (HostState::Lost, HostState::Active | HostState::Draining) => false,
        _ => true,
    };
    if !may_change {
        return refuse(
            ErrorKind::Conflict,
            format!(
                "host {} is {} and cannot become {}",
                host.name,
                old.name(),
                new.name()
            ),
        );
    }
    if new == HostState::Removed && old.has_lease() {
        check_host_empty(state, id, &host.name, c.empty_list)?;
    }
    host.state = new.code();
    accept(Reply::Done, vec![save_host(id, &host)])
}

/// Declares a run of a host lost, and notes a drain for the host's next registration.
pub(crate) fn lose_host(state: &dyn KvRead, c: &op::LoseHost) -> HandlerResult {
    let id = parse_host_id(&c.host)?;
    let lose = op::SetHostState {
        host: c.host.clone(),
        state: HostState::Lost.code(),
        run: c.run.clone(),
        empty_list: None,
    };
    let mut accepted = set_host_state(state, &lose)?;
    if host_state(load_host(state, id)?.as_ref()) == HostState::Draining {
        let (key, value) = (keys::host_drain(&id), Vec::new());
        accepted.writes.push(Write::Put { key, value });
    }
    Ok(accepted)
}

/// Deletes the record of a lost host. If it comes back, it joins like a new one.
pub(crate) fn forget_host(state: &dyn KvRead, c: &op::LoseHost) -> HandlerResult {
    let id = parse_host_id(&c.host)?;
    match load_host(state, id)? {
        None => accept_unchanged(Reply::Done),
        Some(host) if host.run == c.run && host_state(Some(&host)) == HostState::Lost => accept(
            Reply::Done,
            vec![Write::Delete {
                key: keys::host(&id),
            }],
        ),
        Some(host) => refuse(
            ErrorKind::Conflict,
            format!("host {} is not lost", host.name),
        ),
    }
}

/// Refuses to remove a live host with sandboxes: other hosts would start them a second time.
fn check_host_empty(
    state: &dyn KvRead,
    id: HostId,
    name: &str,
    empty_list: Option<u64>,
) -> Result<(), Refusal> {
    // Handlers cannot list rows. But every change of the list raises its number.
    match empty_list {
        Some(number) if number != load_list_number(state, id)? => refuse(
            ErrorKind::Conflict,
            format!("host {name} still has sandboxes; drain it first"),
        ),
        _ => Ok(()),
    }
}
