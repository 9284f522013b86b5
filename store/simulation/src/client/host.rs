//! A host: creates sandboxes or acquires those of others, commits turns, and forks checkpoints.
//!
//! This client has no lease; `fleet` simulates leases and assignments.

use bytes::Bytes;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::wire::request;
use tidepool_proto::{CheckpointId, ChunkName, Epoch, GcRound, GroupId, SandboxId, TurnNo};
use tidepool_store_state_machine::{Reply, SandboxState, keys, op};

use super::upload::{Basis, Turn};
use super::{SimClient, Task};
use crate::messages::{Answer, Query, RequestError, RequestResult};

/// Hosts create no sandbox while the directory lists this many.
const ENOUGH_SANDBOXES: usize = 4;
/// There are few names, so that hosts compete for them.
const SANDBOX_NAMES: u64 = 40;
/// The directory keeps this many of the newest checkpoints, for readers and forks.
const MAX_KNOWN_CHECKPOINTS: usize = 60;

/// A sandbox that this host holds.
struct HeldSandbox {
    id: SandboxId,
    epoch: Epoch,
    next_turn: TurnNo,
    head: Option<CheckpointId>,
}

impl HeldSandbox {
    /// Returns the next turn, without any changes.
    fn new_turn(&self) -> Turn {
        Turn {
            sandbox: self.id,
            epoch: self.epoch,
            turn: self.next_turn,
            head: self.head,
            trees: None,
            processes: None,
            output: None,
        }
    }
}

/// The trees of a checkpoint of another sandbox, and the GC round in which it existed.
struct ForkSource {
    trees: [ChunkName; 2],
    round: GcRound,
}

/// Runs until the world stops its clients.
pub(crate) fn host(client: SimClient) -> Task {
    Box::pin(async move {
        loop {
            client.pause(10, 500).await;
            let Ok(Some(mut sandbox)) = client.obtain_sandbox().await else {
                continue;
            };
            for _ in 0..client.below(8) {
                match client.run_turn(&mut sandbox).await {
                    Ok(()) => client.count_finished_operation(),
                    Err(_) => break,
                }
                client.pause(1, 800).await;
            }
        }
    })
}

impl SimClient {
    /// Acquires a known sandbox or creates one. `None`: the sandbox is gone, or the name is taken.
    async fn obtain_sandbox(&self) -> RequestResult<Option<HeldSandbox>> {
        let known = self.env.directory.borrow().sandboxes.clone();
        match self.pick(&known) {
            Some(id) if known.len() >= ENOUGH_SANDBOXES || self.chance(50) => {
                self.acquire_sandbox(id).await
            }
            _ => self.create_sandbox().await,
        }
    }

    async fn create_sandbox(&self) -> RequestResult<Option<HeldSandbox>> {
        let id = SandboxId(self.random_bytes());
        let name = format!("s{}", self.below(SANDBOX_NAMES));
        if !self.reserve_name(&name, id).await? {
            return Ok(None);
        }
        let create = op::Op::CreateSandbox(request::CreateSandbox {
            id: Bytes::copy_from_slice(&id.0),
            name,
            meta: Bytes::from_static(b"m"),
        });
        let Reply::Epoch(epoch) = self.propose(self.group_of(&id), create).await? else {
            return Err(RequestError::Conflict);
        };
        self.env.directory.borrow_mut().sandboxes.push(id);
        Ok(Some(HeldSandbox {
            id,
            epoch,
            next_turn: TurnNo(0),
            head: None,
        }))
    }

    /// Reserves a name, and takes it from a sandbox that does not exist. Returns false only if an
    /// existing sandbox has it; after three lost races it returns true without the name.
    async fn reserve_name(&self, name: &str, id: SandboxId) -> RequestResult<bool> {
        let mut replacing = Bytes::new();
        for _ in 0..3 {
            let reserve = op::Op::ReserveName(op::ReserveName {
                name: name.to_owned(),
                id: Bytes::copy_from_slice(&id.0),
                replacing: replacing.clone(),
            });
            let Reply::TakenBy(other) = self.propose(GroupId::META, reserve).await? else {
                break;
            };
            // The tombstone keeps the other sandbox from being created later.
            let other_id = Bytes::copy_from_slice(&other.0);
            let tombstone = op::Op::TombstoneSandbox(op::TombstoneSandbox {
                id: other_id.clone(),
            });
            match self.propose(self.group_of(&other), tombstone).await? {
                Reply::Exists(false) => replacing = other_id,
                _ => return Ok(false),
            }
        }
        // Going on without the name is harmless: simulated clients and checks find sandboxes by id.
        Ok(true)
    }

