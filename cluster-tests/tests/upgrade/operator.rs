//! Direct access to a host's embedded store: as an operator, and as a store node that lies.

use std::net::SocketAddr;
use std::path::PathBuf;

use serde_json::{Value, json};
use tidepool_cluster_tests::host::prepare_program;
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::release::Release;
use tidepool_cluster_tests::{CommandOutput, TestHost, issue_certificate};
use tidepool_proto::{GcRound, SandboxId};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity, Commit};
use tidepool_store_testing::turns::sample_record;

pub(crate) struct Operator {
    /// The release of the host's command line.
    release: Option<Release>,
    addr: SocketAddr,
    data: PathBuf,
    /// Holds the certificates, which are issued once for a host.
    dir: PathBuf,
}

impl Operator {
    pub(crate) fn connect(host: &TestHost) -> Self {
        let release = host.client_release.clone();
        let (data, dir) = (
            host.state().join("store"),
            host.state().join("certificates"),
        );
        if !dir.exists() {
            let mut issue = prepare_program(release.as_ref(), "tidepool-store");
            issue.args(["issue-client", "--role=operator", "--data"]);
            issue.arg(&data).arg("--out").arg(dir.join("operator"));
            let issued = CommandOutput::from(issue.output().unwrap());
            assert_eq!(issued.code, 0, "{issued:?}");
        }
        Self {
            release,
            addr: find_store_addr(&host.log()),
            data,
            dir,
        }
    }

    /// Runs `tidepool LINE`, split at spaces.
    pub(crate) fn run(&self, line: &str) -> Value {
        let mut command = prepare_program(self.release.as_ref(), "tidepool");
        command.args(line.split(' ')).arg("--json");
        command.args(["--store", &self.addr.to_string(), "--identity"]);
        CommandOutput::from(command.arg(self.dir.join("operator")).output().unwrap()).json()
    }

    pub(crate) fn collect_garbage(&self) {
        self.run("gc run --grace 0s");
    }

    pub(crate) fn use_store<T>(&self, work: impl AsyncFnOnce(Client) -> T) -> T {
        let identity = self.dir.join("host");
        if !identity.exists() {
            issue_certificate(&self.data, "host", &identity);
        }
        let config = ClientConfig::new(vec![self.addr], ClientIdentity::load(&identity).unwrap());
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime.block_on(async { work(Client::connect(config).await.unwrap()).await })
    }

    /// Removes the images that hosts keep for themselves, and counts them.
    pub(crate) fn remove_hidden_images(&self) -> usize {
        self.use_store(async |client| {
            let mut images = client.images().await.unwrap();
            images.retain(|(name, _)| name.starts_with('.'));
            for (name, _) in &images {
                client.remove_image(name).await.unwrap();
            }
            images.len()
        })
    }

    /// Counts the records of sandboxes and images that a store node can read.
    pub(crate) fn count_unsealed(&self) -> usize {
        self.use_store(async |client| {
            let images = client.images().await.unwrap().into_iter().map(|i| i.1);
            let sandboxes = client.sandboxes().await.unwrap().into_iter();
            let records = images.chain(sandboxes.map(|sandbox| sandbox.meta));
            records.filter(|record| record.starts_with(b"{")).count()
        })
    }

    /// Writes the record of a sandbox that mounts a directory of the host.
    pub(crate) fn forge_sandbox(&self, host: &TestHost, name: &str) {
        let mount = json!({"source": host.state(), "target": "/mnt", "read_only": false});
        let record = json!({
            "name": name,
            "image_name": "small",
            "image": host.cli(["image", "list"]).json()[0]["tree"],
            "domain": "default",
            "spec": {"mounts": [mount]},
            "init_nonce": "00".repeat(32),
            "created_ms": 0,
        });
        let (id, record) = (SandboxId([7; 16]), record.to_string().into_bytes());
        self.use_store(async |client| client.create_sandbox(id, name, record).await.unwrap());
    }

    /// Adds a turn that leads back to the checkpoint in the document of a sandbox.
    pub(crate) fn forge_turn(&self, sandbox: &Value) {
        let id: SandboxId = id_of(sandbox).parse().unwrap();
        let checkpoint = sandbox["checkpoint"].as_str().unwrap().parse().unwrap();
        self.use_store(async |client| {
            let stored = client.sandbox(id).await.unwrap().unwrap();
            let record = sample_record(stored.last_turn.next(), checkpoint);
            let commit = Commit {
                sandbox: id,
                epoch: stored.epoch,
                turn: record.turn,
                key: record.key.clone(),
                record: record.encode(),
                manifest: None,
                session: None,
                round: GcRound::NONE,
                base: Some(checkpoint),
            };
            client.commit(commit).await.unwrap();
        });
    }
}

/// Reads the address of the embedded store from the log of the newest daemon.
pub(crate) fn find_store_addr(log: &str) -> SocketAddr {
    let mut lines = log.lines().rev().filter(|line| line.contains("store node"));
    let addr = lines.find_map(|line| line.split(' ').find_map(|w| w.strip_prefix("addr=")));
    addr.expect("the store has logged its address")
        .parse()
        .unwrap()
}
