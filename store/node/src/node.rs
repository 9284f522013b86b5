//! Starts and stops a node: opens its data directory, and wires up its threads and tasks.
//!
//! The program `tidepool-store` uses [`Node`], and so does a host with an embedded store.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Endpoint, TokioRuntime};
use tidepool_basics::tasks;
use tidepool_proto::cluster::NodeInfo;
use tidepool_proto::{DomainId, GroupId, NodeId};
use tidepool_store_client::{Client, ClientConfig, ClientIdentity, transport};
use tidepool_store_raft::{MultiRaft, MultiRaftConfig, bootstrap};
use tidepool_store_state_machine::ShardMap;
use tokio::task::JoinSet;

use crate::api::{Api, events};
use crate::clock::Clock;
use crate::cluster_time::ClusterTime;
use crate::config::NodeConfig;
use crate::context::NodeContext;
use crate::error::StoreError;
use crate::maintenance::free_space::FreeSpace;
use crate::maintenance::gc::Collector;
use crate::maintenance::integrity::Auditor;
use crate::maintenance::scrub::Scrubber;
use crate::maintenance::upkeep::Upkeep;
use crate::maintenance::{departed_groups, expired_sessions, splits};
use crate::membership::caller::Role;
use crate::membership::clocks;
use crate::membership::clones::check_original_is_gone;
use crate::membership::identity::Identity;
use crate::membership::issued::{self, CertificateOrder};
use crate::membership::member::{self, NodeProfile};
use crate::membership::pki::Pki;
use crate::membership::releases::ReleaseGate;
use crate::membership::renewal::{HostIssuer, Renewal, peer_tls_config};
use crate::membership::{cluster, discovery, features, join, removal, supervisor};
use crate::monitor::NodeMonitor;
use crate::own_bodies::OwnBodies;
use crate::replication::driver::{Driver, DriverFailure, DriverHandle};
use crate::replication::peers::{ClusterBodies, IncomingPushes, PeerInbox, PeerTransport, Peers};
use crate::replication::raft_log;
use crate::replication::raft_storage::{self, NodeDisk};
use crate::server::Server;
use crate::stats::{Counters, NodeStats};
use crate::storage::agreed_features::AgreedFeatures;
use crate::storage::bodies::{
    BodyStore, BodyWriter, DamagedBodies, LocalBodies, MAX_DAMAGED, PeerBodies,
};
use crate::storage::body_guard::Holds;
use crate::storage::db::{Db, DbError};
use crate::storage::files;
use crate::storage::sandbox_changes::SandboxChanges;
use crate::storage::segments::{SegmentOptions, Segments};
use crate::storage::shard_map::SharedShardMap;

/// Time that a node which is a whole cluster waits at start for the leader of each group.
const START_TIMEOUT: Duration = Duration::from_secs(30);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(20);

type BoxedFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A running node. End it with [`Node::shutdown`]: dropping it leaves its threads running.
pub struct Node {
    context: Arc<NodeContext>,
    api: Weak<Api>,
    domain: DomainId,
    threads: Vec<JoinHandle<()>>,
    tasks: JoinSet<()>,
    endpoint: Endpoint,
    local_addr: SocketAddr,
    identity: ClientIdentity,
    issuer: HostIssuer,
    failure: DriverFailure,
    monitor: NodeMonitor,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node")
            .field("local_addr", &self.local_addr)
            .finish()
    }
}

impl Node {
    /// Starts a node, and creates its data directory if necessary. A node that is a whole cluster
    /// is ready on return. Runs its tasks on the current tokio runtime until [`Node::shutdown`].
    pub async fn start(cfg: NodeConfig) -> Result<Node, StoreError> {
        Self::start_boxed(cfg, None).await
    }

    /// Starts a node that repairs damaged bodies from `copies` instead of other nodes.
    pub async fn start_with(
        cfg: NodeConfig,
        copies: Arc<dyn PeerBodies>,
    ) -> Result<Node, StoreError> {
        Self::start_boxed(cfg, Some(copies)).await
    }

    // Boxed and not inlined, so that dependent crates do not compile the whole node again.
    #[inline(never)]
    fn start_boxed(
        cfg: NodeConfig,
        copies: Option<Arc<dyn PeerBodies>>,
    ) -> BoxedFuture<Result<Node, StoreError>> {
        Box::pin(Self::start_inner(cfg, copies))
    }

