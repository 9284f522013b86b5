//! Users' text files in the encodings of editors and shells.

use std::process::Stdio;

use serde_json::json;

use crate::Run;
use crate::output::{image, sandbox};
use crate::server::{Reply, RunningProgram, Server};

const ENCODINGS: [fn(&str) -> Vec<u8>; 4] = [
    |text| text.replace('\n', "\r\n").into_bytes(),
    |text| format!("\u{feff}{text}").into_bytes(),
    |text| encode_wide(text, u16::to_le_bytes),
    |text| encode_wide(text, u16::to_be_bytes),
];

fn encode_wide(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
    let marked = format!("\u{feff}{text}");
    marked.encode_utf16().flat_map(to_bytes).collect()
}

/// Runs a line in a project that has this file, or has it in place of its own.
fn run_with_file(line: &str, name: &str, bytes: &[u8]) -> (Server, Run) {
    let server = Server::new([
        ("POST /v1/sandboxes", Reply::done(sandbox("a", "running"))),
        ("/v1/builds/context", Reply::json(image())),
        ("/v1/builds", Reply::done(image())),
    ]);
    let dir = server.dir().join("work");
    std::fs::create_dir(&dir).unwrap();
    std::fs::write(dir.join("Dockerfile"), "FROM scratch\n").unwrap();
    std::fs::write(dir.join("clé"), "sesame").unwrap();
    std::fs::write(dir.join(name), bytes).unwrap();
    let mut command = server.command(line);
    command.current_dir(&dir).env("DOCKER_CONFIG", &dir);
    let run = RunningProgram::start(command.stdout(Stdio::piped()).stderr(Stdio::piped())).finish();
    (server, run)
}

#[test]
fn env_file_keeps_its_quotes_and_spaces_in_each_encoding() {
    for encode in ENCODINGS {
        let bytes = encode("A=\"é b\" \nB= 'c'\n");
        let (server, run) = run_with_file("sandbox create a app --env-file vars", "vars", &bytes);
        assert_eq!(run.code, 0, "{run:?}");
        let request = server.request_to("/v1/sandboxes").json();
        assert_eq!(request["env"], json!(["A=\"é b\" ", "B= 'c'"]));
    }
}

#[test]
fn ignore_file_excludes_its_paths_in_each_encoding() {
    for encode in ENCODINGS {
        let (server, run) = run_with_file("image build app .", ".dockerignore", &encode("clé\n"));
        assert_eq!(run.code, 0, "{run:?}");
        let requests = server.requests();
        let upload = requests.iter().find(|r| r.line.contains("/builds/context"));
        let packed = String::from_utf8_lossy(&upload.unwrap().body);
        assert!(packed.contains("FROM scratch") && !packed.contains("sesame"));
    }
}

#[test]
fn unreadable_file_is_refused_by_name_before_any_change() {
    let uses = [
        ("image build app .", "Dockerfile"),
        ("image build app .", ".dockerignore"),
        ("sandbox create a app --env-file vars", "vars"),
        ("sandbox create a --compose .", "compose.yaml"),
    ];
    let files: [&[u8]; 3] = [b"cl\xe9\n", b"c\0l\0\n\0", b"\xff\xfe\0\0c\0\0\0"];
    for (line, name) in uses {
        for bytes in files {
            let (server, run) = run_with_file(line, name, bytes);
            let is_named = run.stderr.contains(&format!("{name}: it is not text"));
            assert!(run.code != 0 && is_named, "{line}: {run:?}");
            assert!(server.requests().iter().all(|r| r.line.starts_with("GET")));
        }
    }
}

#[test]
fn file_whose_lines_end_in_cr_alone_is_refused_by_name() {
    for (line, name) in [
        ("image build app .", ".dockerignore"),
        ("sandbox create a app --env-file vars", "vars"),
    ] {
        let (_, run) = run_with_file(line, name, b"# top\rA=1\r");
        let is_named = run.stderr.contains(&format!("{name}: its lines end in CR"));
        assert!(run.code != 0 && is_named, "{line}: {run:?}");
    }
}
