//! A cluster for tests in other languages, started by `tidepool-test-cluster` and
//! `tests/clients.rs`. The tests find it by these variables:
//!
//! | variable | value |
//! |---|---|
//! | `TIDEPOOL_HOSTS`, `TIDEPOOL_IDENTITY` | three hosts with the image `small`; a certificate |
//! | `TIDEPOOL_TEST_SOCKETS` | the sockets of these hosts |
//! | `E2B_API_URL`, `E2B_SANDBOX_URL`, `E2B_API_KEY` | a load balancer in front of them |
//! | `E2B_VOLUME_API_URL` | the same load balancer |
//! | `TIDEPOOL_TEST_FAULTS` | a socket that takes a line and answers `ok` |
//!
//! The line is `kill-sandbox NAME` for the processes of a sandbox, or `kill-host NAME` for its
//! machine. A killed machine starts again at `revive-host NAME`, or before the next one is killed.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use serde_json::Value;

use crate::network::{ip, run_in, spawn_in};
use crate::output::{EXIT_NOT_FOUND, id_of};
use crate::{Fleet, issue_certificate, program, wait_until};

const HOSTS: usize = 3;
const E2B_PORT: u16 = 3000;
const E2B_KEY: &str = "e2b_0123456789abcdef0123456789abcdef01234567";

/// Runs a program against a new cluster, and causes the faults that it asks for.
pub fn run_client(command: &mut Command) -> ExitStatus {
    let addr = format!("0.0.0.0:{E2B_PORT}");
    let options = |_| {
        ["--e2b", &addr, "--e2b-key", E2B_KEY]
            .map(Into::into)
            .into()
    };
    let fleet = Fleet::start_empty(HOSTS, None, options, |_| {});
    // The suites of others expect a whole Debian.
    let root = crate::build_rootfs("small").display().to_string();
    fleet
        .host(0)
        .cli(["image", "import", "small", &root])
        .json();
    fleet.wait_for_replicas(HOSTS as u64);
    run_against(fleet, command)
}

/// Like [`run_client`], with a cluster that starts sooner: it has the lean root and no E2B API.
pub fn run_lean_client(command: &mut Command) -> ExitStatus {
    run_against(Fleet::new(HOSTS), command)
}

fn run_against(fleet: Fleet, command: &mut Command) -> ExitStatus {
    let mut cluster = FaultyCluster { fleet, dead: None };
    let fleet = &cluster.fleet;
    let dir = tempfile::tempdir().expect("a directory");
    let (faults, identity) = (dir.path().join("faults"), dir.path().join("identity"));
    issue_certificate(&fleet.host(0).state().join("store"), "user", &identity);
    let requests = UnixListener::bind(&faults).expect("a socket");
    requests.set_nonblocking(true).expect("a socket");
    let netns = fleet.open_client_network();
    run_in(&netns, start_balancer).expect("the balancer starts");

    let join = |of: &dyn Fn(usize) -> String| (0..HOSTS).map(of).collect::<Vec<_>>().join(",");
    let url = format!("http://127.0.0.1:{E2B_PORT}");
    let (programs, path) = (
        program("tidepool").with_file_name(""),
        std::env::var("PATH").unwrap_or_default(),
    );
    command
        .env("PATH", format!("{}:{path}", programs.display()))
        .env("TIDEPOOL_HOSTS", join(&|i| fleet.addr(i)))
        .env("TIDEPOOL_IDENTITY", identity)
        .env(
            "TIDEPOOL_TEST_SOCKETS",
            join(&|i| fleet.host(i).socket().display().to_string()),
        )
        .env("TIDEPOOL_TEST_FAULTS", faults)
        .envs([("E2B_API_URL", &url), ("E2B_SANDBOX_URL", &url)])
        .env("E2B_VOLUME_API_URL", &url)
        .env("E2B_API_KEY", E2B_KEY);
    let mut client = ChildGuard(spawn_in(&netns, command).expect("the client starts"));
    loop {
        if let Some(status) = client.0.try_wait().expect("its status") {
            if !status.success() {
                cluster.print_warnings();
            }
            return status;
        }
        if let Ok((mut stream, _)) = requests.accept() {
            let line = BufReader::new(&stream).lines().next();
            cluster.cause_fault(&line.and_then(Result::ok).unwrap_or_default());
            let _ = stream.write_all(b"ok\n");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Kills its process when dropped, also after a failed test.
pub struct ChildGuard(pub Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct FaultyCluster {
    fleet: Fleet,
    /// The killed host, until it is revived.
    dead: Option<usize>,
}

impl FaultyCluster {
    fn cause_fault(&mut self, request: &str) {
        match request.split_once(' ') {
            Some(("kill-sandbox", name)) => {
                if let Some((holder, id)) = self.find_holder(name) {
                    self.fleet.host(holder).kill_sandbox(&id);
                }
            }
            Some(("kill-host", name)) => {
                self.revive_host();
                let holder = self.find_holder(name).map_or(0, |(holder, _)| holder);
                self.fleet.kill_machine(holder);
                self.dead = Some(holder);
            }
            Some(("revive-host", _)) => self.revive_host(),
            _ => panic!("there is no fault {request:?}"),
        }
    }

    fn revive_host(&mut self) {
        if let Some(dead) = self.dead.take() {
            self.fleet.host_mut(dead).start();
            self.fleet.wait_for_replicas(HOSTS as u64);
        }
    }

    /// Waits for the end of a failover, then returns the holder and the id of a sandbox.
    /// Returns `None` if the sandbox is stopped or unknown.
    fn find_holder(&self, name: &str) -> Option<(usize, String)> {
        // Ask host 0, or host 1 if host 0 is dead.
        let living = self.fleet.host(usize::from(self.dead == Some(0)));
        let mut shown = Value::Null;
        wait_until("the sandbox has settled", || {
            let output = living.cli(["sandbox", "show", name]);
            shown = serde_json::from_str(&output.stdout).unwrap_or_default();
            matches!(output.code, 0 | EXIT_NOT_FOUND)
                && shown["stranded"].is_null()
                && shown["state"] != "starting"
        });
        let holder = shown["host"]
            .as_str()?
            .strip_prefix("host-")?
            .parse()
            .ok()?;
        Some((holder, id_of(&shown)))
    }

    fn print_warnings(&self) {
        for i in 0..HOSTS {
            let log = self.fleet.host(i).log();
            for line in log.lines().filter(|line| !line.contains(" INFO ")) {
                eprintln!("host-{i}: {line}");
            }
        }
    }
}

/// Passes each connection to the next host that accepts it, until this process ends.
fn start_balancer() -> io::Result<()> {
    let listener = TcpListener::bind(("127.0.0.1", E2B_PORT))?;
    let mut hosts: Vec<SocketAddr> = (1..=HOSTS as u64)
        .map(|n| (ip(n), E2B_PORT).into())
        .collect();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            hosts.rotate_left(1);
            if let Ok(host) = TcpStream::connect(&hosts[..]) {
                let _ = copy_in_background(&client, &host).and(copy_in_background(&host, &client));
            }
        }
    });
    Ok(())
}

fn copy_in_background(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
    to.set_nodelay(true)?;
    std::thread::spawn(move || {
        let _ = io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
    Ok(())
}

/// Writes a self-signed certificate of a server at 127.0.0.1, and its key.
pub fn issue_loopback_certificate(cert: &str, key: &str) {
    let script = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
                  -subj /CN=loopback -addext basicConstraints=CA:FALSE \
                  -addext subjectAltName=IP:127.0.0.1 -out $0 -keyout $1";
    crate::run_command("sh", &["-c", script, cert, key]);
}
