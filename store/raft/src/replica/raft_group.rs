//! Raft for one group: wraps `RawNode` of raft-rs.
//!
//! `MultiRaft` repeats these steps: take the changes to persist with [`RaftGroup::take_ready`],
//! write them (one batch for all groups of the node), call [`RaftGroup::handle_written`], apply the
//! entries that it returns, and call [`RaftGroup::handle_applied`]. Between the first two calls the
//! group refuses proposals and drops messages. It works on while the batch is synced, and
//! [`RaftGroup::handle_synced`] releases the messages that waited for that.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeV2, ConfState, Entry, EntryType, HardState, Message,
    MessageType, SnapshotMetadata,
};
use raft::{Config, ProgressState, RawNode, Ready, SnapshotStatus, StateRole, Storage};
use raft_prost::Message as _;
use tidepool_proto::{GroupId, NodeId};
use tidepool_store_state_machine::bugs::{Bug, is_armed};

use super::log::MemoryLog;
use super::log_holds::LogHolds;
use crate::api::MultiRaftError;
use crate::disk::LoadedLog;
use crate::ids::{BatchNo, CallToken, LogIndex, LogPosition};
use crate::members::Members as _;

/// A log of more bytes than this is compacted, whatever its [`LogBounds`].
const MAX_LOG_BYTES: usize = 16 << 20;
/// A log of more bytes than this is compacted, even if a member still needs its entries.
const MAX_HELD_LOG_BYTES: usize = 128 << 20;
/// Applied entries that a log keeps when it is compacted because of its bytes.
const KEEP_OF_LARGE_LOG: u64 = 16;
/// Ticks after which a raft snapshot is announced again to a member that has not installed it. A
/// member that is still fetching it ignores the repetition.
const ANNOUNCE_TICKS: u32 = 50;

/// The length to which a log may grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogBounds {
    /// Applied entries that compaction keeps, for followers that are slightly behind.
    pub keep: u64,
    /// The number of entries at which the log is compacted.
    pub compact_at: usize,
}

impl Default for LogBounds {
    fn default() -> Self {
        Self {
            keep: 512,
            compact_at: 4096,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct GroupConfig {
    pub(crate) group: GroupId,
    /// This node.
    pub(crate) node: NodeId,
    /// A random number for this run of the process. It tells its proposals from all others.
    pub(crate) run: u64,
    /// See [`crate::MultiRaftConfig::election_ticks`].
    pub(crate) election_ticks: Option<usize>,
    pub(crate) log_bounds: LogBounds,
}

/// The group cannot take a request now. A later attempt may succeed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NotNow;

/// The sync that changes need, from the weakest to the strongest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SyncNeed {
    #[default]
    None,
    /// New entries: the node works on during the sync.
    Background,
    /// A new term, a vote or a raft snapshot: the node does nothing before they are durable.
    Blocking,
}

/// Changes to write before [`RaftGroup::handle_written`], and the messages to send.
#[derive(Debug, Default)]
pub(crate) struct Persist {
    /// Replaces all entries from the first one's index on.
    pub(crate) entries: Vec<Entry>,
    pub(crate) hard: Option<HardState>,
    /// The staged rows of a raft snapshot become the state, and the log starts after it.
    pub(crate) installed: Option<SnapshotMetadata>,
    pub(crate) sync: SyncNeed,
    /// Messages that may leave before the changes are written.
    pub(crate) messages: Vec<Message>,
}

/// A `Ready` that is written, and that raft does not count as durable yet.
struct UnsyncedReady {
    number: u64,
    /// The batch that must be durable. It is 0 if only earlier `Ready`s need a sync.
    batch: BatchNo,
    /// The index of the raft snapshot that it installs, or 0.
    snapshot: u64,
    messages: Vec<Message>,
}

/// A committed entry, to be applied in order.
#[derive(Debug)]
pub(crate) enum Committed {
    Command {
        index: LogIndex,
        data: Vec<u8>,
        /// The token of the proposal, if it was made in this run.
        token: Option<CallToken>,
    },
    /// A change of members. Raft has made it already; the new members must be stored.
    Members {
        index: LogIndex,
        members: ConfState,
    },
    Empty {
        index: LogIndex,
    },
}

impl Committed {
    pub(crate) fn index(&self) -> LogIndex {
        match self {
            Self::Command { index, .. } | Self::Members { index, .. } | Self::Empty { index } => {
                *index
            }
        }
    }
}

/// Reads that have an answer, by their tokens.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FinishedReads {
    /// The state is new enough for these.
    pub(crate) ready: Vec<CallToken>,
    /// This node lost the leadership before it could confirm these.
    pub(crate) lost: Vec<CallToken>,
}

/// The part of the log that a compaction removes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Compaction {
    /// The first removed index.
    pub(crate) from: LogIndex,
    /// The last removed entry.
    pub(crate) last: LogPosition,
}

