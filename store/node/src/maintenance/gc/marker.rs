//! Marks every chunk that is reachable from a root.
//!
//! `Collection` runs this before its sweep. Roots are images, checkpoints and turn records.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::wire::{MAX_NAMES, request, response};
use tidepool_proto::{ChunkName, GroupId};
use tidepool_store_state_machine::{Command, op};
use tokio::task::JoinSet;

use super::held_roots::HeldRoots;
use super::mark_set::MarkSet;
use super::pages::{ChunkLinks, query_group, query_links};
use super::report::Progress;
use crate::context::NodeContext;
use crate::request_error::RequestError;

/// Number of chunks whose links are read together.
const BATCH: usize = MAX_NAMES;
/// Number of groups that are asked at the same time.
const PARALLEL_GROUPS: usize = 8;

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
    /// the links of a needed chunk. Their names are hashed to half their size.
    visited: HashSet<u128>,
    /// Keys that hash, so that no host can choose names that collide.
    visited_key: [u8; 32],
    /// Reached chunks whose links are not read yet.
    pending: Vec<ChunkName>,
    /// Links that led to no chunk.
    missing: u64,
}

impl<'a> Marker<'a> {
    pub(super) fn new(
        context: &'a Arc<NodeContext>,
        progress: &'a mut Progress,
        removed_checkpoints: &'a Bytes,
        marks: MarkSet,
    ) -> Self {
        Self {
            context,
            progress,
            removed_checkpoints,
            marks,
            visited_key: rand::random(),
            visited: HashSet::new(),
            pending: Vec::new(),
            missing: 0,
        }
    }

    /// Marks the chunks that any root needs. Returns `None` as soon as the set turns out too small.
    pub(super) async fn mark_reachable(
        mut self,
        held: &HeldRoots,
    ) -> Result<Option<Marked>, RequestError> {
        (self.progress.report.roots, self.progress.report.links) = (0, 0);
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
                if self.marks.is_overfull() {
                    return Ok(None);
                }
                self.progress.publish();
                if page.next.is_empty() {
                    break;
                }
                after = page.next;
            }
        }
        self.progress.report.missing = Some(self.missing);
        // Last, so that the holds that began meanwhile count too.
        self.pending = held.list();
        self.follow_links().await?;
        if self.marks.is_overfull() {
            return Ok(None);
        }
        self.progress.report.nodes = self.visited.len() as u64;
        Ok(Some(Marked {
            marks: self.marks,
            purges,
        }))
    }

    /// Marks the pending chunks and all chunks reachable from them. Works depth first, which keeps
    /// the list of pending chunks short.
    async fn follow_links(&mut self) -> Result<(), RequestError> {
        while !self.pending.is_empty() && !self.marks.is_overfull() {
            let from = self.pending.len().saturating_sub(BATCH);
            let mut by_group: BTreeMap<GroupId, Vec<ChunkName>> = BTreeMap::new();
            let mut batch = HashSet::new();
            for name in self.pending.split_off(from) {
                if !self.visited.contains(&self.shorten_name(&name)) && batch.insert(name) {
                    let group = self.context.shard_map.of_chunk(&name);
                    by_group.entry(group).or_default().push(name);
                }
            }
            let mut reads = JoinSet::new();
            while !by_group.is_empty() || !reads.is_empty() {
                if reads.len() < PARALLEL_GROUPS
                    && let Some((group, names)) = by_group.pop_first()
                {
                    reads.spawn(read_first_links(self.context.clone(), group, names));
                } else if let Some(read) = reads.join_next().await {
                    self.mark_chunks(read??);
                }
            }
        }
        Ok(())
    }

    fn shorten_name(&self, name: &ChunkName) -> u128 {
        let hash = blake3::keyed_hash(&self.visited_key, &name.0);
        u128::from_le_bytes(hash.as_bytes().as_chunks::<16>().0[0])
    }

    /// Marks the chunks whose links were read, and adds the chunks they link to. The other names
    /// are pending again.
    fn mark_chunks(&mut self, read: ReadLinks) {
        self.pending.extend(&read.names[read.first.len()..]);
        for (name, links) in read.first {
            // A missing chunk is marked too: an upload may be bringing it back.
            self.marks.insert(&name);
            self.missing += u64::from(links.is_none());
            if let Some(links) = links.filter(|links| !links.is_empty()) {
                self.visited.insert(self.shorten_name(&name));
                self.progress.report.links += links.len() as u64;
                self.pending.extend(links);
            }
        }
    }
}

/// The links of the first of some chunks of one group.
struct ReadLinks {
    names: Vec<ChunkName>,
    first: Vec<ChunkLinks>,
}

async fn read_first_links(
    context: Arc<NodeContext>,
    group: GroupId,
    names: Vec<ChunkName>,
) -> Result<ReadLinks, RequestError> {
    let first = query_links(&context, group, &names).await?;
    Ok(ReadLinks { names, first })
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
