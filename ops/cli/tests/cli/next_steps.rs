//! Results and failures that name their cause, and tell the user what to do next.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use rustix::process::Signal;
use serde_json::json;

use crate::output::sandbox;
use crate::server::{Reply, RunningProgram, Server};

#[test]
fn name_of_a_dead_sandbox_is_refused_with_the_ways_to_free_it() {
    for (state, has_hints) in [("dead", true), ("running", false)] {
        let server = Server::new([
            ("/v1/sandboxes", Reply::failed(409, "conflict", "taken")),
            ("/v1/sandboxes/web", Reply::json(sandbox("web", state))),
        ]);
        let run = server.run("sandbox create web debian");
        assert_eq!(run.code, 11, "{run:?}");
        for hint in ["tidepool restore web", "tidepool sandbox rm web --forget"] {
            assert_eq!(run.stderr.contains(hint), has_hints, "{run:?}");
        }
    }
}

#[test]
fn stop_warns_if_an_e2b_client_would_restore_the_sandbox() {
    for (phase, warns) in [("running", true), ("paused", false)] {
        let info = sandbox("e2b12", "dead");
        let path = format!("/v1/sandboxes/{}/annotation", info["id"].as_str().unwrap());
        let text = json!({"e2b_phase": phase}).to_string();
        let annotation = json!({"sandbox": "e2b12", "text": text, "version": 1});
        let server = Server::new([
            ("/v1/sandboxes/e2b12/stop", Reply::json(json!({}))),
            ("/v1/sandboxes/e2b12", Reply::json(info)),
            (&path, Reply::json(annotation)),
        ]);
        let run = server.run("sandbox stop e2b12");
        assert_eq!(run.code, 0, "{run:?}");
        assert_eq!(run.stderr.contains("`pause()`"), warns, "{run:?}");
    }
}

#[test]
fn move_names_the_new_host() {
    let moved = Reply::json(sandbox("web", "running"));
    let run = Server::new([("/v1/sandboxes/web/move", moved)]).run("sandbox move web host-2");
    assert_eq!(run.stdout, "web is running on host-2\n", "{run:?}");
}

#[test]
fn status_tells_the_number_of_copies() {
    let store = json!({"endpoint": "embedded", "chunks": 3, "chunk_bytes": 4096, "ready": true,
        "copies": 2});
    let status = json!({"version": "0.9.0", "host": "h", "uptime_s": 1, "state_dir": "/s",
        "probe_set": "walk", "runc": null, "criu": null, "kernel": "6.1",
        "sandboxes_running": 0, "sandboxes_total": 0, "store": store});
    let run = Server::new([("/v1/status", Reply::json(status))]).run("status");
    assert!(run.stdout.contains("4.0 KiB, each on 2 nodes\n"), "{run:?}");
}

#[test]
fn signal_ends_port_without_an_error_message() {
    let server = Server::new([("/v1/sandboxes/web", Reply::json(sandbox("web", "running")))]);
    let mut command = server.command("port web 80 --listen 127.0.0.1:0");
    let mut port = RunningProgram::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
    let stdout = port.0.as_mut().unwrap().stdout.take().unwrap();
    BufReader::new(stdout).lines().next().unwrap().unwrap();
    port.signal(Signal::TERM);
    let run = port.finish();
    assert_eq!((run.code, run.stderr.as_str()), (130, ""), "{run:?}");
}

#[test]
fn help_lists_only_the_options_of_the_store_under_their_heading() {
    let run = Server::new([]).run("retention keep --help");
    let (own, store) = run.stdout.split_once("Store options:").unwrap();
    assert!(
        own.contains("--release") && store.contains("--identity"),
        "{run:?}"
    );
}
