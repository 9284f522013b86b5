//! The start of the daemon: the store, the container runtime, the inspector, the cluster, and the
//! sandboxes of an earlier daemon. `main.rs` calls [`start_daemon`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use tidepool_basics::tasks;
use tidepool_egress::{check_model_servers, list_named_servers};
use tidepool_outbound::Outbound;
use tidepool_proto::manifest::Compat;
use tidepool_proto::{DomainId, DomainKey};
use tidepool_runtime::Shortcuts;
use tidepool_store_node::Node;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::unbounded_channel;

use super::Daemon;
use super::chores::start_chores;
use super::health::{HealthMonitor, choose_host_id};
use super::images::resume_images;
use super::imported_key::adopt_imported_key;
use super::own_conditions::OwnConditions;
use super::spot::{choose_announced, complete_config, read_spot_token};
use super::store_connection::StoreConnection;
use super::succession::Succession;
use super::upgrade::upgrade_state;
use crate::backend::Backend;
use crate::backend::backends::Backends;
use crate::backup::Backups;
use crate::backup::schedule::keep_making_backups;
use crate::cluster::founding::claim_lone_sandboxes;
use crate::cluster::lease_keeper::LeaseKeeper;
use crate::cluster::link_monitor::monitor_links;
use crate::cluster::readiness::probe_store;
use crate::cluster::reconciler::Reconciler;
use crate::cluster::watcher::watch_assignments;
use crate::config::{Config, ImageFetch};
use crate::container::ContainerBackend;
use crate::container::check::check_machine;
use crate::container::compat::{read_compat, read_xsave_bytes};
use crate::container::host::ContainerHost;
use crate::container::memory::ProcessMemory;
use crate::container::setup::{load_inspector, prove_changed_ranges, start_runtime};
use crate::context::HostContext;
use crate::disks::Disks;
use crate::disks::computed::prove_lazy_files;
use crate::engine::Engine;
use crate::error::{Context, HostError, Result};
use crate::events::EventLog;
use crate::events::webhook::Webhook;
use crate::host::Host;
use crate::images::Images;
use crate::images::setup::open_images;
use crate::kubernetes::KubernetesNode;
use crate::membership::certificate::HostCertificate;
use crate::membership::lease_guard::LeaseGuard;
use crate::membership::revocations::Revocations;
use crate::membership::tls::{Admission, MAX_STRANGERS, TlsListener};
use crate::membership::{self, Member, Membership};
use crate::models::ModelAccess;
use crate::notices::NoticeWatch;
use crate::operations::deaths::handle_deaths;
use crate::operations::reboot::bring_back_sandboxes;
use crate::operations::recovery::{
    learn_own_sandboxes, recover_sandboxes, remove_unknown_sandboxes,
};
use crate::state::affiliation::{check_domain, check_store};
use crate::state::comebacks::Comebacks;
use crate::state::disk_probe::DiskProbe;
use crate::state::limits::{Limits, Machine};
use crate::state::room::Room;
use crate::state::settings::{check_binaries, check_options, check_settings};
use crate::state::state_dir::StateDir;
use crate::store::chunk_cache::ChunkCache;
use crate::store::transfer::Store;
use crate::teams::Teams;
use crate::vm::VmBackend;
use crate::vm::host::{VmHost, VmSetup};

/// Starts the daemon and takes over the sandboxes that run on this host. With `--listen`, also
/// returns the listener for other hosts and users.
pub async fn start_daemon(config: Config) -> Result<(Arc<Daemon>, Option<TlsListener>)> {
    start_daemon_on(config, open_machinery).await
}

/// The parts of a host that its back ends rest on.
pub(super) struct Foundation {
    config: Config,
    pub(super) state: StateDir,
    limits: Limits,
    pub(super) store: Store,
    disks: Arc<Disks>,
    teams: Arc<Teams>,
    outbound: Outbound,
}

/// The back ends, and the parts of a host that depend on their trials of this machine.
pub(super) struct Machinery {
    pub(super) backends: Backends,
    pub(super) images: Arc<Images>,
    pub(super) compat: Compat,
}

