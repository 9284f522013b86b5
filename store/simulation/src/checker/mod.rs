//! [`Checker`]: compares all replicas and replies with a reference that never forgets.
//!
//! Disks, nodes and clients share one checker and report to it.
//!
//! The reference applies each committed entry once, when the first replica applies it. Every other
//! replica must then have the same entry and reach the same state. The list of all checks and the
//! reasons why they suffice: `docs/design/33-simulation-checker.md`.
//!
//! - `reference`: the reference of one group, and rules for its rows
//! - `needed_chunks`: the chunks that no collection may delete
//! - `raft_rules`: leaders, votes and terms
//! - `refounding`: the losses of a refounding, and the start of the new history
//! - `retention`: the deletions of automatic retention
//! - `mending`: the replacement of dead nodes
//! - `copies`: the running copies of sandboxes

mod copies;
mod mending;
mod needed_chunks;
mod raft_rules;
mod reference;
mod refounding;
pub(crate) mod retention;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use prost::Message as _;
use raft::eraftpb::{Entry, Message};
use tidepool_proto::cluster::NodeState;
use tidepool_proto::hosts::{Assignment, Host};
use tidepool_proto::{ChunkName, GcRound, GroupId, HostId, NodeId, SandboxId, TurnNo};
use tidepool_store_raft::{INITIAL_LOG_POSITION, LogIndex};
use tidepool_store_state_machine::hosts::{decode_host, host_state, load_assignment};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::mending::Step;
use tidepool_store_state_machine::{ClusterState, Command, ShardMap, gc};

use crate::content::Content;
use crate::disk::{Body, Replica, SimDisk, WriteObserver};
use crate::rng::hash;
use copies::RunningCopies;
use mending::MendingRules;
use needed_chunks::NeededChunks;
use raft_rules::RaftRules;
use reference::{Reference, RowChange, chunk_of_key};

/// A turn whose commit was acknowledged to a client.
struct AcknowledgedTurn {
    sandbox: SandboxId,
    turn: TurnNo,
    record: Vec<u8>,
}

pub(crate) struct Checker {
    /// The first violation.
    pub(crate) violation: Option<String>,
    shards: ShardMap,
    references: BTreeMap<GroupId, Reference>,
    needed: NeededChunks,
    raft_rules: RaftRules,
    acknowledged: Vec<AcknowledgedTurn>,
    /// The nodes that the committed list shows as removed.
    removed_nodes: BTreeSet<NodeId>,
    pub(crate) mending: MendingRules,
    pub(crate) copies: RunningCopies,
    pub(crate) stats: Stats,
}

/// Counts of checked things. A run in which nothing happens proves nothing.
#[derive(Debug, Clone, Copy, Default, serde::Serialize)]
pub struct Stats {
    pub entries: u64,
    /// States of replicas that were compared with the reference.
    pub states: u64,
    pub snapshots: u64,
    pub refoundings: u64,
    /// Refoundings whose report named a loss.
    pub reported_losses: u64,
    pub commits: u64,
    pub refused_commits: u64,
    pub reads: u64,
    pub swept: u64,
    /// Removed checkpoints.
    pub removed: u64,
    /// Removals of checkpoints by the automatic rule.
    pub retained: u64,
    pub expired_turns: u64,
    pub expired_sandboxes: u64,
    /// Advances of a GC fence, counted for each group.
    pub rounds: u64,
    pub bodies: u64,
    /// Copies of sandboxes that hosts started.
    pub copies: u64,
    /// Splits that have ended.
    pub splits: u64,
    /// Chunks that a split moved to another shard.
    pub moved: u64,
    /// Dead nodes that the store removed by itself.
    pub replaced: u64,
    /// Nodes that came back after the store had drained them.
    pub revived: u64,
}

