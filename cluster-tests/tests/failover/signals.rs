//! Signals to the commands of a sandbox that has no host.

use std::process::Stdio;

use tidepool_cluster_tests::output::EXIT_NOT_FOUND;
use tidepool_cluster_tests::{CommandOutput, Fleet, TestHost, wait_until};
use tidepool_proto::api::ExecRequest;

fn run(host: &TestHost, line: &str) -> CommandOutput {
    host.cli(line.split(' '))
}

#[test]
fn signal_during_a_failover_waits_and_reaches_the_restored_command() {
    let mut fleet = Fleet::new(3);
    let host = fleet.host(0);
    let request = ExecRequest {
        argv: vec!["sleep".into(), "9999".into()],
        key: "job".into(),
        background: true,
        ..ExecRequest::default()
    };
    run(host, "sandbox create a small --host host-2").json();
    host.api().start_command("a", &request).unwrap();
    run(host, "host drain host-0").json();
    run(host, "host drain host-1").json();
    fleet.kill_machine(2);
    let host = fleet.host(0);
    wait_until("it waits for a host", || {
        let shown = run(host, "sandbox show a");
        shown.code == 0 && shown.json()["stranded"].is_string()
    });

    let mut kill = host.command("command kill a job --signal KILL".split(' '));
    let kill = kill.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    run(host, "host drain host-1 --undo").json();
    CommandOutput::wait_for(kill.unwrap()).json();
    assert_eq!(run(host, "command follow a job").code, 137);

    run(host, "stop a").json();
    assert_eq!(run(host, "command kill a job").code, EXIT_NOT_FOUND);
}
