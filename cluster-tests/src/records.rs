//! Fills a store with the records of sandboxes that run nowhere, as other hosts would make them.
//! Tests and benches of large fleets use it.

use std::net::{SocketAddr, TcpListener};

use anyhow::{Context, Result};
use serde_json::Value;
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::turn::{TurnRecord, Verdict, hide_key};
use tidepool_proto::{DomainKey, Epoch, GcRound, SandboxId, TurnNo};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity, Commit};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

use crate::{TestHost, issue_certificate};

const CONCURRENT_CREATIONS: usize = 32;

/// A cluster of one host on loopback, and a client of its store.
pub struct RecordedFleet {
    pub host: TestHost,
    client: Client,
    key: DomainKey,
    /// The record of a real sandbox, from which the others differ by their names.
    template: Value,
    runtime: Runtime,
}

impl RecordedFleet {
    pub fn start() -> Result<Self> {
        let addr: SocketAddr = TcpListener::bind("127.0.0.1:0")?.local_addr()?;
        let host = TestHost::with_options(["--listen".into(), addr.to_string().into()]);
        let state = host.state();
        let identity = issue_certificate(&state.join("store"), "host", &state.join("filler"));
        let config = ClientConfig::new(vec![addr], ClientIdentity::load(&identity)?);
        let key = std::fs::read(state.join("domain.key"))?;
        let key = DomainKey::new(key.as_slice().try_into()?);
        let runtime = Runtime::new()?;
        let client = runtime.block_on(Client::connect(config))?;
        host.create("template");
        let stored = runtime.block_on(client.sandbox_by_name("template"))?;
        let sealed = SealedRecord::decode(&stored.context("no template")?.meta)?;
        let template = serde_json::from_slice(&sealed.open(&key)?)?;
        host.cli(["sandbox", "rm", "--forget", "template"]).json();
        Ok(Self {
            host,
            client,
            key,
            template,
            runtime,
        })
    }

    /// Returns the id that a record of this name gets.
    pub fn choose_id(name: &str) -> SandboxId {
        let mut id = [0; 16];
        id.copy_from_slice(&blake3::hash(name.as_bytes()).as_bytes()[..16]);
        SandboxId(id)
    }

    /// Adds records without turns. The host does not learn of them.
    pub fn add_records(&self, names: impl IntoIterator<Item = String>) -> Result<()> {
        self.runtime.block_on(async {
            let mut creations = JoinSet::new();
            for name in names {
                if creations.len() == CONCURRENT_CREATIONS {
                    creations.join_next().await.context("no creation")???;
                }
                let (id, client) = (Self::choose_id(&name), self.client.clone());
                let meta = self.seal_record(id, &name)?;
                creations.spawn(async move { client.create_sandbox(id, &name, meta).await });
            }
            for created in creations.join_all().await {
                created?;
            }
            Ok(())
        })
    }

    /// Repeats the newest turn of a stopped sandbox as a Clean one, until it has `total` turns.
    pub fn add_turns(&self, name: &str, total: u64) -> Result<()> {
        self.runtime.block_on(async {
            let stored = self.client.sandbox_by_name(name).await?;
            let stored = stored.context("no such sandbox")?;
            let newest = self.client.turns(stored.id, stored.last_turn, 1).await?;
            let mut record = TurnRecord::open(&self.key, newest.first().context("no turn")?)?;
            record.verdict = Verdict::Clean;
            for turn in stored.last_turn.0 + 1..=total {
                (record.turn, record.key) = (TurnNo(turn), format!("added-{turn}"));
                let key = hide_key(&self.key, stored.id, &record.key);
                let sealed = record.seal(&self.key, stored.id, key.as_bytes()[..12].try_into()?);
                let commit = Commit {
                    sandbox: stored.id,
                    epoch: stored.epoch,
                    turn: record.turn,
                    key,
                    record: sealed,
                    manifest: None,
                    session: None,
                    round: GcRound::NONE,
                    base: None,
                };
                self.client.commit(commit).await?;
            }
            Ok(())
        })
    }

    /// Removes a record. The host does not learn of that.
    pub fn remove_record(&self, name: &str) -> Result<()> {
        let removal = self.client.remove_sandbox(Self::choose_id(name), Epoch(1));
        Ok(self.runtime.block_on(removal)?)
    }

    fn seal_record(&self, id: SandboxId, name: &str) -> Result<Vec<u8>> {
        let mut record = self.template.clone();
        record["name"] = name.into();
        let domain = serde_json::from_value(record["domain"].clone())?;
        let nonce = id.0[..12].try_into()?;
        Ok(SealedRecord::seal(domain, &self.key, &serde_json::to_vec(&record)?, nonce).encode())
    }
}
