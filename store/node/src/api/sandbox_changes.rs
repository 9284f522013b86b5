//! Requests that tell of many sandboxes without a list of all: their changes, their number, and
//! those of one host. `Api::dispatch` calls these handlers.

use std::collections::HashSet;
use std::sync::Arc;

use tidepool_proto::wire::{ANSWER_BYTES, array, request, response};
use tidepool_proto::{ErrorKind, GroupId, HostId, SandboxId};
use tidepool_store_state_machine::hosts::load_host_within;
use tidepool_store_state_machine::{DomainScope, SandboxState, keys};

use super::OperationResult;
use super::sandboxes::{ITEM_OVERHEAD, load_sandbox};
use crate::context::NodeContext;
use crate::membership::host_records::list_some_sandboxes;
use crate::request_error::RequestError;
use crate::storage::sandbox_changes::Cursor;

/// Far more than a host can run.
const MAX_HOST_SANDBOXES: usize = 1 << 16;

fn parse_shard(context: &NodeContext, group: u32) -> Result<GroupId, RequestError> {
    let group = Some(GroupId(group)).filter(|g| context.shard_map.get().has_sandbox_group(*g));
    group.ok_or_else(|| RequestError::invalid("no such shard holds sandboxes"))
}

pub(super) async fn read_changes(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::SandboxChanges,
) -> OperationResult {
    let group = parse_shard(context, r.group)?;
    let read = move |context: &NodeContext| {
        let changes = (context.sandbox_changes).read(group, Cursor::decode(&r.cursor), &scope);
        let mut page = response::SandboxChanges {
            has_gap: changes.sandboxes.is_none(),
            ..response::SandboxChanges::default()
        };
        let (mut end, mut seen, mut removed) = (changes.end, HashSet::new(), Vec::new());
        let mut bytes = 0;
        for (id, cursor) in changes.sandboxes.into_iter().flatten() {
            if !seen.insert(id) {
                continue;
            }
            let present = match load_present(context, group, id) {
                // A damaged record is left out, as in a list, so that it hides no other change.
                Err(e) if e.kind() == ErrorKind::Corruption => {
                    context.skip_damaged::<(), _>(Err(e), &mut 0);
                    continue;
                }
                present => present?,
            };
            match present {
                Some(item) => {
                    bytes += item.meta.len() + item.labels.len() + item.name.len() + ITEM_OVERHEAD;
                    page.items.push(item);
                }
                None => removed.extend(id.0),
            }
            if bytes >= ANSWER_BYTES {
                (end, page.more) = (cursor, true);
                break;
            }
        }
        (page.cursor, page.removed) = (end.encode().into(), removed.into());
        Ok(response::Op::SandboxChanges(page))
    };
    context.read_group(group, read).await
}

fn load_present(
    context: &NodeContext,
    group: GroupId,
    id: SandboxId,
) -> Result<Option<response::Sandbox>, RequestError> {
    match context.db.get_state(group, &keys::sandbox(&id))? {
        Some(row) => load_sandbox(context, group, id, SandboxState::decode(&row)?),
        None => Ok(None),
    }
}

pub(super) async fn count_sandboxes(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Shard,
) -> OperationResult {
    let group = parse_shard(context, r.group)?;
    let count = move |c: &NodeContext| Ok(c.sandbox_counts.read(&c.db, group, &scope)?);
    Ok(response::Op::Count(context.read_group(group, count).await?))
}

pub(super) async fn list_of_host(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::HostSandboxes,
) -> OperationResult {
    let host = HostId(array(&r.host, "a host id has 16 bytes")?);
    let read = move |context: &NodeContext| {
        let mut ids = Vec::new();
        if load_host_within(&context.meta(), host, &scope)?.is_some() {
            ids = list_some_sandboxes(context, host, SandboxId([0; 16]), MAX_HOST_SANDBOXES)?;
        }
        Ok(response::Op::Record(
            ids.iter().flat_map(|id| id.0).collect(),
        ))
    };
    context.read_group(GroupId::META, read).await
}
