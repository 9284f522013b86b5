//! Requests of clients: proposals, puts, reads.
//!
//! [`Node::process_inbox`] starts them here, and finishes them when the raft core answers. A *put*
//! stores bodies and then proposes their chunks.

use std::collections::BTreeSet;

use tidepool_proto::wire::join_names;
use tidepool_proto::{ChunkName, GroupId};
use tidepool_store_raft::{CallToken, Disk, FetchId, Input, LogIndex, MultiRaftError, Rejection};
use tidepool_store_state_machine::{Command, Reply, keys, op};

use super::{Inbound, Node, Outbound, queries};
use crate::disk::Body;
use crate::messages::{Answer, CallId, Query, Request, RequestError, RequestResult};

/// The most attempts of a put whose chunks a collection deletes meanwhile.
const MAX_PUT_ATTEMPTS: u32 = 3;

/// The part of the node that waits for the result of a proposal.
pub(super) enum Proposer {
    Client(CallId),
    /// `lost` is the run of a host that the command declares lost.
    Supervisor {
        lost: Option<tidepool_proto::HostRun>,
    },
    Mender,
    Put(CallToken),
}

/// A put in progress.
pub(super) struct PendingPut {
    call: CallId,
    group: GroupId,
    session: [u8; 16],
    expires_ms: u64,
    names: Vec<ChunkName>,
    stored: BTreeSet<ChunkName>,
    attempts: u32,
}

/// A read that waits until the group has applied everything acknowledged before it.
pub(super) struct PendingRead {
    call: CallId,
    group: GroupId,
    floor: LogIndex,
    query: Query,
}

impl Node {
    pub(super) fn handle_request(
        &mut self,
        now_ms: u64,
        call: CallId,
        request: Request,
    ) -> Result<(), MultiRaftError> {
        match request {
            Request::Propose { group, op } => {
                self.propose(now_ms, group, Proposer::Client(call), *op)
            }
            Request::Put {
                group,
                session,
                ttl_ms,
                names,
            } => {
                let id = self.new_token();
                self.raft.disk_mut().hold_bodies(&names);
                let put = PendingPut {
                    call,
                    group,
                    session,
                    expires_ms: now_ms + ttl_ms,
                    names,
                    stored: BTreeSet::new(),
                    attempts: 0,
                };
                self.puts.insert(id, put);
                self.store_and_propose_put(now_ms, id)
            }
            Request::Read {
                group,
                floor,
                query,
            } => {
                let token = self.new_token();
                let read = PendingRead {
                    call,
                    group,
                    floor,
                    query,
                };
                self.reads.insert(token, read);
                self.raft.handle(now_ms, Input::Read { group, token })
            }
            Request::Get { name } => {
                let result = match self.raft.disk_mut().read_body(&name) {
                    Some(Body::Whole) => Ok(Answer::Body(self.env.content.body(&name).to_vec())),
                    _ => Err(RequestError::Unreadable),
                };
                self.reply(call, result);
                Ok(())
            }
        }
    }

    pub(super) fn propose(
        &mut self,
        now_ms: u64,
        group: GroupId,
        proposer: Proposer,
        op: op::Op,
    ) -> Result<(), MultiRaftError> {
        let token = self.new_token();
        self.proposals.insert(token, proposer);
        let input = Input::Propose {
            group,
            token,
            // The raft core replaces the 0 with the present time.
            command: Box::new(Command::new(0, op)),
        };
        self.raft.handle(now_ms, input)
    }

