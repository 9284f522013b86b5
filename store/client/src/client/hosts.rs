//! Hosts, their leases, and the assignment of sandboxes.
//!
//! `tidepool-host` calls these methods. A *run* is one life of a host; once it has lost its lease,
//! the host must register a new run.

use bytes::Bytes;
use tidepool_proto::hosts::{
    AssignSandbox, Assignment, AssignmentInfo, AssignmentNews, AssignmentRequest, ChangeHost, Host,
    HostState, Hosts, HostsRequest, Lease, LeaveSandbox, RegisterHost, RenewLease,
    WatchAssignments,
};
use tidepool_proto::placement::{Demand, HostLoad, PlaceSandboxes, Placement};
use tidepool_proto::release::VERSION;
use tidepool_proto::wire::{request, response};
use tidepool_proto::{ErrorKind, GroupId, HostId, HostRun, SandboxId};

use super::Client;
use super::requests::sandbox_id;
use crate::error::ClientError;

impl Client {
    /// Registers a new run of a host, and returns its first lease.
    pub async fn register_host(&self, host: Host) -> Result<Lease, ClientError> {
        let op = request::Op::RegisterHost(RegisterHost {
            host: Some(host),
            version: VERSION.into(),
        });
        expect_lease(self.router.call(op).await?)
    }

    /// Renews the lease of a host. `seen` is the `list` number of its last lease, or 0 for none.
    /// If that number is still current, the reply leaves the assignments out.
    ///
    /// A fenced error tells that the lease is over: the host has to register again.
    pub async fn renew_lease(
        &self,
        host: HostId,
        run: HostRun,
        seen: u64,
    ) -> Result<Lease, ClientError> {
        self.renew_with_load(host, run, seen, None).await
    }

    /// As [`Self::renew_lease`], with a report on the host's resources.
    pub async fn renew_with_load(
        &self,
        host: HostId,
        run: HostRun,
        seen: u64,
        load: Option<HostLoad>,
    ) -> Result<Lease, ClientError> {
        let op = request::Op::RenewLease(RenewLease {
            host: Bytes::copy_from_slice(&host.0),
            run: Bytes::copy_from_slice(&run.0),
            seen,
            load,
            version: VERSION.into(),
        });
        expect_lease(self.router.call_hedged(GroupId::META, op).await?)
    }

