//! Several hosts that form a cluster, each with a store node and a network namespace of its own.
//! Tests and benches of failovers, moves and forks use it.

use std::ffi::OsString;
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde_json::Value;
use tidepool_testing::has_happened_within;

use crate::cleanup::try_quick_cleanup;
use crate::host::START_TIMEOUT;
use crate::network::{TestNetwork, ip, spawn_in};
use crate::output::EXIT_NOT_FOUND;
use crate::prepared::PreparedStates;
use crate::release::Release;
use crate::{CommandOutput, TestHost, issue_certificate, wait_until};

/// How long the store may take to create its replicas.
const COPY_TIME: Duration = Duration::from_secs(120);
/// How often the removal of a sandbox is tried.
const REMOVAL_ATTEMPTS: usize = 30;
/// The port of every host.
const PORT: u16 = 7440;
/// The network number of the machine that clients run on.
const CLIENT_HOST: u64 = 100;
/// Several fleets at once would keep each other from renewing their leases in time.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// The hosts of one cluster, named `host-0`, `host-1` and so on.
pub struct Fleet {
    hosts: Vec<TestHost>,
    // Declared after `hosts`, so that it is dropped after them.
    network: TestNetwork,
    _alone: MutexGuard<'static, ()>,
}

impl Fleet {
    /// Starts a cluster with a store node on each host, and with the small root file system as
    /// image `small`. Only host 0 has the image's files.
    pub fn new(hosts: usize) -> Self {
        let found_cluster = || Self::with_options(hosts, |_| Vec::new());
        let states = PreparedStates::open(&format!("fleet-{hosts}"), &[], |states| {
            let mut fleet = found_cluster();
            let mut hosts = std::mem::take(&mut fleet.hosts);
            hosts.iter_mut().for_each(TestHost::stop_for_good);
            for (i, host) in hosts.iter().enumerate() {
                states.save(i, host);
            }
        });
        states.map_or_else(found_cluster, |states| Self::start_copy(hosts, states))
    }

    fn start_copy(hosts: usize, states: PreparedStates) -> Self {
        let mut fleet = Self::make_network(hosts);
        for i in 0..hosts {
            let host = fleet.prepare(network_number(i), Vec::new());
            states.copy_to(i, &host);
            fleet.hosts.push(host);
        }
        drop(states);
        fleet.start_daemons();
        fleet.wait_for_active_hosts();
        fleet.wait_for_replicas(hosts.min(3) as u64);
        fleet
    }

    /// Waits until each host knows that all hosts are active.
    pub(crate) fn wait_for_active_hosts(&self) {
        wait_until("all hosts are active", || {
            let is_active = |host: &Value| host["state"] == "active";
            self.hosts.iter().all(|host| {
                let list = serde_json::from_str::<Vec<Value>>(&host.cli(["host", "list"]).stdout);
                list.is_ok_and(|list| list.iter().all(is_active))
            })
        });
    }

