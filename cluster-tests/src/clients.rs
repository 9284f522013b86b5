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
//! The line is `kill-sandbox NAME` for the processes of a sandbox, `kill-host NAME` for its
//! machine, or `kill-machine NUMBER`. A killed machine starts again at `revive-host NAME`, or
//! before the next one is killed.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixListener;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tempfile::TempDir;

use crate::cleanup::remove_all_but_the_image;
use crate::network::{ip, run_in, spawn_in};
use crate::output::{EXIT_NOT_FOUND, id_of};
use crate::pool::{Lendable, Loan};
use crate::{Fleet, issue_certificate, program, wait_until};

const HOSTS: usize = 3;
const E2B_PORT: u16 = 3000;
const E2B_KEY: &str = "e2b_0123456789abcdef0123456789abcdef01234567";

/// Runs a program against a new cluster, and causes the faults that it asks for.
pub fn run_client(command: &mut Command) -> ExitStatus {
    FaultyCluster::start().run_client(command)
}

/// Like [`run_client`], with hosts that mask for lost time, as those of users do.
pub fn run_timed_client(command: &mut Command) -> ExitStatus {
    FaultyCluster::with_options(&["--mask-lost-time=5s"]).run_client(command)
}

/// Like [`run_client`], with a cluster that starts sooner: it has the lean root and no E2B API.
pub fn run_lean_client(command: &mut Command) -> ExitStatus {
    FaultyCluster::around(Fleet::new(HOSTS)).run_client(command)
}

/// Like [`run_client`], with a cluster that other programs may have used before. Panics unless
/// the program succeeds.
pub fn pass_on_shared_cluster(command: &mut Command) {
    let Some(loan) = Loan::take("cluster") else {
        return assert!(run_client(command).success());
    };
    let access: Access = serde_json::from_value(loan.description.clone()).expect("a cluster");
    let status = access.spawn_client(command).0.wait().expect("it ends");
    access.print_warnings_after(status);
    assert!(status.success());
}

/// All that a process needs to start a client of a cluster.
#[derive(Serialize, Deserialize)]
struct Access {
    /// The network namespace of the clients' machine.
    network: PathBuf,
    variables: Vec<(String, String)>,
    logs: Vec<PathBuf>,
}

impl Access {
    fn spawn_client(&self, command: &mut Command) -> ChildGuard {
        let programs = program("tidepool").with_file_name("");
        let path = std::env::var("PATH").unwrap_or_default();
        command.env("PATH", format!("{}:{path}", programs.display()));
        command.envs(self.variables.clone());
        let network = File::open(&self.network).expect("the client's namespace");
        ChildGuard(spawn_in(&network, command).expect("the client starts"))
    }

    fn print_warnings_after(&self, status: ExitStatus) {
        for (i, log) in self.logs.iter().enumerate().filter(|_| !status.success()) {
            let log = std::fs::read_to_string(log).unwrap_or_default();
            for line in log.lines().filter(|line| !line.contains(" INFO ")) {
                eprintln!("host-{i}: {line}");
            }
        }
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

/// Three hosts that suffer the faults which their clients ask for.
pub struct FaultyCluster {
    fleet: Fleet,
    /// The killed host, until it is revived.
    dead: Option<usize>,
    requests: UnixListener,
    /// Has the socket of `requests`, and the clients' certificate.
    dir: TempDir,
}

impl Lendable for FaultyCluster {
    fn describe(&self) -> Value {
        serde_json::to_value(self.describe_access()).expect("its paths are text")
    }

    fn serve(&mut self) {
        if let Ok((mut stream, _)) = self.requests.accept() {
            let line = BufReader::new(&stream).lines().next();
            self.cause_fault(&line.and_then(Result::ok).unwrap_or_default());
            let _ = stream.write_all(b"ok\n");
        }
    }

    fn reset(&mut self) -> bool {
        self.revive_host();
        self.fleet.wait_for_active_hosts();
        remove_all_but_the_image(self.fleet.host(0)).is_some()
    }
}

impl FaultyCluster {
    /// Starts the hosts with the E2B API, and with a whole Debian as image `small`.
    pub fn start() -> Self {
        Self::with_options(&[])
    }

    fn with_options(further: &[&str]) -> Self {
        let addr = format!("0.0.0.0:{E2B_PORT}");
        let all = [&["--e2b", &addr, "--e2b-key", E2B_KEY], further].concat();
        let options = |_| Vec::from_iter(all.iter().map(Into::into));
        let fleet = Fleet::start_empty(HOSTS, None, options, |_| {});
        // The suites of others expect more than the lean root has.
        let root = crate::build_rootfs("small").display().to_string();
        let import = ["image", "import", "small", &root];
        fleet.host(0).cli(import).json();
        fleet.wait_for_replicas(HOSTS as u64);
        Self::around(fleet)
    }

    fn around(fleet: Fleet) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let store = fleet.host(0).state().join("store");
        issue_certificate(&store, "user", &dir.path().join("identity"));
        let requests = UnixListener::bind(dir.path().join("faults")).expect("a socket");
        requests.set_nonblocking(true).expect("a socket");
        run_in(&fleet.open_client_network(), start_balancer).expect("the balancer starts");
        Self {
            fleet,
            dead: None,
            requests,
            dir,
        }
    }

    fn describe_access(&self) -> Access {
        let join = |of: &dyn Fn(usize) -> String| (0..HOSTS).map(of).collect::<Vec<_>>().join(",");
        let socket = |i| self.fleet.host(i).socket().display().to_string();
        let file = |name| self.dir.path().join(name).display().to_string();
        let url = format!("http://127.0.0.1:{E2B_PORT}");
        let variables = [
            ("TIDEPOOL_HOSTS", join(&|i| self.fleet.addr(i))),
            ("TIDEPOOL_IDENTITY", file("identity")),
            ("TIDEPOOL_TEST_SOCKETS", join(&socket)),
            ("TIDEPOOL_TEST_FAULTS", file("faults")),
            ("E2B_API_URL", url.clone()),
            ("E2B_SANDBOX_URL", url.clone()),
            ("E2B_VOLUME_API_URL", url),
            ("E2B_API_KEY", E2B_KEY.into()),
        ];
        Access {
            network: self.fleet.locate_client_network(),
            variables: variables.map(|(name, value)| (name.into(), value)).into(),
            logs: Vec::from_iter((0..HOSTS).map(|i| self.fleet.host(i).dir().join("log"))),
        }
    }

    fn run_client(mut self, command: &mut Command) -> ExitStatus {
        let access = self.describe_access();
        let mut client = access.spawn_client(command);
        loop {
            if let Some(status) = client.0.try_wait().expect("its status") {
                access.print_warnings_after(status);
                return status;
            }
            self.serve();
            std::thread::sleep(Duration::from_millis(10));
        }
    }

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
            Some(("kill-machine", number)) => {
                self.revive_host();
                let number = number.parse().expect("the number of a host");
                self.fleet.kill_machine(number);
                self.dead = Some(number);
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
