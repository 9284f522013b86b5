//! The steps of the uploader, the forker, the remover and the collector.
//!
//! `GcModel::next_state` calls them. A step returns `None` if it is impossible in this state.

use std::sync::Arc;

use bytes::Bytes;
use tidepool_proto::wire::{join_names, request};
use tidepool_proto::{ChunkName, GcRound};
use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::{ChunkState, Reply, SandboxState, Write, keys, op};

use super::shard::{S, Shard, T, X, Y, Z, add_op, commit_op, manifest, shard_of};
use super::{Fork, GcModel, Message, Rule, State, Step, Upload};

impl GcModel {
    pub(super) fn lacks(&self, rule: Rule) -> bool {
        self.without == Some(rule)
    }

    /// Returns the round that a commit to this shard carries. To leave out [`Rule::Fence`], the
    /// commit claims the shard's current round, which always passes.
    fn commit_round(&self, shard: &Shard, seen: GcRound) -> GcRound {
        match self.lacks(Rule::Fence) {
            true => shard.round(),
            false => seen,
        }
    }

    /// Notes the round of a reply.
    fn note_round(&self, s: &mut State, round: GcRound) {
        s.upload_round = match (s.upload_round, self.lacks(Rule::LowestRound)) {
            (_, true) => round,
            (seen, false) => seen.lower(round),
        };
    }

    pub(super) fn upload(&self, s: &mut State) -> Option<()> {
        let name = |at: u8| if at == 0 { X } else { Y };
        let next = |at: u8| {
            if at == 0 {
                Upload::Pin(1)
            } else {
                Upload::Commit
            }
        };
        match s.upload {
            Upload::Pin(at) => {
                let pin = Op::Pin(op::Pin {
                    session: Bytes::copy_from_slice(&[1; 16]),
                    expires_ms: 1,
                    names: join_names(&[name(at)]),
                });
                let stamps = !self.lacks(Rule::Stamp);
                let keep = |w: &Write| {
                    stamps
                        || !matches!(w, Write::Put { key, .. } if key[0] == keys::Table::Chunk as u8)
                };
                match s.shards[usize::from(at)].run(pin, keep).ok()? {
                    Reply::Missing { names, round } => {
                        self.note_round(s, round);
                        s.upload = match names.is_empty() {
                            true => next(at),
                            false => Upload::Put(at),
                        };
                    }
                    _ => return None,
                }
            }
            Upload::Put(at) => match s.shards[usize::from(at)]
                .run(add_op(name(at)), |_| true)
                .ok()?
            {
                Reply::Added { round, .. } => {
                    self.note_round(s, round);
                    s.upload = next(at);
                }
                _ => return None,
            },
            Upload::Commit => {
                let round = self.commit_round(&s.shards[0], s.upload_round);
                match s.shards[0].run(commit_op(S, 3, [X, Y], round), |_| true) {
                    Ok(_) => {
                        s.committed = true;
                        s.upload = Upload::Done;
                    }
                    Err(e) if e.upload_again => {
                        s.refused = true;
                        s.upload = if s.retried {
                            Upload::Done
                        } else {
                            Upload::Pin(0)
                        };
                        s.retried = true;
                        s.upload_round = GcRound::NONE;
                    }
                    Err(_) => return None,
                }
            }
            Upload::Done => return None,
        }
        Some(())
    }

    pub(super) fn fork(&self, s: &mut State) -> Option<()> {
        s.fork = match s.fork {
            Fork::Read => {
                let (id, _) = manifest(S, 1, [X, Y]);
                match s.shards[0].0.contains_key(&keys::checkpoint(&S, &id)) {
                    true => Fork::Commit(s.shards[0].round()),
                    false => Fork::Done,
                }
            }
            Fork::Commit(seen) => {
                let round = self.commit_round(&s.shards[1], seen);
                s.forked = s.shards[1]
                    .run(commit_op(T, 1, [X, Y], round), |_| true)
                    .is_ok();
                Fork::Done
            }
            Fork::Done => return None,
        };
        Some(())
    }

