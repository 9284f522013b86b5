//! A host as a machine: its check, its shutdown and its reboot. `guests/` does the same with real
//! reboots of stock kernels.

use std::process::{Command, Stdio};

use serde_json::Value;
use tidepool_cluster_tests::counter::{ask_counter, start_counter};
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::{
    CommandOutput, Fleet, SharedHost, TestHost, program, run_command, wait_until,
};

fn check_machine(options: &[&str]) -> CommandOutput {
    let mut command = Command::new(program("tidepool-host"));
    command
        .arg("--check")
        .args(options)
        .output()
        .unwrap()
        .into()
}

fn read_state(host: &TestHost, sandbox: &str) -> Value {
    host.cli(["sandbox", "show", sandbox]).json()["state"].clone()
}

#[test]
fn check_restores_a_sandbox_and_fits_on_one_screen() {
    let checked = check_machine(&["--keep-disk=64MiB"]);
    assert_eq!(checked.code, 0, "{checked:?}");
    assert!(checked.stdout.contains("sandbox: restored"), "{checked:?}");
    let lines = checked.stdout.lines().chain(checked.stderr.lines());
    assert!(lines.count() <= 24, "{checked:?}");
}

#[test]
fn check_fails_with_a_criu_that_only_knows_its_version() {
    let dir = tempfile::tempdir().unwrap();
    let criu = dir.path().join("criu").display().to_string();
    let script = r#"printf '#!/bin/sh\necho Version: 4.2.1\n' >"$0"; chmod +x "$0""#;
    run_command("sh", &["-c", script, &criu]);
    let checked = check_machine(&["--criu", &criu]);
    assert_eq!(checked.code, 12, "{checked:?}");
    assert!(
        checked.stdout.contains("warning: cannot checkpoint"),
        "{checked:?}"
    );
}

#[test]
fn check_names_options_that_do_not_fit_the_machine() {
    let cases = [
        ("--keep-disk=1000000GiB", "sandboxes have no space"),
        ("--total-memory=2MiB", "only 2097152 bytes"),
        ("--listen=203.0.113.77:7440", "an address of this machine"),
        ("--outbound-ca=/none", "--outbound-ca: "),
    ];
    for cases in [
        &cases[..],
        &[("--state-dir=/dev/null/a", "is no directory")],
    ] {
        let checked = check_machine(&Vec::from_iter(cases.iter().map(|case| case.0)));
        let has_all = cases.iter().all(|case| checked.stdout.contains(case.1));
        assert!(checked.code == 12 && has_all, "{checked:?}");
    }
    let refused = check_machine(&["--total-memory=48B"]);
    let is_named = refused.stderr.contains("no sandbox fits into 48 bytes");
    assert!(refused.code == 2 && is_named, "{refused:?}");
}

#[test]
fn host_without_a_private_range_of_another_host_is_named() {
    let options = |i| Vec::from_iter((i == 0).then(|| "--private-range=203.0.113.0/24".into()));
    let fleet = Fleet::with_options(2, options);
    wait_until("the status names the host", || {
        let status = fleet.host(0).cli(["status"]).stdout;
        status.contains("host host-1 lacks the private range 203.0.113.0/24")
    });
}

#[test]
fn nearly_empty_sandbox_borrows_nothing_from_the_space_of_other_software() {
    let options = |_| vec!["--leave-disk=25".into(), "--keep-disk=256MiB".into()];
    let fleet = Fleet::with_disks(1, 1024, options);
    let host = fleet.host(0);
    let id = id_of(&host.create("a"));
    let root = format!("/proc/{}/root/", host.processes(&id)[0]);
    let state = host.state().display().to_string();
    let read_free_mib = |dir: &str| {
        let disk = rustix::fs::statvfs(dir).unwrap();
        (disk.f_bavail * disk.f_frsize) >> 20
    };
    let length = format!("--length={}MiB", read_free_mib(&state) - 200);
    run_command("fallocate", &[&length, &format!("{state}/other")]);
    wait_until("the sandbox has no room", || read_free_mib(&root) == 0);
    wait_until("the status names the option", || {
        host.cli(["status"]).stdout.contains("of --leave-disk")
    });
    std::fs::remove_file(format!("{state}/other")).unwrap();
}