impl Checker {
    /// `meta` is the meta group of a new cluster. Logs begin after `first_index`.
    pub(crate) fn new(
        content: Rc<Content>,
        shards: ShardMap,
        meta: Replica,
        first_index: LogIndex,
    ) -> Self {
        let mut references = BTreeMap::new();
        for group in shards.groups() {
            let mut replica = match group {
                GroupId::META => meta.clone(),
                _ => Replica::default(),
            };
            replica.applied = first_index;
            references.insert(group, Reference::new(group, replica));
        }
        Self {
            violation: None,
            shards,
            references,
            needed: NeededChunks::new(content),
            raft_rules: RaftRules::default(),
            acknowledged: Vec::new(),
            removed_nodes: BTreeSet::new(),
            mending: MendingRules::default(),
            copies: RunningCopies::default(),
            stats: Stats::default(),
        }
    }

    /// Records a violation, which ends the run. Only the first one is kept.
    pub(crate) fn report_violation(&mut self, reason: String) {
        self.violation.get_or_insert(reason);
    }

    fn report_on_error(&mut self, result: Result<(), String>) {
        if let Err(reason) = result {
            self.report_violation(reason);
        }
    }

    /// Checks that no other copy of a sandbox runs when a host starts one.
    pub(crate) fn start_copy(
        &mut self,
        sandbox: SandboxId,
        host: HostId,
        now_us: u64,
        until_us: u64,
    ) {
        self.stats.copies += 1;
        let started = self.copies.start(sandbox, host, now_us, until_us);
        self.report_on_error(started);
    }

    /// Checks that the lease of a run that is now recorded as lost has ended.
    pub(crate) fn check_lost_run(&mut self, run: tidepool_proto::HostRun, now_us: u64) {
        let ended = self.copies.check_lease_ended(run, now_us);
        self.report_on_error(ended);
    }

    fn apply_to_reference(&mut self, group: GroupId, entry: &Entry) -> Result<(), String> {
        let Some(reference) = self.references.get_mut(&group) else {
            return Ok(());
        };
        let changes = reference.apply_entry(entry, &mut self.stats)?;
        let round = gc::load_gc_state(&reference.replica).map_or(GcRound::NONE, |gc| gc.round);
        let expired = &reference.retention.expired_turns;
        for change in changes.iter().filter(|c| expired.contains(&c.key)) {
            self.needed.release(&(group, change.key.clone()));
        }
        for change in &changes {
            if change.key == keys::cluster() {
                self.follow_split()?;
                self.follow_nodes(entry, change)?;
            }
            if let Some(name) = chunk_of_key(&change.key)
                && self.check_place(group, &name, change.new.is_some())?
            {
                continue;
            }
            self.needed
                .apply_change(group, change, round, &mut self.stats)?;
        }
        // Check the newly needed chunks only after all changes of the entry are applied.
        for name in self.needed.take_new() {
            if self.list_groups_with(&name).is_empty() {
                return Err(format!(
                    "a committed checkpoint needs chunk {name}, which the store does not have"
                ));
            }
        }
        Ok(())
    }

    /// Checks an entry that has changed the cluster's record, and notes the removed nodes.
    fn follow_nodes(&mut self, entry: &Entry, change: &RowChange) -> Result<(), String> {
        let decode = |row: &Option<Vec<u8>>| ClusterState::decode(row.as_ref()?).ok();
        let op = Command::decode(&*entry.data).ok().and_then(|c| c.op);
        let (Some(op), Some(old), Some(new)) = (op, decode(&change.old), decode(&change.new))
        else {
            return Err("the change of the cluster's record is unreadable".into());
        };
        let removed = new.nodes.iter().filter(|n| n.state == NodeState::Removed);
        self.removed_nodes = removed.map(|n| n.id).collect();
        (self.mending).check_change(&op, &old, &new, &mut self.stats)
    }

    pub(crate) fn is_removed(&self, node: NodeId) -> bool {
        self.removed_nodes.contains(&node)
    }

    /// Checks a step that the leader of the meta group proposes after the time of a `survey`.
    pub(crate) fn check_mending_step(
        &mut self,
        node: NodeId,
        step: Step,
        survey: Range<Duration>,
        replace_after: Duration,
    ) {
        let result = (self.mending).check_step(node, step, survey, replace_after);
        self.report_on_error(result);
    }

