//! A host with a lease. It runs copies of the sandboxes that the store assigns to it.
//!
//! It freezes its copies shortly before its lease ends. So the checker can know in advance until
//! when each copy runs, and no event is needed for the freeze.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::hosts::{Assignment, Host, LeaveSandbox, RegisterHost};
use tidepool_proto::{GroupId, HostId, HostRun, SandboxId};
use tidepool_store_state_machine::op::{AssignSandbox, Op};

use super::{SimClient, Task};
use crate::messages::{Answer, Query, RequestResult};

/// A host freezes its copies this long before its lease ends.
const MARGIN: Duration = Duration::from_millis(500);
/// Sandboxes of the fleet, all hosts together.
const SANDBOXES: u8 = 6;
/// A daemon gives up its lease after this many failed renewals in a row.
const MAX_FAILED_RENEWALS: u32 = 3;

/// The end of a daemon's run. Its copies end with it.
enum End {
    LeaseLost,
    Died,
}

/// One run of a host's daemon.
struct HostDaemon<'a> {
    client: &'a SimClient,
    host: HostId,
    run: HostRun,
    /// The versions of the assignments whose copies run here.
    copies: BTreeMap<SandboxId, u64>,
}

/// Runs until the world stops its clients.
pub(crate) fn fleet_host(client: SimClient) -> Task {
    Box::pin(async move {
        let host = HostId([client.id as u8; 16]);
        loop {
            let mut daemon = HostDaemon {
                client: &client,
                host,
                run: HostRun(client.random_bytes()),
                copies: BTreeMap::new(),
            };
            let end = match daemon.register().await {
                Ok(()) => daemon.run().await,
                Err(_) => End::LeaseLost,
            };
            client.env.checker.borrow_mut().copies.stop_all(host);
            match end {
                End::LeaseLost => client.pause(10, 300).await,
                End::Died => client.pause(1000, 8000).await,
            }
        }
    })
}

impl HostDaemon<'_> {
    async fn register(&self) -> RequestResult<()> {
        let host = Host {
            id: Bytes::copy_from_slice(&self.host.0),
            run: Bytes::copy_from_slice(&self.run.0),
            name: format!("host-{}", self.client.id),
            addr: "10.0.0.1:1".into(),
            ..Host::default()
        };
        let register = Op::RegisterHost(RegisterHost {
            host: Some(host),
            ..RegisterHost::default()
        });
        self.client.propose(GroupId::META, register).await.map(drop)
    }

    /// Renews the lease until it is lost, or the host dies.
    async fn run(&mut self) -> End {
        let mut failures = 0;
        while failures < MAX_FAILED_RENEWALS {
            let sent_us = self.client.env.now_us.get();
            let query = Query::Lease {
                host: self.host,
                run: self.run,
            };
            match self.client.read(GroupId::META, query).await {
                Ok(Answer::Lease {
                    length_us,
                    assignments,
                }) => {
                    failures = 0;
                    // The clock of a host may be up to two percent fast or slow.
                    let rate = self.client.rng.borrow_mut().between(98, 102);
                    let until_us = sent_us + (length_us - MARGIN.as_micros() as u64) * rate / 100;
                    self.renew_copies(until_us, sent_us + length_us);
                    self.follow_assignments(assignments, until_us).await;
                    self.client.count_finished_operation();
                }
                Ok(_) => return End::LeaseLost,
                Err(_) => failures += 1,
            }
            if self.client.chance(3) && !self.client.env.is_ending.get() {
                return End::Died;
            }
            // Sometimes the daemon stands still for longer than its lease.
            match self.client.chance(4) {
                true => self.client.pause(2000, 6000).await,
                false => self.client.pause(200, 1000).await,
            }
        }
        End::LeaseLost
    }

    fn renew_copies(&self, until_us: u64, lease_end_us: u64) {
        let mut checker = self.client.env.checker.borrow_mut();
        checker.copies.renew(self.host, until_us);
        checker.copies.note_lease(self.run, lease_end_us);
    }

    /// Starts and stops copies as the assignments say, and asks for more sandboxes.
    async fn follow_assignments(&mut self, assignments: Vec<Assignment>, until_us: u64) {
        let is_mine = |id: &SandboxId| assignments.iter().any(|a| a.sandbox == id.0[..]);
        let unassigned: Vec<SandboxId> = self
            .copies
            .keys()
            .filter(|id| !is_mine(id))
            .copied()
            .collect();
        unassigned.into_iter().for_each(|id| self.stop_copy(id));
        for assignment in &assignments {
            let Ok(id) = assignment.sandbox.as_ref().try_into().map(SandboxId) else {
                continue;
            };
            // `leaving` names the previous holder. The new one waits until that host has left.
            if assignment.leaving == self.host.0[..] {
                self.stop_copy(id);
                self.leave(assignment).await;
            } else if assignment.leaving.is_empty() && !self.copies.contains_key(&id) {
                self.start_copy(id, assignment, until_us).await;
            }
        }
        if self.client.chance(20) && !self.client.env.is_ending.get() {
            let id = SandboxId([self.client.below(SANDBOXES.into()) as u8 + 1; 16]);
            self.request_sandbox(id).await;
        }
    }

    fn stop_copy(&mut self, id: SandboxId) {
        self.copies.remove(&id);
        let mut checker = self.client.env.checker.borrow_mut();
        checker.copies.stop(id, self.host);
    }

    /// Restores a sandbox. That takes time, during which the lease may end.
    async fn start_copy(&mut self, id: SandboxId, assignment: &Assignment, until_us: u64) {
        // The restore fails, and the host gives the sandbox back.
        if self.client.chance(10) {
            return self.leave(assignment).await;
        }
        self.client.pause(10, 800).await;
        let now_us = self.client.env.now_us.get();
        if now_us >= until_us {
            return;
        }
        self.copies.insert(id, assignment.version);
        let mut checker = self.client.env.checker.borrow_mut();
        checker.start_copy(id, self.host, now_us, until_us);
    }

    /// Tells the store that this host does not run the sandbox, and that another one should.
    async fn leave(&self, assignment: &Assignment) {
        let leave = Op::LeaveSandbox(LeaveSandbox {
            sandbox: assignment.sandbox.clone(),
            host: Bytes::copy_from_slice(&self.host.0),
            version: assignment.version,
            wanted: true,
            reason: "simulated".into(),
            forget: false,
        });
        let _ = self.client.propose(GroupId::META, leave).await;
    }

    /// Asks for a sandbox: either as a move, or only if no other host runs it.
    async fn request_sandbox(&self, id: SandboxId) {
        let assign = Op::AssignSandbox(AssignSandbox {
            sandbox: Bytes::copy_from_slice(&id.0),
            host: Bytes::copy_from_slice(&self.host.0),
            reason: "simulated".into(),
            only_free: self.client.chance(50),
            ..AssignSandbox::default()
        });
        let _ = self.client.propose(GroupId::META, assign).await;
    }
}
