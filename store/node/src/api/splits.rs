//! Requests for chunks from clients that do not know where the chunks are: a split is moving them,
//! or their replicas are moving.
//!
//! `Api::dispatch` calls this handler.

use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::wire::{ANSWER_BYTES, request, split_names};
use tidepool_proto::{ChunkName, ErrorKind};
use tidepool_store_state_machine::placement::REPLICAS;

use super::chunks;
use crate::context::NodeContext;
use crate::maintenance::splits::fetch_copies;
use crate::request_error::RequestError;

/// The most bodies that one answer takes from other nodes.
const MAX_FETCHED: usize = 64;

/// Reads bodies. Where they may have moved, it takes those that this node lacks from other nodes.
pub(super) async fn get_bodies(
    context: &Arc<NodeContext>,
    r: request::Get,
) -> Result<Vec<Bytes>, RequestError> {
    if context.peers.connected().len() < REPLICAS && !context.shard_map.get().is_split() {
        return chunks::get_bodies(context, r).await;
    }
    let names = split_names(&r.names)?;
    let read = move |context: &NodeContext| read_local_bodies(context, &names, r.verify);
    let local = context.run_blocking(read).await?;
    let absent = local.iter().filter(|(_, body)| body.is_none());
    let absent: Vec<ChunkName> = absent.map(|(name, _)| *name).collect();
    let copies = fetch_copies(context, &absent).await?;
    let (mut bodies, mut bytes) = (Vec::with_capacity(local.len()), 0);
    for (name, body) in local {
        match body.or_else(|| copies.found.get(&name).cloned()) {
            Some(body) if bytes < ANSWER_BYTES => {
                bytes += body.len();
                bodies.push(body);
            }
            // The next request begins with this one.
            _ if !bodies.is_empty() => break,
            _ => {
                return Err(match copies.failure {
                    Some(why) => RequestError::retry(format!("chunk {name}: {why}")),
                    None => {
                        RequestError::new(ErrorKind::NotFound, format!("there is no chunk {name}"))
                    }
                });
            }
        }
    }
    Ok(bodies)
}

/// Reads the first bodies of a request. `None` stands for one that this node does not have.
fn read_local_bodies(
    context: &NodeContext,
    names: &[ChunkName],
    verify: bool,
) -> Result<Vec<(ChunkName, Option<Bytes>)>, RequestError> {
    let (mut bodies, mut bytes, mut absent) = (Vec::new(), 0, 0);
    for name in names {
        let body = match chunks::read_body(context, name, verify) {
            Ok(body) => Some(body),
            Err(e) if e.kind() == ErrorKind::NotFound => None,
            Err(_) if !bodies.is_empty() => break,
            Err(e) => return Err(e),
        };
        bytes += body.as_ref().map_or(0, Bytes::len);
        absent += usize::from(body.is_none());
        bodies.push((*name, body));
        if bytes >= ANSWER_BYTES || absent >= MAX_FETCHED {
            break;
        }
    }
    Ok(bodies)
}
