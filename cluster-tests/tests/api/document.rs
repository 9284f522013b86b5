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

#[test]
fn break_is_allowed_only_with_its_upgrade_step_in_the_unreleased_changelog() {
    let scratch = tempfile::tempdir().unwrap();
    let mut document = read_committed();
    let paths = document["paths"].as_object_mut().unwrap();
    paths.remove("/v1/annotations").unwrap();
    let fields = document["components"]["schemas"]["HostInfo"]["properties"].as_object_mut();
    fields.unwrap().remove("kernel").unwrap();
    std::fs::write(scratch.path().join("document"), document.to_string()).unwrap();
    let find_refused = |changelog: String| {
        std::fs::write(scratch.path().join("changelog"), changelog).unwrap();
        let checked = Command::new(repository().join("ops/api-reference"))
            .args([
                "--check",
                "--document",
                "document",
                "--changelog",
                "changelog",
            ])
            .current_dir(scratch.path())
            .output();
        let errors = String::from_utf8(checked.unwrap().stderr).unwrap();
        assert!(errors.contains("openapi.json is stale"), "{errors}");
        ["/v1/annotations route is gone", "kernel is gone"].map(|text| errors.contains(text))
    };
    let route = "- `GET /v1/annotations` is gone.\n  Upgrade: read each annotation.\n";
    let field = "- The field `kernel` is gone. Upgrade: ask the status.\n";
    let unreleased = "# Changelog\n\n## 9.0.0, unreleased\n\n### Breaking changes\n";
    for (items, refused) in [
        (format!("{route}{field}"), [false, false]),
        (
            route.replace("GET /v1/annotations", "/v1/anno*"),
            [false, true],
        ),
        (route.replace("GET", "POST"), [true, true]),
        (route.replace("read each annotation.", ""), [true, true]),
        (field.replace("Upgrade: ask", "Ask"), [true, true]),
        ("- `a` is gone. Upgrade: use `kernel`.".into(), [true, true]),
        (format!("{field}\n### Changed\n{route}"), [true, false]),
        (
            format!("\n## 8.0.0\n\n### Breaking changes\n{field}"),
            [true, true],
        ),
    ] {
        assert_eq!(
            find_refused(format!("{unreleased}{items}")),
            refused,
            "{items}"
        );
    }
}
