//! Requests that bring a sandbox back from a backup. `Api::dispatch` calls these handlers.

use std::sync::Arc;

use tidepool_proto::wire::request;
use tidepool_store_state_machine::{DomainScope, op};

use super::sandboxes::{create_under_name, propose_to_shard};
use super::{OperationResult, parse_sandbox_id};
use crate::context::NodeContext;

pub(super) async fn import_sandbox(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::ImportSandbox,
) -> OperationResult {
    let (id, name) = (parse_sandbox_id(&r.id)?, r.name.clone());
    create_under_name(context, scope, id, &name, op::Op::ImportSandbox(r)).await
}

pub(super) async fn import_history(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::ImportHistory,
) -> OperationResult {
    let id = parse_sandbox_id(&r.sandbox)?;
    propose_to_shard(context, &scope, id, op::Op::ImportHistory(r)).await
}
