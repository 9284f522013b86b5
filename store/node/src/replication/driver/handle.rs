//! Sends requests to the driver's thread.
//!
//! The API, the background tasks and the connections to other nodes share a [`DriverHandle`].

use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
pub(crate) use tidepool_basics::clock::now_ms;
use tidepool_proto::{ChunkName, GroupId, NodeId};
use tidepool_store_raft::{
    BatchNo, Envelope, FetchId, GroupStatus, Input as RaftInput, Order, Page, PageRequest,
    Rejection,
};
use tidepool_store_state_machine::{Command, Refusal, Reply};
use tokio::sync::oneshot;

use crate::storage::db::DbError;

/// After so long without a tick, the other members have elected other leaders.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// The error of a proposal or a read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DriverError {
    /// The state machine refused the command.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// There is no decision yet. A retry may help.
    #[error("{0}")]
    Again(&'static str),
    /// This node does not lead the group. `leader` is `None` if this node knows no leader.
    #[error("group {group} is led by another node")]
    NotLeader {
        group: GroupId,
        leader: Option<NodeId>,
    },
    #[error("the store's disk is full")]
    Full,
}

impl From<Rejection> for DriverError {
    fn from(why: Rejection) -> Self {
        match why {
            Rejection::Refused(refusal) => DriverError::Refused(refusal),
            Rejection::NotLeader { group, leader } => DriverError::NotLeader { group, leader },
            Rejection::Again(why) => DriverError::Again(why),
            Rejection::Full => DriverError::Full,
        }
    }
}

pub(super) type Answer<T> = oneshot::Sender<Result<T, DriverError>>;

/// A request to the driver's thread.
pub(super) enum Input {
    Propose {
        group: GroupId,
        command: Box<Command>,
        answer: Answer<Reply>,
    },
    Read {
        group: GroupId,
        answer: Answer<()>,
    },
    Raft(RaftInput),
    Messages {
        from: NodeId,
        envelopes: Vec<Envelope>,
    },
    SnapshotPage {
        request: PageRequest,
        answer: oneshot::Sender<Result<Page, String>>,
    },
    DeleteOrphans {
        group: GroupId,
        names: Vec<ChunkName>,
        deleted: oneshot::Sender<u64>,
    },
    /// A sync of the log has ended.
    Synced(Result<BatchNo, DbError>),
    /// Bodies could not be written. The node stops, as after a failed write of the log.
    Fail(DbError),
    Stop,
}

/// Sends requests to the driver. Clones reach the same driver.
#[derive(Clone)]
pub(crate) struct DriverHandle {
    inputs: Arc<Sender<Input>>,
    statuses: Arc<RwLock<Vec<GroupStatus>>>,
    published_at: Arc<Mutex<Instant>>,
}

/// The driver's end of the channel.
pub(crate) struct DriverInputs {
    pub(super) inputs: Receiver<Input>,
    /// It does not keep the channel open: the driver ends with its last handle.
    pub(super) sender: Weak<Sender<Input>>,
    pub(super) statuses: Arc<RwLock<Vec<GroupStatus>>>,
    pub(super) published_at: Arc<Mutex<Instant>>,
}

impl DriverHandle {
    /// Creates both ends. Requests wait until the driver runs.
    pub(crate) fn new() -> (DriverHandle, DriverInputs) {
        let (sender, receiver) = channel();
        let statuses = Arc::new(RwLock::new(Vec::new()));
        let handle = DriverHandle {
            inputs: Arc::new(sender),
            statuses: statuses.clone(),
            published_at: Arc::new(Mutex::new(Instant::now())),
        };
        let inputs = DriverInputs {
            inputs: receiver,
            sender: Arc::downgrade(&handle.inputs),
            published_at: handle.published_at.clone(),
            statuses,
        };
        (handle, inputs)
    }

    // A stopped driver drops the request with its answer's sender, which the receiver notices.
    fn send(&self, input: Input) {
        let _ = self.inputs.send(input);
    }

    /// Proposes a command. The result arrives when it is applied.
    pub(crate) fn propose(
        &self,
        group: GroupId,
        command: Command,
    ) -> oneshot::Receiver<Result<Reply, DriverError>> {
        let (answer, result) = oneshot::channel();
        let command = Box::new(command);
        self.send(Input::Propose {
            group,
            command,
            answer,
        });
        result
    }

