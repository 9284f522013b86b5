//! The start of the daemon: the store, the container runtime, the inspector and the cluster.
//! `main.rs` calls [`Host::start`], or [`check`] for `--check`.

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use axum::serve::Listener;
use parking_lot::{Mutex, RwLock};
use tidepool_inspector::{Inspector, InspectorOptions, ProbeSet};
use tidepool_model_proxy::Upstream;
use tidepool_proto::manifest::Compat;
use tidepool_proto::{DomainId, DomainKey, ErrorKind};
use tidepool_runtime::{Capabilities, ProcessorShares, Runtime, RuntimeConfig};
use tidepool_scheduler_core::pages::PageIndex;
use tidepool_store_client::{Client, ClientConfig, ClientIdentity};
use tidepool_store_node::{Node, NodeConfig, Role, role_of_identity};
use tokio::sync::mpsc::unbounded_channel;

use super::{Host, host_name, keep_sharing_disk_space, keep_sharing_processors};
use crate::cluster::invitation::Invitation;
use crate::cluster::tls::TlsListener;
use crate::cluster::{self, Cluster, Member};
use crate::config::Config;
use crate::context::HostContext;
use crate::engine::Engine;
use crate::error::{Context, HostError, Result, chain};
use crate::operations::deaths::handle_deaths;
use crate::state::domain_key;
use crate::state::dumps::Dumps;
use crate::state::free_space::DiskSpace;
use crate::state::freed_memory::return_freed_memory;
use crate::state::limits::{Limits, Machine};
use crate::state::state_dir::StateDir;
use crate::state::synced_file::write_synced;
use crate::state::trash::Trash;
use crate::store::chunk_cache::ChunkCache;
use crate::store::images::Images;
use crate::store::transfer::Store;

/// Pages of process images that are remembered to find equal ones: 1 GiB worth.
const PAGE_INDEX: usize = 256 << 10;

impl Host {
    /// Starts the daemon and takes over the sandboxes that run on this host.
    pub async fn start(config: Config) -> Result<Arc<Self>> {
        let domain: DomainId = config
            .domain
            .parse()
            .map_err(|e| HostError::invalid(format!("--domain: {e}")))?;
        let state = StateDir::open(&config.state_dir, config.image_gib, &config.dump_dir)?;
        let machine = Machine::read(state.root())?;
        let limits = Limits::choose(&config.limits, machine, config.store.is_empty());
        tracing::info!(?limits, "limits of this host");
        let mut warnings: Vec<String> = state.note.iter().cloned().collect();

        let listener = config.listen.map(cluster::listen).transpose()?;
        let (store, key) =
            StoreConnection::open(&config, &domain, &state, listener.as_ref()).await?;
        let cache = match limits.chunk_cache_bytes {
            0 => None,
            bytes => Some(Arc::new(ChunkCache::open(&state.chunks(), bytes)?)),
        };
        let runtime = start_runtime(&config, &state, &limits, &mut warnings).await?;
        let disk_space = Arc::new(DiskSpace::new(state.root(), limits.kept_disk_bytes));
        let (dumps, disks) = (state.dumps(), state.sandboxes());
        let dumps = Dumps::new(dumps, limits.dump_bytes, disks, disk_space.clone());
        dumps.clear()?;
        let inspector = load_inspector(&config, &mut warnings)?;
        for warning in &warnings {
            tracing::warn!("{warning}");
        }

        let compat = read_compat(runtime.capabilities())?;
        let tls = |listener| TlsListener::start(listener, &store.identity, domain.clone());
        let api = listener.map(tls).transpose()?;
        let cluster = match &api {
            Some(api) => Some(Cluster::open(
                state.root(),
                &cgroup_parent(&state),
                Member {
                    name: host_name(&config),
                    addr: api.local_addr().context("reading the API's address")?,
                    compat: &compat,
                    memory_bytes: limits.total.memory_bytes,
                    identity: &store.identity,
                },
            )?),
            None => None,
        };
        let (deaths, reported_deaths) = unbounded_channel();
        let engine = Arc::new(Engine::new());
        let StoreConnection {
            client,
            operator,
            node,
            ..
        } = store;
        let store = Store {
            client,
            domain,
            key,
            cache,
            engine: engine.clone(),
        };
        let context = Arc::new(HostContext {
            images: Images::new(store.clone(), state.images()),
            upstream: LazyLock::new(Upstream::with_native_roots),
            pages: Arc::new(Mutex::new(PageIndex::new(PAGE_INDEX))),
            trash: Trash::open(state.trash())?,
            lease: cluster.as_ref().map(|cluster| cluster.lease.clone()),
            store,
            engine,
            runtime,
            inspector,
            compat,
            dumps,
            limits,
            disk_space,
            state,
            config,
        });
        let host = Arc::new(Self {
            context,
            operator,
            cluster,
            has_adopted: AtomicBool::new(false),
            api: Mutex::new(api),
            deaths,
            sandboxes: RwLock::default(),
            warnings,
            node: tokio::sync::Mutex::new(node),
            started: Instant::now(),
        });
        host.images.sweep_images(&host.trash)?;
        host.clone().adopt_all().await?;
        tokio::spawn(handle_deaths(Arc::downgrade(&host), reported_deaths));
        tokio::spawn(keep_sharing_disk_space(Arc::downgrade(&host)));
        let (weak, runtime) = (Arc::downgrade(&host), host.runtime.clone());
        std::thread::spawn(move || keep_sharing_processors(&weak, ProcessorShares::new(runtime)));
        tokio::spawn(return_freed_memory());
        Ok(host)
    }
}

