//! A short test for each suite of clients. A plain `ops/test` runs these in place of the suites.

use std::process::Command;

use tidepool_cluster_tests::clients::run_client;
use tidepool_cluster_tests::{CommandOutput, SharedHost, program, run_command};

const HERE: &str = env!("CARGO_MANIFEST_DIR");

/// Runs one test of a suite that starts its own daemons. Pytest fails if the test is gone.
fn run_one_test(suite: &str, test: &str) {
    let mut pytest = Command::new(format!("{HERE}/{suite}/test"));
    pytest.arg(program("tidepool-host").with_file_name(""));
    assert!(pytest.arg(test).status().unwrap().success());
}

#[test]
fn filtered_sandbox_sends_its_secret_only_to_its_host() {
    let test = "test_rules.py::test_secret_goes_only_to_its_verified_host";
    run_one_test("egress", test);
}

#[test]
fn teams_use_the_same_names() {
    let test = "test_teams.py::test_two_teams_use_the_same_names_on_any_host";
    run_one_test("teams", test);
}

#[test]
fn e2b_sdk_keeps_a_background_command_over_kills() {
    let script = format!("{HERE}/e2b/test");
    run_command(&script, &["--prepare"]);
    let test = "test_sdk.py::test_background_command_keeps_its_pid_and_input[killed]";
    assert!(run_client(Command::new(script).args(["python", test])).success());
}

#[test]
fn python_client_finds_its_files_after_a_restore() {
    // E2B's SDK brings all that the client itself depends on.
    let requirements = format!("{HERE}/e2b/requirements.txt");
    let venv = run_command(format!("{HERE}/../ops/venv"), &[requirements]);
    let script = "import sys, tidepool
with tidepool.Client(sys.argv[1]) as client, client.create('small') as sandbox:
    sandbox.files.write('/root/hello.py', 'print(6 * 7)')
    sandbox.restore(force=True)
    print(sandbox.exec('python3 /root/hello.py').text, end='')";
    let host = SharedHost::borrow();
    let mut python = Command::new(format!("{}/bin/python", venv.trim()));
    python.args(["-B", "-c", script]).arg(host.socket());
    python.env("PYTHONPATH", format!("{HERE}/../ops/python"));
    let output = CommandOutput::from(python.output().unwrap());
    assert_eq!((output.code, &*output.stdout), (0, "42\n"), "{output:?}");
}

#[test]
fn openssh_reads_its_file_after_a_restore() {
    let host = SharedHost::borrow();
    let run_ssh = |script: &str| {
        let mut ssh = Command::new(program("tidepool"));
        ssh.env_remove("TIDEPOOL_HOSTS").arg("--socket");
        ssh.arg(host.socket()).args(["ssh", "a", script]);
        let output = CommandOutput::from(ssh.output().unwrap());
        assert_eq!(output.code, 0, "{output:?}");
        output.stdout
    };
    host.create("a");
    run_ssh("whoami >note");
    host.kill_and_restore("a");
    assert_eq!(run_ssh("cat /root/note"), "root\n");
}
