//! Assignments: which host runs a sandbox.
//!
//! A sandbox moves from a living host in two steps. The old host becomes the *leaving* one, and the
//! new holder waits until the old host has stopped its copy. Nobody waits for a lost host: it froze
//! its copy before its lease ended. Only hosts that are lost or empty can be removed.
//!
//! An assignment has the domain of its sandbox. Only hosts of that domain can hold it.

use bytes::Bytes;
use tidepool_proto::hosts::{Assignment, HostState, LeaveSandbox, MAX_REASON};
use tidepool_proto::needs::{check_names, check_needs};
use tidepool_proto::{DomainId, ErrorKind, HostId, RefusalReason, SandboxId};

use super::hosts::parse_host_id;
use super::sandboxes::missing_sandbox;
use super::{HandlerResult, accept, accept_unchanged, check_len, parse_sandbox_id, refuse};
use crate::bugs::{self, Bug};
use crate::command::op::AssignSandbox;
use crate::domain_scope::{DomainScope, read_domain, write_domain};
use crate::hosts::{
    host_state, load_assignment, load_assignment_within, load_host, load_host_within, read_id,
    save_assignment,
};
use crate::kv::KvRead;
use crate::refusal::Refusal;
use crate::reply::Reply;

fn encode_id(id: Option<HostId>) -> Bytes {
    id.map(|id| Bytes::copy_from_slice(&id.0))
        .unwrap_or_default()
}

fn load_host_state(state: &dyn KvRead, id: HostId) -> Result<HostState, Refusal> {
    Ok(host_state(load_host(state, id)?.as_ref()))
}

/// Gives a sandbox to a host. The assignment is then `wanted`: the supervisor finds another holder
/// if this one is lost.
pub(crate) fn assign_sandbox(
    state: &dyn KvRead,
    c: &AssignSandbox,
    scope: &DomainScope,
    now_ms: u64,
) -> HandlerResult {
    let (sandbox, host) = (parse_sandbox_id(&c.sandbox)?, parse_host_id(&c.host)?);
    check_len(c.reason.len(), MAX_REASON, "a reason")?;
    check_names(&c.needs).or_else(|why| refuse(ErrorKind::Invalid, why))?;
    let old = load_assignment(state, sandbox)?;
    let domain = match &old {
        Some(old) => read_domain(&old.domain)?,
        None => scope.owner(),
    };
    if !scope.includes(&domain) {
        return Err(missing_sandbox(&sandbox));
    }
    let before = old.clone().unwrap_or_default();
    let (holder, leaving) = (read_id(&before.holder), read_id(&before.leaving));
    if holder == Some(host) && before.wanted {
        return accept_unchanged(Reply::Assigned(before.version));
    }
    // A user may have stopped the sandbox since the supervisor planned this command.
    if c.expected_version.is_some_and(|v| v != before.version) {
        return refuse(
            ErrorKind::Conflict,
            format!("the assignment of sandbox {sandbox} has changed; read it again"),
        );
    }
    check_new_holder(state, host, &domain)?;
    let needs = choose_needs(state, host, c, &before)?;
    // A holder that still waits for a leaving host has not started its own copy.
    let may_run = match leaving.or(holder) {
        Some(old_host) if old_host != host => Some(old_host),
        _ => None,
    };
    let leaving = match may_run {
        Some(_) if bugs::is_armed(Bug::MoveWithoutLeaving) => None,
        Some(old_host) if load_host_state(state, old_host)?.has_lease() => Some(old_host),
        _ => None,
    };
    if c.only_free && leaving.is_some() {
        return refuse(
            ErrorKind::Conflict,
            format!("another host runs sandbox {sandbox}"),
        );
    }
    let new = Assignment {
        sandbox: c.sandbox.clone(),
        holder: encode_id(Some(host)),
        leaving: encode_id(leaving),
        version: before.version + 1,
        wanted: true,
        origin: match holder {
            Some(holder) => encode_id(Some(holder)),
            None => before.origin,
        },
        // Hosts that failed to restore the sandbox stay listed only while it seeks a holder.
        refused_by: match holder {
            None if before.wanted => before.refused_by,
            _ => Bytes::new(),
        },
        reason: c.reason.clone(),
        changed_ms: now_ms,
        domain: write_domain(&domain),
        needs,
    };
    let writes = save_assignment(state, sandbox, old.as_ref(), Some(&new))?;
    accept(Reply::Assigned(new.version), writes)
}