/// The limits belong to the test's own user namespace, and the mount to its own mount namespace.
#[test]
fn check_names_all_unfit_settings_with_cures_that_end_them() {
    let dir = tempfile::tempdir().unwrap();
    let script = r#"mount -t tmpfs -o noexec tmpfs "$1"
        sysctl -qw user.max_user_namespaces=0 user.max_net_namespaces=0
        list_cures() {
            "$0" --check --state-dir "$1/a b" | grep -oP '`\K(sysctl|mkdir) [^`]*' || true
        }
        cures=$(list_cures "$1"); eval "$cures" >&2
        echo "$cures"; list_cures "$1""#;
    let mut command = Command::new("unshare");
    command.args(["--map-root-user", "--mount", "sh", "-ec", script]);
    command.arg(program("tidepool-host")).arg(dir.path());
    let checked: CommandOutput = command.output().unwrap().into();
    let cures = Vec::from_iter(checked.stdout.lines());
    assert!(checked.code == 0 && cures.len() == 3, "{checked:?}");
    for (cure, part) in cures.iter().zip(["max_user_", "max_net_", "bind,exec"]) {
        assert!(cure.contains(part), "{checked:?}");
    }
}

#[test]
fn shutdown_commits_sandboxes_and_the_next_start_brings_them_back() {
    let mut host = TestHost::new();
    let ids = ["a", "paused", "stopped"].map(|name| id_of(&host.create(name)));
    start_counter(&host, "a");
    host.touch_inside(&ids[0], "/root/after-the-last-turn");
    host.cli(["sandbox", "pause", "paused"]).json();
    host.cli(["sandbox", "rm", "stopped"]).json();
    host.shut_down();
    assert_eq!(host.find_leftovers(&ids), [""; 0]);

    host.start();
    assert_eq!(ask_counter(&host, "a"), Some(2));
    host.exec("a", "test -e /root/after-the-last-turn");
    wait_until("it is paused", || read_state(&host, "paused") == "paused");
    assert_eq!(read_state(&host, "stopped"), "dead");

    // A sandbox that its user ends afterwards stays so.
    host.cli(["sandbox", "rm", "a"]).json();
    host.stop();
    host.start();
    assert_eq!(read_state(&host, "a"), "dead");
}

#[test]
fn sandboxes_that_ran_come_back_after_a_power_failure() {
    let mut host = TestHost::new();
    let ids = ["a", "killed"].map(|name| id_of(&host.create(name)));
    start_counter(&host, "a");
    host.kill_sandbox(&ids[1]);
    wait_until("its death is noted", || {
        let local = std::fs::read_to_string(host.sandbox_dir(&ids[1]).join("local.json"));
        local.unwrap().contains(r#""has_died":true"#)
    });
    host.kill();
    host.kill_sandbox(&ids[0]);
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    for id in &ids {
        let path = host.sandbox_dir(id).join("local.json");
        let local = std::fs::read_to_string(&path).unwrap();
        std::fs::write(path, local.replace(boot.trim(), "the-boot-before")).unwrap();
    }
    host.start();
    assert_eq!(ask_counter(&host, "a"), Some(2));
    assert_eq!(read_state(&host, "killed"), "dead");
}

#[test]
fn init_ends_on_sigterm_from_outside_only() {
    let host = SharedHost::borrow();
    let id = id_of(&host.create("a"));
    host.exec("a", "kill -TERM 1");
    assert_eq!(stdout_of(&host.exec("a", "echo alive")), "alive\n");
    run_command("kill", &[host.processes(&id)[0].to_string()]);
    host.wait_until_dead("a");
}

#[test]
fn sandbox_of_a_host_that_shuts_down_goes_on_elsewhere_with_its_last_changes() {
    let mut fleet = Fleet::new(3);
    let id = id_of(&fleet.host(0).create("a"));
    start_counter(fleet.host(0), "a");
    fleet.host(0).touch_inside(&id, "/root/late");
    let wait = "touch /root/waits; until [ -e /root/go ]; do sleep 0.1; done; echo ended";
    let mut waiting = fleet.host(1).command(["exec", "a", "--", "sh", "-c", wait]);
    let waiting = waiting.stdout(Stdio::piped()).stderr(Stdio::piped());
    let waiting = waiting.spawn().unwrap();
    let waits = fleet.host(0).upper_dir(&id).join("root/waits");
    wait_until("the command waits", || waits.exists());
    fleet.host_mut(0).shut_down();
    assert_eq!(fleet.host(0).processes(&id), [0u32; 0]);
    assert_eq!(ask_counter(fleet.host(1), "a"), Some(2));
    fleet
        .host(1)
        .exec("a", "touch /root/go; test -e /root/late");
    let ended = CommandOutput::wait_for(waiting).json();
    assert_eq!(stdout_of(&ended), "ended\n");
}
