//! Groups: several containers as one sandbox.

mod changes;
mod connections;
mod programs;
mod services;

use std::path::Path;

use serde_json::{Value, json};
use tidepool_cluster_tests::TestHost;
use tidepool_cluster_tests::api::calls;
use tidepool_cluster_tests::output::{exit_code_of, stdout_of};
use tidepool_proto::api::CreateSandbox;

/// A script that prints the next number of the lasting connection.
pub(crate) const ASK: &str = "exec 3<>/dev/tcp/127.0.0.1/5000 && echo >&3 && cat <&3";

fn read_beside(file: &str) -> String {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/groups");
    std::fs::read_to_string(dir.join(file)).expect(file)
}

fn build_request(name: &str, group: Value) -> CreateSandbox {
    CreateSandbox {
        name: name.into(),
        group: Some(serde_json::from_value(group).expect("a group")),
        ..CreateSandbox::default()
    }
}

pub(crate) fn create_group(host: &TestHost, name: &str, group: Value) {
    let call = calls::create_sandbox(&build_request(name, group));
    host.api().ask(call).expect("the group starts");
}

/// Returns a group whose `app` keeps a connection to `db`, which it knows as `store`.
pub(crate) fn describe_pair() -> Value {
    let program = read_beside("pair.py");
    let argv = ["bash", "-c", ": </dev/tcp/127.0.0.1/5000"];
    let check = json!({"argv": argv, "interval_ms": 100, "retries": 900});
    json!({
        "networks": [{"name": "front"}, {"name": "back", "internal": true}],
        "volumes": [{"name": "shared"}],
        "services": [{
            "name": "app", "image": "small", "health_check": check,
            "command": ["python3", "-c", program, "client", "store"],
            "networks": [{"network": "front"}, {"network": "back"}],
            "mounts": [{"volume": "shared", "target": "/shared", "read_only": true}],
            "depends_on": [{"service": "db", "condition": "healthy"}],
        }, {
            "name": "db", "image": "small", "health_check": check, "env": ["ROLE=db"],
            "command": ["python3", "-c", program, "server"],
            "networks": [{"network": "back", "aliases": ["store"]}],
            "mounts": [{"volume": "shared", "target": "/data"}],
            "tmpfs": [{"target": "/scratch"}],
        }],
    })
}

/// Runs a script of Bash in `SANDBOX/SERVICE`, and returns the document of its result.
fn exec_in(host: &TestHost, place: &str, script: &str) -> Value {
    let (sandbox, service) = place.split_once('/').expect("a service");
    let options = ["exec", sandbox, "--timeout=150s", "--service", service];
    let output = host.cli(options.into_iter().chain(["--", "bash", "-c", script]));
    let document: Value = serde_json::from_str(&output.stdout).unwrap_or_default();
    assert!(document["turn"].is_object(), "{script}: {output:?}");
    document
}

/// As [`exec_in`], for a script that must succeed. Returns its output without the last line feed.
#[track_caller]
pub(crate) fn run_in(host: &TestHost, place: &str, script: &str) -> String {
    let result = exec_in(host, place, script);
    if exit_code_of(&result) != Some(0) {
        let sandbox = place.split('/').next().unwrap_or_default();
        let services = host.cli(["service", "list", sandbox]);
        panic!("{place}: {script}: {result}\n{services:?}");
    }
    stdout_of(&result).trim_end().to_owned()
}

/// Runs the command line, which must succeed.
fn run(host: &TestHost, line: &str) -> Value {
    host.cli(line.split(' ')).json()
}
