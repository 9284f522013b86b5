//! Requests for the reservations of teams. `Api::dispatch` calls these handlers.

use std::sync::Arc;

use tidepool_proto::GroupId;
use tidepool_proto::wire::request::change_reservations::Change;
use tidepool_proto::wire::request::{ChangeReservations, ReadReservations};
use tidepool_proto::wire::response;
use tidepool_store_state_machine::{Command, DomainScope, keys, op};

use super::{DONE, OperationResult, choose_domain};
use crate::context::NodeContext;

pub(super) async fn change(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: ChangeReservations,
) -> OperationResult {
    // A release may have to replace the sealed row first, also on a full disk.
    let adds = matches!(r.change(), Change::Reserve | Change::Insist) && r.replaced.is_empty();
    let command = Command::from(op::Op::ChangeReservations(r)).within(&scope);
    if adds {
        context.propose_adding(GroupId::META, command).await?;
    } else {
        context.propose_deleting(GroupId::META, command).await?;
    }
    Ok(DONE)
}

pub(super) async fn read(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: ReadReservations,
) -> OperationResult {
    let owner = keys::of_domain_rows(&choose_domain(&scope, "")?);
    let prefix = keys::of_reservations(&owner, &r.team);
    let read_items = move |context: &NodeContext| {
        let mut items = Vec::new();
        (context.db).scan_state(GroupId::META, &prefix, &prefix, |_, item| {
            items.push(item);
            true
        })?;
        let items = items.into_iter().collect::<Result<Vec<_>, _>>()?;
        Ok(response::Op::Record(items.concat().into()))
    };
    context.read_group(GroupId::META, read_items).await
}
