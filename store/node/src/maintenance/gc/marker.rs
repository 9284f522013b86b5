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
use super::pages::{ChunkLinks, query_group, query_links_and_lens};
use super::report::Progress;
use super::usage::{Owner, Tally};
use crate::context::NodeContext;
use crate::request_error::RequestError;

/// Number of chunks whose links are read together.
const BATCH: usize = MAX_NAMES;
/// Number of groups that are asked at the same time.
const PARALLEL_GROUPS: usize = 8;

/// So many roots are sorted by their owners at a time.
const SORTED_ROOTS: usize = 1 << 20;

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
    /// Roots that wait for their owner's turn, and their number.
    roots: BTreeMap<Owner, Vec<ChunkName>>,
    root_count: usize,
    /// The size of the chunks that were newly marked since the last owner's turn.
    marked_bytes: u64,
    tally: &'a mut Tally,
}

impl<'a> Marker<'a> {
    pub(super) fn new(
        context: &'a Arc<NodeContext>,
        progress: &'a mut Progress,
        removed_checkpoints: &'a Bytes,
        marks: MarkSet,
        tally: &'a mut Tally,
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
            roots: BTreeMap::new(),
            root_count: 0,
            marked_bytes: 0,
            tally,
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
                self.add_roots(&page.names, &page.owners);
                if self.root_count >= SORTED_ROOTS {
                    self.follow_roots().await?;
                }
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
        self.follow_roots().await?;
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

    /// Every name is added, whatever `owners` says.
    fn add_roots(&mut self, names: &[u8], owners: &[response::RootOwner]) {
        let mut names = names.as_chunks::<32>().0.iter().map(|n| ChunkName(*n));
        self.root_count += names.len();
        for message in owners {
            let Some(owner) = Owner::from_message(message) else {
                break;
            };
            let own = names.by_ref().take(message.names as usize);
            self.roots.entry(owner).or_default().extend(own);
        }
        self.tally.is_incomplete |= names.len() > 0;
        self.roots.entry(Owner::REMOVED).or_default().extend(names);
    }

    /// Follows the waiting roots owner by owner, and counts the bytes that each reaches first.
    async fn follow_roots(&mut self) -> Result<(), RequestError> {
        self.root_count = 0;
        while let Some((owner, roots)) = self.roots.pop_first() {
            self.pending.extend(roots);
            self.follow_links().await?;
            self.tally
                .add(owner, std::mem::take(&mut self.marked_bytes));
        }
        Ok(())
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
            self.progress.publish();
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
        for ((name, links), len) in read.first.into_iter().zip(read.lens) {
            // A missing chunk is marked too: an upload may be bringing it back.
            if self.marks.insert(&name) {
                self.marked_bytes += u64::from(len);
            }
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
    lens: Vec<u32>,
}

async fn read_first_links(
    context: Arc<NodeContext>,
    group: GroupId,
    names: Vec<ChunkName>,
) -> Result<ReadLinks, RequestError> {
    let (first, lens) = query_links_and_lens(&context, group, &names).await?;
    Ok(ReadLinks { names, first, lens })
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
