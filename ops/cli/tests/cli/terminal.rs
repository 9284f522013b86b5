//! Behaviour on a terminal: raw mode, its size, progress bars and narrow tables.

use std::fs::File;
use std::io::Read;
use std::os::fd::OwnedFd;
use std::process::Stdio;
use std::sync::{Arc, Mutex};

use rustix::process::Signal;
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{Winsize, tcgetattr, tcgetwinsize, tcsetwinsize};
use serde_json::json;

use crate::exec::{exit, server, started, stdout};
use crate::output::{ID, sandbox};
use crate::server::{Reply, RunningProgram, Server, Step};

/// A pseudo-terminal. A thread reads its output all the time, so that no writer blocks.
struct Pty {
    master: Arc<OwnedFd>,
    device: File,
    seen: Arc<Mutex<Vec<u8>>>,
}

impl Pty {
    fn new(cols: u16, rows: u16) -> Self {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&master).unwrap();
        unlockpt(&master).unwrap();
        let name = ptsname(&master, Vec::new()).unwrap();
        let fd = rustix::fs::open(
            name,
            rustix::fs::OFlags::RDWR | rustix::fs::OFlags::NOCTTY,
            rustix::fs::Mode::empty(),
        )
        .unwrap();
        let pty = Self {
            master: Arc::new(master),
            device: fd.into(),
            seen: Arc::default(),
        };
        pty.resize(cols, rows);
        let mut reader = File::from(pty.master.try_clone().unwrap());
        let seen = pty.seen.clone();
        std::thread::spawn(move || {
            let mut buffer = [0u8; 4096];
            // Ends with EIO when the last holder of the device closes it.
            while let Ok(n @ 1..) = reader.read(&mut buffer) {
                seen.lock().unwrap().extend_from_slice(&buffer[..n]);
            }
        });
        pty
    }

    fn resize(&self, cols: u16, rows: u16) {
        let size = Winsize {
            ws_row: rows,
            ws_col: cols,
            ws_xpixel: 0,
            ws_ypixel: 0,
        };
        tcsetwinsize(&self.device, size).unwrap();
        assert_eq!(tcgetwinsize(&self.device).unwrap().ws_col, cols);
    }

    fn type_in(&self, bytes: &[u8]) {
        assert_eq!(
            rustix::io::write(&*self.master, bytes).unwrap(),
            bytes.len()
        );
    }

    fn stdio(&self) -> Stdio {
        self.device.try_clone().unwrap().into()
    }

    /// The settings that raw mode changes.
    fn modes(&self) -> String {
        let t = tcgetattr(&self.device).unwrap();
        format!(
            "{:?} {:?} {:?} {:?}",
            t.local_modes, t.input_modes, t.output_modes, t.control_modes
        )
    }

    /// Waits until the output contains `text`, and returns all output.
    fn wait_for(&self, text: &str) -> String {
        for _ in 0..6000 {
            let seen = String::from_utf8_lossy(&self.seen.lock().unwrap()).into_owned();
            if seen.contains(text) {
                return seen;
            }
            std::thread::sleep(std::time::Duration::from_millis(10));
        }
        panic!(
            "{text:?} was not shown: {:?}",
            String::from_utf8_lossy(&self.seen.lock().unwrap())
        );
    }

    fn exec(&self, server: &Server) -> RunningProgram {
        let mut command = server.command("exec -it --key k web -- bash");
        RunningProgram::start(
            command
                .stdin(self.stdio())
                .stdout(self.stdio())
                .stderr(self.stdio()),
        )
    }
}

const STDIN: &str = "/execs/k/stdin";

