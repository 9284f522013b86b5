//! Sandbox names, unique in the cluster.
//!
//! The name lives in the meta group and the sandbox in a shard. The store node that handles a
//! request reserves the name first, then creates the sandbox. If it dies in between, the next node
//! that wants the name writes a tombstone for the missing sandbox in its shard and then replaces
//! the reservation. So a name never belongs to two sandboxes, and a crash never blocks a name for
//! good.

use super::{HandlerResult, accept, accept_unchanged, check_name, parse_sandbox_id};
use crate::command::op;
use crate::hosts::{load_assignment, save_assignment};
use crate::kv::{KvRead, Write};
use crate::reply::Reply;
use crate::{keys, records};

/// Reserves a name for a sandbox. Replies `TakenBy` if another sandbox owns the name, unless
/// `replacing` names that owner.
pub(crate) fn reserve_name(state: &dyn KvRead, c: &op::ReserveName) -> HandlerResult {
    check_name(&c.name, "a sandbox")?;
    let id = parse_sandbox_id(&c.id)?;
    let key = keys::name(&c.name);
    if let Some(value) = state.get(&key)? {
        let owner = records::decode_sandbox_id(&value)?;
        if owner == id {
            return accept_unchanged(Reply::Done);
        }
        let may_replace = !c.replacing.is_empty() && parse_sandbox_id(&c.replacing)? == owner;
        if !may_replace {
            return accept_unchanged(Reply::TakenBy(owner));
        }
    }
    let value = records::encode_sandbox_id(&id);
    accept(Reply::Done, vec![Write::Put { key, value }])
}

/// Ends the assignment of a removed sandbox, and frees its name unless another sandbox took it.
pub(crate) fn release_name(state: &dyn KvRead, c: &op::ReleaseName) -> HandlerResult {
    let id = parse_sandbox_id(&c.id)?;
    let key = keys::name(&c.name);
    let mut writes = Vec::new();
    if let Some(value) = state.get(&key)?
        && records::decode_sandbox_id(&value)? == id
    {
        writes.push(Write::Delete { key });
    }
    if let Some(assignment) = load_assignment(state, id)? {
        writes.extend(save_assignment(state, id, Some(&assignment), None)?);
    }
    accept(Reply::Done, writes)
}