/// As [`start_daemon`], with the back ends that `open` makes. It may add warnings.
pub(super) async fn start_daemon_on(
    mut config: Config,
    open: impl AsyncFnOnce(&Foundation, &mut Vec<String>) -> Result<Machinery>,
) -> Result<(Arc<Daemon>, Option<TlsListener>)> {
    let domain: DomainId = config
        .domain
        .parse()
        .map_err(|e| HostError::invalid(format!("--domain: {e}")))?;
    let servers = check_model_servers(list_named_servers(&config.models.model_at));
    servers.map_err(|e| HostError::invalid(format!("--model-at: {e}")))?;
    let spot_token = read_spot_token(&config)?;
    complete_config(&mut config, spot_token.as_ref()).await?;
    let outbound = prepare_outbound(&config)?;
    let webhooks = Webhook::prepare_all(&config.webhooks, &outbound)?;
    // First, since a missing setting may be the cause of any later error.
    let of_machine = check_settings(&config.state_dir);
    for warning in &of_machine {
        tracing::warn!("{warning}");
    }
    let state = StateDir::open(&config.state_dir, config.image_gib, &config.dump_dir)?;
    let mut warnings: Vec<String> = state.note.iter().cloned().collect();
    let listener = config.listen.map(membership::listen).transpose()?;
    let bound = listener.as_ref().map(std::net::TcpListener::local_addr);
    let bound = bound.transpose().context("reading the API's address")?;
    let succession = Succession::begin(state.root(), cgroup_parent(&state), listener.is_some())?;
    let opened = StoreConnection::open(&config, &domain, &state, listener.as_ref(), spot_token);
    let (store, key) = opened.await?;
    let addr = match bound {
        Some(bound) => Some(choose_announced(&config, bound).await?),
        None => None,
    };
    succession.announce_start(state.root(), &store.client, addr);

    let key = adopt_imported_key(&state, &store.client, &domain, key, &mut warnings).await?;

    let models = ModelAccess::new(&config.models, &outbound)?;
    let foundation = Foundation::open(config, state, &store, (domain.clone(), key), &outbound)?;
    let machinery = open(&foundation, &mut warnings).await?;
    let mut context = foundation.build_context(machinery, models)?;
    for warning in &warnings {
        tracing::warn!("{warning}");
    }

    let listener = match listener {
        Some(listener) => Some(start_tls(listener, &store, domain).await?),
        None => None,
    };
    let mut membership = None;
    if let Some(addr) = addr {
        let guard = succession.guard.clone();
        let opened = open_membership(&context, addr, store.certificate.clone(), guard)?;
        context.lease = Some(opened.lease.clone());
        membership = Some(Arc::new(opened));
    }

    let (deaths, reported_deaths) = unbounded_channel();
    let host = Arc::new(Host::new(Arc::new(context), membership, deaths));
    host.label_events();
    tasks::spawn(resume_images(host.clone()));
    take_over_sandboxes(&host, succession).await?;
    tasks::spawn(handle_deaths(host.clone(), reported_deaths));
    let backups = Arc::new(Backups::new(host.clone(), store.operator.clone(), outbound));
    tasks::spawn(keep_making_backups(backups.clone()));
    start_chores(&host);
    let id = choose_host_id(&host);
    let starts = (webhooks.iter()).map(|hook| hook.clone().start(host.events.clone(), id));
    futures::future::join_all(starts).await;
    let authority = store.certificate.get().identity.ca.clone();
    let kubernetes = KubernetesNode::start(&host)?;
    let own = OwnConditions {
        kubernetes: kubernetes.clone(),
        notices: NoticeWatch::start(&host)?,
        host: host.clone(),
        backups: backups.clone(),
        certificate: store.certificate,
        webhooks,
        defects: [of_machine, warnings].concat(),
        unprotected: Default::default(),
    };
    let node_monitor = store.node.as_ref().map(Node::monitor);
    let daemon = Daemon {
        health: HealthMonitor::start(own, store.operator.clone(), node_monitor),
        backups,
        host,
        node: tokio::sync::Mutex::new(store.node),
        operator: store.operator,
        authority,
        kubernetes,
        started: Instant::now(),
    };
    Ok((Arc::new(daemon), listener))
}

/// Runs `tidepool-host --check`. MicroVMs have to work only if they are the host's default.
pub async fn check_host(config: &Config) -> Result<()> {
    let mut warnings = [check_settings(&config.state_dir), check_binaries()].concat();
    warnings.extend(check_options(config));
    warnings.extend(read_spot_token(config).err().map(|e| e.message));
    warnings.extend(prepare_outbound(config).err().map(|e| e.message));
    if !config.isolation.is_container()
        && let Err(why) = VmSetup::find(config).await
    {
        warnings.push(format!("--isolation vm: {why}"));
    }
    check_machine(config, warnings).await
}

