//! Requests that the host refuses before any back end has to act.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;

use serde_json::json;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::ApiError;

use super::rig::{Rig, parse};

#[track_caller]
fn assert_invalid<T>(result: Result<T, ApiError>, text: &str) {
    let refusal = result.map(drop).unwrap_err();
    assert_eq!(refusal.kind, ErrorKind::Invalid, "{refusal}");
    assert!(refusal.message.contains(text), "{refusal}");
}

/// Sends the head of a request. Returns the response up to the end of its document.
fn send_head(stream: &mut BufReader<UnixStream>, head: &str) -> String {
    stream.get_mut().write_all(head.as_bytes()).unwrap();
    let mut response = Vec::new();
    stream.read_until(b'}', &mut response).unwrap();
    String::from_utf8(response).unwrap()
}

fn connect(rig: &Rig) -> BufReader<UnixStream> {
    BufReader::new(UnixStream::connect(&rig.daemon.host.config.socket).unwrap())
}

#[test]
fn bad_requests_are_refused_as_invalid_and_keep_their_connection() {
    let rig = Rig::start();
    let import = json!({"name": "other", "source": rig.make_dir("other"), "kind": "tar"});
    assert_invalid(rig.ask(calls::import_image(&parse(import))), "is not a tar");
    assert_invalid(
        rig.create("web", json!({"pids": (1 << 22) + 1})),
        "at most 4194304",
    );
    assert_invalid(
        rig.create("web", json!({"memory_bytes": 1_u64 << 63})),
        "below 8 EiB",
    );

    let mut stream = connect(&rig);
    let head = "PUT /v1/sandboxes/web/files/content?mode=x HTTP/1.1\r\nContent-Length: 4\r\n\r\n";
    // Each body is sent only after its refusal has arrived.
    for _ in 0..2 {
        let response = send_head(&mut stream, head);
        assert!(response.starts_with("HTTP/1.1 400"), "{response}");
        assert!(response.contains(r#"{"kind":"invalid""#), "{response}");
        stream.get_mut().write_all(b"text").unwrap();
    }
}

#[test]
fn each_strict_route_refuses_an_unknown_field() {
    let rig = Rig::start();
    rig.create("a", json!({})).unwrap();
    let body = r#"{"name": "b", "image": "empty", "argv": ["ls"], "colour": 1}"#;
    for route in [
        "",
        "/a/exec",
        "/a/fork",
        "/a/forks",
        "/a/restore",
        "/a/rollback",
    ] {
        let request = format!(
            "POST /v1/strict/sandboxes{route} HTTP/1.1\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        let response = send_head(&mut connect(&rig), &request);
        assert!(
            response.contains("does not know the field"),
            "{route}: {response}"
        );
    }
    assert_eq!(rig.list_names(), ["a"]);
}

#[test]
fn kind_of_a_sandbox_refuses_or_warns_and_changes_nothing() {
    let rig = Rig::start();
    let services = ["app", "db"].map(|name| json!({"name": name, "image": "empty"}));
    let group = json!({"services": services});
    rig.ask(calls::create_volume("home", &Default::default()))
        .unwrap();
    for (mut fields, text) in [
        (json!({"group": group}), "cannot have services"),
        (
            json!({"volumes": [{"name": "home", "path": "/v"}]}),
            "cannot have --volume",
        ),
        (
            json!({"image_mounts": [{"image": "empty", "path": "/v"}]}),
            "cannot have --mount-image",
        ),
        (
            json!({"mounts": [{"source": "/tmp", "target": "/v"}]}),
            "cannot have --mount:",
        ),
    ] {
        fields["isolation"] = "vm".into();
        assert_invalid(rig.create("vm", fields), text);
    }
    let skips = json!({"isolation": "vm", "skip_untouched_servers": true});
    let warnings = rig.create("vm", skips).unwrap().warnings;
    assert!(
        warnings[0].starts_with("vm does not use --skip-untouched-servers"),
        "{warnings:?}"
    );
    let resize = |name, millis: u32| {
        rig.ask(calls::resize_sandbox(
            name,
            &parse(json!({"cpu_millis": millis})),
        ))
    };
    assert_invalid(resize("vm", 2000), "vm cannot be resized: it is a microVM");

    assert!(
        rig.create("g", json!({"group": group}))
            .unwrap()
            .warnings
            .is_empty()
    );
    assert_invalid(resize("g", 199), "each of the 2 services");
    let fork = json!({"name": "f", "isolation": "vm", "files_only": true});
    assert_invalid(
        rig.ask(calls::fork_sandbox("g", &parse(fork))),
        "f cannot have services",
    );
    assert_eq!(rig.list_names(), ["g", "vm"]);
}
