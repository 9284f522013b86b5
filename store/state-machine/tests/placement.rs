//! The choice of hosts, the pace of failovers, and the choice of evictions.

mod fleet;
mod simulation;

use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::hosts::{Assignment, Host, HostProfile, HostState};
use tidepool_proto::image_keys::{ImageKeys, ImageRange, MAX_RANGE_KEYS};
use tidepool_proto::placement::{
    Demand, HostLoad, MoveCost, PlaceSandboxes, Placement, Resident, START_BYTES, choose_evictions,
};
use tidepool_proto::{HostId, HostRun, SandboxId};
use tidepool_store_state_machine::leases::{Fleet, Leases};
use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::supervisor::plan;

const MIB: u64 = 1 << 20;

fn encode_id(number: usize) -> [u8; 16] {
    (number as u128 + 1).to_be_bytes()
}

fn decode_id(id: &[u8]) -> usize {
    u128::from_be_bytes(id.try_into().unwrap()) as usize - 1
}

fn id(number: usize) -> Bytes {
    encode_id(number).to_vec().into()
}

fn build_host(number: usize, memory_bytes: u64) -> Host {
    Host {
        id: id(number),
        run: id(number),
        name: format!("host-{number}"),
        state: HostState::Active.code(),
        profile: Some(HostProfile {
            memory_bytes,
            cpu_flags: "avx2 bmi2".into(),
            ..HostProfile::default()
        }),
        ..Host::default()
    }
}

fn build_load(used_mib: u64, sandboxes: u32) -> HostLoad {
    HostLoad {
        used_bytes: used_mib * MIB,
        sandboxes,
        free_disk_bytes: 1 << 40,
        ..HostLoad::default()
    }
}

/// The leader of hosts with 1000 MiB each.
struct Leader {
    fleet: Fleet,
    leases: Leases,
    now: Duration,
}

impl Leader {
    /// Takes the used MiB and the number of sandboxes of each host.
    fn new(loads: &[(u64, u32)]) -> Self {
        let (fleet, leases, now) = Default::default();
        let mut leader = Self { fleet, leases, now };
        for (number, (used_mib, sandboxes)) in loads.iter().enumerate() {
            leader.fleet.hosts.push(build_host(number, 1000 * MIB));
            leader.report(number, build_load(*used_mib, *sandboxes));
        }
        leader
    }

    fn report(&mut self, number: usize, load: HostLoad) {
        let (host, run) = (HostId(encode_id(number)), HostRun(encode_id(number)));
        assert!(self.leases.renew(host, run, self.now));
        self.leases.loads.accept_report(host, load, self.now);
    }

    fn profile(&mut self, number: usize) -> &mut HostProfile {
        self.fleet.hosts[number].profile.as_mut().unwrap()
    }

    /// Asks as host 0.
    fn place(&mut self, demands: Vec<Demand>, is_dry_run: bool) -> Vec<Placement> {
        let request = PlaceSandboxes {
            host: id(0),
            demands,
            is_dry_run,
        };
        self.leases.place(&self.fleet, &request, self.now)
    }

    fn advise(&mut self, demand: &Demand) -> Result<usize, String> {
        let placement = self.place(vec![demand.clone()], true).remove(0);
        match placement.misfit.is_empty() {
            true => Ok(decode_id(&placement.host)),
            false => Err(placement.misfit),
        }
    }

    fn lose_first_host(&mut self, sandboxes: usize) {
        self.fleet.hosts[0].state = HostState::Lost.code();
        let assign = |number| Assignment {
            sandbox: id(number),
            holder: id(0),
            wanted: true,
            ..Assignment::default()
        };
        self.fleet.displaced = (0..sandboxes).map(assign).collect();
    }

