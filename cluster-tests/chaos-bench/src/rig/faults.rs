//! Faults. Each begins, lasts for a drawn time and ends by itself, in a thread beside the steps.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::Signal;
use tidepool_cluster_tests::host::{is_init, is_qemu};
use tidepool_cluster_tests::network::TestNetwork;
use tidepool_cluster_tests::random::Random;
use tidepool_cluster_tests::{run_command, wait_until};

use super::full_disk::{Filler, begin_writebacks};
use super::machine::{Machine, describe_process, send_signal};
use super::machines::{HOST_PORT, LAST_HOST, Machines};
use crate::plan::script::{Fault, Setup};

/// Within a lease, around its end, and long enough for a failover.
const DURATIONS_MS: &[u64] = &[300, 3000, 9000, 9000];
/// Helpers that exist only at times. A fault waits for one of them before it takes any other.
const PASSING_HELPERS: &[&str] = &[
    "tidepool-pages",
    "tidepool-pguard",
    "image-hook",
    "criu",
    "",
];
const HELPER_WAIT: Duration = Duration::from_secs(3);
/// The time after which a daemon that has ended by itself starts again.
const RESTART_TIME: Duration = Duration::from_secs(1);

pub(crate) fn is_possible(fault: Fault, setup: &Setup) -> bool {
    match fault {
        Fault::Isolate
        | Fault::BreakLink
        | Fault::ClosePort
        | Fault::LosePackets
        | Fault::StarvePages => setup.hosts > 1,
        Fault::KillStore | Fault::StopStore => setup.store_nodes > 0,
        Fault::FreezeStoreDisk => setup.store_nodes > 1,
        _ => true,
    }
}

pub(crate) struct Injection {
    pub(crate) machines: Arc<Mutex<Machines>>,
    /// The index of the host to hit.
    pub(crate) target: usize,
    pub(crate) random: Random,
}

impl Injection {
    /// Returns after the end of the fault, with the name of the helper that it hit, if any.
    pub(crate) fn run(mut self, fault: Fault) -> Option<String> {
        sleep(Duration::from_millis(self.random.below(400)));
        match fault {
            Fault::KillDaemon => self.take_down(|machine| machine.host.kill()),
            Fault::RestartDaemon => self.take_down(|machine| machine.host.stop()),
            Fault::KillMachine => self.take_down(Machine::cut_power),
            Fault::Reboot => self.take_down(|machine| {
                machine.host.shut_down();
                machine.cut_power();
            }),
            Fault::KillAllMachines => {
                let hosts = &mut self.machines.lock().hosts;
                hosts.iter_mut().for_each(Machine::cut_power);
                hosts.iter_mut().for_each(|machine| machine.host.spawn());
            }
            Fault::StopDaemon => self.suspend(self.on_target(|machine| machine.host.daemon_pid())),
            Fault::KillHelper | Fault::StopHelper => {
                let mut wanted = *self.random.pick(PASSING_HELPERS);
                if self.machines.lock().serves_all_disks() && self.random.one_in(2) {
                    wanted = "disk-server";
                }
                let (name, pid) = self.find_helper(wanted).or_else(|| self.find_helper(""))?;
                if fault == Fault::KillHelper {
                    send_signal(pid, Signal::KILL);
                } else {
                    self.suspend(pid);
                }
                return Some(name);
            }
            Fault::KillInit => {
                let pids = self.on_target(|machine| machine.list_sandbox_processes());
                let is_first = |pid: &u32| is_init(pid) || is_qemu(pid);
                send_signal(pids.into_iter().find(is_first)?, Signal::KILL);
            }
            Fault::FreezeDisk => self.freeze_disk(&self.on_target(|machine| machine.host.state())),
            Fault::FillDisk => self.fill_disk(),
            Fault::WriteBackToFullDisk => self.write_back_to_full_disk(),
            Fault::Isolate => self.disturb_network(isolate),
            Fault::StarvePages => {
                let (name, _) = self.find_helper("tidepool-pages")?;
                self.disturb_network(isolate);
                return Some(name);
            }
            Fault::BreakLink => self.disturb_network(|network, number| {
                network.drop_packets(if number > 1 { number - 1 } else { 2 }, number);
            }),
            Fault::ClosePort => {
                self.disturb_network(|network, number| network.close_tcp_port(number, HOST_PORT))
            }
            Fault::LosePackets => {
                self.disturb_network(|network, number| network.drop_random_packets(number, 10))
            }
            Fault::KillStore => {
                let node = self.pick_store_node();
                self.machines.lock().store_nodes().kill(node);
                self.last();
                self.machines.lock().store_nodes().start(node);
            }
            Fault::StopStore => {
                let node = self.pick_store_node();
                self.machines.lock().store_nodes().pause(node);
                self.last();
                self.machines.lock().store_nodes().resume(node);
            }
            Fault::FreezeStoreDisk => {
                // The first node has no disk of its own.
                let node = self.pick_store_node().max(2);
                let data = self.machines.lock().store_nodes().data(node);
                self.freeze_disk(&data);
            }
        }
        None
    }

