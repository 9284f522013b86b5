//! Marks every chunk that is reachable from a root.
//!
//! `Collection` runs this before its sweep. Roots are images, checkpoints and turn records.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::wire::{ABSENT, join_names, request, response};
use tidepool_proto::{ChunkName, GroupId};
use tidepool_store_state_machine::{Command, op};

use super::mark_set::MarkSet;
use super::pages::query_group;
use super::report::Progress;
use crate::context::NodeContext;
use crate::request_error::RequestError;

/// The size of the store if this node holds no shard to estimate it from. Its marks take 60 MiB.
const ASSUMED_CHUNKS: u64 = 50_000_000;

/// Number of chunks whose links are read together.
const BATCH: usize = 512;

/// The result of marking.
pub(super) struct Marked {
    pub(super) marks: MarkSet,
    /// Commands for each group that delete removed sandboxes, checkpoints and images for good.
    pub(super) purges: Vec<(GroupId, op::Op)>,
}

pub(super) struct Marker<'a> {
    context: &'a Arc<NodeContext>,
    progress: &'a mut Progress,
    /// Checkpoints that count as removed, sorted.
    removed_checkpoints: &'a Bytes,
    marks: MarkSet,
    /// Visited chunks that have links. `marks` cannot serve for this: a false positive would skip
    /// the links of a needed chunk.
    visited: HashSet<ChunkName>,
    /// Reached chunks whose links are not read yet.
    pending: Vec<ChunkName>,
}

impl<'a> Marker<'a> {
    pub(super) fn new(
        context: &'a Arc<NodeContext>,
        progress: &'a mut Progress,
        removed_checkpoints: &'a Bytes,
    ) -> Self {
        let chunks = context.estimate_all_chunks().unwrap_or(ASSUMED_CHUNKS);
        Self {
            context,
            progress,
            removed_checkpoints,
            marks: MarkSet::new(chunks, rand::random()),
            visited: HashSet::new(),
            pending: Vec::new(),
        }
    }

    /// Marks the chunks that any root needs.
    pub(super) async fn mark_reachable(mut self) -> Result<Marked, RequestError> {
        let mut purges = Vec::new();
        for group in self.context.shard_map.groups() {
            let mut after = Bytes::new();
            loop {
                let query = request::Op::GcRoots(request::GcPage {
                    group: group.0,
                    round: self.progress.report.round.0,
                    after,
                    without: self.removed_checkpoints.clone(),
                });
                let page = match query_group(self.context, group, query).await? {
                    response::Op::GcRoots(page) => page,
                    _ => return Err(RequestError::unexpected_answer(format!("group {group}"))),
                };
                self.progress.report.roots += page.items;
                purges.extend(decode_purge(group, page.purge)?.map(|op| (group, op)));
                let (names, _) = page.names.as_chunks::<32>();
                self.pending.extend(names.iter().map(|n| ChunkName(*n)));
                self.follow_links().await?;
                self.progress.publish();
                if page.next.is_empty() {
                    break;
                }
                after = page.next;
            }
        }
        self.progress.report.nodes = self.visited.len() as u64;
        Ok(Marked {
            marks: self.marks,
            purges,
        })
    }

    /// Marks the pending chunks and all chunks reachable from them. Works depth first, which keeps
    /// the list of pending chunks short.
    async fn follow_links(&mut self) -> Result<(), RequestError> {
        while !self.pending.is_empty() {
            let from = self.pending.len().saturating_sub(BATCH);
            let mut by_group: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
            let mut batch = HashSet::new();
            for name in self.pending.drain(from..) {
                if !self.visited.contains(&name) && batch.insert(name) {
                    let group = self.context.shard_map.of_chunk(&name);
                    by_group.entry(group).or_default().push(name);
                }
            }
            for (group, names) in by_group {
                self.mark_chunks(group, &names).await?;
            }
        }
        Ok(())
    }

    /// Marks chunks of one group, and adds the chunks they link to.
    async fn mark_chunks(
        &mut self,
        group: GroupId,
        names: &[ChunkName],
    ) -> Result<(), RequestError> {
        let unexpected = || RequestError::unexpected_answer(format!("group {group}"));
        let mut at = 0;
        while at < names.len() {
            let query = request::Op::GcLinks(request::GcLinks {
                group: group.0,
                names: join_names(&names[at..]),
            });
            let page = match query_group(self.context, group, query).await? {
                response::Op::GcLinks(page) => page,
                _ => return Err(unexpected()),
            };
            let (counts, _) = page.counts.as_chunks::<4>();
            let (links, _) = page.links.as_chunks::<32>();
            if counts.is_empty() || counts.len() > names.len() - at {
                return Err(unexpected());
            }
            let mut links = links.iter();
            for (name, count) in names[at..].iter().zip(counts) {
                let count = u32::from_le_bytes(*count);
                if count == ABSENT {
                    return Err(RequestError::corruption(format!(
                        "chunk {name} is needed but missing: \
                         nothing is collected until it is uploaded again"
                    )));
                }
                self.marks.insert(name);
                if count > 0 {
                    self.visited.insert(*name);
                }
                self.progress.report.links += u64::from(count);
                let before = self.pending.len();
                let linked = links.by_ref().take(count as usize);
                self.pending.extend(linked.map(|n| ChunkName(*n)));
                if self.pending.len() - before != count as usize {
                    return Err(unexpected());
                }
            }
            at += counts.len();
        }
        Ok(())
    }
}

/// Decodes the purge command of a page of roots, if it has one.
fn decode_purge(group: GroupId, bytes: Bytes) -> Result<Option<op::Op>, RequestError> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let command = <Command as prost::Message>::decode(bytes)
        .map_err(|_| RequestError::unexpected_answer(format!("group {group}")))?;
    Ok(command.op)
}