/// The store as this host uses it.
struct StoreConnection {
    client: Client,
    identity: ClientIdentity,
    /// Absent if the store runs elsewhere.
    operator: Option<Client>,
    node: Option<Node>,
}

/// The lifetime of the operator certificate for the embedded store. Each start makes a new one.
const OPERATOR_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);

impl StoreConnection {
    /// Connects to the store of the options, or starts a node in this process. Also returns the
    /// domain key, which a new member gets from the host that invited it.
    async fn open(
        config: &Config,
        domain: &DomainId,
        state: &StateDir,
        listener: Option<&TcpListener>,
    ) -> Result<(Self, DomainKey)> {
        let key_file = state.root().join("domain.key");
        // A host that has the key has joined before, and ignores the token.
        let invitation = config.join.as_deref().filter(|_| !key_file.exists());
        let invitation = invitation.map(Invitation::decode).transpose()?;
        if let Some(invitation) = &invitation {
            invitation.check_domain(domain)?;
        }
        let elsewhere = config.store_identity.as_ref();
        let store = match elsewhere.filter(|_| !config.store.is_empty()) {
            Some(identity) => Self::connect(config, domain, identity).await?,
            None => Self::start_node(config, domain, state, listener, invitation.as_ref()).await?,
        };
        if let Some(invitation) = &invitation {
            let key = invitation.fetch_key(&store.identity).await?;
            write_synced(&key_file, &key, 0o600)?;
        }
        Ok((store, domain_key::load_or_create(&key_file)?))
    }

    /// Connects to the store of the options with the certificate in `identity`.
    async fn connect(config: &Config, domain: &DomainId, identity: &Path) -> Result<Self> {
        let identity = ClientIdentity::load(identity);
        let identity = identity.map_err(|e| failed("the store's certificate", &e))?;
        check_certificate(&identity, domain)?;
        let client = ClientConfig::new(config.store.clone(), identity.clone());
        Ok(Self {
            client: Client::connect(client).await?,
            identity,
            operator: None,
            node: None,
        })
    }

