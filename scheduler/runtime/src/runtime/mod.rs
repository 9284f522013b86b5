//! The sandboxes of one host: create, start, freeze, checkpoint, restore, find and destroy them.
//!
//! The host daemon does all of this through [`Runtime`].

pub(crate) mod builds;
mod destroy;
pub(crate) mod dumps;
mod interrupted;
pub(crate) mod processors;
mod restore_limits;
mod restores;
pub(crate) mod spares;
mod vms;

use crate::checkpoint::{self, Criu, CriuTarget, TrackedMemory, WaitingWorkers};
use crate::config::{Layers, Network, RuntimeConfig, SandboxName, SandboxSpec, TotalLimits};
use crate::container::cgroup::{Cgroups, Usage};
use crate::container::cgroup_move::ExpectedMove;
use crate::container::device_rules::DeviceRules;
use crate::container::first_files::FirstFiles;
use crate::container::oci_config::{self, UserNamespace};
use crate::container::runc::Runc;
use crate::container::stage::Stage;
use crate::container::user_namespace::{self, run_as_root_inside};
use crate::container::{boot_id, cgroup_view, identity, overlay};
use crate::error::{Context, Result, SandboxError, blocking};
use crate::files::write_unsynced;
use crate::id_range::IdRange;
use crate::init_client::InitClient;
use crate::init_client::setup::pipe_setup;
use crate::inits::Inits;
use crate::network::firewall::NetworkProblem;
use crate::network::netns;
use crate::network::traffic::{Traffic, read_traffic};
use crate::network::upkeep::Networks;
use crate::processes::{self, Process};
use crate::programs;
use crate::record::{Record, Records};
use crate::shortcuts::Shortcuts;
use crate::vm::Note;
use std::fs;
use std::io::PipeReader;
use std::ops::Range;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidepool_init::auth::Key;
use tokio::sync::RwLock;

/// Time that init has to listen after a start.
const INIT_START_TIME: Duration = Duration::from_secs(20);

/// A created or restored sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Created {
    /// The pid of its init on the host.
    pub init_pid: i32,
    /// The inode of its pid namespace, which marks its processes in the kernel.
    pub pid_ns_inode: u64,
}

/// The state of a sandbox on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    /// Created, but not started.
    Created(Created),
    /// Running.
    Running(Created),
    /// Frozen.
    Paused(Created),
    /// Its init has ended. Its mounts, namespaces and files are still there.
    Stopped,
    /// This host has nothing of it.
    Absent,
}

/// The programs found on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Capabilities {
    /// The version of the OCI runtime.
    pub runc: String,
    /// The version of CRIU, or the reason why processes cannot be checkpointed.
    pub criu: std::result::Result<String, String>,
}

impl Capabilities {
    /// Returns whether the OCI runtime has the security fixes that sandboxes rely on.
    pub fn is_runc_safe(&self) -> bool {
        programs::is_safe_runc(&self.runc)
    }
}

/// Drives the sandboxes of one host. Cheap to clone.
#[derive(Clone)]
pub struct Runtime {
    config: RuntimeConfig,
    records: Records,
    networks: Arc<Networks>,
    cgroups: Cgroups,
    runc: Runc,
    criu: Criu,
    waiting_workers: WaitingWorkers,
    memory: TrackedMemory,
    device_rules: Arc<DeviceRules>,
    /// Read-locked while cgroups are created, so that nobody removes their parent.
    creating_cgroups: Arc<RwLock<()>>,
    capabilities: Capabilities,
    inits: Inits,
}

impl Runtime {
    /// Prepares the host's directories and checks its programs.
    ///
    /// CRIU may be missing: only checkpoints and restores of processes fail then.
    pub async fn new(config: RuntimeConfig) -> Result<Self> {
        config.validate()?;
        let records = Records::open(&config.run_dir)?;
        let state_dir = config.state_dir.clone();
        let install = move || {
            programs::install_criu_plugin(&state_dir)?;
            Inits::open(&state_dir)
        };
        let inits = blocking(install).await?;
        let capabilities = Capabilities {
            runc: programs::find_runc(&config.runc).await?,
            criu: programs::find_criu(&config.criu).await,
        };
        if capabilities.criu.is_ok() {
            programs::cache_kernel_features(&config.criu, &config.state_dir).await;
        }
        let this = Self {
            networks: Networks::start(config.link_range, &records).await?,
            criu: Criu::new(&config),
            waiting_workers: WaitingWorkers::default(),
            memory: TrackedMemory::default(),
            device_rules: Arc::default(),
            cgroups: Cgroups::find()?,
            runc: Runc::new(&config, records.runc_root()),
            config,
            records,
            creating_cgroups: Arc::default(),
            capabilities,
            inits,
        };
        blocking(move || {
            this.prove_dump_shortcuts();
            this.prove_restore_shortcuts();
            Ok(this)
        })
        .await
    }

