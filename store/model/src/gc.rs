//! A model of chunk collection over two shards, during an upload, a fork and a removal.
//!
//! Chunk X is in shard 0, chunk Y in shard 1. Sandbox S (shard 0) has an old checkpoint that needs
//! both, and a head that needs neither. Four clients act in any order:
//! - The uploader pins X and Y, uploads missing ones, and commits a new checkpoint of S that needs
//!   both. If it is told to upload again, it starts over once.
//! - The forker reads the old checkpoint and commits it as a checkpoint of sandbox T (shard 1).
//! - The remover removes the old checkpoint.
//! - The collector runs rounds. It may die at any step, and another one starts the next round. All
//!   its messages may arrive again at any time.
//!
//! In every state, the chunks of each existing checkpoint must exist.
//! `docs/design/10-chunk-collection.md` describes the protocol. `tests/exhaustive.rs` runs the
//! model.

mod clients;
mod shard;

use std::collections::BTreeSet;

use bytes::Bytes;
use stateright::{Model, Property};
use tidepool_proto::wire::request;
use tidepool_proto::{ChunkName, GcRound};
use tidepool_store_state_machine::op::Op;

use shard::{S, Shard, T, X, Y, Z, add_op, commit_op, shard_of};

/// A mask of [`Collector`] with the bits of both shards.
const BOTH_SHARDS: u8 = 0b11;

/// A rule of the protocol that the model can leave out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Rule {
    /// A commit that is based on a round before the fence is refused.
    Fence,
    /// A pin *stamps* existing chunks with the current round, whose sweep then spares them.
    Stamp,
    /// A commit carries the lowest round of all replies, not the last.
    LowestRound,
    /// No shard advances its fence before all have begun the round. Safety does not depend on this
    /// rule: it only avoids needless refusals of uploads.
    BeginFirst,
    /// *Roots*, the checkpoints whose chunks stay, are listed only after all fences have advanced.
    FenceFirst,
    /// Nothing is swept before the roots of all groups are listed.
    CompleteMark,
    /// A checkpoint that was removed in this round or later is a root.
    RemovedAreRoots,
    /// A sweep checks the stamps again when it is applied.
    CheckAgain,
}

/// The next step of the uploader. The number selects the chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Upload {
    Pin(u8),
    Put(u8),
    Commit,
    Done,
}

/// The next step of the forker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Fork {
    Read,
    /// Carries the round in which the forker read the old checkpoint.
    Commit(GcRound),
    Done,
}

/// The progress of the newest collector. Masks have one bit for each shard.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Collector {
    round: GcRound,
    begun: u8,
    fenced: u8,
    listed: u8,
    /// The chunks that the listed roots need.
    marks: BTreeSet<ChunkName>,
    /// The chunks to sweep in each shard, once they are known.
    garbage: [Option<BTreeSet<ChunkName>>; 2],
}

/// A state of the model.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct State {
    shards: [Shard; 2],
    upload: Upload,
    /// The round that the upload will carry in its commit.
    upload_round: GcRound,
    /// The uploader has started over.
    retried: bool,
    fork: Fork,
    forked: bool,
    committed: bool,
    refused: bool,
    removed: bool,
    swept: bool,
    collector: Option<Collector>,
    /// All messages of collectors, with their shard.
    sent: BTreeSet<(u8, Message)>,
}

/// A message of a collector.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Message {
    Begin(GcRound),
    AdvanceFence(GcRound),
    Sweep(GcRound, Vec<ChunkName>),
}

/// A step of the model. The number selects the shard.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Step {
    Upload,
    Fork,
    Remove,
    /// A new collector starts the next round. The last one may be unfinished.
    Round,
    Begin(u8),
    AdvanceFence(u8),
    ListRoots(u8),
    /// Finds unmarked chunks whose stamp is older than this round.
    FindGarbage(u8),
    Sweep(u8),
    /// Deletes the manifest of the old checkpoint if it was removed before the fence.
    Purge(u8),
    /// An earlier message arrives again.
    Repeat(u8, Message),
}

/// Returns the round of the newest collector. Without one, all shards are in the first round.
fn newest_round(s: &State) -> GcRound {
    s.collector.as_ref().map_or(GcRound::FIRST, |c| c.round)
}

/// The model. `without` leaves out one rule.
#[derive(Debug, Clone)]
pub struct GcModel {
    /// The most rounds that collectors start.
    pub rounds: u64,
    pub without: Option<Rule>,
}

