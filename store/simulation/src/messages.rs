//! Messages between nodes, and between clients and nodes.

use std::time::Duration;

use tidepool_proto::hosts::Assignment;
use tidepool_proto::{
    CheckpointId, ChunkName, GcRound, GroupId, HostId, HostRun, NodeId, SandboxId, TurnNo,
};
use tidepool_store_raft::{FetchId, LogIndex, Page, PageRequest, Rejection};
use tidepool_store_state_machine::expiry::Ages;
use tidepool_store_state_machine::mending::NodeView;
use tidepool_store_state_machine::{Refusal, Reply, SandboxState, SessionState, op};

/// A call of a client. Each number is used once in a world.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallId {
    pub(crate) client: u32,
    pub(crate) number: u64,
}

/// A fetch that a node started, with the run of the node's process at that time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessFetch {
    pub(crate) run: u64,
    pub(crate) id: FetchId,
}

/// A message between nodes. A chunk's name stands in for its body: packets carry no body bytes.
#[derive(Debug, Clone)]
pub(crate) enum Packet {
    /// Envelopes of the raft core, encoded as on the wire.
    Envelopes(Vec<Vec<u8>>),
    FetchBodies {
        fetch: ProcessFetch,
        group: GroupId,
        up_to: LogIndex,
        names: Vec<ChunkName>,
    },
    Bodies {
        fetch: ProcessFetch,
        whole: Vec<ChunkName>,
        /// Chunks that were collected.
        gone: Vec<ChunkName>,
    },
    FetchPage {
        fetch: ProcessFetch,
        request: PageRequest,
    },
    Page {
        fetch: ProcessFetch,
        page: Page,
    },
    NoPage {
        fetch: ProcessFetch,
    },
    /// A scrub asks for whole copies of damaged bodies.
    FetchRepair {
        names: Vec<ChunkName>,
    },
    Repair {
        names: Vec<ChunkName>,
    },
    /// A replica that has left its group offers its whole bodies to the leader.
    HandOver {
        fetch: ProcessFetch,
        group: GroupId,
        names: Vec<ChunkName>,
    },
    HandedOver {
        fetch: ProcessFetch,
    },
    /// The leader of the meta group asks for a node's view. The time names its survey.
    Survey {
        began: Duration,
    },
    View {
        began: Duration,
        view: Box<NodeView>,
    },
}

/// A request of a client to a node.
#[derive(Debug, Clone)]
pub(crate) enum Request {
    Propose {
        group: GroupId,
        op: Box<op::Op>,
    },
    /// Stores bodies of one shard.
    Put {
        group: GroupId,
        session: [u8; 16],
        ttl_ms: u64,
        names: Vec<ChunkName>,
    },
    Read {
        group: GroupId,
        /// The highest index that any replica had applied when the client asked, for the checker.
        floor: LogIndex,
        query: Query,
    },
    /// Reads a body from any replica.
    Get {
        name: ChunkName,
    },
}

/// A linearizable read of a group's state.
#[derive(Debug, Clone)]
pub(crate) enum Query {
    Row(Vec<u8>),
    Manifest {
        sandbox: SandboxId,
        checkpoint: CheckpointId,
    },
    History(SandboxId),
    /// The chunks from which a garbage collection starts to mark.
    Roots {
        round: GcRound,
        after: Vec<u8>,
    },
    Links(Vec<ChunkName>),
    /// Chunks that were neither added nor pinned since a GC round began.
    OldChunks {
        round: GcRound,
        after: Vec<u8>,
    },
    Sessions,
    /// All chunks of the group.
    Chunks,
    /// Renews the lease of a host.
    Lease {
        host: HostId,
        run: HostRun,
    },
}

/// The successful reply of a node. A page's `next` is the `after` of the following query; it is
/// empty on the last page.
#[derive(Debug, Clone)]
pub(crate) enum Answer {
    Reply(Reply),
    Put {
        round: GcRound,
    },
    Row(Option<Vec<u8>>),
    Manifest {
        /// The group's GC round before the manifest was read.
        round: GcRound,
        manifest: Option<Vec<u8>>,
    },
    History(Option<Box<History>>),
    Roots {
        names: Vec<ChunkName>,
        purge: Option<Box<op::Op>>,
        next: Vec<u8>,
    },
    /// The links of the first few requested chunks, in order; `None` if a chunk does not exist.
    Links(Vec<Option<Vec<ChunkName>>>),
    OldChunks {
        names: Vec<ChunkName>,
        next: Vec<u8>,
    },
    Sessions(Vec<([u8; 16], SessionState)>),
    Chunks(Vec<ChunkName>),
    Body(Vec<u8>),
    Lease {
        length_us: u64,
        assignments: Vec<Assignment>,
    },
    /// The lease is over: the host must register again.
    NoLease,
}

/// A sandbox and its checkpoints.
#[derive(Debug, Clone)]
pub(crate) struct History {
    pub(crate) sandbox: SandboxState,
    pub(crate) checkpoints: Vec<(TurnNo, CheckpointId)>,
    /// Checkpoints that are kept on request.
    pub(crate) kept: Vec<CheckpointId>,
    /// Encoded; empty for none.
    pub(crate) labels: Vec<u8>,
    pub(crate) ages: Ages,
}

/// The reason why a request failed.
#[derive(Debug, Clone)]
pub(crate) enum RequestError {
    NotLeader(Option<NodeId>),
    /// The request may have had its effect or not.
    Retry,
    DiskFull,
    Refused(Refusal),
    /// The record or body is missing or damaged.
    Unreadable,
    /// The state changed, or the reply has another type than expected.
    Conflict,
    Timeout,
    /// The client tried often enough, or simulates its own death.
    GaveUp,
}

impl From<Rejection> for RequestError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Refused(refusal) => RequestError::Refused(refusal),
            Rejection::NotLeader { leader, .. } => RequestError::NotLeader(leader),
            Rejection::Again(_) => RequestError::Retry,
            Rejection::Full => RequestError::DiskFull,
        }
    }
}

pub(crate) type RequestResult<T> = Result<T, RequestError>;
