//! Simulated hosts and a store that slows down under load, around the real decisions.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use tidepool_proto::hosts::{Assignment, HostState};
use tidepool_proto::placement::{
    Demand, HostLoad, MoveCost, PlaceSandboxes, Placement, Resident, START_BYTES, choose_evictions,
    derive_ticket,
};
use tidepool_proto::{HostId, HostRun, SandboxId};
use tidepool_store_state_machine::leases::{Fleet, Leases};
use tidepool_store_state_machine::op::Op;
use tidepool_store_state_machine::supervisor::{choose_page_size, plan};

use super::{build_host, build_load, decode_id, encode_id, id};

const TICK: Duration = Duration::from_millis(100);
const RENEWAL_INTERVAL: Duration = Duration::from_millis(500);
const RESTORE_TIME: Duration = Duration::from_millis(200);
const LATENESS: Duration = Duration::from_millis(400);
const MAX_STARTS: usize = 4;

#[derive(Default)]
pub(super) struct Sandbox {
    pub(super) bytes: u64,
    pub(super) holder: usize,
    /// The hosts on which it has run, the first one first.
    pub(super) history: Vec<usize>,
}

#[derive(Default)]
pub(super) struct Machine {
    pub(super) is_dead: bool,
    /// Includes the sandboxes that are starting.
    pub(super) used_bytes: u64,
    pub(super) held: BTreeSet<usize>,
    pub(super) running: BTreeSet<usize>,
    assigned: VecDeque<usize>,
    starts: Vec<(usize, Duration)>,
    waiting: Vec<usize>,
    tickets: Vec<u64>,
    next_renewal: Duration,
    /// A renewal on its way, with the time at which it arrives.
    renewal: Option<(Duration, HostLoad)>,
    is_late: bool,
}

pub(super) struct Cluster {
    pub(super) sandboxes: Vec<Sandbox>,
    pub(super) machines: Vec<Machine>,
    pub(super) fleet: Fleet,
    pub(super) total_bytes: u64,
    /// The most entries that a decision could read, since this was last taken.
    pub(super) most_work: usize,
    leases: Leases,
    now: Duration,
}

fn describe_existing(number: usize, bytes: u64) -> Demand {
    Demand {
        ticket: derive_ticket(&encode_id(number)),
        memory_bytes: bytes.max(START_BYTES),
        ..Demand::default()
    }
}

impl Cluster {
    pub(super) fn start(hosts: usize, total_bytes: u64) -> Self {
        let mut cluster = Self {
            sandboxes: Vec::new(),
            machines: (0..hosts).map(|_| Machine::default()).collect(),
            fleet: Fleet {
                hosts: (0..hosts).map(|n| build_host(n, total_bytes)).collect(),
                ..Fleet::default()
            },
            total_bytes,
            most_work: 0,
            leases: Leases::default(),
            now: Duration::ZERO,
        };
        (0..10).for_each(|_| cluster.tick());
        cluster
    }

    fn count_work(&mut self) {
        let inputs = self.fleet.hosts.len() + self.fleet.displaced.len();
        self.most_work = (self.most_work).max(inputs + self.leases.loads.count_entries());
    }

    /// Returns the host that the leader advises to `asker` for each sandbox, if it may go there.
    fn place(&mut self, asker: usize, demands: Vec<Demand>) -> Vec<Option<usize>> {
        self.count_work();
        let request = PlaceSandboxes {
            host: id(asker),
            demands,
            is_dry_run: false,
        };
        let placements = self.leases.place(&self.fleet, &request, self.now);
        let read = |p: &Placement| p.misfit.is_empty().then(|| decode_id(&p.host));
        placements.iter().map(read).collect()
    }

    pub(super) fn create(&mut self, asker: usize, bytes: u64) {
        let number = self.sandboxes.len();
        let demand = Demand {
            is_new: true,
            preferred: id(asker),
            ..describe_existing(number, 0)
        };
        let holder = self.place(asker, vec![demand.clone()])[0].expect("a host has room");
        let machine = &mut self.machines[holder];
        assert!(demand.fits_memory(machine.used_bytes, self.total_bytes));
        machine.tickets.push(demand.ticket);
        machine.used_bytes += bytes;
        machine.held.insert(number);
        machine.running.insert(number);
        let history = vec![holder];
        (self.sandboxes).push(Sandbox {
            bytes,
            holder,
            history,
        });
    }

    pub(super) fn grow(&mut self, number: usize, bytes: u64) {
        let sandbox = &mut self.sandboxes[number];
        let machine = &mut self.machines[sandbox.holder];
        if machine.running.contains(&number) {
            sandbox.bytes += bytes;
            machine.used_bytes += bytes;
        }
    }

    pub(super) fn runs_everything(&self) -> bool {
        let living = self.machines.iter().filter(|machine| !machine.is_dead);
        living.map(|machine| machine.running.len()).sum::<usize>() == self.sandboxes.len()
    }