impl Model for GcModel {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        let mut shards = [Shard::default(), Shard::default()];
        for name in [X, Y, Z] {
            let _ = shards[shard_of(&name)].run(add_op(name), |_| true);
        }
        for (at, id) in [(0, S), (1, T)] {
            let create = Op::CreateSandbox(request::CreateSandbox {
                id: Bytes::copy_from_slice(&id.0),
                name: format!("s{at}"),
                meta: Bytes::new(),
            });
            let _ = shards[at].run(create, |_| true);
        }
        let _ = shards[0].run(commit_op(S, 1, [X, Y], GcRound::FIRST), |_| true);
        let _ = shards[0].run(commit_op(S, 2, [Z, Z], GcRound::FIRST), |_| true);
        // Sessions are not part of the protocol.
        for shard in &mut shards {
            shard.forget_sessions();
        }
        vec![State {
            shards,
            upload: Upload::Pin(0),
            upload_round: GcRound::NONE,
            retried: false,
            fork: Fork::Read,
            forked: false,
            committed: false,
            refused: false,
            removed: false,
            swept: false,
            collector: None,
            sent: BTreeSet::new(),
        }]
    }

    fn actions(&self, s: &State, steps: &mut Vec<Step>) {
        if s.upload != Upload::Done {
            steps.push(Step::Upload);
        }
        if s.fork != Fork::Done {
            steps.push(Step::Fork);
        }
        if !s.removed {
            steps.push(Step::Remove);
        }
        // Shards begin in round 1, so collectors start the rounds 2 to `rounds + 1`.
        if newest_round(s).0 <= self.rounds {
            steps.push(Step::Round);
        }
        if let Some(c) = &s.collector {
            for at in 0..2u8 {
                let bit = 1 << at;
                if c.begun & bit == 0 {
                    steps.push(Step::Begin(at));
                }
                let may_fence =
                    c.begun == BOTH_SHARDS || (self.lacks(Rule::BeginFirst) && c.begun & bit != 0);
                if may_fence && c.fenced & bit == 0 {
                    steps.push(Step::AdvanceFence(at));
                }
                let may_list_roots = c.fenced == BOTH_SHARDS
                    || (self.lacks(Rule::FenceFirst) && c.begun == BOTH_SHARDS);
                if may_list_roots && c.listed & bit == 0 {
                    steps.push(Step::ListRoots(at));
                }
                let is_marked =
                    c.listed == BOTH_SHARDS || (self.lacks(Rule::CompleteMark) && c.listed != 0);
                if is_marked && c.fenced == BOTH_SHARDS {
                    if c.garbage[usize::from(at)].is_none() {
                        steps.push(Step::FindGarbage(at));
                    }
                    steps.push(Step::Sweep(at));
                    steps.push(Step::Purge(at));
                }
            }
        }
        steps.extend(
            s.sent
                .iter()
                .map(|(at, sent)| Step::Repeat(*at, sent.clone())),
        );
    }

    fn next_state(&self, s: &State, step: Step) -> Option<State> {
        let mut next = s.clone();
        match &step {
            Step::Upload => self.upload(&mut next)?,
            Step::Fork => self.fork(&mut next)?,
            Step::Remove => self.remove(&mut next)?,
            Step::Round => {
                next.collector = Some(Collector {
                    round: newest_round(s).next(),
                    begun: 0,
                    fenced: 0,
                    listed: 0,
                    marks: BTreeSet::new(),
                    garbage: [None, None],
                });
            }
            Step::Repeat(at, sent) => drop(self.deliver(&mut next.shards[usize::from(*at)], sent)),
            other => self.collect(&mut next, other)?,
        }
        for shard in &mut next.shards {
            shard.forget_sessions();
        }
        (next != *s).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("chunks of existing checkpoints exist", |_, s: &State| {
                let all = s.shards.iter().flat_map(Shard::manifests);
                all.filter(|(removed, _)| removed.is_none())
                    .flat_map(|(_, m)| m.links().collect::<Vec<_>>())
                    .all(|n| s.shards[shard_of(&n)].has(&n))
            }),
            Property::sometimes("a chunk is swept", |_, s: &State| s.swept),
            Property::sometimes(
                "a refused commit succeeds after a new upload",
                |_, s: &State| s.refused && s.committed,
            ),
            Property::sometimes(
                "a fork survives the removal of its origin",
                |_, s: &State| s.forked && s.removed,
            ),
        ]
    }
}