    /// Takes the map of the shards from the cluster's record. Once a split has ended, every chunk
    /// must be in its own shard.
    fn follow_split(&mut self) -> Result<(), String> {
        let map = self.cluster().and_then(|cluster| cluster.shard_map());
        let map = map.ok_or("the cluster's record is damaged")?;
        let has_ended = self.shards.is_splitting() && !map.is_splitting();
        self.shards = map;
        for group in map.shard_groups() {
            self.references.entry(group).or_insert_with(|| {
                let mut replica = Replica::default();
                replica.applied = INITIAL_LOG_POSITION.index;
                Reference::new(group, replica)
            });
        }
        if !has_ended {
            return Ok(());
        }
        self.stats.splits += 1;
        for (group, reference) in &self.references {
            let mut names = reference.chunk_added_at.keys();
            if let Some(name) = names.find(|name| map.of_chunk(name) != *group) {
                return Err(format!(
                    "a split leaves chunk {name} behind in group {group}"
                ));
            }
        }
        Ok(())
    }

    /// Checks a written or deleted row of a chunk. Returns whether the chunk has left the group for
    /// its new shard.
    fn check_place(
        &mut self,
        group: GroupId,
        name: &ChunkName,
        exists: bool,
    ) -> Result<bool, String> {
        let home = self.shards.of_chunk(name);
        if group == home || (exists && self.shards.left_by_chunk(name) == Some(group)) {
            return Ok(false);
        }
        if exists {
            return Err(format!(
                "chunk {name} is in group {group}, where nobody looks for it"
            ));
        }
        if !self.list_groups_with(name).contains(&home) {
            return Err(format!(
                "group {group} deletes chunk {name} before group {home} has it"
            ));
        }
        self.stats.moved += 1;
        Ok(true)
    }

    /// Returns the committed map of the shards.
    pub(crate) fn shard_map(&self) -> ShardMap {
        self.shards
    }

    /// Lists the groups that have a row of a chunk: two while it moves.
    pub(crate) fn list_groups_with(&self, name: &ChunkName) -> Vec<GroupId> {
        let has_row = |r: &Reference| r.chunk_added_at.contains_key(name);
        let mut groups = self.shards.homes_of_chunk(name);
        groups.retain(|group| self.references.get(group).is_some_and(has_row));
        groups
    }

    /// Returns the highest index that any replica has applied. A read that begins now must show it.
    pub(crate) fn applied_index(&self, group: GroupId) -> LogIndex {
        let reference = self.references.get(&group);
        reference.map_or(LogIndex::ZERO, |r| r.replica.applied)
    }

    /// Checks that a node answers a read from a state at `floor` or later.
    pub(crate) fn check_read_index(
        &mut self,
        node: NodeId,
        group: GroupId,
        applied: LogIndex,
        floor: LogIndex,
    ) {
        self.stats.reads += 1;
        if applied < floor {
            self.report_violation(format!(
                "node {node} answers a read of group {group} from index {applied}, \
                 but {floor} was applied before the read began"
            ));
        }
    }

    /// Checks that a row had the value that a client read, at `floor` or later.
    pub(crate) fn check_read_row(
        &mut self,
        group: GroupId,
        key: &[u8],
        value: Option<&[u8]>,
        floor: LogIndex,
    ) {
        let Some(reference) = self.references.get(&group) else {
            return;
        };
        if !reference.had_value(key, value, floor) {
            self.report_violation(format!(
                "a client read a value of key {:?} of group {group} that the row did not have at \
                 index {floor} or later",
                String::from_utf8_lossy(key)
            ));
        }
    }

    /// Notes that a commit was acknowledged to a client.
    pub(crate) fn note_acknowledged_turn(
        &mut self,
        sandbox: SandboxId,
        turn: TurnNo,
        record: &[u8],
    ) {
        self.stats.commits += 1;
        let turn = AcknowledgedTurn {
            sandbox,
            turn,
            record: record.to_vec(),
        };
        self.report_on_error(self.check_acknowledged_turn(&turn));
        self.acknowledged.push(turn);
    }

