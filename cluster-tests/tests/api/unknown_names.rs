//! Requests that a host must refuse before it acts: unknown names, old clients and long bodies.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use serde_json::{Value, json};
use tidepool_cluster_tests::TestHost;
use tidepool_host_client::calls;
use tidepool_proto::release::VERSION;

/// Only ends a hang.
const READ_TIME: Duration = Duration::from_secs(120);

/// Sends a request such as `GET /healthz`, and returns the whole response.
fn send(host: &TestHost, request: &str, headers: &str, body: &str) -> String {
    let mut stream = UnixStream::connect(host.socket()).unwrap();
    stream.set_read_timeout(Some(READ_TIME)).unwrap();
    let text = format!(
        "{request} HTTP/1.0\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         {headers}\r\n{body}",
        body.len()
    );
    stream.write_all(text.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[track_caller]
fn assert_refused(host: &TestHost, request: &str, body: &str, name: &str) {
    let response = send(host, request, "", body);
    assert!(
        response.starts_with("HTTP/1.0 400") && response.contains(&format!(r#"\"{name}\""#)),
        "{request} {body}: {response}"
    );
}

fn list_members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// For each object of a schema, returns a value with the field `colour` there, and its path.
fn list_wrong_values(document: &Value, schema: &Value) -> Vec<(Value, String)> {
    if let Some(target) = schema["$ref"].as_str() {
        return list_wrong_values(document, document.pointer(&target[1..]).unwrap());
    }
    let mut all = Vec::new();
    for keyword in ["oneOf", "allOf", "anyOf"] {
        for part in schema[keyword].as_array().into_iter().flatten() {
            all.extend(list_wrong_values(document, part));
        }
    }
    if let Some(item) = schema.get("items") {
        let inner = list_wrong_values(document, item).into_iter();
        all.extend(inner.map(|(value, path)| (json!([value]), format!("[0]{path}"))));
    }
    if schema.get("properties").is_some() {
        all.push((json!({"colour": 1}), ".colour".into()));
    }
    let fields = list_members(&schema["properties"]).map(|(name, field)| (name.as_str(), field));
    for (name, field) in fields.chain(schema.get("additionalProperties").map(|of| ("any", of))) {
        let inner = list_wrong_values(document, field).into_iter();
        all.extend(inner.map(|(value, path)| (json!({name: value}), format!(".{name}{path}"))));
    }
    all
}

fn fill_path(path: &str) -> String {
    let segments = path.split('/').map(|segment| match segment {
        "{sandbox}" => "web",
        "{image}" => "small",
        other if other.starts_with('{') => "1",
        other => other,
    });
    Vec::from_iter(segments).join("/")
}

#[test]
fn every_operation_refuses_an_unknown_parameter_or_field_by_name() {
    let host = TestHost::new();
    host.create("web");
    let list = || {
        let all = host.api().ask(calls::list_sandboxes()).unwrap();
        Vec::from_iter(all.into_iter().map(|s| (s.id, s.state, s.turn)))
    };
    let before = list();
    let document = host.api().ask(calls::read_openapi()).unwrap();
    let (mut operations, mut objects) = (0, 0);
    // The requests of the model proxy belong to the model's service.
    for (path, methods) in list_members(&document["paths"]).filter(|p| !p.0.contains("/model/")) {
        for (method, operation) in list_members(methods) {
            let request = format!("{} {}", method.to_uppercase(), fill_path(path));
            assert_refused(&host, &format!("{request}?colour=red"), "", "colour");
            operations += 1;
            let content = &operation["requestBody"]["content"];
            if content.is_null() {
                assert_refused(&host, &request, r#"{"colour": 1}"#, "colour");
            } else if let Some(schema) = content["application/json"].get("schema") {
                let wrong = list_wrong_values(&document, schema);
                assert!(!wrong.is_empty(), "{request} takes no object");
                for (body, path) in wrong {
                    assert_refused(&host, &request, &body.to_string(), &path[1..]);
                    objects += 1;
                }
            }
        }
    }
    assert!(operations > 130 && objects > 90, "{operations} {objects}");

    // Another variant of the same request has the field `to`.
    let body = r#"{"op": "remove", "path": "/root", "to": "/kept"}"#;
    assert_refused(&host, "POST /v1/sandboxes/web/files", body, "to");
    assert_eq!(list(), before);
}

#[test]
fn requests_of_the_previous_release_keep_their_meaning() {
    let host = TestHost::new();
    host.create("plain");
    let mut body = json!({"name": "web", "image": "small", "labels": {"run": "7"}});
    body["accept_older"] = true.into();
    assert_refused(
        &host,
        "POST /v1/sandboxes",
        &body.to_string(),
        "accept_older",
    );
    body["accept_older"] = false.into();
    let created = send(&host, "POST /v1/strict/sandboxes", "", &body.to_string());
    assert!(created.contains(r#"{"type":"done""#), "{created}");

    for prefix in ["/v1", "/v1/strict"] {
        let request = format!("GET {prefix}/sandboxes?label=run%3D7");
        let listed = send(&host, &request, "", "");
        assert!(
            listed.contains(r#""web""#) && !listed.contains(r#""plain""#),
            "{listed}"
        );
        let page = send(&host, &format!("{request}&limit=1"), "", "");
        assert!(page.contains("a list by label has no pages"), "{page}");
    }

    let text = "services: {a: {image: small, ulimits: {nofile: 99}}}";
    let project = json!({"files": ["/p/compose.yaml"], "env_files": [],
        "contents": {"/p/compose.yaml": text, "/p/.env": null}});
    for query in ["", "?newer_fields=true"] {
        let request = format!("POST /v1/compose/read{query}");
        let read = send(&host, &request, "", &project.to_string());
        assert!(read.contains(r#""nofile":{"soft":99"#), "{read}");
    }
}

#[test]
fn old_client_and_long_body_are_refused_with_their_numbers() {
    let host = TestHost::empty();
    let ask = |version: &str| {
        let header = format!("tidepool-version: {version}\r\n");
        send(&host, "GET /v1/sandboxes", &header, "")
    };
    let (old, current) = (ask("0.7.0"), ask(VERSION));
    let both = format!("the client runs 0.7.0, and this host runs {VERSION}");
    assert!(
        old.contains(&both) && old.contains("upgrade the client"),
        "{old}"
    );
    assert!(ask("new").contains("send a version such as"));
    assert!(current.starts_with("HTTP/1.0 200"), "{current}");
    assert!(current.contains(&format!("tidepool-version: {VERSION}\r\n")));

    let long = send(&host, "POST /v1/tokens", "", &" ".repeat((4 << 20) + 1));
    assert!(
        long.starts_with("HTTP/1.0 413") && long.contains("limit of 4 MiB"),
        "{long}"
    );
}