    /// Starts a store node in this process. With an invitation, a new node joins the cluster of the
    /// inviting host.
    async fn start_node(
        config: &Config,
        domain: &DomainId,
        state: &StateDir,
        listener: Option<&TcpListener>,
        invitation: Option<&Invitation>,
    ) -> Result<Self> {
        let embedded = NodeConfig::embedded(state.store());
        // The same port as the API, by UDP.
        let shared = listener.and_then(|listener| listener.local_addr().ok());
        let listen = config.store_listen.or(shared).unwrap_or(embedded.listen);
        let node = NodeConfig {
            listen,
            domain: domain.clone(),
            ..embedded
        };
        if let Some(invitation) = invitation {
            let joined = Node::join(&node, &invitation.store_token).await;
            joined.map_err(|e| failed("joining the store", &e))?;
        }
        let node = Node::start(node).await;
        let node = node.map_err(|e| failed("starting the store", &e))?;
        let addrs = vec![node.local_addr()];
        let identity = node.client_identity();
        let operator = node.issue(Role::Operator, OPERATOR_LIFETIME);
        let operator = operator.map_err(|e| failed("the store's certificate", &e))?;
        Ok(Self {
            client: Client::connect(ClientConfig::new(addrs.clone(), identity.clone())).await?,
            identity,
            operator: Some(Client::new(ClientConfig::new(addrs, operator))?),
            node: Some(node),
        })
    }
}

fn failed(doing: &str, e: &dyn std::error::Error) -> HostError {
    HostError::failed(format!("{doing}: {e}"))
}

/// Checks that a certificate is for a host of the domain. With another one, the store would show
/// other sandboxes, or none.
fn check_certificate(identity: &ClientIdentity, domain: &DomainId) -> Result<()> {
    match role_of_identity(identity) {
        Ok(Role::Host(of)) if of == *domain => Ok(()),
        Ok(Role::Host(of)) => Err(HostError::invalid(format!(
            "the store's certificate is for a host of domain {of}, not {domain}; start with \
             --domain {of}, or issue another one"
        ))),
        Ok(role) => Err(HostError::invalid(format!(
            "the store's certificate has the role {}; a daemon needs one with the role host",
            role.name()
        ))),
        Err(e) => Err(HostError::invalid(format!("the store's certificate: {e}"))),
    }
}

/// Prepares the container runtime, and ends the operations that an earlier daemon left unfinished.
async fn start_runtime(
    config: &Config,
    state: &StateDir,
    limits: &Limits,
    warnings: &mut Vec<String>,
) -> Result<Runtime> {
    let wanted = RuntimeConfig {
        cgroup_parent: cgroup_parent(state),
        total_limits: Some(limits.total),
        ..runtime_config(config, state.run(), state.root().join("runtime"))
    };
    let criu = wanted.criu.clone();
    let runtime = Runtime::new(wanted).await;
    let runtime =
        runtime.map_err(|e| HostError::from(e).context("preparing the container runtime"))?;
    runtime.finish_interrupted().await?;
    let found = runtime.capabilities();
    check_runc(found, warnings);
    if let Err(why) = &found.criu {
        warnings.push(format!(
            "turns that leave processes behind cannot be checkpointed: {}: {why}",
            criu.display()
        ));
    }
    Ok(runtime)
}

/// Returns the control group of this daemon's sandboxes. Each state directory has its own, so that
/// two daemons of one machine never meet.
fn cgroup_parent(state: &StateDir) -> String {
    let tag = blake3::hash(state.root().as_os_str().as_encoded_bytes()).to_hex();
    format!("tidepool-{}", &tag[..8])
}

fn runtime_config(config: &Config, run: PathBuf, kept: PathBuf) -> RuntimeConfig {
    let mut runtime = RuntimeConfig::new(run, kept);
    if let Some(runc) = &config.runc {
        runtime.runc.clone_from(runc);
    }
    if let Some(criu) = &config.criu {
        runtime.criu.clone_from(criu);
    }
    runtime
}