    async fn acquire_sandbox(&self, id: SandboxId) -> RequestResult<Option<HeldSandbox>> {
        let acquire = op::Op::AcquireSandbox(request::AcquireSandbox {
            id: Bytes::copy_from_slice(&id.0),
            token: Bytes::copy_from_slice(&self.random_bytes::<16>()),
            assignment: 0,
        });
        let epoch = match self.propose(self.group_of(&id), acquire).await {
            Ok(Reply::Epoch(epoch)) => epoch,
            Err(RequestError::Refused(_)) => {
                self.env.forget_sandbox(id);
                return Ok(None);
            }
            Err(e) => return Err(e),
            Ok(_) => return Err(RequestError::Conflict),
        };
        let row = self.read_row(self.group_of(&id), keys::sandbox(&id));
        let Some(row) = row.await? else {
            return Ok(None);
        };
        let state = SandboxState::decode(&row).map_err(|_| RequestError::Unreadable)?;
        Ok(Some(HeldSandbox {
            id,
            epoch,
            // `last_turn` is 0 both before and after the first turn.
            next_turn: TurnNo(state.last_turn.0 + u64::from(state.turns > 0)),
            head: state.head,
        }))
    }

    /// Commits a turn with random changes.
    async fn run_turn(&self, sandbox: &mut HeldSandbox) -> RequestResult<()> {
        let content = self.env.content.clone();
        let mut turn = sandbox.new_turn();
        let mut basis = Basis::Upload;
        let percentile = self.below(100);
        if sandbox.head.is_some() && percentile < 20 {
            // No file changed, but the command may have had output.
            if self.chance(50) {
                turn.output = self.pick(&content.leaves);
            }
        } else {
            turn.trees = self.pick_trees();
            if percentile > 80 {
                turn.processes = self.pick(&content.trees);
            }
            if percentile > 60 {
                turn.output = self.pick(&content.leaves);
            }
            if percentile.is_multiple_of(10)
                && let Some(source) = self.read_fork_source().await?
            {
                turn.trees = Some(source.trees);
                (turn.processes, turn.output) = (None, None);
                basis = Basis::Existing {
                    round: source.round,
                };
            }
        }
        let checkpoint = self.commit_turn(&turn, basis).await?;
        sandbox.next_turn = TurnNo(sandbox.next_turn.0 + 1);
        sandbox.head = Some(checkpoint);
        if turn.trees.is_some() {
            let mut directory = self.env.directory.borrow_mut();
            directory.checkpoints.push((sandbox.id, checkpoint));
            if directory.checkpoints.len() > MAX_KNOWN_CHECKPOINTS {
                directory.checkpoints.remove(0);
            }
        }
        Ok(())
    }

    /// Commits a turn that needs a chunk which was just collected.
    ///
    /// The upload comes first, so that the entries that delete and add the chunk are close together
    /// in the log. A replica that is slightly behind then applies the deletion when it already has
    /// the new body.
    pub(super) async fn commit_collected_chunk(&self, name: ChunkName) -> RequestResult<()> {
        let content = self.env.content.clone();
        let mut trees = content.trees.iter().copied();
        let tree = trees.find(|t| content.reachable_from([*t]).contains(&name));
        let names = content.reachable_from([tree.unwrap_or(name)]);
        self.upload(self.random_bytes(), &names).await?;
        let Some(sandbox) = self.obtain_sandbox().await? else {
            return Ok(());
        };
        let turn = Turn {
            trees: tree.map(|t| [t, t]).or_else(|| self.pick_trees()),
            output: tree.is_none().then_some(name),
            ..sandbox.new_turn()
        };
        self.commit_turn(&turn, Basis::Upload).await?;
        self.count_finished_operation();
        Ok(())
    }

    fn pick_trees(&self) -> Option<[ChunkName; 2]> {
        let trees = &self.env.content.trees;
        Some([self.pick(trees)?, self.pick(trees)?])
    }

    /// Reads a random known checkpoint, to fork it.
    async fn read_fork_source(&self) -> RequestResult<Option<ForkSource>> {
        let known = self.env.directory.borrow().checkpoints.clone();
        let Some((sandbox, checkpoint)) = self.pick(&known) else {
            return Ok(None);
        };
        let query = Query::Manifest {
            sandbox,
            checkpoint,
        };
        let answer = self.read(self.group_of(&sandbox), query).await?;
        let Answer::Manifest {
            round,
            manifest: Some(bytes),
        } = answer
        else {
            return Ok(None);
        };
        let manifest = Manifest::decode(&bytes).map_err(|_| RequestError::Unreadable)?;
        // The restore of a fork takes time.
        if self.chance(40) {
            self.pause(100, 5000).await;
        }
        let trees = [ChunkName(manifest.image.0), ChunkName(manifest.upper.0)];
        Ok(Some(ForkSource { trees, round }))
    }
}