    async fn start_inner(
        cfg: NodeConfig,
        copies: Option<Arc<dyn PeerBodies>>,
    ) -> Result<Node, StoreError> {
        let opening = cfg.clone();
        let data = run_blocking(move || DataDir::open(&opening)).await?;
        check_original_is_gone(&cfg, data.identity.node, &data.db, &data.pki).await?;
        let time = ClusterTime::load(&cfg.data_dir)?;
        let (db, bodies_dir) = (data.db.clone(), cfg.data_dir.join("bodies"));
        let options = SegmentOptions::for_disk(files::read_disk_size(&cfg.data_dir));
        let segments = run_blocking(move || Segments::open(db, &bodies_dir, options)).await?;
        let storage = BodyStorage {
            store: Arc::new(segments),
            damaged: Arc::default(),
            holds: Holds::default(),
        };
        let changes = SandboxChanges::default();
        let core = open_raft_core(&data, &storage, &changes)?;
        let is_whole_cluster = core.is_alone();
        let (endpoint, local_addr) = listen(&cfg, &data.pki)?;
        let replication = Replication::start(&cfg, &data, &storage, core, &endpoint)?;
        let renewal = Renewal::new(&cfg, &data.pki, &endpoint);
        let issuer = HostIssuer::new(&cfg, &data.pki);
        let profile = NodeProfile {
            addr: cfg.advertise.unwrap_or(local_addr),
            zone: if cfg.zone.is_empty() {
                data.identity.zone.clone()
            } else {
                cfg.zone.clone()
            },
            is_first: data.identity.is_first(),
        };
        let context = Arc::new(NodeContext {
            cluster_id: data.identity.cluster,
            node_id: data.identity.node,
            shard_map: data.shard_map.clone(),
            client: connect_own_client(local_addr, &data.seeds, &data.pki)?,
            seeds: data.seeds,
            pki: data.pki,
            features: data.features,
            release_gate: replication.release_gate,
            revocations: Default::default(),
            db: data.db,
            bodies: replication.bodies,
            holds: storage.holds,
            space: replication.space,
            driver: replication.driver,
            peers: replication.peers,
            counters: replication.counters,
            leases: Mutex::default(),
            registering: Default::default(),
            host_news: Default::default(),
            moved_nodes: Default::default(),
            is_removed: Default::default(),
            named_images: Default::default(),
            sandbox_changes: changes,
            sandbox_counts: Default::default(),
            events: Default::default(),
            clock: Clock,
            time,
        });
        load_quarantined(&context)?;
        let revoked = context.revocations.reload(&context.db);
        revoked.map_err(|e| StoreError::Damaged(e.to_string()))?;
        let (mut tasks, monitor, api) = spawn_tasks(&context, &cfg, copies, &endpoint, profile);
        tasks.spawn(renewal.run(context.clone()));
        tasks.spawn(issued::run(context.clone(), cfg.data_dir));
        let node = Node {
            tasks,
            monitor,
            identity: issuer.issue(Role::Host(cfg.domain.clone()))?,
            domain: cfg.domain,
            api,
            issuer,
            context,
            threads: replication.threads,
            endpoint,
            local_addr,
            failure: replication.failure,
        };
        if is_whole_cluster && let Err(e) = node.wait_for_leaders().await {
            node.stop().await;
            return Err(e);
        }
        tracing::info!(node = node.context.node_id.0, addr = %local_addr, "store node is ready");
        Ok(node)
    }

    async fn wait_for_leaders(&self) -> Result<(), StoreError> {
        for group in self.context.shard_map.groups() {
            tokio::time::timeout(START_TIMEOUT, self.wait_for_leader(group))
                .await
                .unwrap_or_else(|_| {
                    let seconds = START_TIMEOUT.as_secs();
                    let text = format!("group {group} has no leader after {seconds} s");
                    Err(StoreError::Stopped(text))
                })?;
        }
        Ok(())
    }