    /// Makes a pass, and returns the sandboxes that it has assigned, with their hosts.
    fn supervise(&mut self) -> Vec<(usize, usize)> {
        let read = |command| match command {
            Op::AssignSandbox(c) => (decode_id(&c.sandbox), decode_id(&c.host)),
            other => panic!("{other:?}"),
        };
        let commands = plan(&self.fleet, &mut self.leases, self.now);
        let assigned: Vec<_> = commands.into_iter().map(read).collect();
        let is_left = |a: &Assignment| assigned.iter().all(|(n, _)| a.sandbox != id(*n));
        self.fleet.displaced.retain(is_left);
        assigned
    }
}

fn describe_new(ticket: u64) -> Demand {
    Demand {
        ticket,
        memory_bytes: START_BYTES,
        is_new: true,
        preferred: id(0),
        ..Demand::default()
    }
}

fn describe_move(mib: u64) -> Demand {
    Demand {
        memory_bytes: mib * MIB,
        excluded: vec![id(0)],
        ..Demand::default()
    }
}

#[test]
fn first_sandboxes_stay_on_the_asked_host_and_a_burst_spreads_before_any_report() {
    let mut leader = Leader::new(&[(0, 0); 3]);
    let mut create = |n| decode_id(&leader.place(vec![describe_new(n)], false)[0].host);
    let hosts: Vec<usize> = (0..30).map(&mut create).collect();
    assert_eq!(hosts[..4], [0; 4]);
    let counts = [0, 1, 2].map(|n| hosts.iter().filter(|host| **host == n).count());
    assert!(counts.iter().all(|n| (9..=11).contains(n)), "{counts:?}");
}

fn build_failing_load() -> HostLoad {
    HostLoad {
        is_failing: true,
        ..build_load(0, 0)
    }
}

#[test]
fn failing_host_gets_no_work_until_it_reports_its_recovery() {
    let mut leader = Leader::new(&[(0, 0), (500, 10)]);
    leader.report(0, build_failing_load());
    let fork = Demand {
        has_data: true,
        ..describe_new(1)
    };
    assert_eq!(leader.advise(&describe_new(0)), Ok(1));
    assert_eq!(leader.advise(&fork), Ok(1));
    leader.report(1, build_load(990, 10));
    assert!(leader.advise(&fork).unwrap_err().contains("memory"));
    leader.report(0, build_load(0, 0));
    assert_eq!(leader.advise(&fork), Ok(0));
}

#[test]
fn failing_hosts_are_still_tried_if_there_is_no_other_but_no_drain_goes_there() {
    let mut leader = Leader::new(&[(0, 0); 2]);
    leader.report(0, build_failing_load());
    leader.report(1, build_failing_load());
    assert_eq!(leader.place(vec![describe_new(0)], true)[0].host, id(0));
    let misfit = leader.advise(&describe_move(10)).unwrap_err();
    assert!(misfit.contains("starts fail"), "{misfit}");
}

#[test]
fn failover_avoids_a_failing_host_although_that_is_the_emptiest() {
    let mut leader = Leader::new(&[(0, 0), (0, 0), (500, 10)]);
    leader.report(1, build_failing_load());
    leader.lose_first_host(2);
    assert_eq!(leader.supervise(), [(0, 2), (1, 2)]);
}

#[test]
fn burst_spreads_evenly_although_the_asked_host_ends_its_starts_first() {
    let (mut leader, mut counts) = (Leader::new(&[(0, 0); 3]), [0; 3]);
    for ticket in 0..24 {
        let host = decode_id(&leader.place(vec![describe_new(ticket)], false)[0].host);
        counts[host] += 1;
        // A started sandbox uses 1 MiB, and a start is promised 8.
        let mib_each = if host == 0 { 1 } else { 8 };
        let mut load = build_load(u64::from(counts[host]) * mib_each, counts[host]);
        load.tickets.push(ticket);
        leader.report(host, load);
    }
    assert_eq!(counts, [8; 3]);
}

