//! Agents inside sandboxes: their turns follow the conversation, and they outlive kills.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command};
use std::time::Duration;

use serde_json::Value;
use tidepool_cluster_tests::agents::{API_KEY, PLAIN_COMMAND, ScriptedModel, Task, TestAgent};
use tidepool_cluster_tests::output::{id_of, stdout_of};
use tidepool_cluster_tests::random::Random;
use tidepool_cluster_tests::{CommandOutput, Fleet, TestHost, wait_until};
use tidepool_model_server::script::Script;
use tidepool_model_server::server::{Behavior, Break};

const LATENCY: Duration = Duration::from_millis(300);

fn start_model(task: Task) -> ScriptedModel {
    ScriptedModel::start(task.to_behavior(LATENCY..=LATENCY))
}

fn start_script(script: &str) -> ScriptedModel {
    ScriptedModel::start(Behavior::new(Script::parse(script), LATENCY..=LATENCY))
}

fn show_sandbox(host: &TestHost) -> Value {
    host.cli(["sandbox", "show", "a"]).json()
}

/// Waits for progress of an agent, and fails at once if the agent ends without it.
fn wait_for_agent(mut client: Child, what: &str, is_done: impl Fn() -> bool) -> Child {
    wait_until(what, || {
        is_done() || client.try_wait().is_ok_and(|s| s.is_some())
    });
    assert!(is_done(), "{what}: {:?}", CommandOutput::wait_for(client));
    client
}

/// Kills the sandbox at every boundary and in the middle of every turn, twice with its daemon.
fn run_with_kills(agent: &TestAgent, task: Task) -> TestHost {
    let mut host = TestHost::with_options(["--slow-checkpoint=block".into()]);
    let (model, mut random) = (start_model(task), Random::from_env("TIDEPOOL_SEED"));
    let recover = |host: &mut TestHost, id: &str, client: Child, with_daemon: bool| {
        if with_daemon {
            host.kill();
            host.kill_sandbox(id);
            host.start();
        } else {
            host.kill_sandbox(id);
        }
        drop(CommandOutput::wait_for(client));
        host.cli(["restore", "--force", "a"]).json();
        agent.start(host, "a", &model)
    };
    let mut client = agent.start(&host, "a", &model);
    let mut asked = Vec::new();
    for step in 0..Task::STEPS {
        client = wait_for_agent(client, "it asks", || model.count_requests(step) > 0);
        let id = id_of(&show_sandbox(&host));
        // Before, during or after the checkpoint.
        std::thread::sleep(Duration::from_millis(random.below(400)));
        client = recover(&mut host, &id, client, step == 3);
        client = wait_for_agent(client, "it acts", || Task::has_begun(&host, &id, step));
        // The agent acts, so this answer is journaled.
        asked.push(model.count_requests(step));
        client = recover(&mut host, &id, client, step == 6);
    }
    CommandOutput::wait_for(client).json();
    assert_eq!(Task::read_log(&host, "a"), task.expected_log());
    let asked_in_all: Vec<usize> = (0..Task::STEPS).map(|s| model.count_requests(s)).collect();
    assert_eq!(asked_in_all, asked, "a journaled turn was asked again");
    assert!(!host.log().contains(API_KEY));
    host
}

