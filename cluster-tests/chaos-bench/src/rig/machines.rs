//! All machines of one run, on a network of their own.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tidepool_cluster_tests::agents::ScriptedModel;
use tidepool_cluster_tests::cloud::CloudImitation;
use tidepool_cluster_tests::cluster::TestCluster;
use tidepool_cluster_tests::issue_certificate;
use tidepool_cluster_tests::network::{Acceptor, TestNetwork, ip};
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::s3::S3Server;
use tidepool_model_server::server::Behavior;

use super::e2b::{E2B_KEY, E2B_PORT};
use super::machine::Machine;
use crate::plan::script::{MIXED_RELEASE, MODEL_SERVER_PORT, Setup};

pub(crate) const HOST_PORT: u16 = 7440;
const STORE_PORT: u16 = 7480;
/// The image registry is on the client's machine.
pub(crate) const REGISTRY_PORT: u16 = 5000;
/// Numbers in the network. The nodes of a separate store come first, then the hosts.
pub(crate) const LAST_HOST: u64 = 6;
pub(crate) const AUDITOR: u64 = 7;
pub(crate) const CLIENT: u64 = 100;

enum Store {
    Embedded(TestNetwork),
    Separate(TestCluster),
}

pub(crate) struct Machines {
    pub(crate) hosts: Vec<Machine>,
    /// A new host that lives for one step, which checks restores there.
    pub(crate) auditor: Option<Machine>,
    pub(crate) setup: Setup,
    pub(crate) model: ScriptedModel,
    release: Option<Release>,
    store: Store,
    /// The server of the bucket, and its proxy on each machine.
    bucket: Option<(S3Server, Vec<Acceptor>)>,
}

impl Machines {
    /// Starts the store and the first host.
    pub(crate) fn start(setup: &Setup, release: Option<&Release>) -> Self {
        // First, so that the server's mount namespace holds no disk of a machine.
        let bucket = setup.has_bucket.then(|| (S3Server::start(), Vec::new()));
        let store = if setup.store_nodes == 0 {
            Store::Embedded(TestNetwork::new((1..=AUDITOR).chain([CLIENT])))
        } else {
            let mut nodes = TestCluster::of_release(AUDITOR, 2, release);
            for number in 2..=setup.store_nodes {
                nodes.add_disk(number, 1024);
                nodes.join(number);
            }
            Store::Separate(nodes)
        };
        let latency = Duration::ZERO..=Duration::from_millis(200);
        let mut machines = Self {
            hosts: Vec::new(),
            auditor: None,
            setup: setup.clone(),
            model: ScriptedModel::start(Behavior::new(Default::default(), latency)),
            release: release.cloned(),
            store,
            bucket,
        };
        for number in 1..=AUDITOR {
            let netns = machines.network().open(number).expect("a namespace");
            machines.model.listen_in(&netns, machines.model.port);
            if let Some((server, proxies)) = &mut machines.bucket {
                proxies.push(server.serve_in(&netns));
            }
        }
        let client = machines.network().open(CLIENT).expect("a namespace");
        (machines.model).listen_at(&client, (ip(CLIENT), MODEL_SERVER_PORT).into());
        machines.add_host(setup.store_nodes + 1, None);
        machines
    }

    pub(crate) fn network(&self) -> &TestNetwork {
        match &self.store {
            Store::Embedded(network) => network,
            Store::Separate(nodes) => nodes.network(),
        }
    }

    pub(crate) fn store_nodes(&mut self) -> &mut TestCluster {
        match &mut self.store {
            Store::Embedded(_) => panic!("the store is embedded"),
            Store::Separate(nodes) => nodes,
        }
    }

    pub(crate) fn issue_certificate(&self, role: &str, out: &Path) -> PathBuf {
        let data = match &self.store {
            Store::Embedded(_) => self.hosts[0].host.state().join("store"),
            Store::Separate(nodes) => nodes.data(1),
        };
        issue_certificate(&data, role, out)
    }

    /// Starts a host. It needs a token to join an embedded store.
    pub(crate) fn add_host(&mut self, number: u64, token: Option<&str>) {
        let listen = if self.setup.hosts > 1 {
            "--listen"
        } else {
            "--store-listen"
        };
        let mut options = self.setup.host_options.clone();
        options.push(format!("{listen}={}:{HOST_PORT}", ip(number)));
        options.extend(token.map(|token| format!("--join={token}")));
        let machine = self.start_machine(number, options, self.setup.store_nodes > 0);
        self.hosts.push(machine);
    }

    /// Starts a host that has nothing but the store and the domain key. Returns its socket.
    pub(crate) fn start_auditor(&mut self) -> PathBuf {
        let mut options = self.setup.host_options.clone();
        options.retain(|option| option.starts_with("--feature=") || option.starts_with("--vm-"));
        options.push("--chunk-cache=0".into());
        let machine = self.start_machine(AUDITOR, options, true);
        self.auditor.insert(machine).host.socket()
    }

