//! Requests that the command line repeats at another host.

use std::process::Stdio;

use tidepool_cluster_tests::output::{EXIT_NOT_FOUND, id_of, stdout_of};
use tidepool_cluster_tests::{CommandOutput, Fleet, run_command, wait_until};

#[test]
fn repeated_command_does_not_run_in_the_next_sandbox_of_the_same_name() {
    let mut fleet = Fleet::new(3);
    let create = |fleet: &Fleet| {
        let line = ["sandbox", "create", "a", "small", "--host", "host-2"];
        id_of(&fleet.host(2).cli(line).json())
    };
    let id = create(&fleet);
    let sockets = [0, 1].map(|i| fleet.host(i).socket().display().to_string());
    let script = "touch /root/ran; while [ ! -e /root/new ]; do sleep 0.1; done";
    let mut command = fleet
        .host(0)
        .command(["exec", "a", "--", "sh", "-c", script]);
    command.env("TIDEPOOL_HOSTS", sockets.join(","));
    let command = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn();
    let mark = fleet.host(2).upper_dir(&id).join("root/ran");
    wait_until("the command runs", || mark.exists());

    run_command("kill", &["-STOP", &fleet.host(0).daemon_pid().to_string()]);
    fleet.host(2).cli(["sandbox", "rm", "--forget", "a"]).json();
    create(&fleet);
    fleet.host(2).exec("a", "touch /root/new");
    fleet.host_mut(0).kill();
    let ended = CommandOutput::wait_for(command.expect("it starts"));
    assert_eq!(ended.code, EXIT_NOT_FOUND, "{ended:?}");
    assert!(ended.stderr.contains("asking another host"), "{ended:?}");
    let found = fleet
        .host(2)
        .exec("a", "ls /root/ran /root/new 2>/dev/null; true");
    assert_eq!(stdout_of(&found), "/root/new\n");
}

#[test]
fn sandbox_that_has_gained_a_need_is_restored_on_its_first_host() {
    let fleet = Fleet::new(1);
    let run = |line: &str| fleet.host(0).cli(line.split(' ')).json();
    run("sandbox create a small --network");
    let rules = tidepool_proto::api::egress::EgressPolicy::default();
    let first_rules = tidepool_cluster_tests::api::calls::replace_egress("a", &rules);
    fleet.host(0).api().ask(first_rules).unwrap();
    run("restore a --force");
    assert_eq!(run("sandbox show a")["state"], "running");
}