pub(crate) struct RaftGroup {
    raw: RawNode<MemoryLog>,
    config: GroupConfig,
    /// Taken by the caller, not yet reported as written, with the messages that wait for its sync.
    being_written: Option<(Ready, Vec<Message>)>,
    unsynced: VecDeque<UnsyncedReady>,
    /// The last term and vote that were taken for writing.
    term_and_vote: (u64, u64),
    committed: Vec<Entry>,
    /// Members to which a raft snapshot was announced, and the ticks since then.
    announced: BTreeMap<NodeId, u32>,
    holds: LogHolds,
    reads: PendingReads,
    applied: LogIndex,
    /// The end of the log at the start. An earlier run may have acknowledged all of it.
    opened_with: LogIndex,
    /// The commit index that a deleted replica has left on the disk, or 0.
    forgotten_commit: u64,
}

/// Tokens of reads, by the step that they wait for.
#[derive(Default)]
struct PendingReads {
    /// The first commit of this leader's term.
    commit: Vec<CallToken>,
    /// A quorum that confirms the leader.
    quorum: BTreeSet<CallToken>,
    /// The application of an index.
    index: Vec<IndexedRead>,
}

/// A read that is ready once this index is applied.
struct IndexedRead {
    index: LogIndex,
    token: CallToken,
}

impl RaftGroup {
    /// Opens a group from its log. The only voter of a group stands for election at once.
    pub(crate) fn new(
        config: GroupConfig,
        mut loaded: LoadedLog,
        logger: &slog::Logger,
    ) -> Result<Self, MultiRaftError> {
        let applied = loaded.applied;
        let forgotten_commit = match loaded.conf.voters.is_empty() {
            true => std::mem::take(&mut loaded.hard.commit),
            false => 0,
        };
        let group = config.group;
        let log = MemoryLog::new(loaded).map_err(|what| MultiRaftError::Damaged { group, what })?;
        let fixed_ticks = config.election_ticks;
        let raft_config = Config {
            id: config.node.0,
            applied: applied.0,
            election_tick: 10,
            heartbeat_tick: 2,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 64,
            max_uncommitted_size: 64 << 20,
            max_committed_size_per_ready: 16 << 20,
            pre_vote: true,
            check_quorum: true,
            // raft-rs draws each timeout from `min..max`; 0 selects its default.
            min_election_tick: fixed_ticks.unwrap_or(0),
            max_election_tick: fixed_ticks.map_or(0, |n| n + 1),
            ..Config::default()
        };
        let to_error = |source| MultiRaftError::Raft { group, source };
        let raw = RawNode::new(&raft_config, log, logger).map_err(to_error)?;
        let mut opened = Self {
            opened_with: LogIndex(raw.raft.raft_log.last_index()),
            forgotten_commit,
            term_and_vote: (raw.raft.term, raw.raft.vote),
            raw,
            config,
            being_written: None,
            unsynced: VecDeque::new(),
            committed: Vec::new(),
            announced: BTreeMap::new(),
            holds: LogHolds::default(),
            reads: PendingReads::default(),
            applied,
        };
        if opened.is_only_voter() {
            opened.raw.campaign().map_err(to_error)?;
        }
        Ok(opened)
    }

    pub(crate) fn set_log_bounds(&mut self, bounds: LogBounds) {
        self.config.log_bounds = bounds;
    }

