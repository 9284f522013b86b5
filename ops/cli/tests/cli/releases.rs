//! The program at hosts of other releases.

use serde_json::json;
use tidepool_proto::release::VERSION;

use crate::output::{ID, sandbox};
use crate::server::{Reply, Server};

fn describe_release(version: &str) -> (&'static str, Reply) {
    let document = json!({"info": {"version": version}});
    ("/v1/openapi.json", Reply::json(document))
}

#[test]
fn host_before_the_previous_release_is_refused_before_it_gets_the_request() {
    let server = Server::new([describe_release("0.7.0")]);
    let run = server.run("sandbox pause web");
    assert_eq!(run.code, 1, "{run:?}");
    let text = "the host runs 0.7.0, and this client needs 0.8 or newer; upgrade the host";
    assert!(run.stderr.contains(text), "{run:?}");
    let lines = Vec::from_iter(server.requests().into_iter().map(|request| request.line));
    assert_eq!(lines, ["GET /v1/openapi.json"]);
}

#[test]
fn host_that_tells_its_version_gets_that_of_the_client_and_no_further_question() {
    let server = Server::new([("/v1/sandboxes", Reply::json(json!([])))]);
    assert_eq!(server.run("sandbox list").code, 0);
    assert_eq!(server.requests().len(), 1);
    let version = server.request_to("/v1/sandboxes").version;
    assert_eq!(version.as_deref(), Some(VERSION));
}

#[test]
fn removal_by_label_spares_other_sandboxes_at_a_host_that_ignores_the_label() {
    let mut all = ["web", "bare", "other"].map(|name| sandbox(name, "running"));
    all[0]["labels"] = json!({"run": "7"});
    all[1]["id"] = json!("1".repeat(ID.len()));
    all[2]["id"] = json!("2".repeat(ID.len()));
    all[2]["labels"] = json!({"run": "8"});
    let show = format!("/v1/sandboxes/{ID}");
    let remove = format!("DELETE {show}?forget=true");
    let server = Server::new([
        describe_release("0.8.0"),
        ("/v1/sandboxes?label=run%3D7", Reply::json(json!(all))),
        (show.as_str(), Reply::json(all[0].clone())),
        (remove.as_str(), Reply::json(json!({}))),
    ]);
    let run = server.run("sandbox rm --label run=7 --forget");
    assert_eq!(run.code, 0, "{run:?}");
    let mut lines = Vec::from_iter(server.requests().into_iter().map(|request| request.line));
    let checks = lines.iter().filter(|line| line.ends_with("openapi.json"));
    assert_eq!(checks.count(), 1);
    lines.retain(|line| !line.starts_with("GET"));
    assert_eq!(lines, [remove]);
    let listed = server.run("sandbox list --label run=7 --json").json();
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
}
