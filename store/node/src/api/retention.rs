//! Requests for retention: rules, labels, and kept or removed checkpoints.
//!
//! The client decides which checkpoints to remove, see [`tidepool_store_state_machine::retention`].
//!
//! `Api::dispatch` calls these handlers.

use std::sync::Arc;

use tidepool_proto::GroupId;
use tidepool_proto::wire::{request, response};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{DomainScope, op};

use super::sandboxes::sandbox_exists;
use super::{DONE, OperationResult, parse_sandbox_id};
use crate::context::NodeContext;

pub(super) async fn keep_checkpoint(
    context: &Arc<NodeContext>,
    r: request::KeepCheckpoint,
) -> OperationResult {
    let group = context.shard_map.of_sandbox(&parse_sandbox_id(&r.sandbox)?);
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

pub(super) async fn remove_checkpoints(
    context: &Arc<NodeContext>,
    r: request::RemoveCheckpoints,
) -> OperationResult {
    let group = context.shard_map.of_sandbox(&parse_sandbox_id(&r.sandbox)?);
    let op = op::Op::RemoveCheckpoints(r);
    context.propose_deleting(group, op).await?;
    Ok(DONE)
}

pub(super) async fn label_sandbox(
    context: &Arc<NodeContext>,
    r: request::LabelSandbox,
) -> OperationResult {
    let group = context.shard_map.of_sandbox(&parse_sandbox_id(&r.sandbox)?);
    let op = op::Op::LabelSandbox(r);
    context.propose_adding(group, op).await?;
    Ok(DONE)
}

pub(super) async fn set_retention_rules(
    context: &Arc<NodeContext>,
    r: request::SetRetentionRules,
) -> OperationResult {
    let op = op::Op::SetRetentionRules(r);
    context.propose_adding(GroupId::META, op).await?;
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
