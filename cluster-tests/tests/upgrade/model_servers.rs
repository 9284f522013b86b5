//! The model servers of a release's sandboxes and teams, and the steps that went to them.

use std::process::{Child, Stdio};

use serde_json::json;
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::agents::TestAgent;
use tidepool_cluster_tests::network::{TestNetwork, ip};
use tidepool_cluster_tests::release::Release;

use super::agent::{check_journal_over_upgrade, start_model};
use super::{LAST, SEVENTH, run_line};

const HOST: u64 = 1;
const SERVER: u64 = 2;
const PORT: u16 = 8300;

/// Starts an agent without a profile in the sandbox `a`, or attaches to that agent.
fn start_agent(host: &TestHost, server: &str) -> Child {
    let agent = TestAgent::install("other");
    let mut command = host.command(["run", "--image=small", "--name=a", "--model-at", server]);
    command.arg(format!("--env=OPENAI_BASE_URL=http://{server}/v1"));
    command.args(agent.options).arg("--").args(agent.command);
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

#[test]
fn model_servers_of_the_last_release_keep_their_steps_and_their_team() {
    check_model_servers(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn model_servers_of_the_seventh_release_keep_their_steps_and_their_team() {
    check_model_servers(SEVENTH);
}

fn check_model_servers(commit: &str) {
    let network = TestNetwork::new([HOST, SERVER]);
    let model = start_model();
    model.listen_at(&network.open(SERVER).unwrap(), (ip(SERVER), PORT).into());
    let server = format!("{}:{PORT}", ip(SERVER));
    let mut host = TestHost::in_network(network.open(HOST).unwrap(), Vec::new());
    host.use_release(Some(&Release::find(commit)));
    host.start();
    host.import_small();
    let team = format!("team create lab --image small --model-at {server}");
    run_line(&host, &team);

    check_journal_over_upgrade(&mut host, &model, |host| start_agent(host, &server));
    for line in [
        "sandbox show a",
        "sandbox create b small --team lab --network",
    ] {
        assert_eq!(run_line(&host, line)["model_at"], json!([server]), "{line}");
    }
}
