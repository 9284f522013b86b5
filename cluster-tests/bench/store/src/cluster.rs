//! A cluster of `tidepool-store` processes on loopback. `main.rs` starts it for the measurements.

use std::fs::File;
use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};

use crate::process::Process;

/// How long the groups may take to get all voters and a leader.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long to wait for an even distribution of leaders before measuring anyway.
const BALANCE_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Process>,
    addrs: Vec<SocketAddr>,
    identity: ClientIdentity,
    /// The number of groups that each node leads at the start of the measurements.
    pub(crate) leads: Vec<usize>,
}

/// Returns whether the numbers of groups that the nodes lead differ by at most two.
fn is_even(leads: &[usize]) -> bool {
    let most = leads.iter().max().copied().unwrap_or(0);
    leads.iter().all(|n| most - n <= 2)
}

/// Finds a free UDP port.
fn find_free_port() -> Result<SocketAddr> {
    Ok(UdpSocket::bind("127.0.0.1:0")?.local_addr()?)
}

/// Prepares a run of `tidepool-store` from this program's directory.
fn store_command() -> Result<Command> {
    let path = std::env::current_exe()?.with_file_name("tidepool-store");
    ensure!(
        path.exists(),
        "{} does not exist; run `cargo build --workspace` first",
        path.display()
    );
    Ok(Command::new(path))
}

fn run_command(command: &mut Command) -> Result<String> {
    let out = command.stdin(Stdio::null()).output()?;
    let said = String::from_utf8_lossy(&out.stderr);
    ensure!(out.status.success(), "{command:?} failed: {said}");
    Ok(String::from_utf8(out.stdout)?.trim().to_owned())
}

fn start_server(mut command: Command, log: &Path) -> Result<Process> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(File::create(log)?)
        .env("RUST_LOG", "warn");
    Process::start(&mut command)
}

impl Cluster {
    /// Starts `count` nodes below `dir` and waits until each has a replica of every group.
    pub(crate) async fn start(dir: &Path, count: usize) -> Result<Self> {
        let data = |i: usize| dir.join(format!("node-{i}"));
        let log = |i: usize| dir.join(format!("node-{i}.log"));
        run_command(store_command()?.arg("init").arg("--data").arg(data(0)))?;
        let mut addrs = vec![find_free_port()?];
        let mut first = store_command()?;
        first.arg("run").arg("--data").arg(data(0));
        first.args(["--listen", &addrs[0].to_string()]);
        let mut nodes = vec![start_server(first, &log(0))?];
        let issue = |role: &str, out: &Path| -> Result<ClientIdentity> {
            let mut command = store_command()?;
            command.arg("issue-client").arg("--data").arg(data(0));
            run_command(command.args(["--role", role]).arg("--out").arg(out))?;
            Ok(ClientIdentity::load(out)?)
        };
        let identity = issue("host", &dir.join("host"))?;
        let operator = issue("operator", &dir.join("operator"))?;
        let reach = |addrs: &[SocketAddr], who: &ClientIdentity| {
            Client::connect(ClientConfig::new(addrs.to_vec(), who.clone()))
        };
        let client = reach(&addrs, &operator).await?;
        for i in 1..count {
            let token = client.issue_token(Duration::from_secs(600), 1).await?;
            let addr = find_free_port()?;
            let mut member = store_command()?;
            member.arg("join").arg("--data").arg(data(i));
            member.args(["--token", &token, "--listen", &addr.to_string()]);
            nodes.push(start_server(member, &log(i))?);
            addrs.push(addr);
        }
        let mut cluster = Self {
            nodes,
            addrs,
            identity,
            leads: Vec::new(),
        };
        cluster
            .settle(&client, &(0..count).map(log).collect::<Vec<_>>())
            .await?;
        Ok(cluster)
    }

    async fn settle(&mut self, operator: &Client, logs: &[PathBuf]) -> Result<()> {
        let begun = Instant::now();
        let mut whole_since: Option<Instant> = None;
        loop {
            for (node, log) in self.nodes.iter_mut().zip(logs) {
                if !node.is_running() {
                    let text = std::fs::read_to_string(log).unwrap_or_default();
                    bail!("a store node ended: {}", text.trim());
                }
            }
            let (whole, leads) = self.inspect(operator).await?;
            self.leads = leads;
            if whole {
                let since = *whole_since.get_or_insert_with(Instant::now);
                if is_even(&self.leads) || since.elapsed() > BALANCE_TIMEOUT {
                    return Ok(());
                }
            }
            ensure!(
                begun.elapsed() < SETTLE_TIMEOUT,
                "not every group has {} voters and a leader after {SETTLE_TIMEOUT:?}",
                self.nodes.len()
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether every node has every group, and the number of groups that each leads.
    async fn inspect(&self, operator: &Client) -> Result<(bool, Vec<usize>)> {
        let list = operator.nodes().await?;
        let mut whole = list.len() == self.nodes.len();
        let mut leads = vec![0; self.nodes.len()];
        for (node, led) in list.iter().zip(&mut leads) {
            let Ok((status, topology)) = &node.answer else {
                return Ok((false, leads));
            };
            // Leader 0 means that the node knows no leader.
            let all = topology
                .groups
                .iter()
                .all(|g| g.here && g.leader != 0 && g.voters.len() == self.nodes.len());
            // `>` because the groups are the shards and the meta group.
            whole &= status.ready && all && topology.groups.len() > status.shards as usize;
            *led = topology
                .groups
                .iter()
                .filter(|g| g.leader == node.id.0)
                .count();
        }
        Ok((whole, leads))
    }

    /// Connects a new client.
    pub(crate) async fn client(&self) -> Result<Client> {
        let cfg = ClientConfig::new(self.addrs.clone(), self.identity.clone());
        Client::connect(cfg)
            .await
            .context("connecting to the store")
    }
}