    /// Returns the shortcuts of this host.
    pub fn shortcuts(&self) -> &Shortcuts {
        &self.config.shortcuts
    }

    /// Lists the reasons why this host's sandboxes with a network do not reach the outside.
    pub fn list_network_problems(&self) -> Vec<NetworkProblem> {
        self.networks.list_problems()
    }

    /// Returns the versions of this host's programs.
    pub fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    /// Returns the digest of the init program that new sandboxes get.
    ///
    /// Keep it with a checkpoint, and put it into [`SandboxSpec::init`] to restore.
    pub fn init_digest(&self) -> &str {
        self.inits.own_digest()
    }

    /// Returns the init programs of this host.
    pub fn inits(&self) -> &Inits {
        &self.inits
    }

    /// Creates a sandbox. Its init waits for [`Self::start`], so an inspector can attach first.
    ///
    /// On failure nothing is left behind.
    pub async fn create(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: &Layers,
        key: &Key,
    ) -> Result<Created> {
        let create = async {
            let is_new = fs::read_dir(&layers.upper).is_ok_and(|mut all| all.next().is_none());
            let record = self
                .create_resources(name, spec, layers, UserNamespace::Host)
                .await?;
            let (root, ids) = (layers.merged.clone(), record.ids);
            let files = FirstFiles::new(spec.hostname_or(name), spec.network);
            blocking(move || run_as_root_inside(ids, || files.write(&root, is_new))).await?;
            self.create_container(&record, spec, pipe_setup(spec, key)?)
                .await
        };
        let created = create.await;
        self.clean_up_failure(name, created).await
    }

