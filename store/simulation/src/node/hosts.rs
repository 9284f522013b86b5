//! Leases of hosts, and the supervisor of the meta group's leader.
//!
//! The node drives the production `supervisor` from its ticks. `client::fleet` renews the leases.

use tidepool_proto::hosts::{Assignment, LEASE};
use tidepool_proto::placement::{HostLoad, derive_ticket};
use tidepool_proto::{GroupId, HostId, HostRun, SandboxId};
use tidepool_store_raft::{Input, MultiRaftError};
use tidepool_store_state_machine::hosts::{
    NO_HOST, decode_host, host_state, load_assignment, load_host, read_id,
};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::leases::Fleet;
use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::supervisor;

use super::Node;
use super::requests::Proposer;
use crate::disk::Replica;
use crate::messages::{Answer, RequestError, RequestResult};

impl Node {
    /// Starts the read that precedes a supervisor pass, if this node leads the meta group.
    pub(super) fn start_supervision(&mut self, now_ms: u64) -> Result<(), MultiRaftError> {
        let meta = GroupId::META;
        let Some(status) = self.raft.status(meta).filter(|status| status.leads) else {
            return Ok(());
        };
        self.leases.lead(status.term, status.earlier_leaders_end);
        let token = self.new_token();
        self.supervisions.insert(token);
        self.raft.handle(now_ms, Input::Read { group: meta, token })
    }

    /// Proposes the supervisor's commands, after a read has confirmed that the state is current.
    pub(super) fn supervise_hosts(&mut self, now_ms: u64) -> Result<(), MultiRaftError> {
        let Some(replica) = self.raft.disk().replica(GroupId::META) else {
            return Ok(());
        };
        let Ok(fleet) = load_fleet(replica) else {
            return Ok(());
        };
        for command in supervisor::plan(&fleet, &mut self.leases, self.uptime) {
            let lost = match &command {
                Op::LoseHost(lost) => lost.run.as_ref().try_into().ok().map(HostRun),
                _ => None,
            };
            self.propose(
                now_ms,
                GroupId::META,
                Proposer::Supervisor { lost },
                command,
            )?;
        }
        Ok(())
    }

    /// Renews the lease of a host, as the store's API does.
    pub(super) fn renew_lease(&mut self, host: HostId, run: HostRun) -> RequestResult<Answer> {
        let replica = self.raft.disk().replica(GroupId::META);
        let replica = replica.ok_or(RequestError::NotLeader(None))?;
        let record = load_host(replica, host).map_err(|_| RequestError::Unreadable)?;
        let has_lease = record
            .as_ref()
            .is_some_and(|host| host_state(Some(host)).has_lease() && host.run == run.0[..]);
        let assignments = list_assignments(replica, host)?;
        if !has_lease || !self.leases.renew(host, run, self.uptime) {
            return Ok(Answer::NoLease);
        }
        let tickets = assignments.iter().map(|a| derive_ticket(&a.sandbox));
        let load = HostLoad {
            sandboxes: assignments.len() as u32,
            tickets: tickets.collect(),
            ..HostLoad::default()
        };
        self.leases.loads.accept_report(host, load, self.uptime);
        Ok(Answer::Lease {
            length_us: LEASE.as_micros() as u64,
            assignments,
        })
    }
}

fn list_assignments(replica: &Replica, host: HostId) -> RequestResult<Vec<Assignment>> {
    let mut assignments = Vec::new();
    for (key, _) in replica.rows_with_prefix(&keys::of_host(&host)) {
        if let Some(id) = key.last_chunk::<16>() {
            let assignment = load_assignment(replica, SandboxId(*id));
            assignments.extend(assignment.map_err(|_| RequestError::Unreadable)?);
        }
    }
    Ok(assignments)
}

fn load_fleet(replica: &Replica) -> RequestResult<Fleet> {
    let mut fleet = Fleet::default();
    for (_, row) in replica.rows_with_prefix(&keys::table(Table::Host)) {
        let host = decode_host(row).map_err(|_| RequestError::Unreadable)?;
        fleet.hosts.push(host);
    }
    fleet.displaced = list_assignments(replica, NO_HOST)?;
    for host in &fleet.hosts {
        if let Some(id) = read_id(&host.id).filter(|_| supervisor::displaces_sandboxes(host)) {
            fleet.displaced.extend(list_assignments(replica, id)?);
        }
    }
    Ok(fleet)
}
