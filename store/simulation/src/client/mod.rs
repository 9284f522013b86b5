//! Simulated clients: hosts, readers, operators, and garbage collectors.
//!
//! A client is an async function. The world polls it when a reply arrives or a pause ends. It knows
//! of the cluster only its replies and a [`Directory`].
//!
//! - `host`: creates and acquires sandboxes and commits turns, with `upload`
//! - `reader`, `remover`, `expirer`: read rows and bodies, remove old checkpoints, end old sessions
//! - `retainer`: applies an automatic retention rule, while an operator exempts sandboxes from it
//! - `fleet`: renews the lease of a host and runs copies of sandboxes
//! - `collector`: runs rounds of garbage collection
//! - `admin`: changes the membership of the cluster
//! - `growth`: adds nodes quickly, and splits the shards
//! - `tasks`: the running clients and their open calls

mod admin;
mod collector;
mod expirer;
mod fleet;
mod growth;
mod host;
mod reader;
mod remover;
mod retainer;
mod tasks;
mod upload;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;

use tidepool_proto::{CheckpointId, GroupId, NodeId, SandboxId};
use tidepool_store_state_machine::{Reply, ShardMap, op};

use crate::checker::Checker;
use crate::content::Content;
use crate::messages::{Answer, CallId, Query, Request, RequestError, RequestResult};
use crate::rng::Rng;

pub(crate) use admin::{Duties, admin};
pub(crate) use collector::collector;
pub(crate) use expirer::expirer;
pub(crate) use fleet::fleet_host;
pub(crate) use growth::{grower, splitter};
pub(crate) use host::host;
pub(crate) use reader::reader;
pub(crate) use remover::remover;
pub(crate) use retainer::{labeller, retainer};
pub(crate) use tasks::ClientTasks;

const REPLY_TIMEOUT_US: u64 = 4_000_000;
/// A client gives up a request after this many attempts.
const MAX_ATTEMPTS: u32 = 30;

/// A client that runs.
pub(crate) type Task = Pin<Box<dyn Future<Output = ()>>>;
/// The function of a client.
pub(crate) type Role = fn(SimClient) -> Task;

/// An effect that a client has on the world.
pub(crate) enum Effect {
    Call {
        call: CallId,
        to: NodeId,
        request: Request,
        timeout_us: u64,
    },
    Sleep {
        call: CallId,
        us: u64,
    },
    /// Starts a node that has joined.
    StartNode(NodeId),
    /// Stops a removed node for good.
    StopNode(NodeId),
}

/// The knowledge that clients share, as schedulers and operators would.
#[derive(Default)]
pub(crate) struct Directory {
    pub(crate) sandboxes: Vec<SandboxId>,
    pub(crate) checkpoints: Vec<(SandboxId, CheckpointId)>,
    /// Nodes that clients can ask.
    pub(crate) nodes: Vec<NodeId>,
    /// Nodes that are lost for good and still in the cluster's list.
    pub(crate) lost_nodes: Vec<NodeId>,
    pub(crate) finished_operations: u64,
    /// The last known leader of each group.
    pub(crate) leaders: BTreeMap<GroupId, NodeId>,
    /// The members of each group, in any node's view, without the meta group's learners.
    pub(crate) members: BTreeMap<GroupId, Vec<NodeId>>,
    /// The nodes that have a replica of any shard, even one that has left its group.
    pub(crate) shard_holders: Vec<NodeId>,
}

/// The parts of a world that its clients share.
pub(crate) struct ClientEnv {
    pub(crate) now_us: Cell<u64>,
    /// Effects that the world has not performed yet.
    pub(crate) effects: RefCell<Vec<Effect>>,
    /// Replies that the clients have not taken yet, by the number of the call.
    pub(crate) replies: RefCell<BTreeMap<u64, RequestResult<Answer>>>,
    last_call: Cell<u64>,
    pub(crate) checker: Rc<RefCell<Checker>>,
    pub(crate) content: Rc<Content>,
    /// The shards that the cluster began with. `SimClient::read_map` follows splits.
    pub(crate) shards: ShardMap,
    pub(crate) directory: RefCell<Directory>,
    /// Faults have ended, and the cluster must converge.
    pub(crate) is_ending: Cell<bool>,
}

impl ClientEnv {
    pub(crate) fn new(
        checker: Rc<RefCell<Checker>>,
        content: Rc<Content>,
        shards: ShardMap,
        nodes: Vec<NodeId>,
    ) -> Self {
        Self {
            now_us: Cell::new(0),
            effects: RefCell::default(),
            replies: RefCell::default(),
            last_call: Cell::new(0),
            checker,
            content,
            shards,
            directory: RefCell::new(Directory {
                nodes,
                ..Directory::default()
            }),
            is_ending: Cell::new(false),
        }
    }

    /// Removes a sandbox from the directory.
    fn forget_sandbox(&self, id: SandboxId) {
        let mut directory = self.directory.borrow_mut();
        directory.sandboxes.retain(|s| *s != id);
    }
}

