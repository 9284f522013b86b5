//! Leases and their guard beside frozen disks, killed guards, upgrades and new state directories.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{EXIT_UNAVAILABLE, id_of};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{
    CommandOutput, Fleet, TestHost, run_command, send_signal, wait_until,
};

use super::host_of;

/// Returns whether the instance of a sandbox on this host was asked to freeze.
pub(crate) fn is_frozen(host: &TestHost, id: &str) -> bool {
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", host.processes(id)[0])).unwrap();
    let line = cgroups.lines().find(|line| line.contains(id)).unwrap();
    let cgroup = line.rsplit(':').next().unwrap();
    match fs::read_to_string(format!("/sys/fs/cgroup/freezer{cgroup}/freezer.state")) {
        Ok(state) => state != "THAWED\n",
        Err(_) => fs::read(format!("/sys/fs/cgroup{cgroup}/cgroup.freeze")).unwrap() == b"1\n",
    }
}

/// A file system that is frozen until this is dropped.
struct FrozenDisk(PathBuf);

impl FrozenDisk {
    /// `mount` must be a mount point: otherwise this would freeze the machine's own disk.
    fn new(mount: PathBuf) -> Self {
        run_command("mountpoint", &[&mount]);
        run_command("fsfreeze", &[Path::new("--freeze"), &mount]);
        Self(mount)
    }
}

impl Drop for FrozenDisk {
    fn drop(&mut self) {
        run_command("fsfreeze", &[Path::new("--unfreeze"), &self.0]);
    }
}

fn wait_for_state(asked: &TestHost, host: usize, state: &str) {
    wait_until(&format!("host-{host} is {state}"), || {
        asked.cli(["host", "list"]).json()[host]["state"] == state
    });
}

#[test]
fn frozen_disk_costs_only_its_own_host_and_an_outdated_one_is_named() {
    let mut fleet = Fleet::with_disks(3, 4096, |_| Vec::new());
    let id = id_of(&fleet.host(2).create("a"));
    start_counter(fleet.host(2), "a");
    let bystander = fleet.host(1).create("b");
    // Of three nodes, the last leads the meta group.
    let frozen = FrozenDisk::new(fleet.host(2).state());
    wait_for_state(fleet.host(1), 2, "lost");
    assert!(is_frozen(fleet.host(2), &id));
    assert_eq!(ask_counter(fleet.host(1), "a"), Some(2));
    fleet.host(1).wait_for_condition("node_silent");
    drop(frozen);
    wait_for_state(fleet.host(1), 2, "active");
    assert_ne!(host_of(fleet.host(1), "a"), 2);
    let losses = fleet.host(1).cli(["events", "--kind", "host.lost"]).stdout;
    let is_lost = [0, 1, 2].map(|i| losses.contains(&format!("host-{i} is lost")));
    assert_eq!(is_lost, [false, false, true], "{losses}");

    // All daemons start again, one of them late. It keeps its instance, and another its drain.
    fleet.host(1).cli(["host", "drain", "host-2"]).json();
    fleet.host_mut(2).kill();
    wait_for_state(fleet.host(1), 2, "lost");
    let [store, older, newer] = ["store", "older", "newer"].map(|n| fleet.host(2).state().join(n));
    run_command("cp", &[Path::new("-a"), &store, &older]);
    fleet.host_mut(0).kill();
    fleet.host_mut(1).kill();
    fleet.host_mut(0).spawn();
    fleet.host_mut(2).start();
    fleet.host_mut(1).start();
    fleet.wait_for_replicas(3);
    let shown = fleet.host(1).cli(["sandbox", "show", "b"]).json();
    assert_eq!(shown["epoch"], bystander["epoch"], "{shown}");
    let hosts = fleet.host(1).cli(["host", "list"]).json();
    assert_eq!(hosts[2]["state"], "draining");

    fleet.host_mut(2).kill();
    fs::rename(&store, &newer).unwrap();
    fs::rename(&older, &store).unwrap();
    let log = fleet.host_mut(2).start_refused();
    fs::remove_dir_all(&store).unwrap();
    fs::rename(&newer, &store).unwrap();
    assert!(
        log.contains("older than the cluster knows") && log.contains("host replace"),
        "{log}"
    );
    assert!(!log.contains("panicked"), "{log}");
}

/// A runc that stops a daemon after a creation, if a file beside it has that daemon's pid.
const STOPPING_RUNC: &str = r#"#!/bin/sh
PATH="${TIDEPOOL_CACHE:-$HOME/.cache/tidepool}/runc:$PATH"
"${TIDEPOOL_RUNC:-runc}" "$@" || exit
case " $* " in *' create '*)
    [ ! -e "$0.pid" ] || { kill -STOP "$(cat "$0.pid")"; rm "$0.pid"; }
