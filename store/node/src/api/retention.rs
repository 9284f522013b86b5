//! Requests for retention: rules, labels, and kept or removed checkpoints.
//!
//! The client decides which checkpoints to remove, see [`tidepool_store_state_machine::retention`].
//!
//! `Api::dispatch` calls these handlers.

use std::sync::Arc;

use tidepool_proto::api::space::UsageKind;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{ErrorKind, GroupId, SandboxId};
use tidepool_store_client::ExpiryFacts;
use tidepool_store_state_machine::expiry::Ages;
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::rest::Rest;
use tidepool_store_state_machine::retention::RetentionRules;
use tidepool_store_state_machine::rule_changes::RuleChanges;
use tidepool_store_state_machine::{DomainScope, SandboxState, op};

use super::sandboxes::{propose_to_shard, sandbox_exists};
use super::{DONE, OperationResult, parse_sandbox_id};
use crate::context::NodeContext;
use crate::maintenance::integrity::CheckpointGuard;
use crate::maintenance::upkeep::{list_image_marks, load_local_rules, load_scopes};
use crate::request_error::RequestError;

/// Attempts to remove a checkpoint while others edit the history of its sandbox.
const REMOVAL_ATTEMPTS: usize = 8;

pub(super) async fn keep_checkpoint(
    context: &Arc<NodeContext>,
    r: request::KeepCheckpoint,
) -> OperationResult {
    let group = context.shard_map.of_sandbox(&parse_sandbox_id(&r.sandbox)?);
    // The release of a checkpoint must not delete a resting sandbox at once.
    let id = r.sandbox.clone();
    note_use(context, DomainScope::All, request::Sandbox { id }).await?;
    let op = op::Op::KeepCheckpoint(r);
    context.propose_adding(group, op).await?;
    Ok(DONE)
}

/// Returns the ids of kept checkpoints, concatenated.
pub(super) async fn list_kept(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Sandbox,
) -> OperationResult {
    let id = parse_sandbox_id(&r.id)?;
    let group = context.shard_map.of_sandbox(&id);
    context
        .read_group(group, move |context| {
            let prefix = keys::of_sandbox(Table::Keep, &id);
            let mut ids = Vec::new();
            if !sandbox_exists(context, &scope, id)? {
                return Ok(response::Op::Record(ids.into()));
            }
            context.db.scan_state(group, &prefix, &prefix, |key, _| {
                ids.extend_from_slice(&key[prefix.len()..]);
                true
            })?;
            Ok(response::Op::Record(ids.into()))
        })
        .await
}

/// Removes the checkpoints that a rule does not keep, if the sandbox's head is whole.
pub(super) async fn remove_by_rule(
    context: &Arc<NodeContext>,
    guard: &CheckpointGuard,
    r: request::RemoveCheckpoints,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    guard.require_whole_head(id).await?;
    remove_checkpoints(context, r).await
}

async fn remove_checkpoints(
    context: &Arc<NodeContext>,
    r: request::RemoveCheckpoints,
) -> OperationResult {
    let group = context.shard_map.of_sandbox(&parse_sandbox_id(&r.sandbox)?);
    let op = op::Op::RemoveCheckpoints(r);
    context.propose_deleting(group, op).await?;
    Ok(DONE)
}

/// Removes one checkpoint that a user has named, whatever else happens to its sandbox.
pub(super) async fn remove_checkpoint(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Manifest,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    if r.checkpoint.len() != 32 {
        return Err(RequestError::invalid("a checkpoint id has 32 bytes"));
    }
    let group = context.shard_map.of_sandbox(&id);
    let read = move |context: &NodeContext| Ok(context.db.get_state(group, &keys::sandbox(&id))?);
    for _ in 0..REMOVAL_ATTEMPTS {
        let row = context.read_group(group, read).await?;
        let sandbox = row.map(|row| SandboxState::decode(&row)).transpose()?;
        let Some(sandbox) = sandbox.filter(|sandbox| scope.includes(&sandbox.domain)) else {
            let text = format!("sandbox {id} does not exist");
            return Err(RequestError::new(ErrorKind::NotFound, text));
        };
        let removal = request::RemoveCheckpoints {
            sandbox: r.sandbox.clone(),
            changes: sandbox.changes,
            checkpoints: r.checkpoint.clone(),
            turns: Some(sandbox.turns),
        };
        match remove_checkpoints(context, removal).await {
            Err(e) if e.kind() == ErrorKind::Conflict => {}
            result => return result,
        }
    }
    let text = format!("the history of sandbox {id} keeps changing; retry");
    Err(RequestError::retry(text))
}

pub(super) async fn mark_stopped(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::MarkStopped,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    propose_to_shard(context, &scope, id, op::Op::MarkStopped(r)).await
}

/// Returns the state of a sandbox that the sender may see, if that sandbox rests.
fn load_rest(
    context: &NodeContext,
    scope: &DomainScope,
    id: SandboxId,
) -> Result<Option<(SandboxState, Rest)>, RequestError> {
    let group = context.shard_map.of_sandbox(&id);
    let row = context.db.get_state(group, &keys::sandbox(&id))?;
    let sandbox = row.map(|row| SandboxState::decode(&row)).transpose()?;
    let Some(sandbox) = sandbox.filter(|sandbox| scope.includes(&sandbox.domain)) else {
        return Ok(None);
    };
    Ok(Rest::load(&context.state_of(group), &id, &sandbox)?.map(|rest| (sandbox, rest)))
}