#[test]
fn host_with_the_image_is_preferred_until_it_is_clearly_fuller() {
    const IMAGE: u32 = 7;
    let advise = |holder: usize, holder_mib: u64, demand: Demand| {
        let mut leader = Leader::new(&[(300, 6); 3]);
        let (mut images, mut load) = (ImageKeys::default(), build_load(holder_mib, 6));
        images.insert(IMAGE);
        load.images = Some(images.take_next_range());
        leader.report(holder, load);
        let image = IMAGE;
        leader.advise(&Demand { image, ..demand })
    };
    assert_eq!(advise(2, 350, describe_new(0)), Ok(2));
    assert_eq!(advise(2, 350, describe_move(10)), Ok(2));
    assert_eq!(advise(0, 350, describe_new(0)), Ok(0));
    assert_eq!(advise(2, 450, describe_new(0)), Ok(0));
    assert_eq!(advise(2, 450, describe_move(10)), Ok(1));
}

#[test]
fn moves_of_one_image_share_a_host_in_threes() {
    let demand = Demand {
        image: 7,
        ..describe_move(8)
    };
    let placements = Leader::new(&[(0, 0); 4]).place(vec![demand; 6], true);
    let hosts = Vec::from_iter(placements.iter().map(|p| decode_id(&p.host)));
    assert_eq!(hosts, [1, 1, 1, 2, 2, 2]);
}

#[test]
fn one_round_of_short_ranges_tells_all_images_and_all_removals() {
    let keys = Vec::from_iter((1..5000).map(|n| n * 800_000).chain([u32::MAX]));
    let (mut host, mut leader) = (ImageKeys::default(), ImageKeys::default());
    keys.iter().for_each(|key| host.insert(*key));
    for removed in [0, 2500, 5000] {
        keys[..removed].iter().for_each(|key| host.remove(*key));
        for _ in 0..keys.len().div_ceil(MAX_RANGE_KEYS) + 1 {
            let range = host.take_next_range();
            assert!(range.keys.len() <= MAX_RANGE_KEYS);
            leader.accept_range(&range);
        }
        let known = keys.iter().copied().filter(|key| leader.contains(*key));
        assert_eq!(Vec::from_iter(known), keys[removed..]);
    }
    for (first, last) in [(9, 1), (1, 2)] {
        let keys = vec![5];
        leader.accept_range(&ImageRange { first, last, keys });
        assert!(!leader.contains(5));
    }
}

#[test]
fn booking_ends_with_the_report_that_counts_it_and_a_dry_run_makes_none() {
    let mut leader = Leader::new(&[(0, 0), (0, 0)]);
    let (first, second) = (
        describe_move(600),
        Demand {
            ticket: 1,
            ..describe_move(600)
        },
    );
    let both = leader.place(vec![first.clone(), second.clone()], true);
    assert!(both[0].misfit.is_empty() && both[1].misfit.contains("600 MiB"));
    leader.place(vec![first], false);
    leader.report(1, build_load(0, 0));
    assert!(leader.advise(&second).is_err(), "the first is on its way");
    let tickets = vec![0];
    leader.report(
        1,
        HostLoad {
            tickets,
            ..build_load(100, 1)
        },
    );
    assert_eq!(leader.advise(&second), Ok(1));
}

#[test]
fn fork_stays_with_its_pages_until_that_host_is_half_full() {
    let fork = Demand {
        has_data: true,
        ..describe_new(0)
    };
    assert_eq!(Leader::new(&[(300, 5), (0, 0)]).advise(&fork), Ok(0));
    assert_eq!(
        Leader::new(&[(300, 5), (0, 0)]).advise(&describe_new(0)),
        Ok(1)
    );
    assert_eq!(Leader::new(&[(600, 5), (0, 0)]).advise(&fork), Ok(1));
}

