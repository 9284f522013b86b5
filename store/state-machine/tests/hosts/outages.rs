//! Hosts that come back after an outage of their own, or of the store.

use std::time::Duration;

use tidepool_proto::hosts::HostState::{self, Active, Draining, Lost};
use tidepool_proto::{HostId, HostRun};
use tidepool_store_state_machine::hosts::{host_state, load_host};
use tidepool_store_state_machine::leases::{Fleet, Leases};
use tidepool_store_state_machine::op::{LoseHost, Op, SetHostState};
use tidepool_store_state_machine::supervisor::plan;

use super::{Memory, assign, id, register};

/// A leader of the meta group. Host 1 of its two holds the sandbox.
struct Leader {
    meta: Memory,
    leases: Leases,
    now: Duration,
}

impl Leader {
    fn new() -> Self {
        let mut meta = Memory::with_two_hosts();
        meta.run(assign(1)).unwrap();
        let (leases, now) = Default::default();
        Self { meta, leases, now }
    }

    /// Makes passes for some seconds, during which the `living` hosts renew their leases.
    fn supervise(&mut self, seconds: u32, living: &[u8]) {
        for _ in 0..seconds * 5 {
            self.now += Duration::from_millis(200);
            let load = |n| load_host(&self.meta, HostId([n; 16])).unwrap().unwrap();
            let fleet = Fleet {
                hosts: vec![load(1), load(2)],
                displaced: vec![self.meta.assignment()],
            };
            self.leases.excuse_own_stall(self.now);
            let commands = plan(&fleet, &mut self.leases, self.now);
            for &n in living {
                let run = HostRun(load(n).run.as_ref().try_into().unwrap());
                assert!(self.leases.renew(HostId([n; 16]), run, self.now));
                (self.leases.loads).accept_report(HostId([n; 16]), Default::default(), self.now);
            }
            for command in commands {
                self.meta.run(command).unwrap();
            }
        }
    }

    fn read_states(&self) -> [HostState; 2] {
        [1, 2].map(|n| host_state(load_host(&self.meta, HostId([n; 16])).unwrap().as_ref()))
    }
}

#[test]
fn stall_of_the_leader_costs_no_living_host_its_lease() {
    let mut leader = Leader::new();
    leader.supervise(1, &[1, 2]);
    leader.now += Duration::from_secs(60);
    leader.supervise(1, &[]);
    assert_eq!(leader.read_states(), [Active, Active]);
    leader.supervise(3, &[2]);
    assert_eq!(leader.read_states(), [Lost, Active]);
}

#[test]
fn announced_restart_delays_the_loss_and_cannot_undo_it() {
    let (mut leader, mut announce) = (Leader::new(), register(1, 1));
    if let Op::RegisterHost(registration) = &mut announce {
        registration.host.as_mut().unwrap().restart_s = 20;
    }
    leader.supervise(1, &[1, 2]);
    leader.meta.run(announce.clone()).unwrap();
    leader.supervise(22, &[2]);
    assert_eq!(leader.read_states(), [Active, Active]);
    let (host, run) = (id(1), id(1));
    let forget = Op::ForgetHost(LoseHost { host, run });
    leader.meta.run(forget.clone()).expect_err("it is not lost");
    leader.supervise(3, &[2]);
    assert_eq!(leader.meta.assignment().holder, id(2));
    leader.meta.run(announce).expect_err("that run is over");
    leader.meta.run(forget).unwrap();
    assert_eq!(load_host(&leader.meta, HostId([1; 16])).unwrap(), None);
}

#[test]
fn store_that_has_just_started_waits_for_slow_hosts_but_not_for_ever() {
    let mut leader = Leader::new();
    leader.leases.note_cold_start(Some(leader.now));
    leader.supervise(14, &[2]);
    assert_eq!(leader.read_states(), [Active, Active]);
    leader.supervise(2, &[2]);
    assert_eq!(leader.meta.assignment().holder, id(2));
}

#[test]
fn first_host_after_the_loss_of_all_gets_only_the_sandboxes_of_those_that_stay_away() {
    for (returns, holder, version) in [(true, 1, 1), (false, 2, 2)] {
        let mut leader = Leader::new();
        leader.supervise(1, &[2]);
        leader.supervise(60, &[]);
        assert_eq!(leader.read_states(), [Lost, Lost]);
        leader.meta.run(register(2, 4)).unwrap();
        leader.supervise(14, &[2]);
        if returns {
            leader.meta.run(register(1, 3)).unwrap();
        }
        leader.supervise(2, &[2]);
        let found = leader.meta.assignment();
        assert_eq!((found.holder, found.version), (id(holder), version));
    }
}

#[test]
fn lost_host_returns_in_the_state_that_its_operator_chose_last() {
    let mut leader = Leader::new();
    for (n, chosen) in [(1, Draining), (2, Draining), (3, Active)] {
        let choose = SetHostState {
            host: id(1),
            state: chosen.code(),
            ..SetHostState::default()
        };
        leader.meta.run(Op::SetHostState(choose)).unwrap();
        let (host, run) = (id(1), id(n));
        let lose = Op::LoseHost(LoseHost { host, run });
        leader.meta.run(lose.clone()).unwrap();
        assert_eq!(leader.read_states()[0], Lost);
        leader.meta.run(register(1, n + 1)).unwrap();
        leader.meta.run(lose).expect_err("that run is over");
        assert_eq!(leader.read_states()[0], chosen);
    }
}

#[test]
fn silence_of_a_host_includes_the_stall_of_a_leader_and_an_election() {
    let measure = |leader: &Leader| {
        let host = load_host(&leader.meta, HostId([1; 16])).unwrap().unwrap();
        leader.leases.measure_silence(&host, leader.now).as_secs()
    };
    let mut leader = Leader::new();
    leader.supervise(1, &[1, 2]);
    leader.now += Duration::from_secs(60);
    leader.supervise(1, &[2]);
    assert_eq!(measure(&leader), 61);

    let mut leader = Leader::new();
    leader.supervise(1, &[1, 2]);
    leader.leases.lead(2, Some(leader.now));
    leader.now += Duration::from_secs(5);
    leader.supervise(2, &[2]);
    assert_eq!(measure(&leader), 7);
}
