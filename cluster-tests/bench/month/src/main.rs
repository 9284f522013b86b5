//! Makes a cluster old for `ops/bench month`: copies the records of one image and of one stopped
//! sandbox many times, through the store's client. `bench.py` runs it.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::Parser;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::Value;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::turn::{TurnRecord, hide_key};
use tidepool_proto::{ChunkName, DomainId, DomainKey, GcRound, SandboxId, TreeId};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity, Commit};

/// Copies that are written at the same time.
const AT_ONCE: usize = 128;
/// The layers that each image names, as a pulled image does.
const LAYERS: u64 = 10;

#[derive(Parser)]
struct Options {
    #[arg(long)]
    store: SocketAddr,
    /// Directory with a host's certificate
    #[arg(long)]
    identity: PathBuf,
    /// File with the 32 bytes of the domain's key
    #[arg(long)]
    key: PathBuf,
    /// The image whose copies are named task-0, task-1 and so on
    #[arg(long)]
    image: String,
    #[arg(long)]
    images: u64,
    /// The stopped fork whose copies are named old-0, old-1 and so on
    #[arg(long)]
    sandbox: String,
    #[arg(long)]
    sandboxes: u64,
}

/// A sealed record, opened.
struct Original {
    domain: DomainId,
    json: Value,
}

impl Original {
    fn open(key: &DomainKey, bytes: &[u8]) -> Result<Self> {
        let sealed = SealedRecord::decode(bytes)?;
        let json = serde_json::from_slice(&sealed.open(key)?)?;
        Ok(Self {
            domain: sealed.domain,
            json,
        })
    }

    fn seal_copy(&self, key: &DomainKey, fields: &[(&str, Value)]) -> Vec<u8> {
        let mut json = self.json.clone();
        for (name, value) in fields {
            json[name] = value.clone();
        }
        let plain = json.to_string();
        SealedRecord::seal(self.domain.clone(), key, plain.as_bytes(), rand::random()).encode()
    }
}

async fn copy_image(store: &Client, key: &DomainKey, name: &str, count: u64) -> Result<()> {
    let (record, round) = store.image_at(name).await?.context("no such image")?;
    let original = Original::open(key, &record)?;
    let tree: TreeId = serde_json::from_value(original.json["tree"].clone())?;
    let copy = async |number: u64| {
        let name = format!("task-{number}");
        let layers = (0..LAYERS).map(|n| format!("sha256:{:064x}", number * LAYERS + n));
        let fields = [("name", name.as_str().into()), ("layers", layers.collect())];
        let record = original.seal_copy(key, &fields);
        (store.put_image(&name, record, &[ChunkName(tree.0)], round)).await
    };
    let copies = stream::iter(0..count).map(copy);
    Ok(copies.buffer_unordered(AT_ONCE).try_collect().await?)
}

/// The records of a sandbox with a single turn.
struct StoppedFork {
    record: Original,
    turn: TurnRecord,
    manifest: Manifest,
    round: GcRound,
}

impl StoppedFork {
    async fn load(store: &Client, key: &DomainKey, name: &str) -> Result<Self> {
        let found = store.sandbox_by_name(name).await?;
        let found = found.context("no such sandbox")?;
        let head = found.head.context("the sandbox has no checkpoint")?;
        let (manifest, round) = store.manifest_at(found.id, head).await?;
        let turn = store.turn_by_number(found.id, found.last_turn).await?;
        Ok(Self {
            record: Original::open(key, &found.meta)?,
            turn: TurnRecord::open(key, &turn.context("the sandbox has no turn")?)?,
            manifest: Manifest::decode(&manifest)?,
            round,
        })
    }

    async fn copy(&self, store: &Client, key: &DomainKey, name: String) -> Result<()> {
        let sandbox = SandboxId(rand::random());
        let meta = (self.record).seal_copy(key, &[("name", name.as_str().into())]);
        let epoch = store.create_sandbox(sandbox, &name, meta).await?;
        let manifest = Manifest {
            sandbox,
            epoch,
            ..self.manifest.clone()
        }
        .encode();
        let turn = TurnRecord {
            checkpoint: Manifest::id_of(&manifest),
            ..self.turn.clone()
        };
        let commit = Commit {
            sandbox,
            epoch,
            turn: turn.turn,
            key: hide_key(key, sandbox, &turn.key),
            record: turn.seal(key, sandbox, rand::random()),
            manifest: Some((turn.checkpoint, manifest)),
            session: None,
            round: self.round,
            base: None,
        };
        store.commit(commit).await?;
        Ok(store.mark_stopped(sandbox, epoch).await?)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let options = Options::parse();
    let key = std::fs::read(&options.key)?.try_into().ok();
    let key = DomainKey::new(key.context("a domain key has 32 bytes")?);
    let identity = ClientIdentity::load(&options.identity)?;
    let store = Client::connect(ClientConfig::new(vec![options.store], identity)).await?;
    copy_image(&store, &key, &options.image, options.images).await?;
    let fork = StoppedFork::load(&store, &key, &options.sandbox).await?;
    let names = stream::iter(0..options.sandboxes).map(|number| format!("old-{number}"));
    let copies = names.map(|name| fork.copy(&store, &key, name));
    copies.buffer_unordered(AT_ONCE).try_collect().await
}
