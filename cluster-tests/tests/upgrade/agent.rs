//! An agent whose model's responses were journaled by a release.

use std::process::Child;
use std::time::Duration;

use tidepool_cluster_tests::agents::{ScriptedModel, Task, TestAgent};
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, TestHost, wait_until};

use super::{FIFTH, LAST, SEVENTH, SIXTH, upgrade_daemon};

const LATENCY: Duration = Duration::from_millis(100);
/// The step in which the sandbox dies.
const STEP: usize = 5;

#[test]
fn agent_of_the_last_release_goes_on_with_its_journal() {
    check_agent(LAST);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn agent_of_the_seventh_release_goes_on_with_its_journal() {
    check_agent(SEVENTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn agent_of_the_sixth_release_goes_on_with_its_journal() {
    check_agent(SIXTH);
}

#[test]
#[ignore = "builds another release: ops/test --long"]
fn agent_of_the_fifth_release_goes_on_with_its_journal() {
    check_agent(FIFTH);
}

fn check_agent(commit: &str) {
    let mut host = TestHost::of_release(&Release::find(commit));
    let model = start_model();
    let agent = TestAgent::install("other");
    check_journal_over_upgrade(&mut host, &model, |host| agent.start(host, "a", &model));
}

pub(super) fn start_model() -> ScriptedModel {
    ScriptedModel::start(Task::Server.to_behavior(LATENCY..=LATENCY))
}

/// Kills the sandbox `a` during its agent's task, upgrades the host, and lets the agent finish.
pub(super) fn check_journal_over_upgrade(
    host: &mut TestHost,
    model: &ScriptedModel,
    start_agent: impl Fn(&TestHost) -> Child,
) {
    let client = start_agent(host);
    wait_until("it asks", || model.count_requests(0) > 0);
    let id = id_of(&host.cli(["sandbox", "show", "a"]).json());
    // The agent acts on a response only once that is journaled.
    wait_until("it acts", || Task::has_begun(host, &id, STEP));
    host.kill_sandbox(&id);
    drop(CommandOutput::wait_for(client));

    upgrade_daemon(host);
    host.cli(["restore", "a"]).json();
    CommandOutput::wait_for(start_agent(host)).json();
    assert_eq!(Task::read_log(host, "a"), Task::Server.expected_log());
    let asked: Vec<usize> = (0..=STEP).map(|step| model.count_requests(step)).collect();
    assert_eq!(asked, [1; STEP + 1], "a journaled response was asked again");
}
