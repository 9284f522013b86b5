//! Refused keys, faulty projects, and input that would grow without bound.

use tidepool_compose::{ComposeError, MAX_INPUT_BYTES};

use crate::{read_text, read_with, write_service};

#[track_caller]
fn assert_fails(files: &[(&str, &str)], words: &str) {
    let text = read_with(files, |_| {}).unwrap_err().to_string();
    assert!(text.contains(words), "{text}");
}

#[test]
fn unsupported_keys_are_refused_together_and_by_name() {
    let error = read_text(&write_service(
        "privileged: true, cap_add: [NET_ADMIN], devices: [/dev/kvm], pid: host, \
         network_mode: host, volumes: ['/var/run/docker.sock:/s'], \
         deploy: {replicas: 2, resources: {reservations: {devices: [{count: 1}]}}}",
    ));
    let error = error.unwrap_err();
    assert!(error.to_string().contains("microVM"));
    let keys = [
        "deploy.replicas: 2",
        "deploy.resources.reservations.devices",
        "network_mode: host",
        "volumes: /var/run/docker.sock",
        "cap_add",
        "devices",
        "pid",
        "privileged",
    ];
    let keys = keys.map(|key| format!("services.a.{key}"));
    assert_eq!(error, ComposeError::Unsupported(keys.into()));
}

#[test]
fn fault_names_its_place() {
    let cases = [
        ("imgae: x", "services.a.imgae: Compose has no such key"),
        ("image: again", "line 2: the key image appears twice"),
        ("user: '${X:?why}'", "user: the variable X is not set: why"),
        ("user: '${X'", "write $$"),
        ("env_file: gone", "there is no file /p/gone"),
        ("volumes: ['v:/v']", "the volume v is not defined"),
        ("networks: [n]", "the network n is not defined"),
        ("secrets: [s]", "secrets.s is not defined"),
        ("depends_on: [b]", "b, which is not defined"),
        ("depends_on: [a]", "lead in a circle"),
        ("extends: a", "extends leads in a circle"),
        ("mem_limit: much", "services.a.mem_limit: much is no size"),
        ("command: a 'b", "open quote"),
        ("x-a: &x [*x]", "within its own anchor"),
        ("user: [", "no YAML"),
    ];
    for (keys, words) in cases {
        assert_fails(&[("compose.yaml", &write_service(keys))], words);
    }
    assert_fails(&[("compose.yaml", "")], "no services");
    assert_fails(
        &[("compose.yaml", ""), (".env", "\nA='")],
        "/p/.env: line 2",
    );
    let circle = [
        ("compose.yaml", "include: [b]"),
        ("b", "include: [./compose.yaml]"),
    ];
    assert_fails(&circle, "include leads in a circle");
}

#[test]
fn input_that_multiplies_itself_meets_a_limit() {
    let repeat = |line: &dyn Fn(usize) -> String| String::from_iter((1..30).map(line));
    let aliases = repeat(&|n| format!("x-{n}: &a{n} [*a{0}, *a{0}]\n", n - 1));
    assert_fails(
        &[("compose.yaml", &format!("x-0: &a0 x\n{aliases}"))],
        "grows beyond",
    );
    let doubled = format!("A=aaaa\n{}", repeat(&|_| "A=$A$A\n".into()));
    assert_fails(&[("compose.yaml", ""), (".env", &doubled)], "grows beyond");
    let padding = "#".repeat(10_000);
    let texts = (0..30).map(|n| (n.to_string(), format!("include: ['{0}', '{0}']", n + 1)));
    let texts = Vec::from_iter(texts);
    let mut files = vec![("compose.yaml", "include: ['0']"), ("30", &padding)];
    files.extend(texts.iter().map(|(name, text)| (&**name, &**text)));
    assert_fails(&files, "grows beyond");
    assert_fails(&[("compose.yaml", &"- ".repeat(100))], "nested over");
    let nested = format!("user: '{}{}'", "${A-".repeat(100), "}".repeat(100));
    assert_fails(&[("compose.yaml", &write_service(&nested))], "nested over");
    assert_fails(
        &[("compose.yaml", &" ".repeat(MAX_INPUT_BYTES + 1))],
        "at most 2 MiB",
    );
}
