//! A sandbox with needs gets only holders that have those features.

use std::time::Duration;

use tidepool_proto::hosts::HostProfile;
use tidepool_proto::{ErrorKind, HostId};
use tidepool_store_state_machine::hosts::load_host;
use tidepool_store_state_machine::leases::Fleet;
use tidepool_store_state_machine::op::{AssignSandbox, LoseHost, Op};
use tidepool_store_state_machine::supervisor::plan;

use super::{Memory, SANDBOX, assign, hear_second_host, id, register, stop};

fn declare(host: u8, features: &str) -> Op {
    let mut command = register(host, host);
    if let Op::RegisterHost(registration) = &mut command {
        registration.host.as_mut().unwrap().profile = Some(HostProfile {
            features: features.split(' ').map(String::from).collect(),
            ..HostProfile::default()
        });
    }
    command
}

fn claim(host: u8, needs: &str) -> Op {
    Op::AssignSandbox(AssignSandbox {
        sandbox: id(SANDBOX),
        host: id(host),
        only_free: true,
        needs: needs.split_whitespace().map(String::from).collect(),
        ..AssignSandbox::default()
    })
}

#[test]
fn failover_waits_for_a_host_with_all_features() {
    let mut meta = Memory::with_two_hosts();
    meta.run(claim(1, "a b")).unwrap();
    meta.run(declare(2, "a c")).unwrap();
    let (host, run) = (id(1), id(1));
    meta.run(Op::LoseHost(LoseHost { host, run })).unwrap();
    let load = |n| load_host(&meta, HostId([n; 16])).unwrap().unwrap();
    let fleet = Fleet {
        hosts: vec![load(1), load(2)],
        displaced: vec![meta.assignment()],
    };
    assert_eq!(plan(&fleet, &mut hear_second_host(), Duration::ZERO), []);
    meta.run(declare(2, "c b a")).unwrap();
    meta.run(meta.plan_failover()).unwrap();
    assert_eq!(meta.assignment().holder, id(2));
    assert_eq!(meta.assignment().needs, ["a", "b"]);
}

#[test]
fn moves_and_claims_without_the_feature_are_refused_also_after_a_stop() {
    let mut meta = Memory::with_two_hosts();
    meta.run(claim(1, "a")).unwrap();
    assert_eq!(meta.run(assign(2)), Err(ErrorKind::Conflict));
    meta.run(stop(1, 1)).unwrap();
    assert_eq!(meta.run(claim(2, "")), Err(ErrorKind::Conflict));
    meta.run(declare(2, "b")).unwrap();
    assert_eq!(meta.run(claim(2, "a")), Err(ErrorKind::Conflict));
}

#[test]
fn names_beyond_their_limits_are_refused() {
    let mut meta = Memory::with_two_hosts();
    for names in ["a/b", &"a".repeat(64), &["a"; 129].join(" ")] {
        assert_eq!(meta.run(declare(1, names)), Err(ErrorKind::Invalid));
        assert_eq!(meta.run(claim(1, names)), Err(ErrorKind::Invalid));
    }
}