    fn on_target<T>(&self, work: impl FnOnce(&mut Machine) -> T) -> T {
        work(&mut self.machines.lock().hosts[self.target])
    }

    fn pick_store_node(&mut self) -> u64 {
        1 + self.random.below(self.machines.lock().setup.store_nodes)
    }

    fn last(&mut self) {
        // A single host has no lease that could end.
        let choices = if self.machines.lock().setup.hosts > 1 {
            DURATIONS_MS.len()
        } else {
            2
        };
        sleep(Duration::from_millis(
            *self.random.pick(&DURATIONS_MS[..choices]),
        ));
    }

    fn take_down(&mut self, end: impl FnOnce(&mut Machine)) {
        self.on_target(end);
        self.last();
        self.on_target(|machine| machine.host.spawn());
    }

    fn suspend(&mut self, pid: u32) {
        send_signal(pid, Signal::STOP);
        self.last();
        send_signal(pid, Signal::CONT);
    }

    /// Waits for a helper with `wanted` in its name on any host, which becomes the target.
    fn find_helper(&mut self, wanted: &str) -> Option<(String, u32)> {
        let since = Instant::now();
        while since.elapsed() < HELPER_WAIT {
            let mut kinds = BTreeMap::new();
            for (index, machine) in self.machines.lock().hosts.iter().enumerate() {
                let pids = machine.list_own_processes().into_iter();
                let helpers = pids.filter(|pid| *pid != machine.host.daemon_pid());
                kinds.extend(helpers.map(|pid| (describe_process(pid), (index, pid))));
            }
            kinds.retain(|name, _| name.contains(wanted));
            if !kinds.is_empty() {
                let (name, (index, pid)) = self.random.pick(&Vec::from_iter(kinds)).clone();
                self.target = index;
                return Some((name, pid));
            }
            sleep(Duration::from_millis(30));
        }
        None
    }

    fn freeze_disk(&mut self, mount: &Path) {
        // Any other directory would freeze the disk of the real machine.
        run_command("mountpoint", &[mount]);
        run_command("fsfreeze", &[Path::new("--freeze"), mount]);
        self.last();
        run_command("fsfreeze", &[Path::new("--unfreeze"), mount]);
    }

    fn fill_disk(&mut self) {
        let state = self.on_target(|machine| machine.host.state());
        let _filler = Filler::leave(&state, *self.random.pick(&[0, 32 << 20]));
        self.last();
    }

    fn write_back_to_full_disk(&mut self) {
        let state = self.on_target(|machine| machine.host.state());
        let filler = Filler::take_all(&state);
        let writebacks = begin_writebacks(&state);
        self.last();
        drop(filler);
        sleep(RESTART_TIME);
        // A failed sync stops an embedded store, and the daemon with it.
        self.on_target(|machine| machine.host.respawn_if_ended());
        wait_until("the writebacks end", || {
            writebacks.iter().all(JoinHandle::is_finished)
        });
    }

    fn disturb_network(&mut self, disturb: impl FnOnce(&TestNetwork, u64)) {
        let number = self.on_target(|machine| machine.number);
        disturb(self.machines.lock().network(), number);
        self.last();
        self.machines.lock().network().heal();
    }
}

fn isolate(network: &TestNetwork, number: u64) {
    for other in (1..=LAST_HOST).filter(|other| *other != number) {
        network.separate(number, other);
    }
}
