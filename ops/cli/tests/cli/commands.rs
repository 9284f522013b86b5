//! `tidepool command`, and the notes of an exec that waits for another one.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::{Value, json};
use tidepool_proto::api::ExecInfo;

use crate::output::sandbox;
use crate::server::{Reply, RunningProgram, Server, Step};

fn exec(key: &str, state: &str) -> Value {
    let value = json!({"sandbox": "web", "key": key, "command": "make \u{1b}[2J",
        "started_ms": 1_767_225_600_000u64, "state": state});
    assert!(serde_json::from_value::<ExecInfo>(value.clone()).is_ok());
    value
}

#[test]
fn commands_of_one_or_all_sandboxes_are_listed() {
    let old = exec("b", "detached");
    let (one, all) = (
        json!([exec("a", "running")]),
        json!([sandbox("web", "running"), sandbox("x", "dead")]),
    );
    let id = all[0]["id"].as_str().unwrap().to_owned();
    let server = Server::new([
        ("/v1/sandboxes", Reply::json(all)),
        ("/v1/sandboxes/web/execs", Reply::json(one.clone())),
        (
            &format!("/v1/sandboxes/{id}/execs"),
            Reply::json(json!([old])),
        ),
    ]);
    assert_eq!(server.run("command list web --json").json(), one);
    assert_eq!(server.run("command list --json").json(), json!([old]));
    let run = server.run("command list");
    assert_eq!(
        run.stdout,
        "SANDBOX  KEY  STATE     STARTED               COMMAND\n\
         web      b    detached  2026-01-01T00:00:00Z  make \\u{1b}[2J\n"
    );
}

#[test]
fn kill_sends_the_signal_to_the_key() {
    let server = Server::new([]);
    for (options, name, number) in [
        ("", "TERM", 15),
        (" --signal kill", "KILL", 9),
        (" --signal SIGINT", "INT", 2),
        (" -s 1", "HUP", 1),
    ] {
        let run = server.run(&format!("command kill web k/{number}{options} --json"));
        let key = format!("k/{number}");
        assert_eq!(
            run.json(),
            json!({"sandbox": "web", "key": key, "signal": name})
        );
        let request = server.request_to(&format!("/execs/k%2F{number}/signal"));
        assert_eq!(request.json(), json!({"signal": number}));
    }
}

#[test]
fn waiting_exec_tells_which_command_it_waits_for() {
    let server = Server::new([
        ("/v1/sandboxes/web/exec", Reply::steps([Step::Hang])),
        (
            "/v1/sandboxes/web/execs",
            Reply::json(json!([exec("k", "detached")])),
        ),
    ]);
    let mut command = server.command("exec web --key k -- true");
    let mut waiting = RunningProgram::start(command.stderr(Stdio::piped()));
    let stderr = waiting.0.as_mut().unwrap().stderr.take().unwrap();
    let note = BufReader::new(stderr).lines().next().unwrap().unwrap();
    assert!(note.contains("`make \\u{1b}[2J`"), "{note}");
    assert!(note.ends_with("tidepool command kill web k"), "{note}");
}