    async fn wait_for_leader(&self, group: GroupId) -> Result<(), StoreError> {
        loop {
            if self.context.driver.sync_read(group).await.is_ok() {
                return Ok(());
            }
            if let Some(why) = self.failure.borrow().clone() {
                return Err(StoreError::Stopped(why));
            }
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    /// Prepares the data directory without starting the node. Keeps an existing one.
    pub fn init(cfg: &NodeConfig) -> Result<(), StoreError> {
        let data = DataDir::open(cfg)?;
        data.db
            .flush_all()
            .map_err(|e| StoreError::Stopped(e.to_string()))
    }

    /// Joins the cluster that issued `token`, and prepares the data directory. Returns the node's
    /// id. On the directory of a member, only returns the id.
    pub async fn join(cfg: &NodeConfig, token: &str) -> Result<NodeId, StoreError> {
        let addr = cfg.advertise.unwrap_or(cfg.listen);
        join::join_cluster(&cfg.data_dir, token, addr, &cfg.zone).await
    }

    /// Signs a client certificate with the authority in a data directory. The node need not run.
    pub fn issue_client(
        data_dir: &Path,
        role: Role,
        valid: Duration,
    ) -> Result<ClientIdentity, StoreError> {
        Pki::read(data_dir, Identity::require(data_dir)?.node)?.issue(role, valid)
    }

    /// Like [`Node::issue_client`], for a certificate that the cluster lists.
    pub fn issue_listed(
        data_dir: &Path,
        order: CertificateOrder,
    ) -> Result<ClientIdentity, StoreError> {
        let pki = Pki::read(data_dir, Identity::require(data_dir)?.node)?;
        issued::issue(data_dir, &pki, order)
    }

    /// Returns the address that the node serves on.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the identity of a host of the configured domain, the same at every call.
    pub fn client_identity(&self) -> ClientIdentity {
        self.identity.clone()
    }

    /// Returns the source of further certificates for the host that embeds this node.
    pub fn host_issuer(&self) -> HostIssuer {
        self.issuer.clone()
    }

    /// Signs a new client certificate.
    pub fn issue(&self, role: Role, valid: Duration) -> Result<ClientIdentity, StoreError> {
        self.context.pki.issue(role, valid)
    }

    /// Returns a handle for metrics. It does not keep the node alive.
    pub fn monitor(&self) -> NodeMonitor {
        self.monitor.clone()
    }

    pub fn own_bodies(&self) -> OwnBodies {
        OwnBodies {
            context: Arc::downgrade(&self.context),
            api: self.api.clone(),
            domain: self.domain.clone(),
        }
    }

    pub fn stats(&self) -> NodeStats {
        self.context.stats()
    }

    /// Waits until the node stops by itself or has to be stopped, and returns the reason.
    pub async fn failed(&self) -> StoreError {
        let mut failure = self.failure.clone();
        let of_driver = async {
            match failure.wait_for(Option::is_some).await {
                Ok(why) => why.clone().unwrap_or_default(),
                Err(_) => "the driver's thread ended".to_owned(),
            }
        };
        let list_voters = || {
            let mut statuses = self.context.driver.statuses().into_iter();
            let meta = statuses.find(|status| status.group == GroupId::META);
            let mut voters = meta.map(|meta| meta.describe().voters).unwrap_or_default();
            if voters.is_empty() {
                // This node has just joined.
                voters.extend(self.context.seeds.iter().map(|node| node.id));
            }
            voters
        };
        let why = tokio::select! {
            why = of_driver => why,
            why = self.context.release_gate.wait_for_old_majority(list_voters) => why,
        };
        StoreError::Stopped(why)
    }

    /// Refuses new requests, closes all connections, and writes everything to disk.
    pub async fn shutdown(self) {
        self.shutdown_boxed().await;
    }

    #[inline(never)]
    fn shutdown_boxed(self) -> BoxedFuture<()> {
        Box::pin(self.stop())
    }

    async fn stop(mut self) {
        self.endpoint.close(1u32.into(), b"stopping");
        self.context.peers.close();
        self.tasks.shutdown().await;
        self.context.driver.stop();
        let Node {
            context,
            threads,
            endpoint,
            ..
        } = self;
        let _ = tokio::time::timeout(Duration::from_secs(2), endpoint.wait_idle()).await;
        // The body writer's thread ends when its last sender is dropped.
        drop(context);
        let _ = tasks::spawn_blocking(move || {
            for thread in threads {
                let _ = thread.join();
            }
        })
        .await;
    }
}

async fn run_blocking<T: Send + 'static>(
    f: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, StoreError> {
    tasks::spawn_blocking(f)
        .await
        .map_err(|e| StoreError::Stopped(e.to_string()))?
}

/// Exists once the database is prepared, so that the loss of the database is noticed.
const DATABASE_MARKER: &str = "has-database";

/// An open data directory, without the bodies.
struct DataDir {
    identity: Identity,
    shard_map: SharedShardMap,
    pki: Pki,
    features: Arc<AgreedFeatures>,
    db: Db,
    seeds: Vec<NodeInfo>,
}

impl DataDir {
    /// Opens the directory, or creates a new cluster in it.
    fn open(cfg: &NodeConfig) -> Result<Self, StoreError> {
        let dir = &cfg.data_dir;
        files::create_private_dir(dir)?;
        // Opened first: the database's lock keeps a second process out.
        let db = Db::open(&dir.join("db"))?;
        let (identity, shard_map) = Identity::open(dir, cfg.shards, &cfg.zone)?;
        let pki = Pki::open_or_create(dir, identity.node)?;
        let marker = dir.join(DATABASE_MARKER);
        let has_had_database = marker.exists();
        prepare_groups(&db, &identity, shard_map, has_had_database)?;
        if !has_had_database {
            files::write_atomic(&marker, b"", 0o600)?;
        }
        let shard_map = SharedShardMap::load(&db, shard_map);
        Ok(Self {
            identity,
            shard_map: shard_map.map_err(|e| StoreError::Damaged(e.to_string()))?,
            pki,
            features: Arc::new(AgreedFeatures::load(dir)?),
            db,
            seeds: cluster::load_seeds(dir)?,
        })
    }
}

/// Checks that the database belongs to the directory's cluster. Creates the groups of a new
/// cluster.
fn prepare_groups(
    db: &Db,
    identity: &Identity,
    shard_map: ShardMap,
    has_had_database: bool,
) -> Result<(), StoreError> {
    // Keys of raft logs begin with a group number. No group has this one.
    const CLUSTER_KEY: &[u8] = b"\xff\xff\xff\xffcluster";
    let damaged = |e: DbError| StoreError::Damaged(e.to_string());
    if let Some(cluster) = db.get_raft(CLUSTER_KEY).map_err(damaged)? {
        if cluster != identity.cluster.as_bytes() {
            return Err(StoreError::Damaged(format!(
                "the database in {} belongs to another cluster",
                db.path().display()
            )));
        }
        return compact_initial_entries(db, shard_map);
    }
    if has_had_database {
        // It has forgotten its votes. The first node would even found the cluster a second time.
        return Err(StoreError::Damaged(format!(
            "the database in {} is lost; let this node join again with an empty directory",
            db.path().display()
        )));
    }
    // A node that joined starts without groups. A leader's first message creates each replica.
    let groups = shard_map.groups().filter(|_| identity.is_first());
    let ops: Vec<_> = groups
        .flat_map(|group| bootstrap(group, &[identity.node]))
        .collect();
    // One batch: either all groups exist, or none.
    let mut batch = raft_storage::build_batch(db, &ops).map_err(damaged)?;
    batch.put_raft(CLUSTER_KEY, identity.cluster.as_bytes());
    db.commit(batch, true)
        .map_err(|e| StoreError::Stopped(e.to_string()))
}

/// Upgrades logs that older versions created; see [`raft_log::compact_initial_entries`].
fn compact_initial_entries(db: &Db, shard_map: ShardMap) -> Result<(), StoreError> {
    let damaged = |e: DbError| StoreError::Damaged(e.to_string());
    let mut ops = Vec::new();
    for group in shard_map.groups() {
        ops.extend(raft_log::compact_initial_entries(db, group).map_err(damaged)?);
    }
    if ops.is_empty() {
        return Ok(());
    }
    let batch = raft_storage::build_batch(db, &ops).map_err(damaged)?;
    db.commit(batch, true)
        .map_err(|e| StoreError::Stopped(e.to_string()))
}

/// The body storage before its writer thread starts.
struct BodyStorage {
    store: Arc<dyn BodyStore>,
    damaged: Arc<DamagedBodies>,
    holds: Holds,
}

fn open_raft_core(
    data: &DataDir,
    storage: &BodyStorage,
    changes: &SandboxChanges,
) -> Result<MultiRaft<NodeDisk>, StoreError> {
    let config = MultiRaftConfig {
        node: data.identity.node,
        run: rand::random(),
        // Each election gets a random timeout.
        election_ticks: None,
    };
    let disk = NodeDisk {
        db: data.db.clone(),
        shard_map: data.shard_map.clone(),
        bodies: storage.store.clone(),
        damaged: storage.damaged.clone(),
        holds: storage.holds.clone(),
        changes: changes.clone(),
    };
    Ok(MultiRaft::open(config, disk, create_raft_logger())?)
}

/// The running threads, and the ways to reach them.
struct Replication {
    bodies: LocalBodies,
    driver: DriverHandle,
    peers: Peers,
    release_gate: Arc<ReleaseGate>,
    space: Arc<FreeSpace>,
    counters: Arc<Counters>,
    threads: Vec<JoinHandle<()>>,
    failure: DriverFailure,
}

impl Replication {
    /// Starts the threads of the body writer and the driver.
    fn start(
        cfg: &NodeConfig,
        data: &DataDir,
        storage: &BodyStorage,
        core: MultiRaft<NodeDisk>,
        endpoint: &Endpoint,
    ) -> Result<Self, StoreError> {
        let thread_error = |e| StoreError::io("thread", e);
        let counters = Arc::new(Counters::default());
        let (driver, inputs) = DriverHandle::new();
        let failing = driver.clone();
        let (writer, writer_thread) =
            BodyWriter::start(storage.store.clone(), storage.damaged.clone(), move |e| {
                failing.fail(e);
            })
            .map_err(thread_error)?;
        let bodies = LocalBodies {
            store: storage.store.clone(),
            writer,
            damaged: storage.damaged.clone(),
        };
        let pushes = Arc::new(IncomingPushes::default());
        let release_gate = Arc::new(ReleaseGate::new(data.identity.node, data.features.clone()));
        let inbox = Arc::new(PeerInbox {
            release_gate: release_gate.clone(),
            db: data.db.clone(),
            shard_map: data.shard_map.clone(),
            bodies: bodies.clone(),
            driver: driver.clone(),
            pushes: pushes.clone(),
            counters: counters.clone(),
        });
        let tls = peer_tls_config(&data.pki)?;
        let peers = Peers::new(data.identity.node, endpoint.clone(), tls, inbox);
        let transport = PeerTransport::new(
            data.db.clone(),
            peers.clone(),
            bodies.clone(),
            driver.clone(),
            pushes,
            counters.clone(),
        );
        let space = Arc::new(FreeSpace::new(&cfg.data_dir, cfg.reserve_bytes));
        let (driver_thread, failure) =
            Driver::start(core, transport, inputs, counters.clone(), space.clone())
                .map_err(thread_error)?;
        Ok(Self {
            bodies,
            driver,
            peers,
            release_gate,
            space,
            counters,
            threads: vec![driver_thread, writer_thread],
            failure,
        })
    }
}

/// Marks quarantined bodies as damaged, so that they count as missing.
fn load_quarantined(context: &NodeContext) -> Result<(), StoreError> {
    let quarantined = context.bodies.store.quarantined(MAX_DAMAGED);
    for (name, why) in quarantined.map_err(|e| StoreError::Damaged(e.to_string()))? {
        tracing::error!(chunk = %name, why, "chunk is quarantined: damaged without a good copy");
        context.bodies.damaged.add(name);
    }
    Ok(())
}

/// Starts the server and the background tasks.
fn spawn_tasks(
    context: &Arc<NodeContext>,
    cfg: &NodeConfig,
    copies: Option<Arc<dyn PeerBodies>>,
    endpoint: &Endpoint,
    profile: NodeProfile,
) -> (JoinSet<()>, NodeMonitor, Weak<Api>) {
    let copies = copies.unwrap_or_else(|| {
        Arc::new(ClusterBodies {
            peers: context.peers.clone(),
            shard_map: context.shard_map.clone(),
            driver: context.driver.clone(),
        })
    });
    let (collector, gc_orders) = Collector::new(context.clone(), cfg.upkeep.collection_memory);
    let collector = Arc::new(collector);
    let auditor = Arc::new(Auditor::new(context.clone()));
    let scrubber = Arc::new(Scrubber::new(context.clone(), copies, auditor.clone()));
    let upkeep = Upkeep::new(context.clone(), collector.clone(), scrubber.clone(), cfg);
    let api = Api::new(
        context.clone(),
        collector.clone(),
        scrubber.clone(),
        upkeep.clone(),
        auditor.clone(),
    );
    let api = Arc::new(api);
    let server = Arc::new(Server::new(api.clone(), context.clone()));
    let mut tasks = JoinSet::new();
    tasks.spawn(server.run(endpoint.clone()));
    tasks.spawn(collector.run(gc_orders));
    tasks.spawn(scrubber.run());
    tasks.spawn(auditor.run());
    if cfg.runs_upkeep {
        upkeep.spawn_tasks(&mut tasks);
    }
    tasks.spawn(member::run(context.clone(), profile));
    tasks.spawn(discovery::run(context.clone(), cfg.peers.clone()));
    tasks.spawn(removal::run(context.clone(), cfg.peers.clone()));
    tasks.spawn(issued::follow_revocations(context.clone()));
    tasks.spawn(features::run(context.clone()));
    tasks.spawn(clocks::run(context.clone()));
    tasks.spawn(supervisor::run(context.clone()));
    tasks.spawn(expired_sessions::run(context.clone()));
    tasks.spawn(departed_groups::run(context.clone()));
    tasks.spawn(splits::run(context.clone()));
    tasks.spawn(events::keep_writing_own_events(context.clone()));
    (
        tasks,
        NodeMonitor::new(context, &upkeep),
        Arc::downgrade(&api),
    )
}

/// Creates a client that asks this node first, and learns the other nodes from it.
fn connect_own_client(
    local_addr: SocketAddr,
    seeds: &[NodeInfo],
    pki: &Pki,
) -> Result<Client, StoreError> {
    let mut own_addr = local_addr;
    if own_addr.ip().is_unspecified() {
        own_addr.set_ip(match own_addr {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    let mut addrs = vec![own_addr];
    addrs.extend(
        seeds
            .iter()
            .filter_map(|n| n.addr.parse::<SocketAddr>().ok()),
    );
    Client::new(ClientConfig::new(addrs, pki.node_identity()))
        .map_err(|e| StoreError::Network(e.to_string()))
}

fn listen(cfg: &NodeConfig, pki: &Pki) -> Result<(Endpoint, SocketAddr), StoreError> {
    let network = |e: std::io::Error| StoreError::Network(format!("{}: {e}", cfg.listen));
    let socket = transport::socket(cfg.listen).map_err(network)?;
    let loopback = cfg.listen.ip().is_loopback();
    let endpoint = Endpoint::new(
        transport::node_endpoint(pki.reset_key()),
        Some(pki.server_config(loopback)?),
        socket,
        Arc::new(TokioRuntime),
    )
    .map_err(network)?;
    let local_addr = endpoint.local_addr().map_err(network)?;
    Ok((endpoint, local_addr))
}

/// Forwards the log of raft-rs, which uses slog, to tracing.
fn create_raft_logger() -> slog::Logger {
    struct ToTracing;
    impl slog::Drain for ToTracing {
        type Ok = ();
        type Err = slog::Never;

        fn log(&self, record: &slog::Record<'_>, _: &slog::OwnedKVList) -> Result<(), slog::Never> {
            match record.level() {
                slog::Level::Critical | slog::Level::Error => {
                    tracing::error!(target: "raft", "{}", record.msg());
                }
                slog::Level::Warning => tracing::warn!(target: "raft", "{}", record.msg()),
                slog::Level::Info => tracing::debug!(target: "raft", "{}", record.msg()),
                _ => tracing::trace!(target: "raft", "{}", record.msg()),
            }
            Ok(())
        }
    }
    slog::Logger::root(ToTracing, slog::o!())
}