    fn check_acknowledged_turn(&self, turn: &AcknowledgedTurn) -> Result<(), String> {
        let group = self.shards.of_sandbox(&turn.sandbox);
        let rows = self.references.get(&group).map(|r| &r.replica.rows);
        let row = |key: Vec<u8>| rows.and_then(|r| r.get(&key));
        let record = row(keys::turn(&turn.sandbox, turn.turn));
        let is_recorded = record.is_some_and(|r| *r == turn.record);
        let key = keys::turn(&turn.sandbox, turn.turn);
        let has_expired = |r: &Reference| r.retention.expired_turns.contains(&key);
        if is_recorded
            || self.references.get(&group).is_some_and(has_expired)
            || row(keys::tombstone(&turn.sandbox)).is_some()
        {
            return Ok(());
        }
        Err(format!(
            "turn {} of sandbox {} was acknowledged but is not in the store",
            turn.turn, turn.sandbox
        ))
    }

    /// Checks all acknowledged turns again. The caller has made sure that all replicas equal the
    /// reference.
    pub(crate) fn check_acknowledged_turns(&mut self) {
        let mut turns = self.acknowledged.iter();
        let result = turns.try_for_each(|turn| self.check_acknowledged_turn(turn));
        self.report_on_error(result);
    }

    /// Notes that a client was told that these chunks are pinned and carry this GC round.
    pub(crate) fn note_pinned<'a>(
        &mut self,
        names: impl IntoIterator<Item = &'a ChunkName>,
        round: GcRound,
    ) {
        for name in names {
            self.needed.note_pinned(name, round);
        }
    }

    /// Checks a node that claims to lead a group.
    pub(crate) fn check_leader(&mut self, node: NodeId, group: GroupId, term: u64) {
        let result = self.raft_rules.check_leader(node, group, term);
        self.report_on_error(result);
    }

    /// Checks a raft message that a node sends.
    pub(crate) fn check_message(&mut self, node: NodeId, group: GroupId, message: &Message) {
        let result = self.raft_rules.check_message(node, group, message);
        self.report_on_error(result);
    }

    /// Checks that a node has the body of each needed chunk whose last addition it has applied. A
    /// damaged body passes.
    pub(crate) fn check_bodies(
        &mut self,
        node: NodeId,
        disk: &SimDisk,
        groups: impl Iterator<Item = GroupId>,
    ) {
        for group in groups {
            let (Some(replica), Some(reference)) =
                (disk.replica(group), self.references.get(&group))
            else {
                continue;
            };
            let mut missing = None;
            for (key, _) in replica.rows_with_prefix(&keys::table(Table::Chunk)) {
                let Ok(name) = <[u8; 32]>::try_from(&key[1..]) else {
                    continue;
                };
                let name = ChunkName(name);
                self.stats.bodies += 1;
                if reference.is_chunk_current(&name, replica)
                    && self.needed.contains(&name)
                    && disk.body(&name).is_none()
                {
                    missing = Some(name);
                }
            }
            if let Some(name) = missing {
                let applied = replica.applied;
                self.report_violation(format!(
                    "node {node} has the row of chunk {name} at index {applied} of group {group}, \
                     and a checkpoint needs it, but the node has no body"
                ));
            }
        }
    }

    /// Returns the chunks that live checkpoints, recorded outputs and images need.
    pub(crate) fn needed_chunks(&self) -> impl Iterator<Item = &ChunkName> {
        self.needed.names()
    }

    /// Returns all chunks that have a row, needed or not. A replica that is behind waits for the
    /// bodies of all of them.
    pub(crate) fn recorded_chunks(&self) -> impl Iterator<Item = &ChunkName> {
        self.references
            .values()
            .flat_map(|r| r.chunk_added_at.keys())
    }

    /// Checks that a disk has the newest state of a group and a whole body of each needed chunk.
    pub(crate) fn check_replica_complete(
        &self,
        group: GroupId,
        disk: &SimDisk,
    ) -> Result<(), String> {
        let Some(reference) = self.references.get(&group) else {
            return Ok(());
        };
        let Some(replica) = disk.replica(group) else {
            return Err("the disk has nothing of the group".into());
        };
        let (applied, newest) = (replica.applied, reference.replica.applied);
        if applied < newest {
            return Err(format!("the replica has applied {applied} of {newest}"));
        }
        for name in self.needed.names() {
            if self.shards.of_chunk(name) == group && disk.body(name) != Some(Body::Whole) {
                return Err(format!("the body of chunk {name} is {:?}", disk.body(name)));
            }
        }
        Ok(())
    }

    /// Whether a disk has a group's newest row and a whole body of a chunk.
    pub(crate) fn has_copy(&self, group: GroupId, name: &ChunkName, disk: &SimDisk) -> bool {
        let (Some(replica), Some(reference)) = (disk.replica(group), self.references.get(&group))
        else {
            return false;
        };
        reference.is_chunk_current(name, replica) && disk.body(name) == Some(Body::Whole)
    }

    /// Returns the committed list of nodes.
    pub(crate) fn cluster(&self) -> Option<ClusterState> {
        let meta = self.references.get(&GroupId::META)?;
        ClusterState::load(&meta.replica).ok().flatten()
    }

    /// Finds a sandbox that runs nowhere although a host would take it.
    pub(crate) fn find_stranded_sandbox(&self, now_us: u64) -> Option<SandboxId> {
        let meta = &self.references.get(&GroupId::META)?.replica;
        let [hosts, assignments] = [Table::Host, Table::Assignment].map(keys::table);
        let hosts = meta.rows_with_prefix(&hosts);
        let hosts: Vec<Host> = hosts.filter_map(|(_, row)| decode_host(row).ok()).collect();
        let would_take = |host: &Host, assignment: &Assignment| {
            let is_refused = assignment.refusals().any(|id| id == host.id);
            host_state(Some(host)).has_lease() && !is_refused
        };
        let rows = meta.rows_with_prefix(&assignments);
        let mut ids = rows.filter_map(|(key, _)| key.last_chunk().copied().map(SandboxId));
        ids.find(|id| {
            let assignment = load_assignment(meta, *id).ok().flatten();
            let wanted = assignment.filter(|assignment| assignment.wanted);
            wanted.is_some_and(|a| hosts.iter().any(|host| would_take(host, &a)))
                && !self.copies.is_running(*id, now_us)
        })
    }

    /// Returns a hash of each reference's applied index and rows.
    pub(crate) fn fingerprint(&self) -> u64 {
        self.references.iter().fold(0, |h, (group, reference)| {
            let mut bytes = group.0.to_le_bytes().to_vec();
            bytes.extend(reference.replica.applied.0.to_le_bytes());
            bytes.extend(reference.replica.rows_hash.to_le_bytes());
            hash(h, &bytes)
        })
    }
}