/// Warns of an OCI runtime with known security holes.
fn check_runc(found: &Capabilities, warnings: &mut Vec<String>) {
    if !found.is_runc_safe() {
        warnings.push(format!(
            "a sandbox can break out of runc {}: install 1.2.8, 1.3.3, 1.4.0 or newer, or run ops/setup",
            found.runc
        ));
    }
}

/// Loads the probe set of the options, or the best one that this kernel allows.
fn load_inspector(config: &Config, warnings: &mut Vec<String>) -> Result<Arc<Inspector>> {
    let options = InspectorOptions {
        probe_set: config.probes.set(),
        ..InspectorOptions::default()
    };
    let inspector = Inspector::load(&options).map_err(|e| {
        HostError::new(
            ErrorKind::Unavailable,
            format!("loading the probes: {}", chain(&e)),
        )
    })?;
    let fallbacks = inspector.fallbacks();
    if !fallbacks.is_empty() {
        tracing::info!(
            "probes: {} ({})",
            inspector.probe_set(),
            fallbacks.join("; ")
        );
    }
    if inspector.probes() == ProbeSet::Walk {
        warnings.push(format!(
            "no eBPF probe is in use{}: every turn walks the sandbox's files, and processes that live through a turn are always dumped",
            if fallbacks.is_empty() { "" } else { " since none could be loaded" }
        ));
    }
    Ok(Arc::new(inspector))
}

/// Reads the properties that decide whether this machine's processes can be restored elsewhere.
fn read_compat(found: &Capabilities) -> Result<Compat> {
    let uname = rustix::system::uname();
    let info = std::fs::read_to_string("/proc/cpuinfo").context("reading /proc/cpuinfo")?;
    let flags = info
        .lines()
        .find_map(|l| l.strip_prefix("flags"))
        .unwrap_or_default();
    let mut flags: Vec<&str> = flags
        .trim_start_matches(['\t', ' ', ':'])
        .split_whitespace()
        .collect();
    flags.sort_unstable();
    let mut cpu_flags = flags.join(" ");
    // The manifest bounds texts. The head of the sorted list still tells processors apart.
    cpu_flags.truncate(4096);
    Ok(Compat {
        arch: uname.machine().to_string_lossy().into_owned(),
        kernel: uname.release().to_string_lossy().into_owned(),
        criu: found.criu.clone().unwrap_or_default(),
        cpu_flags,
    })
}

/// Tries everything that the daemon needs and prints what does not work.
///
/// # Errors
/// `Unavailable` if there is any warning, even one with which the daemon would start.
pub async fn check(config: &Config) -> Result<()> {
    let mut warnings = Vec::new();
    match load_inspector(config, &mut warnings) {
        Ok(inspector) => {
            println!("inspector: {}", inspector.probe_set());
            for why in inspector.fallbacks() {
                println!("inspector: {why}");
            }
        }
        Err(e) => {
            println!("inspector: none");
            warnings.push(e.message);
        }
    }
    let dir = std::env::temp_dir().join(format!("tidepool-check-{}", std::process::id()));
    let runtime = Runtime::new(runtime_config(config, dir.join("run"), dir.join("state"))).await;
    let _ = std::fs::remove_dir_all(&dir);
    match runtime {
        Ok(runtime) => {
            let found = runtime.capabilities();
            println!("runc: {}", found.runc);
            check_runc(found, &mut warnings);
            match &found.criu {
                Ok(version) => println!("criu: {version}"),
                Err(why) => warnings.push(format!("processes cannot be checkpointed: {why}")),
            }
        }
        Err(e) => warnings.push(format!("runc: {}", chain(&e))),
    }
    for warning in &warnings {
        println!("warning: {warning}");
    }
    if warnings.is_empty() {
        Ok(())
    } else {
        Err(HostError::new(
            ErrorKind::Unavailable,
            "this machine lacks what the warnings name",
        ))
    }
}