    pub(super) fn remove(&self, s: &mut State) -> Option<()> {
        let state = s.shards[0].0.get(&keys::sandbox(&S))?;
        let changes = SandboxState::decode(state).ok()?.changes;
        let (id, _) = manifest(S, 1, [X, Y]);
        let remove = Op::RemoveCheckpoints(request::RemoveCheckpoints {
            turns: None,
            sandbox: Bytes::copy_from_slice(&S.0),
            changes,
            checkpoints: Bytes::copy_from_slice(&id.0),
        });
        s.shards[0].run(remove, |_| true).ok()?;
        s.removed = true;
        Some(())
    }

    /// Applies a message of a collector.
    pub(super) fn deliver(&self, shard: &mut Shard, sent: &Message) -> Option<Reply> {
        let op = match sent {
            Message::Begin(round) => Op::BeginRound(op::Round { round: round.0 }),
            Message::AdvanceFence(round) => Op::AdvanceFence(op::Round { round: round.0 }),
            Message::Sweep(_, names) if self.lacks(Rule::CheckAgain) => {
                let before = shard.0.len();
                names
                    .iter()
                    .for_each(|n| drop(Arc::make_mut(&mut shard.0).remove(&keys::chunk(n))));
                // These may be the wrong names: `send` only checks whether there are any.
                let gone = names[..before - shard.0.len()].to_vec();
                return Some(Reply::Swept {
                    names: gone,
                    bytes: 0,
                });
            }
            Message::Sweep(round, names) => Op::Sweep(op::Sweep {
                round: round.0,
                names: join_names(names),
            }),
        };
        shard.run(op, |_| true).ok()
    }

    /// Sends a message to a shard. It arrives now, and perhaps again later.
    fn send(&self, s: &mut State, at: u8, sent: Message) -> Option<Reply> {
        let reply = self.deliver(&mut s.shards[usize::from(at)], &sent);
        s.sent.insert((at, sent));
        if let Some(Reply::Swept { names, .. }) = &reply {
            s.swept |= !names.is_empty();
        }
        reply
    }

    pub(super) fn collect(&self, s: &mut State, step: &Step) -> Option<()> {
        let mut c = s.collector.clone()?;
        let reached = |reply: Option<Reply>, is_fence: bool| match reply {
            Some(Reply::Gc { round, fence }) => (if is_fence { fence } else { round }) == c.round,
            _ => false,
        };
        match step {
            Step::Begin(at) => {
                let reply = self.send(s, *at, Message::Begin(c.round));
                reached(reply, false).then_some(())?;
                c.begun |= 1 << at;
            }
            Step::AdvanceFence(at) => {
                let reply = self.send(s, *at, Message::AdvanceFence(c.round));
                reached(reply, true).then_some(())?;
                c.fenced |= 1 << at;
            }
            Step::ListRoots(at) => {
                for (removed, manifest) in s.shards[usize::from(*at)].manifests() {
                    let removed_are_roots = !self.lacks(Rule::RemovedAreRoots);
                    if removed.is_none_or(|r| removed_are_roots && r >= c.round) {
                        c.marks.extend(manifest.links());
                    }
                }
                c.listed |= 1 << at;
            }
            Step::FindGarbage(at) => {
                // A marked chunk without a row ends the round.
                let exists = |n: &ChunkName| s.shards[shard_of(n)].has(n);
                if !c.marks.iter().all(exists) {
                    return None;
                }
                let shard = &s.shards[usize::from(*at)];
                let old = [X, Y, Z].into_iter().filter(|n| {
                    let stamp = shard.0.get(&keys::chunk(n));
                    let stamp = stamp.and_then(|v| ChunkState::decode(v).ok());
                    stamp.is_some_and(|chunk| chunk.stamp < c.round) && !c.marks.contains(n)
                });
                c.garbage[usize::from(*at)] = Some(old.collect());
            }
            Step::Sweep(at) => {
                let names = c.garbage[usize::from(*at)].take()?;
                if names.is_empty() {
                    return None;
                }
                self.send(s, *at, Message::Sweep(c.round, names.into_iter().collect()))?;
            }
            Step::Purge(at) => {
                // A purge names the old checkpoint by its sandbox and its turn, 1.
                let mut old = S.0.to_vec();
                old.extend(1u64.to_be_bytes());
                let purge = Op::Purge(op::Purge {
                    checkpoints: old.into(),
                    ..op::Purge::default()
                });
                s.shards[usize::from(*at)].run(purge, |_| true).ok()?;
            }
            _ => return None,
        }
        s.collector = Some(c);
        Some(())
    }
}
