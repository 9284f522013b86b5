//! The model proxy between the SDKs of the providers, which run inside sandboxes, and a local
//! stand-in for the providers. The Python programs beside this file hold most assertions.

mod keys;
mod rig;

use std::time::Duration;

use tidepool_cluster_tests::output::stdout_of;
use tidepool_cluster_tests::random::Random;
use tidepool_cluster_tests::{CommandOutput, TestHost, wait_until};

use self::rig::{
    Providers, count_turns, create_sandbox, expect_success, prepare_program, run_program,
};

/// Starts a host with the sandbox `a`.
fn start_host(providers: &Providers) -> TestHost {
    let host = TestHost::new();
    create_sandbox(&host, "a", &providers.list_urls());
    host
}

#[test]
fn parallel_requests_get_their_own_responses_and_share_checkpoints() {
    let providers = Providers::start();
    let host = start_host(&providers);
    let cases = "openai_cases.py own_responses pooled_connections requests_beside_a_long_stream";
    run_program(&host, "a", cases);
    assert_eq!(count_turns(&host, "(answer of pool)"), 100);
    let dumps = count_turns(&host, "(request to pool)") + count_turns(&host, "(request to m)");
    assert!((1..=20).contains(&dumps), "{dumps} for 120 requests");
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["activity"]["replayed_answers"], 0);
}

#[test]
fn idle_connections_expire_and_their_limit_is_named() {
    let providers = Providers::start();
    let host = TestHost::with_options(["--model-idle-limit=8s".into()]);
    create_sandbox(&host, "a", &providers.list_urls());
    run_program(&host, "a", "openai_cases.py connection_limit");
}

#[test]
fn abandoned_response_serves_the_retry_and_large_one_passes() {
    let providers = Providers::start();
    let cases = "openai_cases.py abandoned_responses large_responses";
    run_program(&start_host(&providers), "a", cases);
}

/// Streams a tool call for `seconds` in every API, to clients that give up after `timeout`.
fn run_slow_tool_calls(seconds: u32, timeout: u32) {
    let providers = Providers::start();
    let host = start_host(&providers);
    run_program(
        &host,
        "a",
        &format!("keep_alive_cases.py {seconds} {timeout}"),
    );
    let with_document = [
        "anthropic",
        "vertex",
        "bedrock",
        "gemini",
        "interactions",
        "converse",
    ];
    for model in with_document {
        assert_eq!(
            count_turns(&host, &format!("(answer of {model})")),
            2,
            "{model}"
        );
    }
    let shown = host.cli(["sandbox", "show", "a"]).json();
    assert_eq!(shown["activity"]["unrecognized_requests"], 0);
    assert_eq!(count_turns(&host, "(answer of count-tokens)"), 0);
}

#[test]
fn every_api_ends_turns_and_its_sdk_hears_keep_alives() {
    run_slow_tool_calls(9, 6);
}

#[test]
#[ignore = "takes six minutes: ops/test --long"]
fn every_sdk_waits_for_a_tool_call_of_330_seconds() {
    run_slow_tool_calls(330, 300);
}

#[test]
fn websockets_gateways_and_an_egress_proxy_work_and_unknown_requests_are_reported() {
    let providers = Providers::start();
    let mut host = TestHost::prepare();
    host.add_option("--model-ca", providers.dir.path().join("ca.pem"));
    let proxy = format!("http://user:pass@{}", providers.addr);
    host.env = vec![
        ("HTTPS_PROXY".into(), proxy),
        ("NO_PROXY".into(), "localhost".into()),
    ];
    host.start();
    host.import_small();
    let mut urls = providers.list_urls();
    for (name, host) in [
        ("remote", "model"),
        ("misnamed", "other.model"),
        ("forbidden", "no"),
    ] {
        urls.push(format!("--model-url={name}=https://{host}.test"));
    }
    create_sandbox(&host, "a", &urls);
    let cases = "websocket_mode compatible_servers egress_proxy unrecognized_request";
    run_program(&host, "a", &format!("openai_cases.py {cases}"));
    for (model, turns) in [
        ("socket", 4),
        ("azure-chat", 1),
        ("azure-responses", 1),
        ("openrouter", 2),
        ("litellm", 2),
        ("vllm", 2),
        ("remote", 1),
    ] {
        assert_eq!(
            count_turns(&host, &format!("(answer of {model})")),
            turns,
            "{model}"
        );
    }
    let shown = host.cli(["sandbox", "show", "a"]);
    assert_eq!(shown.json()["activity"]["unrecognized_requests"], 1);
    let warning = "gets no turns for 1 request";
    assert!(shown.stderr.contains(warning), "{shown:?}");
    assert!(shown.stderr.contains("/openai/v1/completions"), "{shown:?}");
}

/// Kills an agent with parallel sub-agents, and compares its logs with those of one that lived on.
fn run_sub_agents(kills: usize) {
    let steps = 2 * kills + 4;
    let program = &format!("sub_agents.py {steps}");
    let (providers, mut random) = (Providers::start(), Random::from_env("TIDEPOOL_SEED"));
    let host = TestHost::with_options(["--slow-checkpoint=block".into()]);
    let [id, _] = ["a", "calm"].map(|name| create_sandbox(&host, name, &providers.list_urls()));
    let start = |sandbox| prepare_program(&host, sandbox, program).spawn().unwrap();
    let (calm, mut client) = (start("calm"), start("a"));
    let log = host.upper_dir(&id).join("workspace/a.log");
    let count_steps = || std::fs::read_to_string(&log).map_or(0, |log| log.lines().count());
    for kill in 1..=kills {
        wait_until("a sub-agent gets further", || {
            count_steps() >= 2 * kill || client.try_wait().is_ok_and(|end| end.is_some())
        });
        std::thread::sleep(Duration::from_millis(random.below(200)));
        if client.try_wait().unwrap().is_some() {
            expect_success(&CommandOutput::wait_for(client));
            panic!("the agent ended before kill {kill}");
        }
        host.kill_sandbox(&id);
        drop(CommandOutput::wait_for(client));
        host.cli(["restore", "--force", "a"]).json();
        client = start("a");
    }
    providers.release("last");
    for client in [client, calm] {
        expect_success(&CommandOutput::wait_for(client));
    }
    let read_state = |sandbox| stdout_of(&host.exec(sandbox, "grep '' /workspace/*.log"));
    assert_eq!(read_state("a").lines().count(), 5 * steps);
    assert_eq!(read_state("a"), read_state("calm"));
    let activity = &host.cli(["sandbox", "show", "a"]).json()["activity"];
    assert!(
        activity["replayed_answers"].as_u64() > Some(0),
        "{activity}"
    );
}

#[test]
fn parallel_sub_agents_outlive_kills() {
    run_sub_agents(5);
}

#[test]
#[ignore = "takes a minute or two: ops/test --long"]
fn parallel_sub_agents_outlive_twenty_kills() {
    run_sub_agents(20);
}