    /// Waits until the group's state shows all writes acknowledged so far. Fails unless this node
    /// leads the group.
    pub(crate) async fn sync_read(&self, group: GroupId) -> Result<(), DriverError> {
        let (answer, result) = oneshot::channel();
        self.send(Input::Read { group, answer });
        await_reply(result).await
    }

    /// Delivers raft messages of another node.
    pub(crate) fn deliver(&self, from: NodeId, envelopes: Vec<Envelope>) {
        self.send(Input::Messages { from, envelopes });
    }

    /// Reports that a fetch has stored its bodies. `gone` lists the chunks that garbage collection
    /// has deleted on the source.
    pub(crate) fn report_bodies(&self, fetch: FetchId, gone: Vec<ChunkName>) {
        self.send(Input::Raft(RaftInput::BodiesFetched { fetch, gone }));
    }

    pub(crate) fn report_page(&self, fetch: FetchId, page: Page) {
        self.send(Input::Raft(RaftInput::PageFetched { fetch, page }));
    }

    pub(crate) fn report_hand_over(&self, fetch: FetchId) {
        self.send(Input::Raft(RaftInput::HandedOver { fetch }));
    }

    pub(crate) fn report_failed_fetch(&self, fetch: FetchId) {
        self.send(Input::Raft(RaftInput::FetchFailed { fetch }));
    }

    /// Gives an order to the groups, such as their target members.
    pub(crate) fn order(&self, order: Order) {
        self.send(Input::Raft(RaftInput::Order(order)));
    }

    /// Reads a page of a raft snapshot from this node's replica.
    pub(crate) async fn read_snapshot_page(&self, request: PageRequest) -> Result<Page, String> {
        let (answer, result) = oneshot::channel();
        self.send(Input::SnapshotPage { request, answer });
        result
            .await
            .unwrap_or_else(|_| Err("the node is stopping".into()))
    }

    /// Deletes bodies that have no row and that nothing in progress needs. The group need not be on
    /// this node. The returned count may include names that were held or had no body.
    pub(crate) async fn delete_orphans(&self, group: GroupId, names: Vec<ChunkName>) -> u64 {
        let (deleted, result) = oneshot::channel();
        self.send(Input::DeleteOrphans {
            group,
            names,
            deleted,
        });
        result.await.unwrap_or(0)
    }

    fn lock_statuses(&self) -> RwLockReadGuard<'_, Vec<GroupStatus>> {
        self.statuses.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the last published status of each replica on this node.
    pub(crate) fn statuses(&self) -> Vec<GroupStatus> {
        self.lock_statuses().clone()
    }

    /// Whether the driver stands still, as on a hung disk, while other nodes can take its place.
    pub(crate) fn is_stuck(&self) -> bool {
        let is_late = self.published_at.lock().elapsed() > STUCK_AFTER;
        is_late && self.lock_statuses().iter().any(|s| s.conf.voters.len() > 2)
    }

    /// Whether this node has a replica of the group.
    pub(crate) fn has_replica(&self, group: GroupId) -> bool {
        self.lock_statuses().iter().any(|s| s.group == group)
    }

    /// Lists the other members of a group that this node leads. Empty if it does not lead it.
    pub(crate) fn followers(&self, group: GroupId) -> Vec<NodeId> {
        let statuses = self.lock_statuses();
        let Some(led) = statuses.iter().find(|s| s.group == group && s.leads) else {
            return Vec::new();
        };
        let conf = &led.conf;
        let members = conf.voters.iter().chain(&conf.voters_outgoing);
        let members = members.chain(&conf.learners).copied();
        let members: BTreeSet<NodeId> = members.map(NodeId).collect();
        members
            .into_iter()
            .filter(|n| Some(*n) != led.leader)
            .collect()
    }

    pub(crate) fn fail(&self, why: DbError) {
        self.send(Input::Fail(why));
    }

    pub(crate) fn stop(&self) {
        self.send(Input::Stop);
    }
}

/// Waits for an answer of the driver, which may have stopped.
pub(crate) async fn await_reply<T>(
    result: oneshot::Receiver<Result<T, DriverError>>,
) -> Result<T, DriverError> {
    result
        .await
        .unwrap_or(Err(DriverError::Again("the node is stopping")))
}