/// Returns the needs of the new assignment, unless its holder lacks one of them.
fn choose_needs(
    state: &dyn KvRead,
    host: HostId,
    c: &AssignSandbox,
    before: &Assignment,
) -> Result<Vec<String>, Refusal> {
    let needs = if c.needs.is_empty() {
        &before.needs
    } else {
        &c.needs
    };
    let host = load_host(state, host)?.unwrap_or_default();
    // A host checks the needs in its own claim. Raft logs have claims of hosts without features.
    let is_checked = c.only_free && !c.needs.is_empty() && host.features().is_empty();
    match check_needs(needs, &host.name, host.features()) {
        Err(why) if !is_checked => refuse(ErrorKind::Conflict, why),
        _ => Ok(needs.clone()),
    }
}

fn check_new_holder(state: &dyn KvRead, host: HostId, domain: &DomainId) -> Result<(), Refusal> {
    let record = load_host_within(state, host, &DomainScope::Only(domain.clone()))?;
    let host_state = record.as_ref().map(|record| host_state(Some(record)));
    match host_state {
        Some(HostState::Active) => Ok(()),
        Some(other) => {
            let text = format!("host {host} is {} and takes no sandboxes", other.name());
            Err(Refusal {
                reason: Some(RefusalReason::HostClosed),
                ..Refusal::new(ErrorKind::Conflict, text)
            })
        }
        None => refuse(
            ErrorKind::NotFound,
            format!("domain {domain} has no host {host}"),
        ),
    }
}

/// Notes that a host does not run a sandbox any more. With `c.wanted`, another host shall run it.
/// Without it, the sandbox stays stopped, or the command is refused.
pub(crate) fn leave_sandbox(
    state: &dyn KvRead,
    c: &LeaveSandbox,
    scope: &DomainScope,
    now_ms: u64,
) -> HandlerResult {
    let (sandbox, host) = (parse_sandbox_id(&c.sandbox)?, parse_host_id(&c.host)?);
    check_len(c.reason.len(), MAX_REASON, "a reason")?;
    let Some(old) = load_assignment_within(state, sandbox, scope)? else {
        return accept_unchanged(Reply::Done);
    };
    let (is_holder, is_leaving) = (
        read_id(&old.holder) == Some(host),
        read_id(&old.leaving) == Some(host),
    );
    let is_free = old.holder.is_empty() && old.leaving.is_empty();
    // A late message of an earlier assignment must not end this one.
    if old.version != c.version || !(is_holder || is_leaving || is_free) {
        return answer_outdated_leave(sandbox, &old, c);
    }
    if c.forget {
        return forget_sandbox(state, sandbox, &old);
    }
    let mut new = old.clone();
    if is_leaving {
        new.leaving = Bytes::new();
    }
    // A user may stop a sandbox while it moves, or while no host can run it.
    if is_holder || !c.wanted {
        new.holder = Bytes::new();
        if !is_free {
            new.origin = c.host.clone();
        }
        new.version += 1;
        new.wanted = c.wanted;
        new.reason = c.reason.clone();
        new.changed_ms = now_ms;
        if c.wanted {
            // Move this host to the end of the refusals: the supervisor retries the oldest first.
            let others = old.refusals().filter(|id| *id != host.0);
            new.refused_by = others.chain([&host.0[..]]).flatten().copied().collect();
        }
    }
    let writes = save_assignment(state, sandbox, Some(&old), Some(&new))?;
    accept(Reply::Done, writes)
}

/// Answers a host that has no say in the present assignment. A stop succeeds only if the sandbox is
/// stopped already, as it is when the host repeats its command.
fn answer_outdated_leave(
    sandbox: SandboxId,
    present: &Assignment,
    c: &LeaveSandbox,
) -> HandlerResult {
    let is_stop = !c.wanted && !c.forget;
    if is_stop && present.wanted {
        return refuse(
            ErrorKind::Conflict,
            format!("sandbox {sandbox} is changing hosts and was not stopped; stop it again"),
        );
    }
    accept_unchanged(Reply::Done)
}

fn forget_sandbox(state: &dyn KvRead, sandbox: SandboxId, old: &Assignment) -> HandlerResult {
    accept(
        Reply::Done,
        save_assignment(state, sandbox, Some(old), None)?,
    )
}
