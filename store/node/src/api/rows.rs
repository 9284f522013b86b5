//! Requests for the rows of sandboxes and domains. `Api::dispatch` calls these handlers.

use std::sync::Arc;

use prost::Message;
use tidepool_proto::GroupId;
use tidepool_proto::wire::request::{ReadRows, WriteRow};
use tidepool_proto::wire::{self, ANSWER_BYTES, response};
use tidepool_store_state_machine::{Command, DomainScope, keys, op};

use super::sandboxes::{propose_to_shard, sandbox_exists};
use super::{DONE, OperationResult, choose_domain, parse_sandbox_id};
use crate::context::NodeContext;
use crate::request_error::RequestError;
use crate::storage::db::Value;

pub(super) async fn write_row(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: WriteRow,
) -> OperationResult {
    if !r.sandbox.is_empty() {
        let id = parse_sandbox_id(&r.sandbox)?;
        return propose_to_shard(context, &scope, id, op::Op::WriteRow(r)).await;
    }
    let is_removal = r.value.is_empty();
    let command = Command::from(op::Op::WriteRow(r)).within(&scope);
    if is_removal {
        context.propose_deleting(GroupId::META, command).await?;
    } else {
        context.propose_adding(GroupId::META, command).await?;
    }
    Ok(DONE)
}

pub(super) async fn read_rows(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: ReadRows,
) -> OperationResult {
    let id = (!r.sandbox.is_empty()).then(|| parse_sandbox_id(&r.sandbox));
    let id = id.transpose()?;
    let (group, owner) = match &id {
        Some(id) => (
            context.shard_map.of_sandbox(id),
            keys::of_sandbox(keys::Table::SandboxRow, id),
        ),
        None => (
            GroupId::META,
            keys::of_domain_rows(&choose_domain(&scope, "")?),
        ),
    };
    context
        .read_group(group, move |context| {
            let page = match id {
                Some(id) if !sandbox_exists(context, &scope, id)? => response::Records::default(),
                _ => read_page(context, group, &owner, &r)?,
            };
            Ok(response::Op::Records(page))
        })
        .await
}

/// A damaged row fails the page: a ledger with a gap would let a write leave again.
fn read_page(
    context: &NodeContext,
    group: GroupId,
    owner: &[u8],
    r: &ReadRows,
) -> Result<response::Records, RequestError> {
    let complete = |value: Value| -> Result<Vec<u8>, RequestError> {
        let mut row: WriteRow = wire::decode(value?.into())?;
        if r.with_attachments {
            let key = keys::row_attachment(owner, &row.key);
            row.attachment = context
                .db
                .get_state(group, &key)?
                .unwrap_or_default()
                .into();
        }
        Ok(row.encode_to_vec())
    };
    let prefix = keys::row(owner, &r.prefix);
    let from = keys::row(owner, &format!("{}\0", r.after)).max(prefix.clone());
    let (mut rows, mut bytes, mut page) = (Vec::new(), 0, response::Records::default());
    context.db.scan_state(group, &prefix, &from, |_, value| {
        let row = complete(value);
        bytes += row.as_ref().map_or(ANSWER_BYTES, Vec::len);
        rows.push(row);
        bytes < ANSWER_BYTES
    })?;
    page.more = bytes >= ANSWER_BYTES;
    for row in rows {
        page.items.push(response::Record {
            bytes: row?.into(),
            ..response::Record::default()
        });
    }
    Ok(page)
}