    /// Starts a spot host on the auditor's machine. Without a token, it gets a certificate. Returns
    /// its name and its cloud.
    pub(crate) fn start_spot_host(
        &mut self,
        cloud: &str,
        token: Option<&str>,
    ) -> (String, CloudImitation) {
        let imitation = CloudImitation::start(&self.network().open(AUDITOR).expect("a namespace"));
        let mut options = self.setup.host_options.clone();
        options.retain(|o| !o.starts_with("--retention") && !o.starts_with("--forget-after"));
        options.extend([
            format!("--spot={cloud}"),
            format!("--spot-metadata={}", imitation.addr),
            "--forget-after=1s".into(),
        ]);
        options.extend(token.map(|token| format!("--join={token}")));
        let machine = self.start_machine(AUDITOR, options, token.is_none());
        (self.auditor.insert(machine).name(), imitation)
    }

    /// Starts the spot host's daemon again, as a host that takes no sandboxes.
    pub(crate) fn close_spot_host(&mut self) {
        let host = &mut self.auditor.as_mut().expect("a spot host runs").host;
        host.stop();
        host.add_flag("--no-sandboxes");
        host.start();
    }

    /// Starts a host with an empty store of its own and the domain key. Returns its socket.
    pub(crate) fn start_new_cluster(&mut self) -> PathBuf {
        let mut machine = self.prepare_machine(AUDITOR, Vec::new());
        self.copy_key(&machine);
        machine.host.start();
        self.auditor.insert(machine).host.socket()
    }

    fn prepare_machine(&self, number: u64, mut options: Vec<String>) -> Machine {
        let registry = format!("{}:{REGISTRY_PORT}", ip(CLIENT));
        options.extend([
            format!("--e2b={}:{E2B_PORT}", ip(number)),
            format!("--e2b-key={E2B_KEY}"),
            format!("--registries={registry}"),
            format!("--registry-insecure={registry}"),
        ]);
        if let Some((server, _)) = &self.bucket {
            options.extend(server.list_access_options());
        }
        let netns = self.network().open(number).expect("a namespace");
        let mut machine = Machine::new(number, netns, options);
        let (name, host) = (machine.name(), &mut machine.host);
        // The first host is older, since an older node cannot join a cluster of newer ones.
        let is_odd_host = number <= LAST_HOST && (number - self.setup.store_nodes) % 2 == 1;
        let is_older = self.setup.is_mixed && is_odd_host;
        let older = is_older.then(|| Release::find(MIXED_RELEASE));
        host.use_release(older.as_ref().or(self.release.as_ref()));
        host.add_option("--host-name", name);
        host.add_option("--lazy-memory-from", "1MiB");
        // The namespace has no way to a proxy of the real machine.
        host.env.push(("NO_PROXY".into(), "*".into()));
        machine
    }

    fn copy_key(&self, to: &Machine) {
        if let Some(first) = self.hosts.first() {
            let [from, to] = [first, to].map(|machine| machine.host.state().join("domain.key"));
            fs::copy(from, to).expect("the key can be copied");
        }
    }

    fn start_machine(&self, number: u64, options: Vec<String>, lacks_store: bool) -> Machine {
        let mut machine = self.prepare_machine(number, options);
        if lacks_store {
            self.copy_key(&machine);
            let host = &mut machine.host;
            let identity = self.issue_certificate("host", &host.state().join("identity"));
            host.add_option("--store-identity", identity);
            for number in 1..=self.setup.store_nodes {
                host.add_option("--store", format!("{}:{STORE_PORT}", ip(number)));
            }
            for other in self.hosts.iter().filter(|_| self.setup.store_nodes == 0) {
                host.add_option("--store", format!("{}:{HOST_PORT}", ip(other.number)));
            }
        }
        machine.host.start();
        machine
    }

    pub(crate) fn serves_all_disks(&self) -> bool {
        self.setup
            .host_options
            .iter()
            .any(|option| option == "--lazy-files-from=0")
    }

    /// Returns the name and the log of each host and store node.
    pub(crate) fn read_logs(&self) -> Vec<(String, String)> {
        let hosts = self.hosts.iter().chain(&self.auditor);
        let mut logs: Vec<_> = hosts
            .map(|machine| (machine.name(), machine.host.log()))
            .collect();
        if let Store::Separate(nodes) = &self.store {
            for number in 1..=self.setup.store_nodes {
                let log = fs::read_to_string(nodes.log_path(number)).unwrap_or_default();
                logs.push((format!("node-{number}"), log));
            }
        }
        logs
    }
}