    /// Waits up to a second until a host's list of assignments has another number than `seen`, or
    /// the host is likely to get sandboxes.
    pub async fn watch_assignments(
        &self,
        host: HostId,
        seen: u64,
    ) -> Result<AssignmentNews, ClientError> {
        let host = Bytes::copy_from_slice(&host.0);
        let op = request::Op::WatchAssignments(WatchAssignments { host, seen });
        match self.router.call(op).await? {
            response::Op::AssignmentNews(news) => Ok(news),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Returns all hosts, removed ones included.
    pub async fn hosts(&self) -> Result<Vec<Host>, ClientError> {
        Ok(self.hosts_with_loads().await?.hosts)
    }

    /// As [`Self::hosts`], with their recent reports.
    pub async fn hosts_with_loads(&self) -> Result<Hosts, ClientError> {
        match self
            .router
            .call(request::Op::Hosts(HostsRequest {}))
            .await?
        {
            response::Op::Hosts(list) => Ok(list),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Asks for the best host for each demand of `host`.
    pub async fn place_sandboxes(
        &self,
        host: HostId,
        demands: &[Demand],
        is_dry_run: bool,
    ) -> Result<Vec<Placement>, ClientError> {
        let op = request::Op::PlaceSandboxes(PlaceSandboxes {
            host: Bytes::copy_from_slice(&host.0),
            demands: demands.to_vec(),
            is_dry_run,
        });
        match self.router.call(op).await? {
            response::Op::Placements(list) if list.placements.len() == demands.len() => {
                Ok(list.placements)
            }
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Drains a host, makes it active again, or removes it.
    pub async fn change_host(&self, host: HostId, state: HostState) -> Result<(), ClientError> {
        let op = request::Op::ChangeHost(ChangeHost {
            host: Bytes::copy_from_slice(&host.0),
            state: state.code(),
        });
        self.call_for_ack(op).await
    }

    /// Returns the assignment of a sandbox, and the host that holds it.
    pub async fn assignment(&self, sandbox: SandboxId) -> Result<AssignmentInfo, ClientError> {
        let op = request::Op::Assignment(AssignmentRequest {
            sandbox: sandbox_id(sandbox),
        });
        self.call_for_assignment(op).await
    }

    /// Gives a sandbox to a host. With `only_free`, fails if another living host has it.
    ///
    /// If `host` is the holder already, this succeeds even while another host is still leaving:
    /// check `leaving` in the reply.
    pub async fn assign_sandbox(
        &self,
        sandbox: SandboxId,
        host: HostId,
        reason: &str,
        only_free: bool,
    ) -> Result<AssignmentInfo, ClientError> {
        self.assign_with_needs(sandbox, &[], host, reason, only_free)
            .await
    }

    /// As [`Self::assign_sandbox`]. From now on, only hosts with the features `needs` get the
    /// sandbox.
    pub async fn assign_with_needs(
        &self,
        sandbox: SandboxId,
        needs: &[String],
        host: HostId,
        reason: &str,
        only_free: bool,
    ) -> Result<AssignmentInfo, ClientError> {
        let op = request::Op::AssignSandbox(AssignSandbox {
            sandbox: sandbox_id(sandbox),
            host: Bytes::copy_from_slice(&host.0),
            reason: reason.to_owned(),
            only_free,
            expected_version: None,
            needs: needs.to_vec(),
        });
        self.call_for_assignment(op).await
    }

    /// Gives a sandbox to another host. Fails with a conflict if `assignment` is outdated.
    pub async fn reassign_sandbox(
        &self,
        assignment: &Assignment,
        host: Bytes,
        reason: &str,
    ) -> Result<AssignmentInfo, ClientError> {
        let op = request::Op::AssignSandbox(AssignSandbox {
            sandbox: assignment.sandbox.clone(),
            host,
            reason: reason.to_owned(),
            expected_version: Some(assignment.version),
            ..AssignSandbox::default()
        });
        self.call_for_assignment(op).await
    }

    async fn call_for_assignment(&self, op: request::Op) -> Result<AssignmentInfo, ClientError> {
        match self.router.call(op).await? {
            response::Op::Assignment(info) => Ok(*info),
            _ => Err(ClientError::unexpected_reply()),
        }
    }

    /// Reports that a host no longer runs the sandbox of an assignment. `wanted` asks for another
    /// host to run it. A holder is then listed in `refused_by`; a leaving host only lets the new
    /// holder start; an outdated `assignment` changes nothing.
    ///
    /// Without `wanted` this is a stop. It fails with a conflict if the sandbox is still to run,
    /// because `assignment` is outdated or belongs to another host.
    pub async fn leave_sandbox(
        &self,
        host: HostId,
        assignment: &Assignment,
        wanted: bool,
        reason: &str,
    ) -> Result<(), ClientError> {
        let op = request::Op::LeaveSandbox(LeaveSandbox {
            sandbox: assignment.sandbox.clone(),
            host: Bytes::copy_from_slice(&host.0),
            version: assignment.version,
            wanted,
            reason: reason.to_owned(),
            forget: false,
        });
        self.call_for_ack(op).await
    }

    /// Deletes the assignment of a sandbox that does not exist any more.
    /// Succeeds without deleting it if `assignment` is outdated or names only other hosts.
    pub async fn forget_sandbox(
        &self,
        host: HostId,
        assignment: &Assignment,
    ) -> Result<(), ClientError> {
        let op = request::Op::LeaveSandbox(LeaveSandbox {
            sandbox: assignment.sandbox.clone(),
            host: Bytes::copy_from_slice(&host.0),
            version: assignment.version,
            forget: true,
            ..LeaveSandbox::default()
        });
        self.call_for_ack(op).await
    }
}

fn expect_lease(reply: response::Op) -> Result<Lease, ClientError> {
    match reply {
        // A node of 0.8 drops the features of a host that registers before the nodes have agreed.
        response::Op::Lease(lease) if lease.lacks_features => Err(ClientError::new(
            ErrorKind::Fenced,
            "the store lacks the features of this host; register the host again",
        )),
        response::Op::Lease(lease) => Ok(lease),
        _ => Err(ClientError::unexpected_reply()),
    }
}