/// One client.
pub(crate) struct SimClient {
    pub(crate) id: u32,
    env: Rc<ClientEnv>,
    rng: RefCell<Rng>,
    /// The map by which it uploads. It is often outdated, as that of a node that lags.
    upload_map: Cell<ShardMap>,
}

impl SimClient {
    pub(crate) fn new(id: u32, env: Rc<ClientEnv>, rng: Rng) -> Self {
        let rng = RefCell::new(rng);
        let upload_map = Cell::new(env.shards);
        Self {
            id,
            env,
            rng,
            upload_map,
        }
    }

    /// Returns the committed map of the shards.
    fn read_map(&self) -> ShardMap {
        self.env.checker.borrow().shard_map()
    }

    fn chance(&self, percent: u64) -> bool {
        self.rng.borrow_mut().chance(percent)
    }

    fn below(&self, n: u64) -> u64 {
        self.rng.borrow_mut().below(n)
    }

    fn random_bytes<const N: usize>(&self) -> [u8; N] {
        self.rng.borrow_mut().bytes()
    }

    fn pick<T: Clone>(&self, list: &[T]) -> Option<T> {
        self.rng.borrow_mut().pick(list).cloned()
    }

    fn count_finished_operation(&self) {
        self.env.directory.borrow_mut().finished_operations += 1;
    }

    fn push_effect(&self, effect: Effect) {
        self.env.effects.borrow_mut().push(effect);
    }

    fn new_call(&self) -> CallId {
        let number = self.env.last_call.get() + 1;
        self.env.last_call.set(number);
        CallId {
            client: self.id,
            number,
        }
    }

    async fn wait_for_reply(&self, call: CallId) -> RequestResult<Answer> {
        std::future::poll_fn(|_| {
            let reply = self.env.replies.borrow_mut().remove(&call.number);
            reply.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    async fn sleep(&self, us: u64) {
        let call = self.new_call();
        self.push_effect(Effect::Sleep { call, us });
        // A sleep is a call that always ends with `RequestError::Timeout`.
        let _ = self.wait_for_reply(call).await;
    }

    /// Sleeps for a random time.
    async fn pause(&self, low_ms: u64, high_ms: u64) {
        let us = self.rng.borrow_mut().between(low_ms * 1000, high_ms * 1000);
        self.sleep(us).await;
    }

    /// Sends a request to one node, once.
    async fn ask_node(&self, to: NodeId, request: Request) -> RequestResult<Answer> {
        let call = self.new_call();
        self.push_effect(Effect::Call {
            call,
            to,
            request,
            timeout_us: REPLY_TIMEOUT_US,
        });
        self.wait_for_reply(call).await
    }

    /// Repeats a request until the leader of a group decides it. Every request is idempotent.
    async fn ask_leader(&self, group: GroupId, request: Request) -> RequestResult<Answer> {
        let mut next = self.env.directory.borrow().leaders.get(&group).copied();
        for _ in 0..MAX_ATTEMPTS {
            let nodes = self.env.directory.borrow().nodes.clone();
            let Some(node) = next.take().or_else(|| self.pick(&nodes)) else {
                return Err(RequestError::GaveUp);
            };
            match self.ask_node(node, request.clone()).await {
                Err(RequestError::NotLeader(leader)) => {
                    next = leader.filter(|l| *l != node && nodes.contains(l));
                    match next {
                        Some(_) => self.pause(1, 20).await,
                        None => self.pause(50, 400).await,
                    }
                }
                Err(RequestError::Retry | RequestError::DiskFull) => self.pause(100, 600).await,
                Err(RequestError::Timeout) => {}
                decided => {
                    let mut directory = self.env.directory.borrow_mut();
                    directory.leaders.insert(group, node);
                    return decided;
                }
            }
            self.env.directory.borrow_mut().leaders.remove(&group);
        }
        Err(RequestError::GaveUp)
    }

    async fn propose(&self, group: GroupId, op: op::Op) -> RequestResult<Reply> {
        let op = Box::new(op);
        let request = Request::Propose { group, op };
        match self.ask_leader(group, request).await? {
            Answer::Reply(reply) => Ok(reply),
            _ => Err(RequestError::Conflict),
        }
    }

    /// Reads a state that includes everything acknowledged before this call.
    async fn read(&self, group: GroupId, query: Query) -> RequestResult<Answer> {
        let floor = self.env.checker.borrow().applied_index(group);
        let request = Request::Read {
            group,
            floor,
            query,
        };
        self.ask_leader(group, request).await
    }

    /// Reads a row and lets the checker verify its value.
    async fn read_row(&self, group: GroupId, key: Vec<u8>) -> RequestResult<Option<Vec<u8>>> {
        let floor = self.env.checker.borrow().applied_index(group);
        match self.read(group, Query::Row(key.clone())).await? {
            Answer::Row(row) => {
                let mut checker = self.env.checker.borrow_mut();
                checker.check_read_row(group, &key, row.as_deref(), floor);
                Ok(row)
            }
            _ => Err(RequestError::Conflict),
        }
    }

    fn group_of(&self, sandbox: &SandboxId) -> GroupId {
        self.env.shards.of_sandbox(sandbox)
    }
}
