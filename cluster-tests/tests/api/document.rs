//! The committed OpenAPI document and its page: they are current, and keep the released API.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use tidepool_cluster_tests::{CommandOutput, program};

use super::repository;

pub(crate) fn read_committed() -> Value {
    let text = std::fs::read(repository().join("docs/reference/openapi.json"));
    serde_json::from_slice(&text.unwrap()).unwrap()
}

fn check(option: &str, source: &Path) -> CommandOutput {
    let mut command = Command::new(repository().join("ops/api-reference"));
    let output = command.args(["--check", option]).arg(source).output();
    output.expect("the script runs").into()
}

#[test]
fn reference_is_current_and_keeps_the_released_api() {
    let checked = check("--daemon", &program("tidepool-host"));
    assert_eq!(checked.code, 0, "{}", checked.stderr);
}

#[test]
fn each_kind_of_break_is_named_and_an_addition_is_only_stale() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let check_changed = |changes: &[(&str, &str, Value)]| {
        let mut document = read_committed();
        for (parent, key, value) in changes {
            let parent = parent.replace('#', "/components/schemas/");
            let parent = document.pointer_mut(&parent).and_then(Value::as_object_mut);
            match (parent.expect("the document has it"), value) {
                (parent, Value::Null) => parent.remove(*key),
                (parent, value) => parent.insert(key.to_string(), value.clone()),
            };
        }
        std::fs::write(file.path(), document.to_string()).unwrap();
        let checked = check("--document", file.path());
        assert!(
            checked.stderr.contains("openapi.json is stale"),
            "{checked:?}"
        );
        assert_eq!(checked.code, 1);
        checked.stderr
    };
    let text = json!({"type": "string"});
    let added = check_changed(&[
        ("#HostInfo/properties", "rack", text.clone()),
        ("#ImportImage/properties", "mirror", text.clone()),
    ]);
    assert!(!added.contains("breaks"), "{added}");

    let turns = "/paths/~1v1~1sandboxes~1{sandbox}~1turns/get";
    let broken = check_changed(&[
        ("/paths", "/v1/annotations", Value::Null),
        (turns, "parameters", json!([])),
        ("#HostInfo/properties", "kernel", Value::Null),
        ("#HostInfo/properties", "sandboxes", text),
        ("#SandboxUsage", "required", json!([])),
        (
            "#ImportImage",
            "required",
            json!(["name", "source", "kind"]),
        ),
        ("#ImageKind", "enum", json!(["directory", "tar"])),
    ]);
    for expected in [
        "GET /v1/annotations route is gone",
        "turns query.limit is gone",
        "GET /v1/hosts response[].kernel is gone",
        "GET /v1/hosts response[].sandboxes was integer, and is string",
        "usage response.cpu_us may be absent now",
        "POST /v1/images request.kind is required now",
        "POST /v1/images request.kind=oci_layout is gone",
    ] {
        assert!(broken.contains(expected), "{expected}: {broken}");
    }
}