    fn make_network(hosts: usize) -> Self {
        Self {
            hosts: Vec::new(),
            // One spare machine, for `add_host_without_store`.
            network: TestNetwork::new((1..=hosts as u64 + 1).chain([CLIENT_HOST])),
            _alone: ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }

    /// Like [`Self::new`], with further options for the daemon of each host.
    pub fn with_options(hosts: usize, options: impl Fn(usize) -> Vec<OsString>) -> Self {
        Self::start(hosts, None, None, options)
    }

    /// Like [`Self::with_options`], with the state of each host on an ext4 of `mib` MiB.
    pub fn with_disks(hosts: usize, mib: u64, options: impl Fn(usize) -> Vec<OsString>) -> Self {
        Self::start(hosts, None, Some(mib), options)
    }

    /// Like [`Self::new`], with the daemons and the command line of a release.
    pub fn of_release(hosts: usize, release: &Release) -> Self {
        Self::start(hosts, Some(release), None, |_| Vec::new())
    }

    fn start(
        hosts: usize,
        release: Option<&Release>,
        disk_mib: Option<u64>,
        options: impl Fn(usize) -> Vec<OsString>,
    ) -> Self {
        let fleet = Self::start_hosts(hosts, release, disk_mib, options, |_| {});
        fleet.hosts[0].import_small();
        fleet.wait_for_replicas(hosts.min(3) as u64);
        fleet
    }

    /// Starts a cluster without images. `prepare_first` sees host 0 before its daemon runs.
    pub fn start_empty(
        hosts: usize,
        release: Option<&Release>,
        options: impl Fn(usize) -> Vec<OsString>,
        prepare_first: impl Fn(&TestHost),
    ) -> Self {
        Self::start_hosts(hosts, release, None, options, prepare_first)
    }

    fn start_hosts(
        hosts: usize,
        release: Option<&Release>,
        disk_mib: Option<u64>,
        options: impl Fn(usize) -> Vec<OsString>,
        prepare_first: impl Fn(&TestHost),
    ) -> Self {
        let mut fleet = Self::make_network(hosts);
        for i in 0..hosts {
            let join = match i {
                0 => Vec::new(),
                _ => vec!["--join".into(), fleet.invite().into()],
            };
            let options = [join, options(i)].concat();
            let mut host = fleet.prepare(network_number(i), options);
            if let Some(mib) = disk_mib {
                host.use_own_disk(mib);
            }
            host.use_release(release);
            if i == 0 {
                prepare_first(&host);
            }
            host.start();
            fleet.hosts.push(host);
        }
        fleet
    }

    /// Adds a host that has no store node. The network has room for only one such host.
    pub fn add_host_without_store(&mut self) {
        self.prepare_host_without_store().start();
    }

    /// Like [`Self::add_host_without_store`], for a host whose daemon does not run yet.
    pub fn prepare_host_without_store(&mut self) -> &mut TestHost {
        let i = self.hosts.len();
        let first = self.hosts[0].state();
        let mut host = self.prepare(network_number(i), Vec::new());
        std::fs::create_dir(host.state()).expect("a directory for the state");
        let identity = host.state().join("identity");
        issue_certificate(&first.join("store"), "host", &identity);
        let key = std::fs::copy(first.join("domain.key"), host.state().join("domain.key"));
        key.expect("the key can be copied");
        host.add_option("--store-identity", identity);
        for store in 0..i {
            host.add_option("--store", self.addr(store));
        }
        self.hosts.push(host);
        &mut self.hosts[i]
    }

    /// Ends the last host, which was removed from the cluster and so cannot start again.
    pub fn drop_removed_host(&mut self) {
        self.hosts.pop().expect("a host").stop_for_good();
    }

    /// Starts a host without options on the spare machine, as the package does. It is no member.
    pub fn add_lone_host(&mut self) {
        let netns = self.network.open(network_number(self.hosts.len()));
        let mut host = TestHost::in_network(netns.expect("the host's namespace"), Vec::new());
        host.start();
        self.hosts.push(host);
    }

    /// Returns the address of a host, for clients of [`Self::client`].
    pub fn addr(&self, i: usize) -> String {
        format!("{}:{PORT}", ip(network_number(i)))
    }

    fn prepare(&self, n: u64, more: Vec<OsString>) -> TestHost {
        let netns = self.network.open(n).expect("the host's namespace");
        let (addr, name) = (format!("{}:{PORT}", ip(n)), format!("host-{}", n - 1));
        let options = ["--listen", &addr, "--host-name", &name].map(OsString::from);
        TestHost::in_network(netns, options.into_iter().chain(more).collect())
    }

    /// Lets another machine join, which must fail. Returns its log.
    pub fn refuse(&self, token: &str) -> String {
        self.refuse_release(None, token)
    }

    /// Like [`Self::refuse`], with the daemon of a release if one is given.
    pub fn refuse_release(&self, release: Option<&Release>, token: &str) -> String {
        let mut host = self.prepare(CLIENT_HOST, vec!["--join".into(), token.into()]);
        host.use_release(release);
        host.needs_cleaning = false;
        host.start_refused()
    }

    /// Opens the network namespace of a host.
    pub fn open_host_network(&self, i: usize) -> std::fs::File {
        let netns = self.network.open(network_number(i));
        netns.expect("the host's namespace")
    }

    /// Opens the network namespace of a machine that is no host.
    pub fn open_client_network(&self) -> std::fs::File {
        self.network
            .open(CLIENT_HOST)
            .expect("the client's namespace")
    }

    pub(crate) fn locate_client_network(&self) -> std::path::PathBuf {
        self.network.locate(CLIENT_HOST)
    }

    /// Runs a command on the clients' machine, see [`Self::open_client_network`].
    pub fn client(&self, command: &mut Command) -> CommandOutput {
        let netns = self.open_client_network();
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = spawn_in(&netns, command).expect("it starts");
        child.wait_with_output().expect("it ends").into()
    }

    /// Lets no packet pass between two hosts, until [`Self::heal`].
    pub fn separate(&self, a: usize, b: usize) {
        self.network.separate(network_number(a), network_number(b));
    }

    /// Lets no TCP packet reach the API of a host, until [`Self::heal`].
    pub fn close_api_port(&self, i: usize) {
        self.network.close_tcp_port(network_number(i), PORT);
    }

    /// Returns the pids of a host's lease guard.
    pub fn list_guards(&self, i: usize) -> Vec<u32> {
        find_lease_guards(&self.hosts[i].state().to_string_lossy())
    }

    pub fn heal(&self) {
        self.network.heal();
    }

    /// Returns a token for one new host.
    pub fn invite(&self) -> String {
        let invited = self.hosts[0].cli(["host", "invite"]).json();
        invited["token"].as_str().expect("a token").to_owned()
    }

    /// Waits until all data of the store has at least `copies` replicas. Host 0 must run.
    pub fn wait_for_replicas(&self, copies: u64) {
        let mut status = Value::Null;
        let has_copies = has_happened_within(COPY_TIME, || {
            let shown = self.hosts[0].cli(["status"]);
            status = serde_json::from_str(&shown.stdout).unwrap_or_default();
            status["store"]["copies"].as_u64() >= Some(copies)
        });
        assert!(has_copies, "{status:#}");
    }

    pub fn host(&self, i: usize) -> &TestHost {
        &self.hosts[i]
    }

    pub fn host_mut(&mut self, i: usize) -> &mut TestHost {
        &mut self.hosts[i]
    }

    /// Kills all machines, then starts them again.
    pub fn restart_all(&mut self) {
        for i in 0..self.hosts.len() {
            self.kill_machine(i);
        }
        self.start_daemons();
    }

    /// Stops all daemons at once, and starts those of this checkout. The sandboxes stay.
    pub fn upgrade_all(&mut self) {
        std::thread::scope(|scope| {
            for host in &mut self.hosts {
                scope.spawn(move || host.stop());
            }
        });
        for host in &mut self.hosts {
            host.use_release(None);
        }
        self.start_daemons();
        self.wait_for_active_hosts();
        self.wait_for_replicas(self.hosts.len().min(3) as u64);
    }

    /// Starts all daemons together, since the store needs a majority of its nodes.
    fn start_daemons(&mut self) {
        for host in &mut self.hosts {
            host.spawn();
        }
        let have_started = has_happened_within(START_TIMEOUT, || {
            let are_listening = self.hosts.iter().all(TestHost::is_listening);
            are_listening && self.hosts.iter().all(TestHost::is_ready)
        });
        if !have_started {
            eprintln!("--- not all hosts started again");
        }
    }

    /// Puts a new machine with the same name and address in the place of a killed one, and lets it
    /// join. The old one must have no sandboxes.
    pub fn replace_machine(&mut self, i: usize, token: &str, options: &[OsString]) {
        let join = ["--join".into(), token.into()];
        let new = self.prepare(network_number(i), [&join, options].concat());
        std::mem::replace(&mut self.hosts[i], new).needs_cleaning = false;
        self.hosts[i].start();
    }

    /// Replaces a killed machine by an empty one at its address, with a disk of `mib` MiB. Host 0
    /// must run.
    pub fn replace_with_disk(&mut self, i: usize, mib: u64, options: Vec<OsString>) {
        let replaced = self.hosts[0].cli(["host", "replace", &format!("host-{i}")]);
        let token = replaced.json()["token"].as_str().expect("a token").into();
        let options = [vec!["--join".into(), token], options].concat();
        let mut new = self.prepare(network_number(i), options);
        new.use_own_disk(mib);
        let mut old = std::mem::replace(&mut self.hosts[i], new);
        // Without its store it starts alone, and removes the mounts and cgroups of its sandboxes.
        std::fs::remove_dir_all(old.state().join("store")).expect("the store can be removed");
        std::fs::remove_file(old.state().join("store.id")).expect("its id can be removed");
        old.clear_options();
        drop(old);
        self.hosts[i].start();
    }

    /// Kills a host's daemon, its lease guard and its sandboxes, as the death of a machine would.
    pub fn kill_machine(&mut self, i: usize) {
        let host = &mut self.hosts[i];
        host.kill();
        let state = host.state();
        let sandboxes = std::fs::read_dir(state.join("sandboxes")).expect("a state directory");
        let ids = sandboxes.flatten().map(|entry| entry.file_name());
        let inside = ids.flat_map(|id| host.processes(&id.to_string_lossy()));
        for pid in inside.chain(find_lease_guards(&state.to_string_lossy())) {
            let _ = Command::new("kill")
                .args(["-9", &pid.to_string()])
                .stderr(Stdio::null())
                .status();
        }
    }
}

/// Finds the lease guards of a state directory.
fn find_lease_guards(state: &str) -> Vec<u32> {
    let processes = std::fs::read_dir("/proc").expect("/proc").flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_guard = |pid: &u32| {
        let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let mut arguments = command.split(|b| *b == 0).skip(1);
        arguments.next() == Some(b"lease-guard") && arguments.next() == Some(state.as_bytes())
    };
    pids.filter(is_guard).collect()
}

impl Drop for Fleet {
    fn drop(&mut self) {
        // The hosts need each other to clean up.
        self.network.heal();
        if try_quick_cleanup(&mut self.hosts) {
            for host in &mut self.hosts {
                host.needs_cleaning = false;
            }
            return;
        }
        // The store needs a majority of its nodes, so all hosts clean up together.
        for host in &mut self.hosts {
            host.kill();
            host.use_release(None);
        }
        self.start_daemons();
        let Some(first) = self.hosts.first() else {
            return;
        };
        let list = first.cli(["sandbox", "list"]);
        let list: Value = serde_json::from_str(&list.stdout).unwrap_or_default();
        for id in list.as_array().into_iter().flatten() {
            let id = id["id"].as_str().unwrap_or_default();
            // Its host may still be starting it.
            let is_removed = (0..REMOVAL_ATTEMPTS).any(|_| {
                let removed = first.cli(["sandbox", "rm", "--forget", id]);
                removed.code == 0 || removed.code == EXIT_NOT_FOUND || {
                    eprintln!("--- {id} was not removed: {removed:?}");
                    std::thread::sleep(Duration::from_secs(1));
                    false
                }
            });
            if !is_removed {
                eprintln!("--- {id} is left behind");
            }
        }
        for host in &mut self.hosts {
            host.stop();
            host.needs_cleaning = false;
        }
    }
}

/// Returns the number of a host in the network, which counts from 1.
fn network_number(i: usize) -> u64 {
    i as u64 + 1
}