    /// Starts the init of a created sandbox. When this returns, init accepts connections.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn start(&self, name: &SandboxName) -> Result<()> {
        let record = self.records.get(name)?;
        self.runc.start(name, &self.records.dir(name)).await?;
        let until = Instant::now() + INIT_START_TIME;
        loop {
            let netns = record.netns.clone();
            match netns::connect(netns, tidepool_init::PORT).await {
                Ok(_) => return Ok(()),
                Err(e) if Instant::now() > until => {
                    return Err(SandboxError::Init(format!("it does not listen: {e}")));
                }
                Err(_) => {}
            }
            if self
                .cgroups
                .list_processes(&record.cgroup)
                .map_or(true, |pids| pids.is_empty())
            {
                return Err(SandboxError::Init("it ended right after its start".into()));
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Gives a fork a host name and a machine id of its own.
    pub async fn renew_identity(&self, name: &SandboxName, hostname: &str) -> Result<()> {
        let record = self.records.get(name)?;
        let container = self.find_container(&record).await?;
        let container = container.ok_or_else(|| SandboxError::NotFound(name.to_string()))?;
        let hostname = hostname.to_owned();
        blocking(move || {
            run_as_root_inside(record.ids, || {
                identity::renew(&record.layers.merged, container.init_pid, &hostname)
            })
        })
        .await
    }

    /// Gives a created sandbox, which has not started, a boot id of its own. Dumps keep it.
    pub async fn mount_boot_id(&self, name: &SandboxName, created: &Created) -> Result<()> {
        let (record, init_pid) = (self.records.get(name)?, created.init_pid);
        blocking(move || {
            run_as_root_inside(record.ids, || boot_id::create_file(&record.layers.merged))?;
            netns::run_on_new_thread(|| boot_id::mount_file(init_pid))
        })
        .await
    }

    /// Freezes every process, if possible while no thread waits for a `vfork` child. Finding that
    /// moment can take 20 s. Does nothing if the sandbox is frozen.
    pub async fn pause(&self, name: &SandboxName) -> Result<()> {
        self.set_frozen(name, true).await
    }

    /// Thaws a frozen sandbox.
    pub async fn resume(&self, name: &SandboxName) -> Result<()> {
        self.undo_interrupted_dump(name).await?;
        self.set_frozen(name, false).await
    }

    /// Repairs a frozen sandbox whose daemon died during a dump.
    pub async fn undo_interrupted_dump(&self, name: &SandboxName) -> Result<()> {
        let (bundle, cgroup) = (self.records.dir(name), self.records.get(name)?.cgroup);
        checkpoint::undo_interrupted_dump(&bundle, &self.cgroups, &cgroup).await
    }

    /// Returns the state of a sandbox.
    pub async fn state(&self, name: &SandboxName) -> Result<State> {
        let record = match self.records.get(name) {
            Ok(record) => record,
            Err(SandboxError::NotFound(_)) if !self.records.dir(name).exists() => {
                return Ok(State::Absent);
            }
            // The host stopped between claiming the name and writing the record.
            Err(SandboxError::NotFound(_)) => return Ok(State::Stopped),
            Err(e) => return Err(e),
        };
        let Some(container) = self.find_container(&record).await? else {
            return Ok(State::Stopped);
        };
        let Ok(created) = find_created(container.init_pid) else {
            return Ok(State::Stopped);
        };
        Ok(match container.status.as_str() {
            "created" => State::Created(created),
            "running" | "paused" if self.cgroups.is_frozen(&record.cgroup)? => {
                State::Paused(created)
            }
            "running" | "paused" => State::Running(created),
            _ => State::Stopped,
        })
    }

    /// Lists the names of all sandboxes of this host, including damaged ones.
    pub fn names(&self) -> Result<Vec<SandboxName>> {
        self.records.names()
    }

    /// Lists all sandboxes of this host, including partly created and partly destroyed ones.
    pub async fn list(&self) -> Result<Vec<(SandboxName, State)>> {
        let mut all = Vec::new();
        for name in self.records.names()? {
            let state = self.state(&name).await?;
            all.push((name, state));
        }
        Ok(all)
    }

    /// Returns the layers of a sandbox's root.
    pub fn layers(&self, name: &SandboxName) -> Result<Layers> {
        Ok(self.records.get(name)?.layers)
    }

    /// Notes that the directory with a sandbox's own layers was renamed.
    pub fn note_moved_layers(&self, name: &SandboxName, from: &Path, to: &Path) -> Result<()> {
        let mut record = self.records.get(name)?;
        let layers = &mut record.layers;
        for dir in [&mut layers.upper, &mut layers.work, &mut layers.merged] {
            if let Ok(inside) = dir.strip_prefix(from) {
                *dir = to.join(inside);
            }
        }
        self.records.save(&record)
    }

    /// Changes files in the mounted root of a sandbox, so that its processes see the changes.
    ///
    /// `edit` gets the root's path and the host's ids of the sandbox. The files that it makes
    /// belong to root inside.
    pub async fn edit_files<T: Send + 'static>(
        &self,
        name: &SandboxName,
        edit: impl FnOnce(&Path, Range<u32>) -> T + Send + 'static,
    ) -> Result<T> {
        let Record { layers, ids, .. } = self.records.get(name)?;
        blocking(move || run_as_root_inside(ids, || Ok(edit(&layers.merged, ids.ids())))).await
    }

    /// Connects to the init of a sandbox and checks that it holds the key.
    pub async fn connect(&self, name: &SandboxName, key: &Key) -> Result<InitClient> {
        let client = self.build_init_client(name, key)?;
        client.ping().await?;
        Ok(client)
    }

    /// Builds a client for the init of a sandbox, which may be frozen.
    pub fn build_init_client(&self, name: &SandboxName, key: &Key) -> Result<InitClient> {
        let netns = self.records.get(name)?.netns;
        let dial = move || netns::connect(netns.clone(), tidepool_init::PORT);
        Ok(InitClient::new(dial, *key))
    }

    /// Returns the router of a sandbox whose traffic is filtered.
    pub async fn find_router(&self, name: &SandboxName) -> Option<Arc<crate::Router>> {
        self.networks.find_router(name).await
    }

    /// Listens on the loopback of a sandbox's network, for services that the host offers it.
    pub async fn listen_inside(
        &self,
        name: &SandboxName,
        port: u16,
    ) -> Result<tokio::net::TcpListener> {
        let netns = self.records.get(name)?.netns;
        let listener = blocking(move || netns::listen(&netns, port)).await?;
        tokio::net::TcpListener::from_std(listener)
            .context(|| format!("cannot use the listener on port {port} inside the sandbox"))
    }

    /// Connects to a server on the loopback of a sandbox's network.
    pub async fn connect_inside(
        &self,
        name: &SandboxName,
        port: u16,
    ) -> Result<tokio::net::TcpStream> {
        netns::connect(self.records.get(name)?.netns, port).await
    }

    /// Reads the processor time and memory that a sandbox uses.
    pub fn read_usage(&self, name: &SandboxName) -> Result<Usage> {
        Ok(self.cgroups.read_usage(&self.records.get(name)?.cgroup))
    }

    /// Reads how much a sandbox has exchanged with the outside.
    pub async fn read_traffic(&self, name: &SandboxName) -> Result<Traffic> {
        let record = self.records.get(name)?;
        blocking(move || read_traffic(&record)).await
    }

    /// Lists the processes of a sandbox.
    pub async fn processes(&self, name: &SandboxName) -> Result<Vec<Process>> {
        let (this, name) = (self.clone(), name.clone());
        blocking(move || {
            let record = this.load_running(&name)?;
            let pids = this.cgroups.list_processes(&record.cgroup)?;
            Ok(pids
                .into_iter()
                .filter_map(processes::read_process)
                .collect())
        })
        .await
    }

    /// Counts the processes of a sandbox that the kernel killed for lack of memory.
    pub fn count_oom_kills(&self, name: &SandboxName) -> Result<u64> {
        let record = self.records.get(name)?;
        let inside = record
            .is_vm
            .then(|| Note::OomKills.read(&record)?.parse::<u32>().ok());
        Ok(self.cgroups.count_oom_kills(&record.cgroup) + u64::from(inside.flatten().unwrap_or(0)))
    }

    /// Removes the parent cgroup of all sandboxes if none of them is left.
    pub fn close(&self) {
        self.cgroups.remove_if_empty(&self.config.cgroup_parent);
    }

    /// Creates everything of a sandbox except its processes.
    async fn create_resources(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: &Layers,
        user_namespace: UserNamespace,
    ) -> Result<Record> {
        let record = self.claim_resources(name, spec, layers).await?;
        self.complete_resources(&record, spec, user_namespace)
            .await?;
        Ok(record)
    }

    /// Creates the record of a sandbox, and then its network namespace and its cgroups.
    #[tracing::instrument(level = "debug", skip_all)]
    async fn claim_resources(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: &Layers,
    ) -> Result<Record> {
        let (this, spec) = (self.clone(), spec.clone());
        let (name, layers) = (name.clone(), layers.clone());
        let _creating = self.creating_cgroups.read().await;
        blocking(move || {
            // Claim first: every error but `Exists` makes `clean_up_failure` destroy the sandbox
            // of this name, so it must be ours.
            let bundle = this.records.claim_name(&name)?;
            spec.validate()?;
            if spec.isolation.is_container() {
                layers.validate()?;
            }
            let ids = IdRange::claim(&bundle)?;
            let record = Record::new(&this.config, &name, &layers, &spec, ids);
            this.records.save(&record)?;
            netns::create(&record.netns)?;
            this.cgroups.create(&record.cgroup)?;
            Ok(record)
        })
        .await
    }

    /// Adds the mounts, the OCI configuration and the network.
    #[tracing::instrument(level = "debug", skip_all)]
    async fn complete_resources(
        &self,
        record: &Record,
        spec: &SandboxSpec,
        user_namespace: UserNamespace,
    ) -> Result<()> {
        let (this, record, spec) = (self.clone(), record.clone(), spec.clone());
        let record = blocking(move || {
            let bundle = this.records.dir(&record.name);
            let digest = spec.init.as_deref().unwrap_or(this.init_digest());
            mount_stage(&record, &spec, &this.inits.find(digest)?, user_namespace)?;
            let view =
                cgroup_view::prepare_mounts(&this.cgroups, &record.cgroup, Stage(&record.stage));
            let view = view.context(|| "cannot show the sandbox its cgroup".into())?;
            let config = oci_config::build(&record, &spec, user_namespace, &view);
            let json = serde_json::to_vec_pretty(&config)
                .context(|| "cannot encode the OCI configuration".into())?;
            write_unsynced(&bundle.join("config.json"), &json)?;
            Ok(record)
        })
        .await?;
        if record.network != Network::None {
            self.networks.connect(&record).await?;
        }
        Ok(())
    }

    #[tracing::instrument(level = "debug", skip_all)]
    async fn create_container(
        &self,
        record: &Record,
        spec: &SandboxSpec,
        setup: PipeReader,
    ) -> Result<Created> {
        let bundle = self.records.dir(&record.name);
        let _move = ExpectedMove::announce(&self.cgroups, &record.cgroup);
        let created = find_created(self.runc.create(record, &bundle, setup).await?);
        let limited = self.limit_resources(record, spec);
        created.and_then(|created| limited.map(|()| created))
    }

    /// Sets the limits that the OCI runtime does not: those of all sandboxes together, and the
    /// sandbox's CPU and swap limits. The last is set only if `spec` limits both memory and pids.
    fn limit_resources(&self, record: &Record, spec: &SandboxSpec) -> Result<()> {
        let own = spec.memory_bytes.zip(spec.pids);
        let own = own.map(|(memory_bytes, pids)| TotalLimits { memory_bytes, pids });
        let all = self.config.total_limits;
        for (cgroup, limits) in [(&record.cgroup, own), (&self.config.cgroup_parent, all)] {
            if let Some(limits) = limits
                && let Err(e) = self.cgroups.set_limits(cgroup, limits)
            {
                tracing::warn!(%cgroup, error = %e, "cannot set all limits of a cgroup");
            }
        }
        let limit_cpu = |millis| self.cgroups.set_cpu_limit(&record.cgroup, millis);
        spec.cpu_millis.map_or(Ok(()), limit_cpu)
    }

    /// Destroys the sandbox after a failure, unless the failure is that it already existed.
    async fn clean_up_failure<T>(&self, name: &SandboxName, result: Result<T>) -> Result<T> {
        if matches!(&result, Err(e) if !matches!(e, SandboxError::Exists(_)))
            && let Err(e) = self.destroy(name).await
        {
            tracing::warn!(
                sandbox = %name, error = %e,
                "cannot remove a sandbox that failed to start"
            );
        }
        result
    }

    async fn set_frozen(&self, name: &SandboxName, frozen: bool) -> Result<()> {
        let (this, name) = (self.clone(), name.clone());
        blocking(move || {
            let cgroup = this.load_running(&name)?.cgroup;
            if frozen {
                checkpoint::freeze_for_dump(&this.cgroups, &cgroup)
            } else {
                checkpoint::thaw_sandbox(&this.cgroups, &cgroup)
            }
        })
        .await
    }

    /// Loads the record of a sandbox that has a cgroup.
    fn load_running(&self, name: &SandboxName) -> Result<Record> {
        let record = self.records.get(name)?;
        if self.cgroups.find_dirs(&record.cgroup).is_empty() {
            return Err(SandboxError::NotRunning(name.to_string()));
        }
        Ok(record)
    }

    fn require_criu(&self) -> Result<()> {
        match &self.capabilities.criu {
            Ok(_) => Ok(()),
            Err(reason) => Err(SandboxError::MissingCriu {
                path: self.config.criu.clone(),
                reason: reason.clone(),
            }),
        }
    }

    fn criu_target(&self, record: Record, images: &Path) -> CriuTarget {
        CriuTarget {
            runc: self.runc.clone(),
            criu: self.criu.clone(),
            waiting_workers: self.waiting_workers.clone(),
            memory: self.memory.clone(),
            shortcuts: self.config.shortcuts.clone(),
            cgroups: self.cgroups.clone(),
            bundle: self.records.dir(&record.name),
            record,
            images: images.to_owned(),
        }
    }
}

/// Mounts a sandbox's root, and on its stage everything that its container needs.
fn mount_stage(
    record: &Record,
    spec: &SandboxSpec,
    init: &Path,
    user_namespace: UserNamespace,
) -> Result<()> {
    let stage = Stage(&record.stage);
    stage.create(record.ids)?;
    let namespace = user_namespace::create(record.ids)?;
    let ids = overlay::Ids {
        range: record.ids,
        user_namespace: namespace.as_fd(),
    };
    overlay::mount(&record.layers, stage, ids)?;
    stage.add_programs(&record.layers.merged, init)?;
    stage.add_sysfs(&record.netns)?;
    stage.add_host_mounts(&spec.mounts, namespace.as_fd())?;
    match user_namespace {
        UserNamespace::Host => stage.add_user_namespace(&namespace),
        UserNamespace::Criu => Ok(()),
    }
}

fn find_created(init_pid: i32) -> Result<Created> {
    let path = format!("/proc/{init_pid}/ns/pid");
    let namespace = fs::metadata(&path).context(|| format!("cannot read {path}"))?;
    Ok(Created {
        init_pid,
        pid_ns_inode: namespace.ino(),
    })
}
