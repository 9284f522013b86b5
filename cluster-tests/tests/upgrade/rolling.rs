//! Three hosts are upgraded one after the other, while clients of both releases work on.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::Duration;

use tidepool_cluster_tests::counter::{ASK, start_counter};
use tidepool_cluster_tests::host::prepare_program;
use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, Fleet, is_long_run, wait_until};

use super::mixed::{KeyedCreation, check_clients};
use super::{LAST, upgrade_daemon};

const HOSTS: usize = 3;
/// In the short form, clients leave the CPU to other tests for this time after each turn.
const THINKING_TIME: Duration = Duration::from_secs(1);

/// One client for each sandbox. Each turn counts in memory, and appends the number to a file.
#[derive(Default)]
struct Load {
    turns: [AtomicU64; HOSTS],
    has_ended: AtomicBool,
}

impl Load {
    fn run_client(&self, i: usize, release: Option<&Release>, sockets: &str) {
        let script = format!("echo $({ASK}) | tee -a /root/log");
        while !self.has_ended.load(Ordering::Relaxed) {
            let mut command = prepare_program(release, "tidepool");
            command.env("TIDEPOOL_HOSTS", sockets);
            command.args([
                "--json",
                "exec",
                &format!("s{i}"),
                "--",
                "sh",
                "-c",
                &script,
            ]);
            let output = CommandOutput::from(command.output().unwrap());
            let expected = self.turns[i].fetch_add(1, Ordering::Relaxed) + 2;
            assert_eq!(stdout_of(&output.json()), format!("{expected}\n"), "s{i}");
            if !is_long_run() {
                std::thread::sleep(THINKING_TIME);
            }
        }
    }

    fn wait_for_turns(&self, clients: &[ScopedJoinHandle<'_, ()>]) {
        let turns_per_step = if is_long_run() { 5 } else { 1 };
        for (turns, client) in self.turns.iter().zip(clients) {
            let wanted = turns.load(Ordering::Relaxed) + turns_per_step;
            wait_until("the clients work on", || {
                assert!(!client.is_finished(), "a client has failed");
                turns.load(Ordering::Relaxed) >= wanted
            });
        }
    }
}

/// Ends the clients, also if the test fails.
struct LoadGuard<'a>(&'a Load);

impl Drop for LoadGuard<'_> {
    fn drop(&mut self) {
        self.0.has_ended.store(true, Ordering::Relaxed);
    }
}

/// Lets the sandboxes of one host fail over.
fn replace_machine(fleet: &mut Fleet, i: usize, wait_for_turns: impl Fn()) {
    fleet.kill_machine(i);
    wait_for_turns();
    fleet.host_mut(i).start();
    fleet.wait_for_replicas(HOSTS as u64);
}

#[test]
fn cluster_is_upgraded_host_by_host_and_no_turn_is_lost_or_doubled() {
    let release = Release::find(LAST);
    let mut fleet = Fleet::of_release(HOSTS, &release);
    for i in 0..HOSTS {
        fleet.host(i).create(&format!("s{i}"));
        start_counter(fleet.host(i), &format!("s{i}"));
    }
    let keyed = KeyedCreation::send(&fleet, 0);
    let sockets = (0..HOSTS).map(|i| fleet.host(i).socket().display().to_string());
    let (sockets, load) = (Vec::from_iter(sockets).join(","), Load::default());
    std::thread::scope(|scope| {
        let _guard = LoadGuard(&load);
        let (load, release, sockets) = (&load, &release, &sockets);
        let start_client = |i: usize| {
            let client = (i != 1).then_some(release);
            scope.spawn(move || load.run_client(i, client, sockets))
        };
        let clients: Vec<_> = (0..HOSTS).map(start_client).collect();
        for i in 0..HOSTS {
            load.wait_for_turns(&clients);
            upgrade_daemon(fleet.host_mut(i));
            fleet.wait_for_replicas(HOSTS as u64);
            load.wait_for_turns(&clients);
            if i == 0 {
                fleet.host(0).wait_for_condition("mixed_versions");
                keyed.check_retries(&fleet, release);
                KeyedCreation::send(&fleet, 1).check_retries(&fleet, release);
                check_clients(&fleet, release);
            }
            // From the first new host to old ones, and then from the last old host to new ones.
            if let Some(lost) = [0, 2].get(i) {
                let name = format!("host-{lost}");
                fleet
                    .host(*lost)
                    .cli(["sandbox", "move", "s0", &name])
                    .json();
                load.wait_for_turns(&clients);
                if i == 0 || is_long_run() {
                    replace_machine(&mut fleet, *lost, || load.wait_for_turns(&clients));
                }
            }
        }
    });
    fleet.host(0).wait_for_end_of_condition("mixed_versions");
    for (i, turns) in load.turns.iter().enumerate() {
        let numbers = (2..turns.load(Ordering::Relaxed) + 2).map(|n| format!("{n}\n"));
        let log = fleet.host(0).exec(&format!("s{i}"), "cat /root/log");
        assert_eq!(stdout_of(&log), numbers.collect::<String>(), "s{i}");
    }
}