esac
"#;

#[test]
fn creation_and_fork_can_be_repeated_if_their_host_loses_its_lease_during_the_start() {
    let dir = tempfile::tempdir().unwrap();
    let runc = dir.path().join("runc");
    fs::write(&runc, STOPPING_RUNC).unwrap();
    run_command("chmod", &[Path::new("+x"), &runc]);
    let fleet = Fleet::with_options(3, |i| {
        let spares = "--without-shortcut=spare-containers";
        match i {
            1 => vec!["--runc".into(), runc.clone().into(), spares.into()],
            _ => Vec::new(),
        }
    });
    let (other, host) = (fleet.host(0), fleet.host(1));
    let interrupt = |line: &str, name: &str| {
        fs::write(runc.with_extension("pid"), host.daemon_pid().to_string()).unwrap();
        let mut command = host.command(line.split(' ').chain(["--host=host-1"]));
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let command = command.spawn().unwrap();
        wait_until("the daemon stops", || !runc.with_extension("pid").exists());
        wait_for_state(other, 1, "lost");
        send_signal("-CONT", host.daemon_pid());
        let check_outcome = |output: CommandOutput| {
            assert!([0, EXIT_UNAVAILABLE].contains(&output.code), "{output:?}");
            output.code == 0
        };
        // A client that knows only a socket does not repeat its request.
        check_outcome(CommandOutput::wait_for(command));
        wait_until("it succeeds", || check_outcome(other.cli(line.split(' '))));
        other.exec(name, "true");
        wait_for_state(other, 1, "active");
    };
    interrupt("sandbox create a --image small --key k", "a");
    let create = "sandbox create parent --image small --key k --host host-1";
    wait_until("it has a lease", || host.cli(create.split(' ')).code == 0);
    interrupt("fork parent child --key k", "child");
    let log = host.log();
    assert!(!log.contains("cannot start init: timed out"), "{log}");
}

#[test]
fn guard_is_replaced_after_an_upgrade_a_kill_and_a_change_of_the_state_directory() {
    check_replacements_of_the_guard(crate::upgrade::LAST);
}

pub(crate) fn check_replacements_of_the_guard(release: &str) {
    let mut fleet = Fleet::of_release(1, &Release::find(release));
    let [id, paused] = ["a", "paused"].map(|name| id_of(&fleet.host(0).create(name)));
    start_counter(fleet.host(0), "a");
    fleet.host(0).cli(["sandbox", "pause", "paused"]).json();
    let wait_for_new_twins = |fleet: &Fleet, old: &[u32]| {
        wait_until("the guard is replaced", || {
            let guards = fleet.list_guards(0);
            guards.len() == 2 && guards.iter().all(|pid| !old.contains(pid))
        });
    };
    let released = fleet.list_guards(0);
    fleet.host_mut(0).stop();
    wait_until("it is frozen", || is_frozen(fleet.host(0), &id));
    fleet.host_mut(0).use_release(None);
    fleet.host_mut(0).start();
    wait_for_new_twins(&fleet, &released);
    assert_eq!(ask_counter(fleet.host(0), "a"), Some(2));

    // One twin is enough to freeze, and none is needed to thaw.
    let (host, twins) = (fleet.host(0), fleet.list_guards(0));
    send_signal("-STOP", host.daemon_pid());
    send_signal("-STOP", twins[0]);
    wait_until("it is frozen", || is_frozen(host, &id));
    send_signal("-KILL", twins[1]);
    send_signal("-CONT", host.daemon_pid());
    wait_for_new_twins(&fleet, &twins);
    assert_eq!(ask_counter(host, "a"), Some(3));
    assert!(is_frozen(host, &paused));

    let (state, twins) = (host.state(), fleet.list_guards(0));
    let aside = state.with_extension("old");
    fleet.host_mut(0).stop();
    fs::rename(&state, &aside).unwrap();
    fleet.host_mut(0).start();
    let mounts = run_command("findmnt", &["-rno", "TARGET"]);
    for mount in mounts
        .lines()
        .rev()
        .filter(|m| Path::new(m).starts_with(&aside))
    {
        run_command("umount", &["-l", mount]);
    }
    wait_for_new_twins(&fleet, &twins);
    assert_eq!(fleet.host(0).find_leftovers(&[id, paused]), [""; 0]);
    fleet.host(0).import_small();
    fleet.host(0).create("new");
    start_counter(fleet.host(0), "new");
}