fn prepare_outbound(config: &Config) -> Result<Outbound> {
    let outbound = Outbound::from_env().with_roots(&config.outbound_ca);
    let outbound = outbound.map_err(|e| HostError::invalid(format!("--outbound-ca: {e}")))?;
    Ok(outbound.with_private_ranges(&config.private_range))
}

async fn start_tls(
    listener: std::net::TcpListener,
    store: &StoreConnection,
    domain: DomainId,
) -> Result<TlsListener> {
    let admission = Admission {
        certificate: store.certificate.clone(),
        revocations: Revocations::follow(store.client.clone()).await?,
        strangers: Arc::new(Semaphore::new(MAX_STRANGERS)),
        domain,
    };
    TlsListener::start(listener, admission)
}

impl Foundation {
    fn open(
        config: Config,
        state: StateDir,
        connection: &StoreConnection,
        (domain, key): (DomainId, DomainKey),
        outbound: &Outbound,
    ) -> Result<Self> {
        let machine = Machine::read(state.root())?;
        let limits = Limits::choose(&config.limits, machine, config.store.is_empty());
        tracing::info!(?limits, "limits of this host");
        let cache = match limits.chunk_cache_bytes {
            0 => None,
            bytes => Some(Arc::new(ChunkCache::open(&state.chunks(), bytes)?)),
        };
        if let Some(node) = &connection.node {
            connection.client.set_own_node(Arc::new(node.own_bodies()));
        }
        let store = Store {
            client: connection.client.clone(),
            own_node: connection.node.as_ref().map(Node::own_bodies),
            domain,
            key,
            cache,
            engine: Arc::new(Engine::new()),
            unsealed: Arc::default(),
            used_keys: Arc::default(),
            fetch_waits: Arc::default(),
            rescuer: None,
        };
        Ok(Self {
            // Before the back ends: the processes that they have to end may wait for their disks.
            disks: Arc::new(Disks::open(&state, &limits, &store)?),
            teams: Teams::start(&store),
            outbound: outbound.clone(),
            config,
            state,
            limits,
            store,
        })
    }

    pub(super) fn open_images(&self, shortcuts: &Shortcuts) -> Result<Arc<Images>> {
        let fetch = self.config.image_fetch;
        let images = open_images(
            (self.config.registries.to_settings(&self.outbound), fetch),
            shortcuts,
            &self.state,
            (&self.store, &self.teams),
            &self.disks,
        )?;
        if fetch == ImageFetch::Used && !images.local.form().is_lazy() {
            tracing::warn!(
                "this host lacks the shortcut lazy-images, so it fetches used images whole"
            );
        }
        Ok(Arc::new(images))
    }

    /// Builds the parts that all sandboxes share, as for a host that is alone.
    fn build_context(self, machinery: Machinery, models: ModelAccess) -> Result<HostContext> {
        Ok(HostContext {
            store_clock: Default::default(),
            image_lifetime: Default::default(),
            backends: machinery.backends,
            events: EventLog::start(self.store.clone(), self.config.choose_host_name()),
            compat: machinery.compat,
            comebacks: Comebacks::open(self.state.root().join("comebacks"))?,
            has_ended: Arc::default(),
            images: machinery.images,
            models,
            teams: self.teams,
            outbound: self.outbound,
            roots: Default::default(),
            futile_wait: Default::default(),
            refuses_large_turns: Default::default(),
            lease: None,
            last_lapse: Default::default(),
            last_renewal: Default::default(),
            hangs: Default::default(),
            predecessor_ended_ms: DiskProbe::read_last_write_ms(self.state.root()),
            pending_reports: Default::default(),
            room: Room::start(
                &cgroup_parent(&self.state),
                self.limits.usable_memory_bytes,
                self.config.no_sandboxes,
            )?,
            engine: self.store.engine.clone(),
            store: self.store,
            limits: self.limits,
            disks: self.disks,
            state: self.state,
            config: self.config,
        })
    }
}

