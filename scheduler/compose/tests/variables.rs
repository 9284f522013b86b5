//! Variables, env files, and the values of YAML.

use crate::{list_env, read_service, read_with, write_service};

#[test]
fn variables_take_defaults_and_alternatives() {
    let cases = [
        ("$A ${A}x $$A $1 a$", "a ax $A $1 a$"),
        ("${E:-${A}x}|${E-y}|${N-y}", "ax||y"),
        ("${N:+z}|${E:+z}|${E+z}|${A+w}", "||z|w"),
        ("${N:-{a}}x ${A:-{a}}x ${N:-{}c", "{a}x ax {c"),
        ("${A:-{}}b", "ab"),
        ("${A:+{}}z}", "{}}z"),
        ("${A:-${N:?never read}} $COMPOSE_PROJECT_NAME", "a p"),
    ];
    for (text, wanted) in cases {
        let file = write_service(&format!("user: '{text}'"));
        let files = [("compose.yaml", &*file), (".env", "A=hidden\nE=")];
        let project = read_with(&files, |input| {
            input.variables = [("A".into(), "a".into())].into()
        });
        assert_eq!(project.unwrap().services[0].user.as_deref(), Some(wanted));
    }
}

#[test]
fn env_file_has_the_quotes_and_variables_of_compose() {
    let lines = [
        ("BASE=/opt/app", "BASE=/opt/app"),
        ("export C = $BASE/bin # why", "C=/opt/app/bin"),
        ("D='Hello ${name} \\' \\n'", "D=Hello ${name} ' \\n"),
        ("E=pa$$word#1", "E=pa$word#1"),
        ("F=\"a\\n\\$b \\\"${TAG}\\\"\nc\" # why", "F=a\n$b \"7\"\nc"),
        ("G: ${X-default}\r", "G=default"),
        ("H=$OWN", "H=given"),
        ("OWN=hidden", "OWN=given"),
        ("R=ignored", "R='$raw' # kept"),
        ("TAG", "TAG=7"),
    ];
    let text = format!(
        "\u{feff}# top\nGONE=1\n{}\n",
        lines.map(|(line, _)| line).join("\n")
    );
    let service = write_service(
        "environment: [OWN=given, GONE], \
         env_file: [a.env, {path: no, required: false}, {path: raw, format: raw}]",
    );
    let files = [
        ("compose.yaml", &*service),
        ("a.env", &text),
        ("raw", "R='$raw' # kept"),
        (".env", "TAG=7"),
    ];
    let project = read_with(&files, |_| {}).unwrap();
    assert_eq!(list_env(&project.services[0]), lines.map(|(_, pair)| pair));
}

#[test]
fn env_file_whose_lines_end_in_cr_alone_is_refused_by_name() {
    for format in ["", ", format: raw"] {
        let service = write_service(&format!("env_file: [{{path: a.env{format}}}]"));
        let files = [("compose.yaml", &*service), ("a.env", "# top\rA=1\r")];
        let error = read_with(&files, |_| {}).unwrap_err().to_string();
        assert!(error.contains("a.env: its lines end in CR"), "{error}");
    }
}

#[test]
fn plain_values_are_printed_as_compose_prints_them() {
    let cases = [
        ("1.10", "1.1"),
        ("'1.10'", "1.10"),
        ("!!str 010", "010"),
        ("010", "8"),
        ("089", "89"),
        ("0x1f", "31"),
        ("1_000", "1000"),
        ("1000000.0", "1e+06"),
        ("0.00001", "1e-05"),
        ("True", "true"),
        ("no", "no"),
        ("1:30", "1:30"),
        ("1.2.3", "1.2.3"),
        ("2001-02-03", "2001-02-03 00:00:00 +0000 UTC"),
    ];
    for (text, wanted) in cases {
        assert_eq!(
            read_service(&format!("environment: {{A: {text}}}")).env["A"],
            wanted
        );
    }
}
