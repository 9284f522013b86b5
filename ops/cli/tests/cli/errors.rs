//! Failures: the exit code and the message of each.

use std::os::unix::net::UnixListener;
use std::process::Stdio;

use bytes::Bytes;
use rustix::process::Signal;
use serde_json::json;
use tidepool_proto::error::ErrorKind;

use crate::output::sandbox;
use crate::server::{Reply, RunningProgram, Server, Step};
use crate::{Run, tidepool};

#[test]
fn error_of_the_daemon_sets_the_exit_code_of_its_kind() {
    for (kind, code) in [
        (ErrorKind::Invalid, 2),
        (ErrorKind::NotFound, 10),
        (ErrorKind::Conflict, 11),
        (ErrorKind::Fenced, 11),
        (ErrorKind::Unavailable, 12),
        (ErrorKind::Corruption, 13),
        (ErrorKind::Denied, 1),
        (ErrorKind::Failed, 1),
    ] {
        let name = json!(kind).as_str().unwrap().to_owned();
        let message = format!("it is {name} today");
        let event = json!({"type": "error", "error": {"kind": name, "message": message}});
        let progress = json!({"type": "progress", "stage": "s", "done": 0, "total": null});
        let server = Server::new([
            (
                "/v1/sandboxes/web",
                Reply::failed(kind.http_status(), &name, &message),
            ),
            ("/v1/sandboxes/web/restore", Reply::lines([progress, event])),
        ]);
        for line in ["sandbox show web", "restore web"] {
            let run = server.run(line);
            assert_eq!(run.code, code, "{run:?}");
            assert_eq!(run.stdout, "", "{run:?}");
            assert_eq!(run.stderr, format!("tidepool: error: {message}\n"));

            let run = server.run(&format!("--json {line}"));
            assert_eq!(run.code, code, "{run:?}");
            let error = json!({"kind": name, "message": message, "exit_code": code});
            assert_eq!(run.json(), json!({"error": error}));
        }
    }
}

#[test]
fn json_error_has_the_reason_of_the_api() {
    let error = json!({"kind": "unavailable", "message": "it is full", "reason": "no_room"});
    let event = json!({"type": "error", "error": error});
    let server = Server::new([("/v1/sandboxes/web/restore", Reply::lines([event]))]);
    let run = server.run("--json restore web");
    assert_eq!(run.json()["error"]["reason"], "no_room", "{run:?}");
}

#[test]
fn missing_daemon_is_unavailable_with_a_hint_how_to_start_it() {
    let dir = tempfile::Builder::new().prefix("tp").tempdir().unwrap();
    let socket = dir.path().join("host.sock");
    let missing: Run = tidepool(&socket, ["status"]).output().unwrap().into();
    // A killed daemon leaves a socket without a listener.
    drop(UnixListener::bind(&socket).unwrap());
    let refused: Run = tidepool(&socket, ["exec", "web", "--", "true"])
        .output()
        .unwrap()
        .into();
    for run in [missing, refused] {
        assert_eq!(run.code, 12, "{run:?}");
        assert_eq!(run.stdout, "");
        assert!(
            run.stderr
                .starts_with("tidepool: error: no host daemon answers at"),
            "{run:?}"
        );
        assert!(run.stderr.contains("tidepool-host --state-dir"), "{run:?}");
        // The command cannot have run, so there is nothing to repeat.
        assert!(!run.stderr.contains("--key"), "{run:?}");
    }
}

#[test]
fn socket_from_the_environment_is_used() {
    let server = Server::new([("/v1/sandboxes/web", Reply::json(sandbox("web", "running")))]);
    let run: Run = std::process::Command::new(env!("CARGO_BIN_EXE_tidepool"))
        .env_remove("TIDEPOOL_HOSTS")
        .env("TIDEPOOL_SOCKET", server.socket())
        .args(["sandbox", "show", "web", "--json"])
        .output()
        .unwrap()
        .into();
    assert_eq!(run.code, 0, "{run:?}");
    assert_eq!(run.json(), sandbox("web", "running"));
}

#[test]
fn answer_that_is_not_json_is_reported_as_unexpected() {
    let garbage = Reply::steps([Step::Raw(Bytes::from_static(b"<html>\x1b[31m"))]);
    let mut teapot = Reply::steps([Step::Raw(Bytes::from_static(b"short and stout\n"))]);
    teapot.status = 418;
    let server = Server::new([
        ("/v1/sandboxes/garbage", garbage.clone()),
        ("/v1/sandboxes/garbage/restore", garbage),
        ("/v1/sandboxes/teapot", teapot),
    ]);
    for (line, code, text) in [
        ("sandbox show garbage", 1, "unexpected answer"),
        ("restore garbage", 1, "unexpected answer"),
        ("sandbox show teapot", 1, "HTTP status 418: short and stout"),
        ("sandbox show nobody", 10, "HTTP status 404"),
    ] {
        let run = server.run(line);
        assert_eq!((run.code, run.stdout.as_str()), (code, ""), "{run:?}");
        assert!(run.stderr.contains(text), "{run:?}");
        assert!(!run.stderr.contains('\x1b'), "{run:?}");
    }
}

#[test]
fn line_or_document_over_its_limit_is_refused() {
    let piece = Step::Raw(Bytes::from(vec![b' '; 1 << 20]));
    let endless = |pieces| Reply::steps(std::iter::repeat_n(piece.clone(), pieces));
    let server = Server::new([
        ("/v1/sandboxes/web/restore", endless(17)),
        ("/v1/sandboxes", endless(65)),
    ]);
    for line in ["restore web", "sandbox list"] {
        let run = server.run(line);
        assert_eq!((run.code, run.stdout.as_str()), (1, ""), "{run:?}");
        assert!(run.stderr.contains("unexpected answer"), "{run:?}");
    }
}