#[test]
fn move_needs_features_a_like_cpu_memory_and_disk_space() {
    let mut leader = Leader::new(&[(0, 0), (0, 0), (700, 1)]);
    let mut demand = Demand {
        origin: Some(leader.profile(0).clone()),
        ..describe_move(200)
    };
    assert_eq!(leader.advise(&demand), Ok(1));
    leader.profile(1).cpu_flags = "avx2".into();
    assert_eq!(leader.advise(&demand), Ok(2));
    let mut refuse = |demand: &Demand, why: &str| {
        let misfit = leader.advise(demand).unwrap_err();
        assert!(misfit.contains(why), "{misfit}");
    };
    demand.disk_bytes = 1 << 41;
    refuse(&demand, "disk space");
    demand.memory_bytes = 300 * MIB;
    refuse(&demand, "300 MiB");
    demand.excluded.push(id(2));
    refuse(&demand, "host-1 has a CPU without bmi2");
    demand.needs.push("gpu".into());
    refuse(&demand, "gpu");
}

#[test]
fn microvm_moves_only_to_a_host_with_its_cpu_model() {
    let mut leader = Leader::new(&[(0, 0), (0, 0), (700, 1)]);
    for (number, cpu, used_mib) in [(1, "Intel", 0), (2, "Intel/haswell", 700)] {
        let mut load = build_load(used_mib, 1);
        load.cpu_maker = cpu.into();
        leader.report(number, load);
    }
    let mut demand = describe_move(200);
    demand.cpu_maker = "Intel/haswell".into();
    assert_eq!(leader.advise(&demand), Ok(2));
    demand.excluded.push(id(2));
    assert!(leader.advise(&demand).unwrap_err().contains("microVM"));
}

#[test]
fn creation_never_goes_to_a_host_with_another_default_isolation_or_of_another_domain() {
    let mut leader = Leader::new(&[(800, 9), (0, 0), (0, 0)]);
    for (number, isolation, used_mib) in [(0, "vm", 800), (1, "container", 0), (2, "vm", 0)] {
        let isolation = isolation.into();
        leader.report(
            number,
            HostLoad {
                isolation,
                ..build_load(used_mib, 9)
            },
        );
    }
    let demand = Demand {
        isolation: "vm".into(),
        ..describe_new(0)
    };
    assert_eq!(leader.advise(&demand), Ok(2));
    leader.fleet.hosts[2].domain = "other".into();
    assert_eq!(leader.advise(&demand), Ok(0));
}

#[test]
fn host_without_a_report_gets_nothing() {
    let mut leader = Leader::new(&[(300, 6), (300, 6)]);
    leader.fleet.hosts.push(build_host(2, 1000 * MIB));
    let new = HostId(encode_id(2));
    assert!(leader.leases.renew(new, HostRun(new.0), leader.now));
    assert_eq!(leader.advise(&describe_new(0)), Ok(0));
    assert_eq!(leader.advise(&describe_move(10)), Ok(1));
}

#[test]
fn rebalancing_gives_away_the_surplus_and_then_nothing() {
    let count_moves = |loads: &[(u64, u32)]| {
        let demand = Demand {
            is_for_balance: true,
            ..describe_move(50)
        };
        let placements = Leader::new(loads).place(vec![demand; loads[0].1 as usize], true);
        placements.iter().filter(|p| p.misfit.is_empty()).count()
    };
    assert_eq!(count_moves(&[(450, 9), (450, 9), (0, 0)]), 3);
    assert_eq!(count_moves(&[(300, 6), (300, 6), (300, 6)]), 0);
    assert_eq!(count_moves(&[(50, 1), (0, 0)]), 0);
}

#[test]
fn failover_goes_by_bytes_and_a_host_drains_by_itself() {
    let mut leader = Leader::new(&[(0, 0), (600, 1), (10, 3)]);
    leader.lose_first_host(1);
    leader.fleet.hosts[0].state = HostState::Draining.code();
    assert_eq!(leader.supervise(), []);
    leader.fleet.hosts[0].state = HostState::Lost.code();
    assert_eq!(leader.supervise(), [(0, 2)]);
}

