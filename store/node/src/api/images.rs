//! Requests for images, which the meta group keeps.
//!
//! `Api::dispatch` calls these handlers.

use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::wire::{ANSWER_BYTES, MAX_RECORD_NAME, request, response};
use tidepool_proto::{ErrorKind, GroupId};
use tidepool_store_state_machine::{Command, DomainScope, ImageState, keys, op};

use super::{DONE, OperationResult, choose_domain};
use crate::cluster_time::read_uptime_ms;
use crate::context::NodeContext;
use crate::named_images::ImageList;
use crate::request_error::RequestError;
use crate::storage::db::Value;

pub(super) async fn put_image(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::PutImage,
) -> OperationResult {
    let put = Command::from(op::Op::PutImage(r)).within(&scope);
    context.propose_adding(GroupId::META, put).await?;
    Ok(DONE)
}

pub(super) async fn remove_image(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Image,
) -> OperationResult {
    let remove = Command::from(op::Op::RemoveImage(r)).within(&scope);
    context.propose_deleting(GroupId::META, remove).await?;
    Ok(DONE)
}

/// Reading an image is a use, which is in the log before the response leaves.
pub(super) async fn get_image(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::Image,
) -> OperationResult {
    let name = r.name.clone();
    let read = move |context: &NodeContext| read_image(context, &scope, &name);
    let (mut found, is_marked) = context.read_group(GroupId::META, read.clone()).await?;
    if is_marked {
        let (name, forget) = (r.name, true);
        let mark = op::Op::MarkImage(op::MarkImage { name, forget });
        context.propose_deleting(GroupId::META, mark).await?;
        // The image may have expired just before.
        found = context.read_group(GroupId::META, read).await?.0;
    }
    Ok(response::Op::Found(found))
}

/// Also returns whether the image is marked as unused.
fn read_image(
    context: &NodeContext,
    scope: &DomainScope,
    name: &str,
) -> Result<(response::Found, bool), RequestError> {
    // Read before the image: a commit that builds on it rests on this round.
    let round = context.gc_round(GroupId::META)?;
    // Read before the image too, because an expiry deletes both.
    let mark = context.db.get_state(GroupId::META, &keys::image_ages(name));
    let row = context.db.get_state(GroupId::META, &keys::image(name))?;
    let image = row.map(|row| ImageState::decode(&row)).transpose()?;
    let Some(image) = image.filter(|image| scope.includes(&image.domain)) else {
        let text = format!("there is no image {name:.80}");
        return Err(RequestError::new(ErrorKind::NotFound, text));
    };
    let found = response::Found {
        record: image.record.into(),
        round: round.0,
    };
    Ok((found, !matches!(mark, Ok(None))))
}

pub(super) async fn name_images(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::NameImages,
) -> OperationResult {
    let list = ImageList {
        complete_ms: read_uptime_ms().saturating_sub(r.age_ms),
        names: r.names.into_iter().collect(),
    };
    let domain = choose_domain(&scope, &r.domain)?;
    context.driver.sync_read(GroupId::META).await?;
    context.named_images.replace_list(domain, list);
    Ok(DONE)
}

pub(super) async fn list_images(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::After,
) -> OperationResult {
    scan_images(context, scope, Bytes::new(), r.after, usize::MAX).await
}

pub(super) async fn read_image_page(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    r: request::ImagePage,
) -> OperationResult {
    let limit = if r.limit == 0 { u32::MAX } else { r.limit };
    scan_images(
        context,
        scope,
        r.prefix.into(),
        r.after.into(),
        limit as usize,
    )
    .await
}

async fn scan_images(
    context: &Arc<NodeContext>,
    scope: DomainScope,
    start: Bytes,
    after: Bytes,
    limit: usize,
) -> OperationResult {
    if after.len().max(start.len()) > MAX_RECORD_NAME {
        let text = format!("the name of an image has at most {MAX_RECORD_NAME} bytes");
        return Err(RequestError::invalid(text));
    }
    context
        .read_group(GroupId::META, move |context| {
            let table = keys::table(keys::Table::Image);
            let prefix = [&table[..], &start].concat();
            let from = [&table[..], &after].concat();
            let mut page = response::Records::default();
            let mut bytes = 0;
            // Returns whether the scan goes on. A key is the table's byte, then the image's name.
            let add_row = |key: &[u8], value: Value| {
                let name = &key[1..];
                if !after.is_empty() && name == after {
                    return true;
                }
                if bytes >= ANSWER_BYTES || page.items.len() >= limit {
                    page.more = true;
                    return false;
                }
                let image = value
                    .map_err(RequestError::from)
                    .and_then(|v| Ok(ImageState::decode(&v)?));
                if let Some(image) = context.skip_damaged(image, &mut page.damaged)
                    && scope.includes(&image.domain)
                {
                    bytes += image.record.len() + name.len();
                    page.items.push(response::Record {
                        turn: 0,
                        key: Bytes::copy_from_slice(name),
                        bytes: image.record.into(),
                    });
                }
                true
            };
            context
                .db
                .scan_state(GroupId::META, &prefix, &from, add_row)?;
            Ok(response::Op::Records(page))
        })
        .await
}