#[test]
fn terminal_is_raw_while_the_command_runs_and_restored_after_it() {
    let pty = Pty::new(101, 41);
    let before = pty.modes();
    let server = server([
        started(false),
        // In raw mode a key arrives without a newline, and a carriage return stays one.
        Step::Until(STDIN, b"a\r\x03".to_vec()),
        stdout(b"shown\r\n"),
        Step::Until("/execs/k/resize", br#"{"cols":77,"rows":33}"#.to_vec()),
        exit(json!({"code": 5})),
    ]);
    let running = pty.exec(&server);
    server.wait_for("/exec", b"bash");
    // Wait for raw mode: until then, the terminal does not pass Ctrl-C on as a byte.
    while pty.modes() == before {
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    pty.type_in(b"a\r\x03");
    pty.wait_for("shown");
    pty.resize(77, 33);
    running.signal(Signal::WINCH);
    let run = running.finish();
    assert_eq!(run.code, 5);
    assert_eq!(pty.modes(), before);
    let body = server.request_to("/exec").json();
    assert_eq!(body["tty"], json!({"cols": 101, "rows": 41}));
    assert_eq!(body["env"], json!(["TERM=xterm-test"]));
    assert!(
        server
            .requests()
            .iter()
            .all(|a| !a.line.ends_with("/signal")),
        "{:?}",
        server.requests()
    );
}

#[test]
fn terminal_is_restored_after_a_lost_connection() {
    let pty = Pty::new(80, 24);
    let before = pty.modes();
    let server = server([started(false), Step::Until(STDIN, b"x".to_vec()), Step::Cut]);
    let running = pty.exec(&server);
    pty.type_in(b"x");
    assert_eq!(running.finish().code, 12);
    assert_eq!(pty.modes(), before);
    // The message starts at the left edge: the terminal was restored before.
    pty.wait_for("tidepool: error: the connection to the host daemon was lost");
    pty.wait_for("\r\ntidepool: ");
}

#[test]
fn terminal_is_restored_after_a_signal_or_the_escape_keys() {
    for escape in [true, false] {
        let pty = Pty::new(80, 24);
        let before = pty.modes();
        let server = server([
            started(false),
            Step::Until(STDIN, b"x".to_vec()),
            stdout(b"up"),
            Step::Hang,
        ]);
        let running = pty.exec(&server);
        pty.type_in(b"x");
        pty.wait_for("up");
        assert_ne!(pty.modes(), before);
        if escape {
            // Three Ctrl-] in a row end the client.
            pty.type_in(b"\x1d\x1d\x1d");
        } else {
            running.signal(Signal::TERM);
        }
        assert_eq!(running.finish().code, 130);
        assert_eq!(pty.modes(), before);
    }
}

#[test]
fn screen_is_left_in_its_normal_modes_after_any_signal() {
    for signal in [Signal::TERM, Signal::HUP] {
        let pty = Pty::new(80, 24);
        let before = pty.modes();
        let editor = stdout(b"\x1b[?1049h\x1b[?25l\x1b[?2004h\x1b[?2004lup");
        let server = server([started(false), editor, Step::Hang]);
        let running = pty.exec(&server);
        pty.wait_for("up");
        running.signal(signal);
        assert_eq!(running.finish().code, 130);
        pty.wait_for("up\x1b[?25h\x1b[?1049ltidepool: error");
        assert_eq!(pty.modes(), before);
    }
}

/// Serves a command whose connection breaks, and then these jobs of its sandbox.
fn serve_restore(jobs: Reply) -> Server {
    let first = [started(false), stdout(b"\x1b[?1049hold"), Step::Cut];
    let second = [
        started(false),
        stdout(b"old\x1b[6n|new\x1b[6n"),
        Step::Until(STDIN, b"typed".to_vec()),
        exit(json!({"code": 5})),
    ];
    let by_id = |end| format!("/v1/sandboxes/{ID}/{end}");
    Server::new([
        ("/v1/sandboxes/web", Reply::json(sandbox("web", "running"))),
        ("/v1/sandboxes/web/exec", Reply::steps(first)),
        (&by_id("jobs"), jobs),
        (&by_id("exec"), Reply::steps(second)),
    ])
}

#[test]
fn terminal_attaches_again_and_does_not_answer_old_queries() {
    let job = json!({"request": {"key": "k"}, "pid": 7, "stdin_bytes": 0, "stdout_bytes": 8,
        "stderr_bytes": 0});
    let (server, pty) = (serve_restore(Reply::json(json!([job]))), Pty::new(80, 24));
    let running = pty.exec(&server);
    pty.wait_for("old\x1b[?1049l");
    pty.wait_for("old|new\x1b[6n");
    // The new size follows the new connection of the input.
    server.wait_for("/execs/k/resize", b"cols");
    pty.type_in(b"typed");
    assert_eq!(running.finish().code, 5);
}

#[test]
fn terminal_starts_no_command_but_a_shell_a_second_time() {
    let (server, pty) = (serve_restore(Reply::json(json!([]))), Pty::new(80, 24));
    let mut command = server.command("exec -it --key k web -- bash deploy.sh");
    command
        .stdin(pty.stdio())
        .stdout(pty.stdio())
        .stderr(pty.stdio());
    assert_eq!(RunningProgram::start(&mut command).finish().code, 12);
    pty.wait_for("the command no longer runs in it");
    server.request_to("/exec");

    let _running = pty.exec(&server);
    server.wait_for(&format!("{ID}/exec"), b"bash");
}

#[test]
fn ctrl_c_ends_the_wait_for_a_restore() {
    let dead = Reply::failed(503, "unavailable", "web is not running");
    let (server, pty) = (serve_restore(dead), Pty::new(80, 24));
    let before = pty.modes();
    let running = pty.exec(&server);
    server.wait_for("/jobs", b"");
    pty.type_in(b"\x03");
    assert_eq!(running.finish().code, 130);
    assert_eq!(pty.modes(), before);
}

#[test]
fn progress_is_drawn_only_on_a_terminal() {
    let server = Server::new([("/v1/sandboxes", Reply::done(sandbox("web", "running")))]);
    let pty = Pty::new(100, 24);
    let mut command = server.command("sandbox create web debian");
    let run = RunningProgram::start(command.stdout(Stdio::piped()).stderr(pty.stdio())).finish();
    assert_eq!(
        (run.code, run.stdout.as_str()),
        (0, "created web (00112233) from debian: running\n")
    );
    pty.wait_for("working hard");
    pty.wait_for("5 B of 10 B");

    let pty = Pty::new(100, 24);
    let mut command = server.command("-q sandbox create web debian");
    let run = RunningProgram::start(command.stdout(Stdio::piped()).stderr(pty.stdio())).finish();
    assert_eq!(run.code, 0);
    assert_eq!(*pty.seen.lock().unwrap(), b"");

    let run = server.run("sandbox create web debian");
    assert_eq!(run.stderr, "");
    let run = server.run("-v sandbox create web debian");
    assert_eq!(
        run.stderr.matches("tidepool: working hard\n").count(),
        1,
        "{run:?}"
    );
}

#[test]
fn table_on_a_narrow_terminal_is_shortened() {
    let mut long = sandbox("web", "running");
    long["capture_error"] = json!("x");
    long["name"] = json!("n".repeat(120));
    let server = Server::new([("/v1/sandboxes", Reply::json(json!([long])))]);
    let pty = Pty::new(120, 24);
    let mut command = server.command("sandbox list");
    let run = RunningProgram::start(command.stdout(pty.stdio()).stderr(Stdio::piped())).finish();
    assert_eq!(run.code, 0);
    let seen = pty.wait_for("last ");
    let row = seen.lines().nth(1).unwrap();
    assert!(row.len() <= 120 && row.contains("nn.."), "{seen:?}");
}
