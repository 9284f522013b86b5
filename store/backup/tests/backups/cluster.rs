//! A store node in this process, with the records that a host would write.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;
use tidepool_proto::api::ImageInfo;
use tidepool_proto::api::backup::{BackupInfo, RestoreBackup, RestoredBackup};
use tidepool_proto::api::store::RunGc;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::recipe::BlobRef;
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::turn::{ExecResult, ExitStatus, Output, TurnHeader, TurnRecord, hide_key};
use tidepool_proto::{
    CheckpointId, ChunkName, DomainKey, GcRound, SandboxId, SessionId, TreeId, TurnNo, body,
};
use tidepool_store_backup::key_file::NamedKey;
use tidepool_store_backup::{
    Bucket, Destination, Location, Progress, Repository, Result, S3Options, Source, create_backup,
    restore_backup,
};
use tidepool_store_client::operator::gc::run_gc;
use tidepool_store_client::{Client, ClientConfig, Commit};
use tidepool_store_node::{Node, NodeConfig, Role};
use tidepool_store_testing::turns::{sample_manifest, sample_record};

pub(crate) fn key() -> NamedKey {
    NamedKey {
        domain: Default::default(),
        key: DomainKey::new([7; 32]),
    }
}

pub(crate) fn silent() -> Progress {
    Arc::new(|_, _| {})
}

pub(crate) fn noise(seed: &str, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let mut hasher = blake3::Hasher::new();
    hasher
        .update(seed.as_bytes())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}

pub(crate) fn id_of(name: &str) -> SandboxId {
    SandboxId(noise(name, 16).try_into().unwrap())
}

pub(crate) async fn open_with(dir: &Path, key: NamedKey) -> Result<Repository> {
    let bucket = Bucket::open(
        &Location::Directory(dir.into()),
        &S3Options::default(),
        true,
    )?;
    Repository::open(bucket, key).await
}

pub(crate) async fn open(dir: &Path) -> Repository {
    open_with(dir, key()).await.unwrap()
}

/// All that the store has of a sandbox.
#[derive(Debug, PartialEq)]
pub(crate) struct Dump {
    pub(crate) turns: Vec<Vec<u8>>,
    pub(crate) checkpoints: Vec<(TurnNo, CheckpointId, Vec<u8>)>,
    head: (u64, TurnNo, Option<CheckpointId>),
    meta_and_labels: [Vec<u8>; 2],
    kept: Vec<CheckpointId>,
    /// The hash of the plaintexts of all its chunks.
    content: blake3::Hash,
}

