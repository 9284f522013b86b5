//! Races between a command about hosts and the read on which its proposer based it.

mod needs;
mod outages;

use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::hosts::{Assignment, Host, HostState, LeaveSandbox, RegisterHost};
use tidepool_proto::placement::HostLoad;
use tidepool_proto::{ErrorKind, HostId, SandboxId};
use tidepool_store_state_machine::hosts::{load_assignment, load_host, load_list_number};
use tidepool_store_state_machine::leases::{Fleet, Leases};
use tidepool_store_state_machine::op::{AssignSandbox, Op, SetHostState};
use tidepool_store_state_machine::supervisor::plan;
use tidepool_store_state_machine::{Command, GroupKind, apply};

use crate::common::Memory;

const SANDBOX: u8 = 9;

fn id(n: u8) -> Bytes {
    vec![n; 16].into()
}

impl Memory {
    fn with_two_hosts() -> Self {
        let mut meta = Self::default();
        meta.run(register(1, 1)).unwrap();
        meta.run(register(2, 2)).unwrap();
        meta
    }

    /// Host 1 holds the sandbox, with version 1 of its assignment, and is lost.
    fn with_lost_holder() -> Self {
        let mut meta = Self::with_two_hosts();
        meta.run(assign(1)).unwrap();
        let lose = SetHostState {
            host: id(1),
            state: HostState::Lost.code(),
            run: id(1),
            empty_list: None,
        };
        meta.run(Op::SetHostState(lose)).unwrap();
        meta
    }

    fn run(&mut self, op: Op) -> Result<(), ErrorKind> {
        let outcome = apply(GroupKind::Meta, self, &Command::from(op));
        self.write(outcome.writes);
        outcome.result.map(drop).map_err(|refusal| refusal.kind)
    }

    fn assignment(&self) -> Assignment {
        let found = load_assignment(self, SandboxId([SANDBOX; 16]));
        found.unwrap().unwrap()
    }

    /// Returns the supervisor's command that gives the sandbox to host 2.
    fn plan_failover(&self) -> Op {
        let load = |n| load_host(self, HostId([n; 16])).unwrap().unwrap();
        let fleet = Fleet {
            hosts: vec![load(1), load(2)],
            displaced: vec![self.assignment()],
        };
        let mut commands = plan(&fleet, &mut hear_second_host(), Duration::ZERO);
        assert_eq!(commands.len(), 1, "{commands:?}");
        commands.remove(0)
    }
}

/// Returns the leases of a new leader that has a report of host 2.
fn hear_second_host() -> Leases {
    let mut leases = Leases::default();
    (leases.loads).accept_report(HostId([2; 16]), HostLoad::default(), Duration::ZERO);
    leases
}

fn register(host: u8, run: u8) -> Op {
    Op::RegisterHost(RegisterHost {
        version: String::new(),
        host: Some(Host {
            id: id(host),
            run: id(run),
            name: format!("host-{host}"),
            addr: "10.0.0.1:7481".into(),
            ..Host::default()
        }),
    })
}

fn remove(host: u8, empty_list: Option<u64>) -> Op {
    Op::SetHostState(SetHostState {
        host: id(host),
        state: HostState::Removed.code(),
        run: Bytes::new(),
        empty_list,
    })
}

fn assign(host: u8) -> Op {
    Op::AssignSandbox(AssignSandbox {
        sandbox: id(SANDBOX),
        host: id(host),
        ..AssignSandbox::default()
    })
}

fn leave_request(host: u8, version: u64) -> LeaveSandbox {
    LeaveSandbox {
        sandbox: id(SANDBOX),
        host: id(host),
        version,
        ..LeaveSandbox::default()
    }
}

fn stop(host: u8, version: u64) -> Op {
    Op::LeaveSandbox(leave_request(host, version))
}

#[test]
fn removal_of_host_that_got_a_sandbox_since_the_read_is_refused() {
    let mut meta = Memory::with_two_hosts();
    let empty_list = load_list_number(&meta, HostId([1; 16])).unwrap();
    meta.run(assign(1)).unwrap();
    let removed = meta.run(remove(1, Some(empty_list)));
    assert_eq!(removed, Err(ErrorKind::Conflict));
}

#[test]
fn removal_of_empty_host_can_be_repeated_and_bars_assignments() {
    let mut meta = Memory::with_two_hosts();
    let empty_list = load_list_number(&meta, HostId([1; 16])).unwrap();
    meta.run(remove(1, Some(empty_list))).unwrap();
    meta.run(remove(1, Some(empty_list))).unwrap();
    assert_eq!(meta.run(assign(1)), Err(ErrorKind::Conflict));
}

#[test]
fn removal_of_lost_holder_is_refused_once_it_has_registered_again() {
    let mut meta = Memory::with_lost_holder();
    assert_eq!(meta.clone().run(remove(1, Some(0))), Ok(()));
    meta.run(register(1, 3)).unwrap();
    assert_eq!(meta.run(remove(1, Some(0))), Err(ErrorKind::Conflict));
}

#[test]
fn removal_in_log_of_older_version_is_applied_unchecked() {
    let mut meta = Memory::with_two_hosts();
    meta.run(assign(1)).unwrap();
    assert_eq!(meta.run(remove(1, None)), Ok(()));
}

#[test]
fn failover_planned_before_a_stop_is_refused() {
    let mut meta = Memory::with_lost_holder();
    let failover = meta.plan_failover();
    meta.run(stop(1, 1)).unwrap();
    assert_eq!(meta.run(failover), Err(ErrorKind::Conflict));
    assert!(!meta.assignment().wanted);
    // A user can still restore it.
    meta.run(assign(2)).unwrap();
    assert!(meta.assignment().wanted);
}

#[test]
fn stop_overtaken_by_a_failover_is_refused() {
    let mut meta = Memory::with_lost_holder();
    meta.run(meta.plan_failover()).unwrap();
    // The old holder may have read the assignment before or after the failover.
    for version in [1, 2] {
        assert_eq!(meta.run(stop(1, version)), Err(ErrorKind::Conflict));
    }
    meta.run(stop(2, 2)).unwrap();
    assert!(!meta.assignment().wanted);
}

#[test]
fn stop_by_another_host_before_the_failover_is_refused() {
    let mut meta = Memory::with_lost_holder();
    assert_eq!(meta.run(stop(2, 1)), Err(ErrorKind::Conflict));
}

#[test]
fn repeated_stop_succeeds_and_never_ends_a_later_copy() {
    let mut meta = Memory::with_two_hosts();
    meta.run(assign(1)).unwrap();
    meta.run(stop(1, 1)).unwrap();
    let stopped = meta.clone();
    meta.run(stop(1, 1)).unwrap();
    assert_eq!(meta, stopped);
    meta.run(assign(1)).unwrap();
    assert_eq!(meta.run(stop(1, 1)), Err(ErrorKind::Conflict));
    assert!(meta.assignment().wanted);
}

#[test]
fn outdated_leave_that_is_no_stop_succeeds_and_changes_nothing() {
    let mut meta = Memory::with_lost_holder();
    meta.run(meta.plan_failover()).unwrap();
    let before = meta.clone();
    for (wanted, forget) in [(true, false), (false, true)] {
        let leave = LeaveSandbox {
            wanted,
            forget,
            ..leave_request(1, 1)
        };
        meta.run(Op::LeaveSandbox(leave)).unwrap();
    }
    assert_eq!(meta, before);
}
