//! The commands that write down a time, with the time that the clocks of the cluster agree on.
//!
//! Without an agreement, a use and a change of the rules are noted without a time, and get their
//! time from a later command. See `docs/design/115-agreed-time.md`.

use tidepool_proto::ErrorKind;

use super::checkpoints::load_existing;
use super::retention_rules::{load_rules, set_retention_rules};
use super::{HandlerResult, accept, accept_unchanged, expiry, parse_sandbox_id, refuse};
use crate::command::op::{self, Op};
use crate::domain_scope::DomainScope;
use crate::expiry::Ages;
use crate::keys;
use crate::kv::{KvRead, Write};
use crate::reply::Reply;
use crate::retention::RetentionRules;
use crate::rule_changes::RuleChanges;

pub(crate) fn stamp_in_shard(
    state: &dyn KvRead,
    c: &op::Stamped,
    scope: &DomainScope,
) -> HandlerResult {
    let now_ms = c.agreed_ms.unwrap_or(0);
    let (sandbox, mut accepted) = match find_inner(c) {
        Some(Op::MarkTurn(_) | Op::MarkRound(_)) if c.agreed_ms.is_none() => {
            return accept_unchanged(Reply::Done);
        }
        Some(Op::MarkTurn(mark)) => return expiry::mark_turn(state, mark, now_ms),
        Some(Op::MarkRound(_)) => return expiry::mark_round(state, now_ms),
        Some(Op::MarkUse(mark)) => return mark_use(state, mark, c.agreed_ms),
        Some(Op::MarkStopped(mark)) => {
            let accepted = expiry::mark_stopped(state, mark, scope, now_ms)?;
            (&mark.sandbox, accepted)
        }
        Some(Op::MarkAsleep(mark)) => {
            let accepted = expiry::mark_asleep(state, mark, scope, now_ms)?;
            (&mark.sandbox, accepted)
        }
        _ => return refuse(ErrorKind::Invalid, "a shard stamps no such command"),
    };
    if c.agreed_ms.is_none() && !accepted.writes.is_empty() {
        let key = keys::use_ages(&parse_sandbox_id(sandbox)?);
        let value = Ages::default().encode();
        accepted.writes.push(Write::Put { key, value });
    }
    Ok(accepted)
}

pub(crate) fn stamp_in_meta(state: &dyn KvRead, c: &op::Stamped) -> HandlerResult {
    let mut changes = RuleChanges::load(state)?;
    let mut writes = Vec::new();
    match (find_inner(c), c.agreed_ms) {
        (Some(Op::MarkImage(mark)), Some(ms)) => return expiry::mark_image(state, mark, ms),
        (Some(Op::MarkImage(_) | Op::MarkRules(_)), None) => return accept_unchanged(Reply::Done),
        (Some(Op::MarkRules(_)), Some(_)) => {}
        (Some(Op::SetRetentionRules(set)), _) => {
            writes = set_retention_rules(state, set)?.writes;
            if writes.is_empty() {
                return accept_unchanged(Reply::Done);
            }
            changes.add(&load_rules(state)?, &RetentionRules::decode(&set.rules)?);
        }
        _ => return refuse(ErrorKind::Invalid, "the meta group stamps no such command"),
    }
    if let Some(now_ms) = c.agreed_ms {
        changes.stamp(now_ms);
    }
    let (key, value) = (keys::rule_changes(), changes.encode());
    writes.push(Write::Put { key, value });
    accept(Reply::Done, writes)
}

fn find_inner(c: &op::Stamped) -> Option<&Op> {
    c.command.as_ref()?.op.as_ref()
}

/// Notes a use of any sandbox. The noted time never goes back.
fn mark_use(state: &dyn KvRead, c: &op::MarkUse, now_ms: Option<u64>) -> HandlerResult {
    let id = parse_sandbox_id(&c.sandbox)?;
    load_existing(state, &id)?;
    let key = keys::use_ages(&id);
    let last_ms = Ages::load(state, &key)?.marks.pop().map_or(0, |m| m.at_ms);
    let mut ages = Ages::default();
    if let Some(now_ms) = now_ms {
        ages.add_mark(0, last_ms.max(now_ms.saturating_add(c.lasts_ms)));
    }
    let value = ages.encode();
    accept(Reply::Done, vec![Write::Put { key, value }])
}