pub(crate) struct Cluster {
    pub(crate) host: Client,
    pub(crate) operator: Client,
    pub(crate) id: String,
    _node: Node,
    _dir: TempDir,
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = Node::start(NodeConfig::embedded(dir.path())).await.unwrap();
        let connect =
            |identity| Client::connect(ClientConfig::new(vec![node.local_addr()], identity));
        let host = connect(node.client_identity()).await.unwrap();
        let operator = node.issue(Role::Operator, Duration::from_secs(3600));
        Self {
            operator: connect(operator.unwrap()).await.unwrap(),
            id: host.topology().await.unwrap().cluster,
            host,
            _node: node,
            _dir: dir,
        }
    }

    /// Stores leaves and a chunk that links to them. The bodies are in clear, as old releases could
    /// store them.
    async fn put_tree(&self, leaves: &[Vec<u8>]) -> (ChunkName, GcRound) {
        let key = key().key;
        let encode = |plain: &[u8], links: &[ChunkName]| {
            let name = key.name_linked(plain, links);
            (name, Bytes::from(key.encode(&name, plain, links, None)))
        };
        let mut bodies: Vec<_> = leaves.iter().map(|leaf| encode(leaf, &[])).collect();
        let links: Vec<_> = bodies.iter().map(|(name, _)| *name).collect();
        let root = encode(b"root", &links);
        bodies.push(root.clone());
        let session = SessionId(rand::random());
        let put = self.host.put(session, bodies).await.unwrap();
        self.host.end_session(session).await.unwrap();
        (root.0, put.round)
    }

    pub(crate) async fn add_image(&self, name: &str) -> TreeId {
        let (root, round) = self.put_tree(&[noise(name, 2000)]).await;
        let info = ImageInfo::new(name.into(), TreeId(root.0), key().domain);
        let plain = serde_json::to_vec(&info).unwrap();
        let record = SealedRecord::seal(key().domain, &key().key, &plain, rand::random()).encode();
        self.host
            .put_image(name, record, &[root], round)
            .await
            .unwrap();
        info.tree
    }

    /// Commits a turn whose files and output are these leaves. The first one creates the sandbox.
    pub(crate) async fn commit(
        &self,
        name: &str,
        image: TreeId,
        leaves: &[Vec<u8>],
    ) -> CheckpointId {
        let id = id_of(name);
        if self.host.sandbox(id).await.unwrap().is_none() {
            let meta = format!("description of {name}").into_bytes();
            self.host.create_sandbox(id, name, meta).await.unwrap();
        }
        let sandbox = self.host.sandbox(id).await.unwrap().unwrap();
        let (epoch, turn) = (sandbox.epoch, sandbox.last_turn.next());
        let (root, round) = self.put_tree(leaves).await;
        let manifest = Manifest {
            image,
            upper: TreeId(root.0),
            ..sample_manifest(id, epoch, turn)
        };
        let manifest = manifest.encode();
        let checkpoint = Manifest::id_of(&manifest);
        let output = BlobRef {
            len: leaves[0].len() as u64,
            chunks: vec![key().key.name(&leaves[0])],
        };
        let record = TurnRecord {
            key: format!("key-{turn}"),
            result: Some(ExecResult {
                status: ExitStatus::Code(0),
                stdout: Output::Stored(output),
                stderr: Output::Inline(Vec::new()),
                truncated: false,
                request: None,
                rerun: None,
            }),
            ..sample_record(turn, checkpoint)
        };
        let commit = Commit {
            sandbox: id,
            epoch,
            turn,
            key: hide_key(&key().key, id, &record.key),
            record: record.seal(&key().key, id, rand::random()),
            manifest: Some((checkpoint, manifest)),
            session: None,
            round,
            base: None,
        };
        self.host.commit(commit).await.unwrap();
        checkpoint
    }

    pub(crate) async fn remove_checkpoints(&self, name: &str, checkpoints: &[CheckpointId]) {
        let sandbox = self.host.sandbox(id_of(name)).await.unwrap().unwrap();
        let removal = self
            .operator
            .remove_checkpoints(sandbox.id, sandbox.changes, checkpoints);
        removal.await.unwrap();
    }

    pub(crate) async fn remove_sandbox(&self, name: &str) {
        let sandbox = self.host.sandbox(id_of(name)).await.unwrap().unwrap();
        self.host
            .remove_sandbox(sandbox.id, sandbox.epoch)
            .await
            .unwrap();
    }

    /// Runs a collection that waits for no upload. It fails if a chunk of any record is missing.
    pub(crate) async fn collect(&self) {
        let request = RunGc {
            grace_ms: Some(0),
            ..RunGc::default()
        };
        let report = run_gc(&self.operator, &request).await.unwrap();
        assert_eq!((report.error, report.missing), (None, Some(0)));
    }

    /// Reads a sandbox, with every chunk and every idempotency key.
    pub(crate) async fn dump(&self, name: &str) -> Dump {
        let (store, id) = (&self.host, id_of(name));
        let sandbox = store.sandbox(id).await.unwrap().unwrap();
        let turns = store.turns(id, TurnNo(0), u32::MAX).await.unwrap();
        let checkpoints = store.manifests(id).await.unwrap();
        let mut names = Vec::new();
        for record in &turns {
            let header = TurnHeader::decode(record).unwrap();
            let by_key = store.turn_by_key(id, &header.key).await.unwrap();
            assert_eq!(by_key.as_ref(), Some(record));
            names.extend(header.links);
        }
        for (_, checkpoint, _) in &checkpoints {
            let manifest = store.manifest(id, *checkpoint).await.unwrap();
            names.extend(Manifest::decode(&manifest).unwrap().links());
        }
        let mut content = blake3::Hasher::new();
        while !names.is_empty() {
            let bodies = store.get(&names).await.unwrap();
            for (name, body) in std::mem::take(&mut names).iter().zip(bodies) {
                content.update(&key().key.open(name, &body).unwrap());
                names.extend(body::links(&body).unwrap());
            }
        }
        Dump {
            turns,
            checkpoints,
            head: (sandbox.turns, sandbox.last_turn, sandbox.head),
            meta_and_labels: [sandbox.meta, sandbox.labels],
            kept: store.kept(id).await.unwrap(),
            content: content.finalize(),
        }
    }

    pub(crate) async fn list_names(&self) -> [Vec<String>; 2] {
        let all = self.host.take_inventory().await.unwrap();
        let mut sandboxes: Vec<_> = all.sandboxes.into_iter().map(|(name, _)| name).collect();
        sandboxes.sort();
        [
            sandboxes,
            all.images.into_iter().map(|(name, _)| name).collect(),
        ]
    }

    pub(crate) async fn back_up(&self, dir: &Path) -> BackupInfo {
        self.back_up_with(dir, silent()).await
    }

    pub(crate) async fn back_up_with(&self, dir: &Path, progress: Progress) -> BackupInfo {
        let repository = open(dir).await;
        let lock = repository.lock("test").await.unwrap();
        let source = Source {
            store: self.host.clone(),
            cluster: self.id.clone(),
            states: Default::default(),
            now_ms: 0,
            bytes_per_s: None,
            progress,
        };
        let backup = create_backup(&repository, &lock, source).await.unwrap();
        lock.release().await;
        backup
    }

    pub(crate) fn as_destination(&self) -> Destination {
        Destination {
            adapt_row: std::sync::Arc::new(Ok),
            store: self.host.clone(),
            operator: Some(self.operator.clone()),
            progress: silent(),
        }
    }

    pub(crate) async fn restore(
        &self,
        dir: &Path,
        backup: Option<u64>,
        names: &[&str],
    ) -> Result<RestoredBackup> {
        let request = RestoreBackup {
            backup,
            sandboxes: names.iter().map(ToString::to_string).collect(),
            ..RestoreBackup::default()
        };
        restore_backup(&open(dir).await, &request, &self.as_destination()).await
    }
}