/// Opens the back ends of containers and of microVMs.
async fn open_machinery(foundation: &Foundation, warnings: &mut Vec<String>) -> Result<Machinery> {
    let Foundation {
        config,
        state,
        limits,
        store,
        disks,
        ..
    } = foundation;
    let runtime = start_runtime(config, state, limits, cgroup_parent(state), warnings).await?;
    let resources = runtime.resources().clone();
    let lazy_files_from = prove_lazy_files(resources.shortcuts()).then_some(config.lazy_files_from);
    let memory = ProcessMemory::open(state, limits, disks, store, &runtime).await?;
    let images = foundation.open_images(resources.shortcuts())?;
    let compat = read_compat(runtime.capabilities())?;
    let inspector = load_inspector(config, warnings)?;
    prove_changed_ranges(&runtime, &inspector);
    let vms: Result<Box<dyn Backend>, String> = match VmSetup::find(config).await {
        Ok(setup) => Ok(Box::new(VmBackend(
            VmHost::open(setup, (config, state), &resources, store, disks)?.into(),
        ))),
        Err(why) if config.isolation.is_container() => Err(why),
        Err(why) => return Err(HostError::invalid(format!("--isolation vm: {why}"))),
    };
    let containers = Arc::new(ContainerHost {
        inspector,
        runtime,
        memory,
        compat: compat.clone(),
        xsave_bytes: read_xsave_bytes(),
        store: store.clone(),
        images: images.clone(),
        disks: disks.clone(),
        limits: *limits,
        outbound: foundation.outbound.clone(),
        staging_dir: state.sandboxes(),
        lazy_memory_from: config.lazy_memory_from,
        lazy_files_from,
        watched_disks: Default::default(),
        spares: Default::default(),
    });
    let backends = Backends::new(resources, Box::new(ContainerBackend(containers)), vms);
    Ok(Machinery {
        backends,
        images,
        compat,
    })
}

fn open_membership(
    context: &HostContext,
    addr: SocketAddr,
    certificate: Arc<HostCertificate>,
    guard: Arc<LeaseGuard>,
) -> Result<Membership> {
    let member = Member {
        name: context.config.choose_host_name(),
        addr,
        compat: &context.compat,
        features: context.list_features(),
        memory_bytes: context.limits.usable_memory_bytes,
        forget_after_s: context.config.choose_forget_after(),
        certificate,
    };
    Membership::open(context.state.root(), guard, member)
}

/// Adopts the sandboxes that run here, and removes the remains of all others from here.
async fn take_over_sandboxes(host: &Arc<Host>, succession: Succession) -> Result<()> {
    let topology = host.store.client.topology().await?;
    check_domain(host.state.root(), &host.store.domain)?;
    check_store(host.state.root(), &topology.cluster)?;
    upgrade_state(host).await?;
    learn_own_sandboxes(host).await?;
    remove_unknown_sandboxes(host).await?;
    succession.clear_remains(host).await?;
    let mut sandboxes = host.sandboxes.list();
    let mut reconciler = None;
    if let Some(membership) = &host.membership {
        reconciler = Some(join_cluster(host, membership).await?);
        // Leave the sandboxes of other hosts alone.
        sandboxes.retain(|sandbox| membership.may_run(sandbox));
    }
    recover_sandboxes(host, sandboxes).await?;
    if host.membership.is_none() {
        DiskProbe::start(host.state.root())?;
    }
    succession.finish(host.state.root());
    if let Some(reconciler) = reconciler {
        // It restores this host's sandboxes that could not be adopted.
        reconciler.begin();
    }
    bring_back_sandboxes(host).await;
    Ok(())
}

/// Takes a lease and starts the loops of a member. Returns a reconciler that has not begun.
async fn join_cluster(host: &Arc<Host>, membership: &Arc<Membership>) -> Result<Arc<Reconciler>> {
    let keeper = LeaseKeeper {
        host: host.clone(),
        membership: membership.clone(),
        disk: DiskProbe::start(host.state.root())?,
        last_late: Default::default(),
    };
    claim_lone_sandboxes(host, membership).await?;
    keeper.register_first().await?;
    let reconciler = Reconciler::new(host.clone(), membership.clone());
    tasks::spawn(keeper.run(reconciler.clone()));
    tasks::spawn(watch_assignments(host.clone(), membership.clone()));
    tasks::spawn(probe_store(host.clone(), membership.clone()));
    tasks::spawn(monitor_links(host.clone(), membership.clone()));
    // The lease guard may keep sandboxes frozen until the lease is valid.
    membership.wait_for_lease().await;
    Ok(reconciler)
}

/// Returns the control group of this daemon's sandboxes. Each state directory has its own, so that
/// two daemons of one machine never meet.
pub(super) fn cgroup_parent(state: &StateDir) -> String {
    let tag = blake3::hash(state.root().as_os_str().as_encoded_bytes()).to_hex();
    format!("tidepool-{}", &tag[..8])
}