    /// Stores the new bodies of a put, then proposes the entry that names all of its chunks.
    fn store_and_propose_put(&mut self, now_ms: u64, id: CallToken) -> Result<(), MultiRaftError> {
        let Some(mut put) = self.puts.remove(&id) else {
            return Ok(());
        };
        put.attempts += 1;
        let is_retry = put.attempts > 1;
        let disk = self.raft.disk_mut();
        for name in &put.names {
            // After a refusal a collection may have deleted known bodies: store every one.
            let is_known = !is_retry
                && matches!(disk.get(put.group, &keys::chunk(name)), Ok(Some(_)))
                && !disk.known_damaged.contains(name);
            if is_known || put.stored.contains(name) {
                continue;
            }
            if disk.put_body(*name).is_err() {
                disk.release_bodies(&put.names);
                self.reply(put.call, Err(RequestError::DiskFull));
                return Ok(());
            }
            put.stored.insert(*name);
        }
        let (mut lens, mut kinds) = (Vec::new(), Vec::new());
        for name in &put.names {
            lens.extend((self.env.content.body(name).len() as u32).to_le_bytes());
            let brought = [0, op::BROUGHT][usize::from(put.stored.contains(name))];
            let linked = [0, op::LINKED][usize::from(self.env.content.has_links(name))];
            kinds.push(brought | linked);
        }
        let add_chunks = op::Op::AddChunks(op::AddChunks {
            session: put.session.to_vec().into(),
            expires_ms: put.expires_ms,
            names: join_names(&put.names),
            lens: lens.into(),
            kinds: kinds.into(),
        });
        let group = put.group;
        self.puts.insert(id, put);
        self.propose(now_ms, group, Proposer::Put(id), add_chunks)
    }

    pub(super) fn finish_proposal(
        &mut self,
        now_ms: u64,
        token: CallToken,
        result: Result<Reply, Rejection>,
    ) -> Result<(), MultiRaftError> {
        match self.proposals.remove(&token) {
            Some(Proposer::Client(call)) => {
                let result = result.map(Answer::Reply).map_err(RequestError::from);
                self.reply(call, result);
            }
            // The next supervisor pass repeats refused commands that are still needed.
            Some(Proposer::Supervisor { lost }) => {
                if let Some(run) = lost.filter(|_| result.is_ok()) {
                    let now_us = self.uptime.as_micros() as u64;
                    self.env.checker.borrow_mut().check_lost_run(run, now_us);
                }
            }
            Some(Proposer::Mender) => {}
            Some(Proposer::Put(id)) => self.finish_put(now_ms, id, result)?,
            None => self.report_violation(format!(
                "node {} answers the unknown or finished proposal {token}",
                self.id
            )),
        }
        Ok(())
    }

    fn finish_put(
        &mut self,
        now_ms: u64,
        id: CallToken,
        result: Result<Reply, Rejection>,
    ) -> Result<(), MultiRaftError> {
        let can_retry = matches!(&result, Err(Rejection::Refused(r)) if r.again);
        let attempts = self.puts.get(&id).map(|p| p.attempts);
        if can_retry && attempts.is_some_and(|r| r < MAX_PUT_ATTEMPTS) {
            self.store_and_propose_put(now_ms, id)?;
            // Fetch 0 does not exist. The input only makes the node process the new proposal soon.
            self.output
                .push(Outbound::ToSelf(Inbound::FetchTimeout(FetchId::default())));
            return Ok(());
        }
        let Some(put) = self.puts.remove(&id) else {
            return Ok(());
        };
        self.raft.disk_mut().release_bodies(&put.names);
        let result = match result {
            Ok(Reply::Added { round, .. }) => Ok(Answer::Put { round }),
            Ok(_) => Err(RequestError::Retry),
            Err(_) if can_retry => Err(RequestError::Retry),
            Err(e) => Err(e.into()),
        };
        self.reply(put.call, result);
        Ok(())
    }

    pub(super) fn finish_read(&mut self, token: CallToken, result: Result<(), Rejection>) {
        let Some(read) = self.reads.remove(&token) else {
            return self.report_violation(format!(
                "node {} answers the unknown or finished read {token}",
                self.id
            ));
        };
        let result = match result {
            Ok(()) => self.answer_query(&read),
            Err(e) => Err(e.into()),
        };
        self.reply(read.call, result);
    }

    fn answer_query(&mut self, read: &PendingRead) -> RequestResult<Answer> {
        if let Query::Lease { host, run } = read.query {
            return self.renew_lease(host, run);
        }
        let disk = self.raft.disk_mut();
        let applied = disk
            .replica(read.group)
            .map_or(LogIndex::ZERO, |r| r.applied);
        let mut checker = self.env.checker.borrow_mut();
        checker.check_read_index(self.id, read.group, applied, read.floor);
        queries::answer(&self.env.content, disk, read.group, &read.query)
    }
}