impl WriteObserver for Checker {
    fn check_applied(
        &mut self,
        node: NodeId,
        group: GroupId,
        from: Option<LogIndex>,
        replica: &Replica,
    ) {
        let index = replica.applied;
        let Some(reference) = self.references.get(&group) else {
            return self.report_violation(format!(
                "node {node} has a replica of unknown group {group}"
            ));
        };
        if index < from.unwrap_or(LogIndex::ZERO) {
            return self.report_violation(format!(
                "node {node} applies index {index} of group {group} after {from:?}"
            ));
        }
        for next in reference.replica.applied.indexes_to(index) {
            // `from` is `None` for a raft snapshot, which must not be ahead of the reference.
            let Some(entry) = replica.entries.get(&next).filter(|_| from.is_some()) else {
                return self.report_violation(format!(
                    "node {node} has a state of group {group} at {index}, \
                     but no node applied entry {next}"
                ));
            };
            self.stats.entries += 1;
            if let Err(reason) = self.apply_to_reference(group, entry) {
                self.report_violation(format!("entry {next} of group {group}: {reason}"));
            }
        }
        self.mending.note_members(group, replica);
        self.stats.states += 1;
        self.stats.snapshots += u64::from(from.is_none());
        if let Some(reference) = self.references.get(&group) {
            let result = reference.compare(from.unwrap_or(index), replica);
            let place = format!("node {node}, group {group}");
            self.report_on_error(result.map_err(|reason| format!("{place}: {reason}")));
        }
    }

    fn report_violation(&mut self, reason: String) {
        Checker::report_violation(self, reason);
    }
}