#[test]
fn recovery_begins_with_awaited_sandboxes_and_leaves_the_rest_with_their_holder() {
    let mut leader = Leader::new(&[(0, 0); 3]);
    leader.lose_first_host(100);
    leader.leases.failovers.note_awaited(&id(77), leader.now);
    let first = leader.supervise();
    assert_eq!((first.len(), first[0].0), (12, 77));
    assert_eq!(leader.supervise(), [], "no slot is free");
    // The host was only late, and all further slots would be free.
    leader.fleet.hosts[0].state = HostState::Active.code();
    leader.now += Duration::from_secs(11);
    (0..3).for_each(|number| leader.report(number, build_load(0, 0)));
    assert_eq!(leader.supervise(), []);
}

#[test]
fn only_a_host_that_falls_silent_during_a_recovery_gets_more_time() {
    let mut leader = Leader::new(&[(0, 0); 4]);
    leader.lose_first_host(1000);
    let mut lost_at_s = [None; 4];
    // Host 1 was last heard before the recovery, and host 2 is heard once within it.
    for second in 1..=20 {
        leader.now = Duration::from_secs(second);
        let living = if second == 2 { 2..4 } else { 3..4 };
        living.for_each(|number| leader.report(number, build_load(0, 0)));
        for command in plan(&leader.fleet, &mut leader.leases, leader.now) {
            if let Op::LoseHost(lost) = command {
                leader.fleet.hosts[decode_id(&lost.host)].state = HostState::Lost.code();
                lost_at_s[decode_id(&lost.host)] = Some(second);
            }
        }
    }
    assert_eq!(lost_at_s, [None, Some(4), Some(16), None]);
}

#[test]
fn eviction_takes_the_cheapest_sandboxes_that_end_the_shortage() {
    use MoveCost::{Bound, Busy, Idle, Moved};
    let choose = |residents: &[(u64, MoveCost)], used_mib: u64| {
        let describe = |(n, (mib, cost)): (usize, &(u64, MoveCost))| Resident {
            id: SandboxId(encode_id(n)),
            memory_bytes: mib * MIB,
            cost: *cost,
        };
        let residents: Vec<_> = residents.iter().enumerate().map(describe).collect();
        let chosen = choose_evictions(&residents, used_mib * MIB, 1000 * MIB);
        Vec::from_iter(chosen.iter().map(|resident| decode_id(&resident.id.0)))
    };
    assert_eq!(choose(&[(500, Idle), (100, Idle), (70, Busy)], 1010), [1]);
    assert_eq!(
        choose(&[(100, Bound), (100, Moved), (100, Busy)], 1100),
        [2, 1]
    );
    assert_eq!(choose(&[(1, Idle), (1, Idle), (300, Busy)], 1010), [2]);
    assert_eq!(choose(&[(1200, Idle), (5, Idle)], 1205), [0; 0]);
    assert_eq!(choose(&[(900, Idle)], 940), [0; 0]);
}

#[test]
fn new_leader_awaits_the_reports_of_all_hosts_but_not_for_long() {
    let mut leader = Leader::new(&[(0, 0), (0, 0), (0, 0)]);
    let awaits = |leader: &Leader| leader.leases.awaits_reports(&leader.fleet, 2, leader.now);
    assert!(awaits(&leader), "its reports are of an earlier term");
    leader.leases.lead(2, None);
    plan(&leader.fleet, &mut leader.leases, leader.now);
    leader.report(0, build_load(0, 0));
    leader.report(1, build_load(0, 0));
    assert!(awaits(&leader));
    let later = leader.now + Duration::from_secs(2);
    assert!(!leader.leases.awaits_reports(&leader.fleet, 2, later));
    leader.report(2, build_load(0, 0));
    assert!(!awaits(&leader));
}
