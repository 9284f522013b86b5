//! The life of a large cluster: bursts of creations, growing memory, and the loss of a third of the
//! hosts beside a slow store.

use std::collections::BTreeSet;

use tidepool_proto::hosts::HostState;
use tidepool_store_testing::rng::Rng;

use super::MIB;
use super::fleet::Cluster;

/// Each host has this much memory for each sandbox that it gets.
const BYTES_PER_SANDBOX: u64 = 100 * MIB;
/// No phase may take more ticks.
const PATIENCE: usize = 100_000;

fn tick(cluster: &mut Cluster) {
    cluster.tick();
    let fullest = cluster.machines.iter().map(|m| m.used_bytes).max();
    assert!(fullest <= Some(cluster.total_bytes), "a host is overfilled");
}

fn settle(cluster: &mut Cluster) {
    let has_settled = (0..PATIENCE).any(|_| {
        tick(cluster);
        cluster.runs_everything()
    });
    assert!(has_settled, "some sandboxes never run");
}

fn count_starts(cluster: &Cluster) -> usize {
    cluster.sandboxes.iter().map(|s| s.history.len()).sum()
}

/// All creations of a burst ask one host.
fn create_in_bursts(cluster: &mut Cluster, sandboxes: usize, random: &mut Rng) {
    let hosts = cluster.machines.len();
    while cluster.sandboxes.len() < sandboxes {
        let asker = random.below(hosts as u64) as usize;
        let left = sandboxes - cluster.sandboxes.len();
        for _ in 0..left.min(random.between(1, 2 * hosts as u64) as usize) {
            cluster.create(asker, random.between(1, 20) * MIB);
        }
        tick(cluster);
    }
    let used = cluster.machines.iter().map(|m| m.used_bytes);
    let (fullest, mean) = (
        used.clone().max().unwrap(),
        used.sum::<u64>() / hosts as u64,
    );
    assert!(fullest * 4 <= mean * 5, "{fullest} against {mean}");
}

/// Sandboxes that began on each tenth host grow fastest, until the cluster is 55 % full.
fn grow_memory(cluster: &mut Cluster, random: &mut Rng) {
    let (count, hosts) = (cluster.sandboxes.len(), cluster.machines.len() as u64);
    let count_used = |c: &Cluster| c.machines.iter().map(|m| m.used_bytes).sum::<u64>();
    while count_used(cluster) < cluster.total_bytes * hosts / 100 * 55 {
        for _ in 0..count / 10 {
            let number = random.below(count as u64) as usize;
            let is_fast = cluster.sandboxes[number].history[0].is_multiple_of(10);
            cluster.grow(number, random.below(if is_fast { 50 } else { 8 }) * MIB);
        }
        tick(cluster);
    }
    settle(cluster);
    assert!(count_starts(cluster) > count, "no host came under pressure");
}

fn lose_a_third(cluster: &mut Cluster) {
    let dead = cluster.machines.iter_mut().skip(1).step_by(3);
    let orphans: usize = (dead.map(|machine| {
        machine.is_dead = true;
        machine.held.len()
    }))
    .sum();
    let before = count_starts(cluster);
    settle(cluster);
    assert_eq!(count_starts(cluster) - before, orphans);
    for (host, machine) in cluster.fleet.hosts.iter().zip(&cluster.machines) {
        let is_lost = host.state == HostState::Lost.code();
        assert_eq!(is_lost, machine.is_dead, "{}", host.name);
    }
}

/// Returns the most entries that a decision could read in each of the three phases.
fn simulate(seed: u64, hosts: usize, sandboxes: usize) -> [usize; 3] {
    eprintln!("seed {seed}, {hosts} hosts, {sandboxes} sandboxes");
    let random = &mut Rng::new(seed, 0);
    let cluster = &mut Cluster::start(hosts, BYTES_PER_SANDBOX * (sandboxes / hosts) as u64);
    create_in_bursts(cluster, sandboxes, random);
    let of_creations = std::mem::take(&mut cluster.most_work);
    grow_memory(cluster, random);
    let of_growth = std::mem::take(&mut cluster.most_work);
    lose_a_third(cluster);
    let starts = count_starts(cluster);
    (0..100).for_each(|_| tick(cluster));
    assert_eq!(
        count_starts(cluster),
        starts,
        "a calm cluster moves nothing"
    );
    for (number, sandbox) in cluster.sandboxes.iter().enumerate() {
        // Only the loss of its host may send a sandbox back to one that has evicted it.
        let is_forced = |host: &usize| cluster.machines[*host].is_dead;
        for stretch in sandbox.history.split(is_forced) {
            // A sandbox that waits may start on its own host again, which is no move.
            let stays = stretch.chunk_by(|a, b| a == b).count();
            let visited = BTreeSet::from_iter(stretch).len();
            assert_eq!(visited, stays, "sandbox {number}: {stretch:?}");
        }
    }
    let work = [of_creations, of_growth, cluster.most_work];
    eprintln!("{starts} starts; entries for a decision: {work:?}");
    work
}

/// A decision reads the record and the report of each host, the sandboxes on their way, and a page
/// of those of lost hosts. None of these bounds depends on the number of sandboxes.
fn check_work_does_not_grow(seed: u64, hosts: usize, sandboxes: usize) {
    // Bursts of six ticks may be unreported, and each host has six slots for restores.
    let (bursts, restores, page) = (6 * 2 * hosts, 6 * hosts, 1024);
    let bounds = [bursts, restores, restores + page].map(|entries| 2 * hosts + entries);
    for count in [sandboxes / 5, sandboxes] {
        for (work, bound) in simulate(seed, hosts, count).into_iter().zip(bounds) {
            assert!(work <= bound, "{work} entries against {bound}");
        }
    }
}

#[test]
fn small_cluster_is_never_overfilled_and_recovers_without_a_cascade() {
    check_work_does_not_grow(1, 30, 10_000);
}

#[test]
#[ignore = "simulates 100,000 sandboxes: ops/test --long"]
fn large_cluster_is_never_overfilled_and_recovers_without_a_cascade() {
    check_work_does_not_grow(2, 200, 100_000);
}