#[test]
fn connection_that_breaks_during_an_answer_is_unavailable() {
    let progress = json!({"type": "progress", "stage": "reading files", "done": 1, "total": null});
    let server = Server::new([
        (
            "/v1/sandboxes/cut/restore",
            Reply::steps([Step::Line(progress.clone()), Step::Cut]),
        ),
        (
            "/v1/sandboxes/end/restore",
            Reply::steps([Step::Line(progress)]),
        ),
        (
            "/v1/sandboxes/cut",
            Reply::steps([Step::Raw(Bytes::from_static(b"{")), Step::Cut]),
        ),
    ]);
    for line in ["restore cut", "restore end", "sandbox show cut"] {
        let run = server.run(line);
        assert_eq!((run.code, run.stdout.as_str()), (12, ""), "{run:?}");
        if line.starts_with("restore") {
            assert!(run.stderr.contains("lost while reading files"), "{run:?}");
        }
    }
}

#[test]
fn invalid_arguments_exit_with_2_without_a_request() {
    let server = Server::new([]);
    for line in [
        "",
        "bogus",
        "image",
        "image import onlyname",
        "sandbox create web",
        "sandbox create web img --image img",
        "sandbox create web img --env NOVALUE",
        "sandbox create web img --memory lots",
        "sandbox create web img --pids 0",
        "sandbox create web img --mount /data",
        "sandbox rm",
        "sandbox show ",
        "exec web",
        "exec web --timeout soon -- true",
        "exec web --timeout 0s -- true",
        "exec web -e =x -- true",
        "exec web --key  -- true",
        "command kill web",
        "command kill web k --signal NOPE",
        "turn list web --limit 0",
        "turn list web --last 1 --from 2",
        "rollback web",
        "status -q -v",
        "completions tcl",
    ] {
        let run = server.run(line);
        assert_eq!(
            (run.code, run.stdout.as_str()),
            (2, ""),
            "{line:?}: {run:?}"
        );
        assert!(!run.stderr.is_empty());
    }
    assert!(server.requests().is_empty(), "{:?}", server.requests());
}

#[test]
fn help_version_and_completions_work_without_a_daemon() {
    let server = Server::new([]);
    for (line, text) in [
        ("--help", "A first session"),
        ("exec --help", "Exit codes"),
        ("sandbox rm --help", "checkpoints and turns are kept"),
        ("--version", "tidepool 0."),
        ("completions bash", "_tidepool()"),
        ("completions zsh", "#compdef tidepool"),
        ("completions fish", "complete -c tidepool"),
    ] {
        let run = server.run(line);
        assert_eq!((run.code, run.stderr.as_str()), (0, ""), "{run:?}");
        assert!(run.stdout.contains(text), "{line}: {run:?}");
    }
    assert!(server.requests().is_empty());
}

#[test]
fn help_of_each_command_has_an_example() {
    let server = Server::new([]);
    for command in [
        "image import",
        "image list",
        "sandbox create",
        "sandbox list",
        "sandbox show",
        "sandbox rm",
        "sandbox pause",
        "sandbox resume",
        "exec",
        "command list",
        "command kill",
        "turn list",
        "checkpoint create",
        "checkpoint list",
        "checkpoint show",
        "checkpoint diff",
        "restore",
        "rollback",
        "fork",
        "status",
        "completions",
    ] {
        let run = server.run(&format!("{command} --help"));
        assert_eq!(run.code, 0);
        assert!(
            run.stdout.contains(&format!("  tidepool {command}")),
            "{command}: {run:?}"
        );
    }
}

#[test]
fn closed_stdout_pipe_ends_a_listing_without_an_error() {
    let server = Server::new([(
        "/v1/sandboxes",
        Reply::json(json!([sandbox("web", "running")])),
    )]);
    for line in [
        "sandbox list",
        "--json sandbox list",
        "--help",
        "completions bash",
    ] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = server.command(line);
        let run = RunningProgram::start(command.stdout(writer).stderr(Stdio::piped())).finish();
        assert_eq!((run.code, run.stderr.as_str()), (0, ""), "{line}: {run:?}");
    }
}

#[test]
fn full_disk_behind_stdout_is_an_error() {
    let server = Server::new([(
        "/v1/sandboxes",
        Reply::json(json!([sandbox("web", "running")])),
    )]);
    let full = std::fs::OpenOptions::new()
        .write(true)
        .open("/dev/full")
        .unwrap();
    let mut command = server.command("sandbox list");
    let run = RunningProgram::start(command.stdout(full).stderr(Stdio::piped())).finish();
    assert_eq!(run.code, 1, "{run:?}");
    assert!(run.stderr.contains("cannot write to stdout"), "{run:?}");
}

#[test]
fn signal_during_a_request_exits_with_130() {
    for signal in [Signal::INT, Signal::TERM] {
        let server = Server::new([("/v1/images", Reply::steps([Step::Hang]))]);
        let mut command = server.command("image import a /nowhere");
        let running = RunningProgram::start(command.stdout(Stdio::piped()).stderr(Stdio::piped()));
        server.wait_for("POST /v1/images", b"/nowhere");
        running.signal(signal);
        let run = running.finish();
        assert_eq!((run.code, run.stdout.as_str()), (130, ""), "{run:?}");
        assert!(
            run.stderr.starts_with("tidepool: error: cancelled"),
            "{run:?}"
        );
    }
}