    /// With one restore for each host, the store is at its limit. Each further one adds 2 s.
    fn read_latency(&self) -> Duration {
        let living = || self.machines.iter().filter(|machine| !machine.is_dead);
        let starts: usize = living().map(|machine| machine.starts.len()).sum();
        let hosts = living().count();
        Duration::from_secs(2) * starts.saturating_sub(hosts) as u32 / hosts as u32
    }

    pub(super) fn tick(&mut self) {
        self.now += TICK;
        let latency = self.read_latency();
        for host in 0..self.machines.len() {
            if !self.machines[host].is_dead {
                self.evict(host);
                self.pass_on_waiting(host);
                self.restore(host, latency);
                self.renew(host, latency);
            }
        }
        self.supervise();
    }

    fn evict(&mut self, host: usize) {
        let machine = &mut self.machines[host];
        if machine.used_bytes <= self.total_bytes {
            return;
        }
        let describe = |number: &usize| Resident {
            id: SandboxId(encode_id(*number)),
            memory_bytes: self.sandboxes[*number].bytes,
            cost: match self.sandboxes[*number].history.len() {
                1 => MoveCost::Idle,
                _ => MoveCost::Moved,
            },
        };
        let residents: Vec<_> = machine.running.iter().map(describe).collect();
        for resident in choose_evictions(&residents, machine.used_bytes, self.total_bytes) {
            machine.running.remove(&decode_id(&resident.id.0));
            machine.waiting.push(decode_id(&resident.id.0));
            machine.used_bytes -= resident.memory_bytes;
        }
    }

    fn pass_on_waiting(&mut self, host: usize) {
        let waiting = std::mem::take(&mut self.machines[host].waiting);
        if waiting.is_empty() {
            return;
        }
        let describe = |number: &usize| Demand {
            excluded: vec![id(host)],
            ..describe_existing(*number, self.sandboxes[*number].bytes)
        };
        let demands = waiting.iter().map(describe).collect();
        for (number, target) in waiting.into_iter().zip(self.place(host, demands)) {
            match target {
                Some(target) => self.assign(number, target),
                None => self.machines[host].assigned.push_back(number),
            }
        }
    }

    fn assign(&mut self, number: usize, target: usize) {
        let old = std::mem::replace(&mut self.sandboxes[number].holder, target);
        self.machines[old].held.remove(&number);
        self.machines[target].held.insert(number);
        self.machines[target].assigned.push_back(number);
    }

    fn restore(&mut self, host: usize, latency: Duration) {
        let machine = &mut self.machines[host];
        for (number, _) in (machine.starts).extract_if(.., |(_, end)| *end <= self.now) {
            machine.running.insert(number);
            self.sandboxes[number].history.push(host);
            machine.next_renewal = self.now;
        }
        while machine.starts.len() < MAX_STARTS
            && let Some(number) = machine.assigned.pop_front()
        {
            let bytes = self.sandboxes[number].bytes;
            let demand = describe_existing(number, bytes);
            machine.tickets.push(demand.ticket);
            if demand.fits_memory(machine.used_bytes, self.total_bytes) {
                machine.used_bytes += bytes;
                (machine.starts).push((number, self.now + RESTORE_TIME + latency));
            } else {
                machine.waiting.push(number);
            }
        }
    }

    fn renew(&mut self, host: usize, latency: Duration) {
        let machine = &mut self.machines[host];
        if machine.renewal.is_none() && machine.next_renewal <= self.now {
            let load = HostLoad {
                used_bytes: machine.used_bytes,
                starts: machine.starts.len() as u32,
                is_late: std::mem::replace(&mut machine.is_late, latency > LATENESS),
                tickets: std::mem::take(&mut machine.tickets),
                ..build_load(0, machine.held.len() as u32)
            };
            machine.renewal = Some((self.now + latency, load));
        }
        if let Some((_, load)) = machine.renewal.take_if(|(at, _)| *at <= self.now) {
            let (id, run) = (HostId(encode_id(host)), HostRun(encode_id(host)));
            assert!(self.leases.renew(id, run, self.now), "host {host} is lost");
            self.leases.loads.accept_report(id, load, self.now);
            machine.next_renewal = self.now + RENEWAL_INTERVAL;
        }
    }

    fn supervise(&mut self) {
        let is_lost = |host: &usize| self.fleet.hosts[*host].state == HostState::Lost.code();
        let lost: Vec<usize> = (0..self.machines.len()).filter(is_lost).collect();
        let page = choose_page_size(lost.len());
        let seen = (lost.iter()).flat_map(|host| self.machines[*host].held.iter().take(page));
        let describe = |number: &usize| Assignment {
            sandbox: id(*number),
            holder: id(self.sandboxes[*number].holder),
            wanted: true,
            ..Assignment::default()
        };
        self.fleet.displaced = seen.map(describe).collect();
        self.count_work();
        for command in plan(&self.fleet, &mut self.leases, self.now) {
            match command {
                Op::LoseHost(c) => {
                    self.fleet.hosts[decode_id(&c.host)].state = HostState::Lost.code();
                }
                Op::AssignSandbox(c) => self.assign(decode_id(&c.sandbox), decode_id(&c.host)),
                other => panic!("{other:?}"),
            }
        }
        self.fleet.displaced.clear();
    }
}