#[test]
fn claude_code_outlives_kills() {
    run_with_kills(&TestAgent::install("claude"), Task::Server);
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn codex_outlives_kills() {
    run_with_kills(&TestAgent::install("codex"), Task::Server);
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn gemini_cli_outlives_kills() {
    run_with_kills(&TestAgent::install("gemini"), Task::Server);
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn opencode_outlives_kills() {
    run_with_kills(&TestAgent::install("opencode"), Task::Server);
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn mini_swe_agent_outlives_kills() {
    run_with_kills(&TestAgent::install("mini-swe-agent"), Task::Server);
}

/// Runs one step whose tool call streams for `stream_time`. The agent must not ask for it twice.
fn run_slow_tool_call(agent: &TestAgent, stream_time: Duration) {
    let host = TestHost::new();
    let model = ScriptedModel::start(Behavior {
        stream_time,
        ..Behavior::new(Script::parse("echo once >> log"), LATENCY..=LATENCY)
    });
    CommandOutput::wait_for(agent.start(&host, "a", &model)).json();
    assert_eq!(Task::read_log(&host, "a"), "once\n");
    assert_eq!(model.count_requests(0), 1);
}

#[test]
fn codex_with_only_its_own_key_variable_waits_for_a_slow_tool_call() {
    let mut agent = TestAgent::install("codex");
    agent.options.retain(|o| !o.contains("_API_KEY="));
    let limit = "model_providers.tidepool.stream_idle_timeout_ms=5000";
    agent.command.splice(1..1, ["-c".into(), limit.into()]);
    let agent = agent.with_option(format!("--env=CODEX_API_KEY={API_KEY}"));
    run_slow_tool_call(&agent, Duration::from_secs(7));
}

#[test]
#[ignore = "takes six minutes: ops/test --long"]
fn claude_code_and_codex_wait_for_a_tool_call_of_330_seconds() {
    std::thread::scope(|scope| {
        for agent in ["claude", "codex"].map(TestAgent::install) {
            scope.spawn(move || run_slow_tool_call(&agent, Duration::from_secs(330)));
        }
    });
}

/// Restores a checkpoint in which the agent has the head of a held stream, and its keep-alives.
fn restore_within_held_stream(profile: &str) {
    let host = TestHost::new();
    let model = ScriptedModel::start(Behavior {
        stream_time: Duration::from_secs(20),
        ..Behavior::new(Script::parse("echo once >> log"), LATENCY..=LATENCY)
    });
    // With any model server, answers are held whole.
    let agent = TestAgent::install(profile).with_option("--model-at=192.0.2.1:80");
    let client = agent.start(&host, "a", &model);
    let client = wait_for_agent(client, "it asks", || model.count_requests(0) > 0);
    host.cli("exec a --timeout 8s -- sleep 999".split(' '));
    host.kill_and_restore("a");
    drop(CommandOutput::wait_for(client));
    let ended = CommandOutput::wait_for(agent.start(&host, "a", &model)).json();
    assert_eq!(Task::read_log(&host, "a"), "once\n", "{profile}: {ended}");
    let mask = ended["turn"]["mask"].to_string();
    assert!(!mask.contains("call_cut"), "{profile}: {ended}");
}

#[test]
fn claude_code_outlives_a_restore_after_the_head_of_its_answer() {
    restore_within_held_stream("claude");
}

#[test]
#[ignore = "takes minutes: ops/test --long"]
fn other_agents_outlive_a_restore_after_the_head_of_their_answers() {
    std::thread::scope(|scope| {
        for profile in ["codex", "gemini", "opencode"] {
            scope.spawn(|| restore_within_held_stream(profile));
        }
    });
}

#[test]
fn resumable_agent_outlives_kills_without_a_dump() {
    let resume = format!("--resume=touch /root/resumed; {PLAIN_COMMAND}");
    let host = run_with_kills(
        &TestAgent::install("other").with_option(resume),
        Task::Files,
    );
    host.cli(["exec", "a", "--", "ls", "/root/resumed"]).json();
    let checkpoints = host.cli(["checkpoint", "list", "a"]).json();
    let mut all = checkpoints.as_array().expect("a list").iter();
    assert!(all.all(|c| c["process_count"] == 0), "{checkpoints}");
}

#[test]
fn agent_goes_on_on_another_host_and_its_caller_keeps_reading() {
    let mut fleet = Fleet::new(3);
    let model = start_model(Task::Server);
    (0..3).for_each(|i| model.listen_beside(fleet.host(i).daemon_pid(), model.port));
    let sockets = [0, 1].map(|i| fleet.host(i).socket().display().to_string());
    let agent = TestAgent::install("other").with_option(format!("--hosts={}", sockets.join(",")));
    let client = agent.start(fleet.host(0), "a", &model);
    let client = wait_for_agent(client, "it asks", || model.count_requests(5) > 0);
    fleet.kill_machine(0);
    let ended = CommandOutput::wait_for(client);
    assert!(!ended.stderr.contains("begins again"), "{ended:?}");
    // The agent counts the ten steps and the command that submits the task.
    let steps: String = (1..=11).map(|n| format!("step {n}\n")).collect();
    assert_eq!(stdout_of(&ended.json()), steps);
    assert_eq!(
        Task::read_log(fleet.host(1), "a"),
        Task::Server.expected_log()
    );
}

#[test]
fn agent_outlives_broken_connections_of_its_model() {
    let host = TestHost::with_options(["--durability=captured".into()]);
    let model = ScriptedModel::start(Behavior {
        breaks: [Break::BeforeAnswer, Break::AfterHead, Break::WithinBody]
            .map(Some)
            .into(),
        ..Behavior::new(Script::parse("echo once >> log"), LATENCY..=LATENCY)
    });
    CommandOutput::wait_for(TestAgent::install("other").start(&host, "a", &model)).json();
    assert_eq!(Task::read_log(&host, "a"), "once\n");
    assert_eq!(model.count_requests(0), 4);
}

#[test]
fn failed_checkpoint_lets_the_agent_go_on_loudly_or_blocks_it() {
    let agent = TestAgent::install("other");
    let start = |policy: &str| {
        let options = ["--criu=/does/not/exist", "--slow-checkpoint", policy];
        let host = TestHost::with_options(options.map(Into::into));
        let model = start_script("echo 0 >> log");
        (agent.start(&host, "a", &model), host, model)
    };
    let (client, host, _model) = start("degrade");
    CommandOutput::wait_for(client).json();
    // The agent got the tool call and the final text without a commit.
    assert_eq!(show_sandbox(&host)["activity"]["unprotected_answers"], 2);
    assert!(host.log().contains("its turn is not safe"));

    let (client, host, _model) = start("block");
    let tries = || host.log().matches("cannot commit a turn").count();
    let client = wait_for_agent(client, "it tries again", || tries() > 2);
    assert!(!Task::has_begun(&host, &id_of(&show_sandbox(&host)), 0));
    host.cli(["command", "kill", "a", "agent"]).json();
    // 128 + SIGTERM.
    assert_eq!(CommandOutput::wait_for(client).code, 143);
}

/// Sends a request to the daemon's API, and returns the whole answer.
pub(crate) fn send_request(host: &TestHost, line: &str, body: &str) -> String {
    let mut stream = UnixStream::connect(host.socket()).expect("the daemon listens");
    let head = format!("x-api-key: {API_KEY}\r\ncontent-length: {}", body.len());
    write!(stream, "{line} HTTP/1.0\r\n{head}\r\n\r\n{body}").expect("sent");
    let mut answer = String::new();
    stream.read_to_string(&mut answer).expect("an answer");
    answer
}

#[test]
fn agent_outside_gets_a_long_answer_again_after_a_restore_and_leaves_no_key() {
    let host = TestHost::new();
    let model = start_script(&"x".repeat(3 << 20));
    let [url, ..] = model.options();
    host.cli(["sandbox", "create", "a", "small", "--agent=other", &url])
        .json();
    let ask = |rest: &str| {
        let line = format!("POST /v1/sandboxes/a/model/anthropic/v1/messages{rest}?key={API_KEY}");
        let answer = send_request(&host, &line, r#"{"tools": [{"name": "Bash"}]}"#);
        let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
        assert!(head.contains("200 OK"), "{answer}");
        (
            head.contains("tidepool-replayed"),
            blake3::hash(body.as_bytes()),
        )
    };
    ask("/count_tokens");
    // Turn 1 is the creation of the sandbox.
    assert_eq!(show_sandbox(&host)["turn"], 1, "that is no turn");
    let (_, first) = ask("");
    host.kill_and_restore("a");
    // The restored copy has not seen the answer, so it gets one replay. Then the model answers.
    assert_eq!(ask(""), (true, first));
    assert!(!ask("").0, "asked twice on purpose");

    let metrics = send_request(&host, "GET /metrics", "");
    assert!(
        metrics.contains(r#"tidepool_answers_total{outcome="replayed"} 1"#),
        "{metrics}"
    );
    assert_eq!(
        host.cli(["top"]).json()[0]["activity"]["replayed_answers"],
        1
    );
    assert_eq!(
        host.cli(["turn", "show", "a", "2"]).json()["verdict"],
        "clean"
    );
    assert!(!(host.log() + &host.cli(["turn", "list", "a"]).stdout).contains(API_KEY));
    let mut search = Command::new("grep");
    let found = search
        .args(["-rqF", API_KEY])
        .arg(host.state().join("store"));
    // `grep` exits with 1 if it finds nothing.
    assert_eq!(found.status().expect("grep runs").code(), Some(1));
}

#[test]
fn restart_of_the_daemon_replays_nothing_to_a_sandbox_that_lived_on() {
    let mut host = TestHost::new();
    let model = start_script("true");
    let [url, ..] = model.options();
    host.cli(["sandbox", "create", "a", "small", "--agent=other", &url])
        .json();
    let ask = |host: &TestHost| {
        let line = "POST /v1/sandboxes/a/model/anthropic/v1/messages";
        send_request(host, line, r#"{"tools": [{"name": "Bash"}]}"#)
    };
    ask(&host);
    host.kill();
    host.start();
    let again = ask(&host);
    assert!(again.contains("200 OK"), "{again}");
    assert_eq!(model.count_requests(0), 2, "{again}");
}
