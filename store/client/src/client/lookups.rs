//! Calls that find sandboxes without reading all of them.

use bytes::{BufMut, Bytes, BytesMut};
use tidepool_proto::wire::{request, response};
use tidepool_proto::{GroupId, HostId, SandboxId};
use tidepool_store_state_machine::ShardMap;

use super::Client;
use super::requests::log_damaged_records;
use crate::error::ClientError;
use crate::futures::join_all;
use crate::records::{SandboxRecord, sandbox_record};

/// The changes of one shard's sandboxes.
pub struct SandboxChanges {
    pub changed: Vec<SandboxRecord>,
    pub removed: Vec<SandboxId>,
    /// The start of the next request.
    pub cursor: Bytes,
    /// More changes follow.
    pub more: bool,
    /// The changes since the request's cursor are unknown.
    pub has_gap: bool,
}

fn split_ids(bytes: &[u8]) -> Vec<SandboxId> {
    bytes
        .as_chunks::<16>()
        .0
        .iter()
        .map(|id| SandboxId(*id))
        .collect()
}

impl Client {
    /// Lists the shards that hold sandboxes.
    pub async fn list_sandbox_groups(&self) -> Result<Vec<GroupId>, ClientError> {
        Ok((1..=self.learn_shards().await?.shards())
            .map(GroupId)
            .collect())
    }

    /// Reads the changes since a cursor, which is empty at first.
    pub async fn read_sandbox_changes(
        &self,
        group: GroupId,
        cursor: Bytes,
    ) -> Result<SandboxChanges, ClientError> {
        let group = group.0;
        let op = request::Op::SandboxChanges(request::SandboxChanges { group, cursor });
        let response::Op::SandboxChanges(page) = self.router.call(op).await? else {
            return Err(ClientError::unexpected_reply());
        };
        let changed = page.items.into_iter().map(sandbox_record);
        Ok(SandboxChanges {
            changed: changed.collect::<Result<_, _>>()?,
            removed: split_ids(&page.removed),
            cursor: page.cursor,
            more: page.more,
            has_gap: page.has_gap,
        })
    }

    /// Counts the sandboxes. The count of a large shard is up to 30 s old.
    pub async fn count_sandboxes(&self) -> Result<u64, ClientError> {
        let groups = self.list_sandbox_groups().await?.into_iter();
        let ops =
            groups.map(|GroupId(group)| request::Op::CountSandboxes(request::Shard { group }));
        let mut sum = 0u64;
        for reply in join_all(ops.map(|op| self.router.call(op)).collect()).await {
            let response::Op::Count(count) = reply? else {
                return Err(ClientError::unexpected_reply());
            };
            sum = sum.saturating_add(count);
        }
        Ok(sum)
    }

    /// Lists the sandboxes that a host holds or leaves.
    pub async fn list_host_sandboxes(&self, host: HostId) -> Result<Vec<SandboxId>, ClientError> {
        let host = Bytes::copy_from_slice(&host.0);
        let op = request::Op::HostSandboxes(request::HostSandboxes { host });
        Ok(split_ids(&self.call_for_record(op).await?))
    }

    /// Returns the sandbox with a name.
    pub async fn sandbox_by_name(&self, name: &str) -> Result<Option<SandboxRecord>, ClientError> {
        let name = name.to_owned();
        let op = request::Op::SandboxByName(request::SandboxName { name });
        let mut page = self.call_for_sandboxes(op).await?;
        Ok(page.items.pop().map(sandbox_record).transpose()?)
    }

    /// Returns the next sandboxes in the store's own order: by shard, then by id. The result is
    /// empty only at the end. `after` need not exist.
    pub async fn sandboxes_after(
        &self,
        after: Option<SandboxId>,
    ) -> Result<Vec<SandboxRecord>, ClientError> {
        let mut cursor = match after {
            Some(id) => encode_cursor(self.learn_shards().await?.of_sandbox(&id), Some(id)),
            None => Bytes::new(),
        };
        loop {
            let op = request::Op::Sandboxes(request::After { after: cursor });
            let page = self.call_for_sandboxes(op).await?;
            if !page.items.is_empty() || page.next.is_empty() {
                let records = page.items.into_iter().map(sandbox_record);
                return Ok(records.collect::<Result<_, _>>()?);
            }
            cursor = page.next;
        }
    }

    /// Returns sandboxes whose ids lie in `first..=last`: at most one page of each shard.
    pub async fn sandboxes_between(
        &self,
        first: SandboxId,
        last: SandboxId,
    ) -> Result<Vec<SandboxRecord>, ClientError> {
        let before = u128::from_be_bytes(first.0).checked_sub(1);
        let before = before.map(|id| SandboxId(id.to_be_bytes()));
        let mut found = Vec::new();
        for group in self.list_sandbox_groups().await? {
            let after = encode_cursor(group, before);
            let op = request::Op::Sandboxes(request::After { after });
            for item in self.call_for_sandboxes(op).await?.items {
                found.extend(Some(sandbox_record(item)?).filter(|record| record.id <= last));
            }
        }
        Ok(found)
    }

    /// Returns the map of the shards, which gives each sandbox its place in the store's order.
    pub async fn learn_shards(&self) -> Result<ShardMap, ClientError> {
        match self.router.map() {
            Some(map) => Ok(map.shards),
            None => {
                ShardMap::new(self.status().await?.shards).ok_or_else(ClientError::unexpected_reply)
            }
        }
    }

    async fn call_for_sandboxes(
        &self,
        op: request::Op,
    ) -> Result<response::Sandboxes, ClientError> {
        let response::Op::Sandboxes(page) = self.router.call(op).await? else {
            return Err(ClientError::unexpected_reply());
        };
        log_damaged_records(page.damaged);
        Ok(page)
    }
}

/// Encodes the position after a sandbox in a shard, or at the start of the shard.
fn encode_cursor(group: GroupId, after: Option<SandboxId>) -> Bytes {
    let mut cursor = BytesMut::new();
    cursor.put_u32(group.0);
    if let Some(id) = after {
        cursor.put_slice(&id.0);
    }
    cursor.freeze()
}
