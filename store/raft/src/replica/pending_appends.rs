//! Appends that wait for bodies. A follower acknowledges no entry before its bodies are durable.
//!
//! `multi_raft::messages` queues them, and `multi_raft::fetches` executes each [`AppendStep`].
//!
//! Messages wait in order. The missing bodies of the first one are fetched in parts, which bounds
//! memory on both sides: first from the sender, after failures from the other members in turn. A
//! source may report a body as gone, so that a collected chunk does not block the log forever.
//! `docs/design/11-bodies-of-log-entries.md` explains why that is safe.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message as _;
use raft::eraftpb::{Entry, Message};
use tidepool_proto::wire::split_names;
use tidepool_proto::{ChunkName, NodeId};
use tidepool_store_state_machine::bugs::{Bug, is_armed};
use tidepool_store_state_machine::{Command, op};

use crate::disk::{Disk, DiskError};
use crate::ids::{FetchId, LogIndex};

/// The most messages that wait in one group.
const MAX_MESSAGES: usize = 256;
/// The most bytes of their entries.
const MAX_BYTES: usize = 16 << 20;
/// Estimated bytes of an entry without its data.
const ENTRY_OVERHEAD: usize = 64;
/// The most bodies of one fetch.
pub(super) const MAX_FETCH: usize = 256;
/// Ticks between a failed fetch and the next.
const RETRY_TICKS: u32 = 3;

/// Lists the chunks that an entry *brings*: their bodies were uploaded for it. The entry's other
/// chunks must exist already, or the command is refused when it is applied.
pub(crate) fn find_brought_bodies(entry: &Entry) -> Vec<ChunkName> {
    match Command::decode(&*entry.data).map(|c| c.op) {
        Ok(Some(op::Op::AddChunks(c))) => {
            let names = split_names(&c.names).unwrap_or_default();
            // A chunk without a kind counts as brought: waiting for its body is the safe choice.
            let is_brought = |i: usize| c.kinds.get(i).is_none_or(|k| k & op::BROUGHT != 0);
            let all = names.into_iter().enumerate();
            all.filter(|(i, _)| is_brought(*i))
                .map(|(_, name)| name)
                .collect()
        }
        _ => Vec::new(),
    }
}

struct PendingAppend {
    sender: NodeId,
    message: Message,
    /// The chunks that the entries bring, each with the last index that brings it. Their bodies
    /// must not be deleted while the message waits.
    bodies: BTreeMap<ChunkName, LogIndex>,
    bytes: usize,
}

/// The next step for the pending appends of a group.
pub(crate) enum AppendStep {
    /// All bodies of this message are stored: raft may process it.
    Process(Box<Message>),
    /// Fetch these bodies. Entries up to `up_to` bring them.
    Fetch {
        sender: NodeId,
        up_to: LogIndex,
        names: Vec<ChunkName>,
    },
    Wait,
}

/// The pending appends of one group. A message of a newer term empties the queue.
#[derive(Default)]
pub(crate) struct PendingAppends {
    queue: VecDeque<PendingAppend>,
    bytes: usize,
    /// Chunks of the first message that a source reported as gone.
    gone: BTreeSet<ChunkName>,
    /// The fetch under way.
    pub(crate) fetch: Option<FetchId>,
    retry_ticks: u32,
    /// The number of missing bodies when the last fetch began. 0 before a message's first fetch.
    last_missing: usize,
    /// Failed fetches since the last processed message. Each one selects another source.
    pub(crate) failed_fetches: usize,
}

impl PendingAppends {
    /// Queues a message, or drops it if the queue is full: raft sends it again.
    pub(crate) fn push(&mut self, sender: NodeId, message: Message) {
        let mut bodies = BTreeMap::new();
        for entry in &message.entries {
            let names = find_brought_bodies(entry).into_iter();
            bodies.extend(names.map(|name| (name, LogIndex(entry.index))));
        }
        let bytes = message
            .entries
            .iter()
            .map(|e| e.data.len() + ENTRY_OVERHEAD)
            .sum();
        // Raft would refuse messages of an earlier leader, and its bodies may never arrive.
        if (self.queue.front()).is_some_and(|first| first.message.term < message.term) {
            *self = Self::default();
        }
        // An empty queue takes a message of any size.
        if self.queue.len() >= MAX_MESSAGES || self.bytes + bytes > MAX_BYTES.max(bytes) {
            return;
        }
        self.bytes += bytes;
        self.queue.push_back(PendingAppend {
            sender,
            message,
            bodies,
            bytes,
        });
    }

    /// Lists the chunks that the pending messages bring.
    pub(crate) fn bodies(&self) -> impl Iterator<Item = &ChunkName> {
        self.queue.iter().flat_map(|append| append.bodies.keys())
    }

    pub(crate) fn next_step<D: Disk>(&mut self, disk: &D) -> Result<AppendStep, DiskError> {
        let skips_wait = is_armed(Bug::AppendBeforeBodies)
            && self.queue.front().is_some_and(|a| a.bodies.is_empty());
        if (self.fetch.is_some() || self.retry_ticks > 0) && !skips_wait {
            return Ok(AppendStep::Wait);
        }
        let Some(first) = self.queue.front_mut() else {
            return Ok(AppendStep::Wait);
        };
        let mut missing = Vec::new();
        for (name, index) in &first.bodies {
            if !self.gone.contains(name) && !disk.has_body(name)? {
                missing.push((*index, *name));
            }
        }
        if missing.is_empty() {
            self.last_missing = 0;
            self.failed_fetches = 0;
            return Ok(match self.pop_first() {
                Some(message) => AppendStep::Process(Box::new(message)),
                None => AppendStep::Wait,
            });
        }
        // The last fetch brought nothing. Drop the message; the leader sends it again.
        if missing.len() == self.last_missing {
            self.handle_failed_fetch();
            return Ok(AppendStep::Wait);
        }
        self.last_missing = missing.len();
        if is_armed(Bug::AppendBeforeBodies) {
            first.bodies.clear();
        }
        // In log order, so that the first entries can be applied first.
        missing.sort_unstable();
        missing.truncate(MAX_FETCH);
        Ok(AppendStep::Fetch {
            sender: first.sender,
            up_to: missing.last().map_or(LogIndex::ZERO, |(index, _)| *index),
            names: missing.into_iter().map(|(_, name)| name).collect(),
        })
    }

    fn pop_first(&mut self) -> Option<Message> {
        self.gone.clear();
        let first = self.queue.pop_front()?;
        self.bytes -= first.bytes;
        Some(first.message)
    }

    /// Notes the end of a fetch, and the chunks that the source reported as gone.
    pub(crate) fn handle_fetched(&mut self, gone: Vec<ChunkName>) {
        self.fetch = None;
        self.gone.extend(gone);
    }

    /// Drops the first message: its leader may have died with the only copy of a body.
    pub(crate) fn handle_failed_fetch(&mut self) {
        self.fetch = None;
        self.last_missing = 0;
        self.failed_fetches += 1;
        self.retry_ticks = RETRY_TICKS;
        self.pop_first();
    }

    pub(crate) fn tick(&mut self) {
        self.retry_ticks = self.retry_ticks.saturating_sub(1);
    }
}