    /// Whether this node leads and has committed in its term, as reads and writes require.
    pub(crate) fn can_serve(&self) -> bool {
        self.is_leader() && self.raw.raft.commit_to_current_term()
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.raw.raft.state == StateRole::Leader
    }

    pub(crate) fn is_only_voter(&self) -> bool {
        self.members().has_only_voter(self.config.node)
    }

    /// Whether the state of an only voter has every write that any replica has applied. A loss of
    /// power may take their effects, which then come back from the log. And a learner applies a
    /// committed entry even while this node has no space for its effects.
    pub(crate) fn has_newest_state(&self) -> bool {
        let may_lag = !self.members().learners.is_empty() && self.applied < self.commit();
        self.applied >= self.opened_with && !may_lag
    }

    /// Whether this replica is empty, and an earlier one of this node was not.
    pub(crate) fn has_forgotten_log(&self) -> bool {
        self.forgotten_commit > 0 && self.members().voters.is_empty()
    }

    /// Returns the leader, if it is known.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        NodeId::read_optional(self.raw.raft.leader_id)
    }

    pub(crate) fn term(&self) -> u64 {
        self.raw.raft.term
    }

    /// Returns the last committed index.
    pub(crate) fn commit(&self) -> LogIndex {
        LogIndex(self.raw.raft.raft_log.committed)
    }

    pub(crate) fn members(&self) -> &ConfState {
        self.raw.store().members()
    }

    /// Returns the position of the last applied entry.
    pub(crate) fn applied_position(&self) -> LogPosition {
        LogPosition {
            index: self.applied,
            term: self.raw.store().term(self.applied.0).unwrap_or(0),
        }
    }

    pub(crate) fn last_index(&self) -> LogIndex {
        LogIndex(self.raw.store().last_index().unwrap_or(0))
    }

    /// Returns the number of entries in the log.
    pub(crate) fn log_entries(&self) -> u64 {
        self.raw.store().size().entries as u64
    }

    pub(crate) fn estimate_log_memory(&self) -> usize {
        self.raw.store().estimate_memory()
    }

    /// Returns how many committed entries a member lacks. Only a leader knows.
    ///
    /// The result is `None` for a non-member, a silent member, and a member with an empty log. The
    /// latter knows no members and cannot vote, however few entries it lacks.
    pub(crate) fn lag(&self, member: NodeId) -> Option<u64> {
        if member == self.config.node {
            return Some(0);
        }
        let progress = self.raw.raft.prs().get(member.0)?;
        (progress.recent_active && progress.matched > 0)
            .then(|| self.commit().0.saturating_sub(progress.matched))
    }

    /// Whether raft has accepted a snapshot whose installation is not on disk yet.
    pub(crate) fn has_unwritten_snapshot(&self) -> bool {
        self.raw.raft.raft_log.unstable.snapshot.is_some()
    }

    /// Lists the entries of the log that are not applied yet.
    pub(crate) fn unapplied(&self) -> impl Iterator<Item = &Entry> {
        let applied = self.applied;
        let unstable = self.raw.raft.raft_log.unstable.entries.iter();
        self.raw
            .store()
            .entries_after(applied)
            .chain(unstable.filter(move |e| e.index > applied.0))
    }

    /// Proposes a command. `token` comes back with the committed entry.
    pub(crate) fn propose(&mut self, token: CallToken, data: Vec<u8>) -> Result<(), NotNow> {
        if self.being_written.is_some() || !self.is_leader() {
            return Err(NotNow);
        }
        let context = self.encode_context(token);
        self.raw.propose(context, data).map_err(|_| NotNow)
    }

    /// Starts a linearizable read. `token` comes back from [`RaftGroup::take_finished_reads`].
    pub(crate) fn start_read(&mut self, token: CallToken) -> Result<(), NotNow> {
        if self.being_written.is_some() || !self.is_leader() {
            return Err(NotNow);
        }
        // raft-rs silently drops a read that comes before the first commit of the leader's term.
        if !self.raw.raft.commit_to_current_term() {
            self.reads.commit.push(token);
            return Ok(());
        }
        if is_armed(Bug::StaleRead) {
            let index = LogIndex::ZERO;
            self.reads.index.push(IndexedRead { index, token });
            return Ok(());
        }
        self.reads.quorum.insert(token);
        let context = self.encode_context(token);
        self.raw.read_index(context);
        Ok(())
    }

    /// Proposes a change of members. If raft refuses it, an empty entry is committed instead.
    pub(crate) fn propose_members(&mut self, change: ConfChangeV2) -> Result<(), NotNow> {
        if self.being_written.is_some() || !self.can_serve() || self.raw.raft.has_pending_conf() {
            return Err(NotNow);
        }
        self.raw
            .propose_conf_change(Vec::new(), change)
            .map_err(|_| NotNow)
    }

    /// Hands leadership to a voter, if this node leads.
    pub(crate) fn transfer_leadership(&mut self, to: NodeId) {
        let may_transfer = self.being_written.is_none()
            && self.is_leader()
            && self.raw.raft.lead_transferee.is_none();
        if may_transfer {
            self.raw.transfer_leader(to.0);
        }
    }

    /// Whether this node would win an election with entries that are not durable, at which raft
    /// panics. With other voters, the sync of the new term comes between.
    fn would_lead_too_early(&self) -> bool {
        !self.unsynced.is_empty() && !self.is_leader() && self.is_only_voter()
    }

    pub(crate) fn tick(&mut self) {
        if self.being_written.is_some() || self.would_lead_too_early() {
            return;
        }
        self.raw.tick();
        if self.is_leader() {
            self.update_holds();
            self.holds.tick(self.raw.raft.prs());
            self.repeat_announcements();
        } else {
            self.announced.clear();
            self.holds.clear();
        }
    }

    fn update_holds(&mut self) {
        // Even the compaction of a large log keeps the entries after this one.
        let keep = self.config.log_bounds.keep.min(KEEP_OF_LARGE_LOG);
        let near = LogIndex(self.applied.0.saturating_sub(keep).max(1));
        self.holds.update(self.raw.raft.prs(), near);
    }

    /// Announces a raft snapshot again to members that have not installed it. Raft sends them no
    /// entries, so without a repetition a member that restarted meanwhile would wait forever.
    fn repeat_announcements(&mut self) {
        let progress = self.raw.raft.prs().iter();
        let waiting: Vec<NodeId> = progress
            .filter(|(_, p)| p.state == ProgressState::Snapshot)
            .map(|(id, _)| NodeId(*id))
            .collect();
        self.announced.retain(|id, _| waiting.contains(id));
        let compacted = self.raw.store().compacted().index;
        for id in waiting {
            // A member that installed the snapshot of an earlier announcement can follow the log.
            let progress = self.raw.raft.prs().get(id.0);
            let can_follow = progress.is_some_and(|p| p.matched > 0 && p.matched >= compacted.0);
            let ticks = self.announced.entry(id).or_default();
            *ticks += 1;
            if *ticks > ANNOUNCE_TICKS || can_follow {
                *ticks = 0;
                // After a reported failure, raft sends the announcement again.
                self.raw.report_snapshot(id.0, SnapshotStatus::Failure);
            }
        }
    }

    /// Fails if the log has lost entries, at which raft would panic. A heartbeat commits only
    /// entries that its receiver has acknowledged.
    pub(crate) fn check_heartbeat(&self, heartbeat: &Message) -> Result<(), MultiRaftError> {
        let last = self.raw.raft.raft_log.last_index();
        if heartbeat.term < self.term() || heartbeat.commit <= last {
            return Ok(());
        }
        Err(MultiRaftError::Outdated {
            group: self.config.group,
            last: LogIndex(last),
            acknowledged: LogIndex(heartbeat.commit),
        })
    }

    /// Processes a message of another member. Raft tolerates lost messages, so one that cannot be
    /// processed now is dropped.
    pub(crate) fn step(&mut self, message: Message) {
        let is_too_early =
            message.msg_type() == MessageType::MsgTimeoutNow && self.would_lead_too_early();
        if self.being_written.is_none() && !is_too_early {
            // An error only means that raft rejects the message, such as a non-member's response.
            let _ = self.raw.step(message);
        }
    }

    /// Returns the changes to persist next, if there are any.
    pub(crate) fn take_ready(&mut self) -> Option<Persist> {
        if self.being_written.is_some() || !self.raw.has_ready() {
            return None;
        }
        let mut ready = self.raw.ready();
        self.committed.extend(ready.take_committed_entries());
        for state in ready.take_read_states() {
            if let Some(token) = self.decode_context(&state.request_ctx)
                && self.reads.quorum.remove(&token)
            {
                let index = LogIndex(state.index);
                self.reads.index.push(IndexedRead { index, token });
            }
        }
        let entries = ready.take_entries();
        let mut hard = ready.hs().cloned();
        if let Some(hard) = hard.as_mut().filter(|hard| hard.commit == 0) {
            hard.commit = self.forgotten_commit;
        }
        let installed = Some(ready.snapshot().clone())
            .filter(|s| !s.is_empty())
            .map(|s| s.metadata.unwrap_or_default());
        let log = self.raw.mut_store();
        if let Some(snapshot) = &installed {
            log.restart_after(snapshot);
        }
        log.append(&entries);
        let now = (self.raw.raft.term, self.raw.raft.vote);
        let has_voted = std::mem::replace(&mut self.term_and_vote, now) != now;
        let sync = if has_voted || installed.is_some() {
            SyncNeed::Blocking
        } else if ready.must_sync() {
            SyncNeed::Background
        } else {
            SyncNeed::None
        };
        let mut messages = ready.take_messages();
        let mut waiting = ready.take_persisted_messages();
        // Reads wait for these responses, which promise nothing about the log.
        if sync != SyncNeed::Blocking {
            let confirms = |m: &mut Message| m.msg_type() == MessageType::MsgHeartbeatResponse;
            messages.extend(waiting.extract_if(.., confirms));
        }
        self.being_written = Some((ready, waiting));
        Some(Persist {
            entries,
            hard,
            installed,
            sync,
            messages,
        })
    }

    /// Records that the last [`Persist`] is written, and durable once `batch` is. Returns the
    /// entries to apply, which are committed and durable.
    pub(crate) fn handle_written(
        &mut self,
        batch: BatchNo,
    ) -> Result<Vec<Committed>, MultiRaftError> {
        if let Some((ready, messages)) = self.being_written.take() {
            self.unsynced.push_back(UnsyncedReady {
                number: ready.number(),
                batch: if ready.must_sync() { batch } else { BatchNo(0) },
                snapshot: ready.snapshot().metadata.as_ref().map_or(0, |m| m.index),
                messages,
            });
            self.raw.advance_append_async(ready);
        }
        let entries = std::mem::take(&mut self.committed);
        entries
            .into_iter()
            .map(|entry| self.decode_committed(entry))
            .collect()
    }

    /// Records that all batches up to `durable` are. Returns the messages that waited for them.
    pub(crate) fn handle_synced(&mut self, durable: BatchNo) -> Vec<Message> {
        debug_assert!(self.being_written.is_none());
        let mut messages = Vec::new();
        while let Some(ready) = self.unsynced.pop_front_if(|ready| ready.batch <= durable) {
            self.raw.on_persist_ready(ready.number);
            if ready.snapshot > 0 {
                self.applied = self.applied.max(LogIndex(ready.snapshot));
                self.raw.advance_apply_to(ready.snapshot);
            }
            messages.extend(ready.messages);
        }
        messages
    }

    fn decode_committed(&mut self, entry: Entry) -> Result<Committed, MultiRaftError> {
        let index = LogIndex(entry.index);
        let group = self.config.group;
        let to_damaged = |e: raft_prost::DecodeError| MultiRaftError::Damaged {
            group,
            what: format!("log entry {index} is not a valid change of members: {e}"),
        };
        let change = match entry.entry_type() {
            EntryType::EntryNormal if entry.data.is_empty() => {
                return Ok(Committed::Empty { index });
            }
            EntryType::EntryNormal => {
                let token = self.decode_context(&entry.context);
                return Ok(Committed::Command {
                    index,
                    data: entry.data,
                    token,
                });
            }
            EntryType::EntryConfChange => {
                upgrade_change(ConfChange::decode(&*entry.data).map_err(to_damaged)?)
            }
            EntryType::EntryConfChangeV2 => {
                ConfChangeV2::decode(&*entry.data).map_err(to_damaged)?
            }
        };
        let members = self.change_members(&change)?;
        Ok(Committed::Members { index, members })
    }

    fn change_members(&mut self, change: &ConfChangeV2) -> Result<ConfState, MultiRaftError> {
        let group = self.config.group;
        let members = self
            .raw
            .apply_conf_change(change)
            .map_err(|source| MultiRaftError::Raft { group, source })?;
        self.raw.mut_store().set_members(members.clone());
        // A new leader may apply its own removal. raft-rs would let it lead on, and would panic at
        // the next acknowledgement, so it steps down here.
        if self.is_leader() && self.raw.raft.prs().get(self.config.node.0).is_none() {
            let term = self.raw.raft.term;
            self.raw.raft.become_follower(term, 0);
        }
        Ok(members)
    }

    /// Records that all entries up to `index` are applied.
    pub(crate) fn handle_applied(&mut self, index: LogIndex) {
        if index > self.applied {
            self.applied = index;
            self.raw.mut_store().set_applied(index);
            self.raw.advance_apply_to(index.0);
        }
        if self.can_serve() {
            for token in std::mem::take(&mut self.reads.commit) {
                // This cannot fail: the node leads, and nothing is being written here.
                let _ = self.start_read(token);
            }
        }
    }

    pub(crate) fn take_finished_reads(&mut self) -> FinishedReads {
        let applied = self.applied;
        let ready = self
            .reads
            .index
            .extract_if(.., |read| read.index <= applied)
            .map(|read| read.token)
            .collect();
        let mut lost = Vec::new();
        if !self.is_leader() {
            lost.extend(std::mem::take(&mut self.reads.quorum));
            lost.append(&mut self.reads.commit);
        }
        FinishedReads { ready, lost }
    }

    /// Compacts the log if it has grown beyond its bounds.
    pub(crate) fn compact_log(&mut self) -> Option<Compaction> {
        let log = self.raw.store();
        let size = log.size();
        let is_large = size.bytes >= MAX_LOG_BYTES;
        if size.entries < self.config.log_bounds.compact_at && !is_large {
            return None;
        }
        let compacted = log.compacted().index;
        if self.is_leader() && size.bytes < MAX_HELD_LOG_BYTES {
            self.update_holds();
        } else {
            self.holds.clear();
        }
        let keep = match is_large {
            true => KEEP_OF_LARGE_LOG,
            false => self.config.log_bounds.keep,
        };
        let to = self
            .applied
            .0
            .checked_sub(keep)
            .map(LogIndex)
            .map(|to| self.holds.limit().map_or(to, |limit| limit.min(to)))
            .filter(|to| *to > compacted)?;
        self.raw.mut_store().compact_to(to);
        Some(Compaction {
            from: compacted.next(),
            last: self.raw.store().compacted(),
        })
    }

    /// Encodes the run and the token of a proposal or a read.
    fn encode_context(&self, token: CallToken) -> Vec<u8> {
        let mut context = self.config.run.to_le_bytes().to_vec();
        context.extend_from_slice(&token.0.to_le_bytes());
        context
    }

    /// Decodes a token, if it belongs to this run.
    fn decode_context(&self, context: &[u8]) -> Option<CallToken> {
        let (run, token) = context.split_first_chunk::<8>()?;
        if u64::from_le_bytes(*run) != self.config.run {
            return None;
        }
        let token = u64::from_le_bytes(token.try_into().ok()?);
        Some(CallToken(token))
    }
}

/// Converts the older format of raft-rs, which changes a single member.
fn upgrade_change(change: ConfChange) -> ConfChangeV2 {
    ConfChangeV2 {
        changes: vec![ConfChangeSingle {
            change_type: change.change_type,
            node_id: change.node_id,
        }],
        context: change.context,
        ..ConfChangeV2::default()
    }
}
