//! `run -d`: the exit code of its command, `wait`, `logs -f`, `--rm` and `-p`.

use std::io::Read;
use std::net::TcpStream;

use tidepool_cluster_tests::output::EXIT_NOT_FOUND;
use tidepool_cluster_tests::{SharedHost, wait_until};

use crate::logs::read_log;

#[test]
fn exit_code_follows_restores_stops_rollbacks_and_forks() {
    let host = SharedHost::borrow();
    let script = "until [ -s /go ]; do sleep .05; done; echo last; exit $(cat /go)";
    host.cli(["run", "-d", "--name=job", "small", "sh", "-c", script])
        .json();
    host.exec("job", "true");
    host.kill_and_restore("job");
    host.exec("job", "echo 77 >/go");
    assert_eq!(read_log(&host, "-f job"), "last\n");
    assert_eq!(host.cli(["wait", "job"]).code, 77);
    host.cli(["stop", "job"]).json();
    assert_eq!(host.cli(["wait", "job"]).code, 77);
    let shown = host.cli(["inspect", "job"]).json();
    assert_eq!(shown[0]["main_command"]["exit_code"], 77, "{shown}");

    host.cli(["start", "job"]).json();
    host.cli(["fork", "job", "ended"]).json();
    assert_eq!(host.cli(["wait", "ended"]).code, 77);
    let back = host.cli(["rollback", "job", "--to", "@2"]).json();
    assert!(
        back["sandbox"]["main_command"]["exit_code"].is_null(),
        "{back}"
    );
    host.cli(["fork", "job", "other"]).json();
    for (name, code) in [("job", 9), ("other", 0)] {
        host.exec(name, &format!("echo {code} >/go"));
        assert_eq!(host.cli(["wait", name]).code, code);
    }
}

#[test]
fn rollback_to_before_the_start_ends_the_wait_and_deletes_nothing() {
    let host = SharedHost::borrow();
    for (name, options, code) in [("kept", "-d", 137), ("brief", "-d --rm", 2)] {
        host.cli(format!("run {options} --name={name} small sleep 999").split(' '))
            .json();
        host.cli(["rollback", name, "--to", "@1"]).json();
        assert_eq!(host.cli(["wait", name]).code, code);
        host.exec(name, "true");
    }
}

#[test]
fn port_and_sandbox_end_with_the_command() {
    let host = SharedHost::borrow();
    let server = "import socket; s = socket.create_server(('', 80)); open('/up', 'w')
s.accept()[0].sendall(b'hello')";
    let options = "run -d --rm -p 80 --name=web small python3 -c".split(' ');
    let started = host.cli(options.chain([server]));
    let mut words = started.stderr.split_whitespace();
    let addr = words.find(|word| word.starts_with("127.0.0.1:"));
    let addr = addr.unwrap_or_else(|| panic!("{started:?}"));
    host.exec("web", "until [ -e /up ]; do sleep .05; done");
    let mut answer = String::new();
    TcpStream::connect(addr)
        .unwrap()
        .read_to_string(&mut answer)
        .unwrap();
    assert_eq!(answer, "hello");
    wait_until("the sandbox is gone", || {
        host.cli(["inspect", "web"]).code == EXIT_NOT_FOUND
    });
    wait_until("the port is closed", || TcpStream::connect(addr).is_err());
}