pub(super) async fn read_rest(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Sandbox,
) -> OperationResult {
    let id = parse_sandbox_id(&r.id)?;
    let read = move |context: &NodeContext| load_rest(context, &scope, id);
    let found = context.read_group(context.shard_map.of_sandbox(&id), read);
    let message = found.await?.map(|(_, rest)| rest.to_message());
    Ok(response::Op::Rest(message.unwrap_or_default()))
}

/// A host that takes over the watch repeats all marks, so a known sleep proposes nothing.
pub(super) async fn mark_asleep(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::MarkAsleep,
) -> OperationResult {
    let (id, own) = (parse_sandbox_id(&r.sandbox)?, scope.clone());
    let read = move |context: &NodeContext| load_rest(context, &own, id);
    let found = context.read_group(context.shard_map.of_sandbox(&id), read);
    if (found.await?).is_some_and(|(_, rest)| rest.kind == UsageKind::Sleeping) {
        return Ok(DONE);
    }
    propose_to_shard(context, &scope, id, op::Op::MarkAsleep(r)).await
}

/// Notes the use of a resting sandbox, unless its last note is recent.
pub(super) async fn note_use(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Sandbox,
) -> OperationResult {
    let id = parse_sandbox_id(&r.id)?;
    let group = context.shard_map.of_sandbox(&id);
    let plan = move |context: &NodeContext| {
        let Some((sandbox, rest)) = load_rest(context, &scope, id)? else {
            return Ok(None);
        };
        let history = load_scopes(&context.state_of(group), id, &sandbox)?;
        let rules = load_local_rules(context)?;
        let expire = rules.find_rule(&history).map(|rule| rule.expire);
        let now_ms = context.time.read_stamp_ms();
        Ok(rest.plan_use(&expire.unwrap_or_default(), now_ms))
    };
    if let Some(lasts_ms) = context.read_group(group, plan).await? {
        let mark = op::Op::MarkUse(op::MarkUse {
            sandbox: r.id,
            lasts_ms,
        });
        context.propose_deleting(group, mark).await?;
    }
    Ok(DONE)
}

/// Returns the facts from which a client computes the times of deletions.
pub(super) async fn read_expiry(
    context: &Arc<NodeContext>,
    r: request::ReadExpiry,
) -> OperationResult {
    let read = move |context: &NodeContext| {
        let lists = context.named_images.copy_lists().into_values();
        let named = lists.filter(|_| r.after.is_empty());
        Ok(ExpiryFacts {
            time: context.time.read(),
            changes: RuleChanges::load(&context.meta())?,
            named_images: named.flat_map(|list| list.names.clone()).collect(),
            image_marks: list_image_marks(context, &r.after)?,
        })
    };
    let json = serde_json::to_vec(&context.read_group(GroupId::META, read).await?);
    let json = json.expect("the facts have only text keys");
    Ok(response::Op::Record(json.into()))
}

/// Returns a record that is empty unless the sandbox is marked as stopped.
pub(super) async fn find_stop(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Sandbox,
) -> OperationResult {
    let id = parse_sandbox_id(&r.id)?;
    let group = context.shard_map.of_sandbox(&id);
    let read = move |context: &NodeContext| {
        let sandbox = context.db.get_state(group, &keys::sandbox(&id))?;
        let ages = context.db.get_state(group, &keys::sandbox_ages(&id))?;
        let Some((sandbox, ages)) = sandbox.zip(ages) else {
            return Ok(false);
        };
        let (sandbox, ages) = (SandboxState::decode(&sandbox)?, Ages::decode(&ages)?);
        Ok(scope.includes(&sandbox.domain) && ages.find_stop_time(&sandbox).is_some())
    };
    let is_stopped = context.read_group(group, read).await?;
    Ok(response::Op::Record(
        is_stopped.then_some(1).into_iter().collect(),
    ))
}

pub(super) async fn label_sandbox(
    context: &Arc<NodeContext>,
    r: request::LabelSandbox,
) -> OperationResult {
    let group = context.shard_map.of_sandbox(&parse_sandbox_id(&r.sandbox)?);
    // A label can select a shorter rule, which must not delete a resting sandbox at once.
    let id = r.sandbox.clone();
    note_use(context, DomainScope::All, request::Sandbox { id }).await?;
    let op = op::Op::LabelSandbox(r);
    context.propose_adding(group, op).await?;
    Ok(DONE)
}

pub(super) async fn set_retention_rules(
    context: &Arc<NodeContext>,
    r: request::SetRetentionRules,
) -> OperationResult {
    RetentionRules::decode(&r.rules).map_err(|e| RequestError::invalid(e.0))?;
    let op = op::Op::SetRetentionRules(r);
    // A rule is the way out of a full disk.
    context.propose_deleting(GroupId::META, op).await?;
    Ok(DONE)
}

pub(super) async fn get_retention_rules(context: &Arc<NodeContext>) -> OperationResult {
    context
        .read_group(GroupId::META, |context| {
            let rules = context
                .db
                .get_state(GroupId::META, &keys::retention_rules())?;
            Ok(response::Op::Record(rules.unwrap_or_default().into()))
        })
        .await
}
