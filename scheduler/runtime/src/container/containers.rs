//! The life of a container: create, start, freeze, find and destroy it.

use tidepool_thread_safe::ThreadSafe;

use super::call_filters::{CallFilters, CompiledFilter, check_init};
use super::cgroup_view;
use super::device_rules::DeviceRules;
use super::groups::Groups;
use super::oci_config::{self, UserNamespace};
use super::runc::Runc;
use crate::checkpoint::{self, Criu, CriuTarget, TrackedMemory, WaitingWorkers};
use crate::config::{Layers, SandboxName, SandboxSpec};
use crate::error::{Context, Result, SandboxError, blocking};
use crate::files::write_unsynced;
use crate::init_client::InitClient;
use crate::init_client::setup::pipe_setup;
use crate::network::netns;
use crate::own_size::{SizeFiles, find_gap, show_size};
use crate::programs;
use crate::resources::Resources;
use crate::resources::cgroup_move::ExpectedMove;
use crate::resources::destroy::clean_up_failure;
use crate::resources::record::Record;
use crate::root::bound_dirs::add_bound_dirs;
use crate::root::first_files::FirstFiles;
use crate::root::stage::Stage;
use crate::root::user_namespace::{self, run_as_root_inside};
use crate::root::{boot_id, identity, overlay};
use crate::shortcuts::Shortcut;
use std::fs;
use std::io::PipeReader;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tidepool_basics::keyed_locks::KeyedLocks;
use tidepool_init::auth::Key;

/// Time that init has to listen after a start.
const INIT_START_TIME: Duration = Duration::from_secs(20);
/// The bounds of the time between two tries to reach a starting init.
const FIRST_POLL: Duration = Duration::from_millis(1);
const LONGEST_POLL: Duration = Duration::from_millis(100);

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

/// Runs sandboxes as containers, with runc and CRIU. Cheap to clone.
#[derive(Clone, ThreadSafe)]
pub struct Containers {
    pub(super) resources: Resources,
    pub(super) runc: Runc,
    pub(super) criu: Criu,
    pub(super) waiting_workers: WaitingWorkers,
    pub(super) memory: TrackedMemory,
    /// By container: a dump and the writes into the inputs of its jobs take turns.
    pub(super) input_turns: Arc<KeyedLocks>,
    pub(super) device_rules: Arc<DeviceRules>,
    pub(super) call_filters: Arc<CallFilters>,
    capabilities: Capabilities,
}

impl Containers {
    /// Checks the host's programs, and tries the shortcuts of dumps and restores.
    ///
    /// CRIU may be missing: only checkpoints and restores of processes fail then.
    pub async fn new(resources: Resources) -> Result<Self> {
        let config = &resources.config;
        let state_dir = config.state_dir.clone();
        blocking(move || programs::install_criu_plugin(&state_dir)).await?;
        let capabilities = Capabilities {
            runc: programs::find_runc(&config.runc).await?,
            criu: programs::find_criu(&config.criu).await,
        };
        if capabilities.criu.is_ok() {
            programs::cache_kernel_features(&config.criu, &config.state_dir).await;
        }
        let this = Self {
            criu: Criu::new(config),
            waiting_workers: WaitingWorkers::default(),
            memory: TrackedMemory::default(),
            input_turns: Arc::default(),
            device_rules: Arc::default(),
            call_filters: Arc::default(),
            runc: Runc::open(config)?,
            resources,
            capabilities,
        };
        blocking(move || {
            this.prove_dump_shortcuts();
            let shortcuts = this.resources.shortcuts();
            let writes = shortcuts.choose_writes();
            shortcuts.prove(Shortcut::LazyMemory, || checkpoint::try_lazy_memory(writes));
            Ok(this)
        })
        .await
    }

    /// Returns the owner of the parts that containers have in common with other sandboxes.
    pub fn resources(&self) -> &Resources {
        &self.resources
    }

    /// Returns the owner of the work on all containers of a group.
    pub fn groups(&self) -> Groups<'_> {
        Groups(&self.resources)
    }

    /// Returns the versions of this host's programs.
    pub fn capabilities(&self) -> &Capabilities {
        &self.capabilities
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
            let filter = self.call_filters.find(spec, self.resources.init_digest());
            let record = self.create_resources(name, spec, layers, filter).await?;
            let (root, ids) = (layers.merged.clone(), record.ids);
            let files = FirstFiles::new(spec.hostname_or(name), spec);
            let hosts = (spec.member.as_ref().filter(|_| is_new)).map(|own| own.hosts.clone());
            let write = move || {
                files.write(&root, is_new)?;
                hosts.map_or(Ok(()), |hosts| files.replace_names(&root, &hosts))
            };
            blocking(move || run_as_root_inside(ids, write)).await?;
            let setup = pipe_setup(spec, key)?;
            let created = self.create_container(&record, spec, setup).await?;
            let filters = &self.call_filters;
            filters
                .learn(&self.resources, &record, spec, created.init_pid)
                .await;
            Ok(created)
        };
        let created = create.await;
        clean_up_failure(name, created, self.destroy(name)).await
    }

    /// Starts the init of a created sandbox. When this returns, init accepts connections.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn start(&self, name: &SandboxName) -> Result<()> {
        let record = self.resources.records.get(name)?;
        let bundle = self.resources.records.dir(name);
        let init_pid = self.runc.read_created_init(&bundle)?;
        let own_record = record.clone();
        blocking(move || check_init(&own_record, init_pid)).await?;
        self.runc.start(name, &bundle, init_pid).await?;
        let began = Instant::now();
        loop {
            let netns = record.netns.clone();
            match netns::connect(netns, record.init_port()).await {
                Ok(_) => return Ok(()),
                Err(e) if began.elapsed() > INIT_START_TIME => {
                    return Err(SandboxError::Init(format!("it does not listen: {e}")));
                }
                Err(_) => {}
            }
            if self
                .resources
                .cgroups
                .list_processes(&record.cgroup)
                .map_or(true, |pids| pids.is_empty())
            {
                return Err(SandboxError::Init("it ended right after its start".into()));
            }
            // On a busy machine, frequent tries would take the CPU that init is waiting for.
            tokio::time::sleep((began.elapsed() / 3).clamp(FIRST_POLL, LONGEST_POLL)).await;
        }
    }

    /// Gives a fork a host name and a machine id of its own.
    pub async fn renew_identity(
        &self,
        name: &SandboxName,
        init_pid: i32,
        hostname: &str,
    ) -> Result<()> {
        let record = self.resources.records.get(name)?;
        // Another process may have that pid by now, but not in this cgroup.
        let pids = self.resources.cgroups.list_processes(&record.cgroup)?;
        if !pids.contains(&init_pid) {
            return Err(SandboxError::NotRunning(name.to_string()));
        }
        let hostname = hostname.to_owned();
        blocking(move || {
            run_as_root_inside(record.ids, || {
                identity::renew(&record.layers.merged, init_pid, &hostname)
            })
        })
        .await
    }

    /// Gives a created sandbox, which has not started, a boot id of its own. Dumps keep it.
    pub async fn mount_boot_id(&self, name: &SandboxName, created: &Created) -> Result<()> {
        let (record, init_pid) = (self.resources.records.get(name)?, created.init_pid);
        blocking(move || {
            run_as_root_inside(record.ids, || boot_id::create_file(&record.layers.merged))?;
            netns::run_on_new_thread(|| boot_id::mount_file(init_pid))
        })
        .await
    }

    /// Freezes all containers of a claim, if possible while no thread waits for a `vfork` child.
    /// Finding that moment can take 20 s. After a failure, each container is as it was.
    pub async fn pause(&self, claim: &SandboxName) -> Result<()> {
        let mut ran = Vec::new();
        let freeze = async {
            for name in self.resources.list_members(claim)? {
                let cgroup = self.resources.load_running(&name)?.cgroup;
                let was_frozen = self.resources.cgroups.is_frozen(&cgroup)?;
                self.set_frozen(&name, true).await?;
                ran.extend((!was_frozen).then_some(name));
            }
            Ok(())
        };
        let frozen: Result<()> = freeze.await;
        if frozen.is_err() {
            for name in &ran {
                self.set_frozen(name, false).await?;
            }
        }
        frozen
    }

    /// Thaws all containers of a claim.
    pub async fn resume(&self, claim: &SandboxName) -> Result<()> {
        let members = self.resources.list_members(claim)?;
        // All come first: a connection that has lost bytes may lead to another member.
        for name in &members {
            self.undo_interrupted_dump(name).await?;
        }
        for name in &members {
            self.set_frozen(name, false).await?;
        }
        Ok(())
    }

    /// Like [`Resources::kill`], followed by [`Self::forget`].
    pub async fn kill(&self, claim: &SandboxName) -> Result<()> {
        self.resources.kill(claim).await?;
        self.forget(claim).await
    }

    /// Like [`Resources::destroy`], but also removes what [`Self::forget`] does.
    pub async fn destroy(&self, claim: &SandboxName) -> Result<()> {
        self.kill(claim).await?;
        self.resources.destroy(claim).await
    }

    /// Removes runc's state, the waiting CRIU workers and the trackers of a claim's containers,
    /// whose processes are gone. Does nothing for a claim without containers.
    pub async fn forget(&self, claim: &SandboxName) -> Result<()> {
        let (this, members) = (self.clone(), self.resources.list_members(claim)?);
        blocking(move || {
            members.iter().try_for_each(|name| {
                this.waiting_workers.end(name, None);
                this.memory.forget(name);
                this.take_cut_calls(name);
                this.runc.forget(name)
            })
        })
        .await
    }

    /// Repairs a frozen sandbox whose daemon died during a dump.
    pub async fn undo_interrupted_dump(&self, name: &SandboxName) -> Result<()> {
        let (bundle, cgroup) = (
            self.resources.records.dir(name),
            self.resources.records.get(name)?.cgroup,
        );
        checkpoint::undo_interrupted_dump(&bundle, &self.resources.cgroups, &cgroup).await
    }

    /// Returns the state of a sandbox.
    pub async fn state(&self, name: &SandboxName) -> Result<State> {
        let record = match self.resources.records.get(name) {
            Ok(record) => record,
            Err(SandboxError::NotFound(_)) if !self.resources.records.dir(name).exists() => {
                return Ok(State::Absent);
            }
            // The host stopped between claiming the name and writing the record.
            Err(SandboxError::NotFound(_)) => return Ok(State::Stopped),
            Err(e) => return Err(e),
        };
        let Some(container) = self.runc.find_container(&self.resources, &record).await? else {
            return Ok(State::Stopped);
        };
        let Ok(created) = find_created(container.init_pid) else {
            return Ok(State::Stopped);
        };
        Ok(match container.status.as_str() {
            "created" => State::Created(created),
            "running" | "paused" if self.resources.cgroups.is_frozen(&record.cgroup)? => {
                State::Paused(created)
            }
            "running" | "paused" => State::Running(created),
            _ => State::Stopped,
        })
    }

    /// Connects to the init of a sandbox and checks that it holds the key.
    pub async fn connect(&self, name: &SandboxName, key: &Key) -> Result<InitClient> {
        let client = self.build_init_client(name, key)?;
        client.ping().await?;
        Ok(client)
    }

    /// Builds a client for the init of a sandbox, which may be frozen.
    pub fn build_init_client(&self, name: &SandboxName, key: &Key) -> Result<InitClient> {
        let record = self.resources.records.get(name)?;
        let size = SizeFiles::of(&record);
        let (port, netns) = (record.init_port(), record.netns);
        let dial = move || netns::connect(netns.clone(), port);
        let mut client = InitClient::new(dial, *key);
        if let Some(size) = size {
            let cgroups = self.resources.cgroups.clone();
            client.run_before_jobs(move || size.try_refresh(&cgroups));
        }
        Ok(client)
    }

    /// Tells why most programs of a container with `own_size` still count the host's CPUs.
    pub async fn explain_size_gap(&self, name: &SandboxName) -> Result<Option<&'static str>> {
        let root = Stage(&self.resources.records.get(name)?.stage).root();
        blocking(move || Ok(find_gap(&root))).await
    }

    /// Creates everything of a new sandbox except its processes. Its init loads the `filter`.
    pub(super) async fn create_resources(
        &self,
        name: &SandboxName,
        spec: &SandboxSpec,
        layers: &Layers,
        filter: Option<CompiledFilter>,
    ) -> Result<Record> {
        let record = self.resources.claim(name, spec, Some(layers)).await?;
        self.complete_resources(&record, spec, UserNamespace::Host, filter)
            .await?;
        Ok(record)
    }

    /// Adds the mounts, the OCI configuration and the network.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(super) async fn complete_resources(
        &self,
        record: &Record,
        spec: &SandboxSpec,
        user_namespace: UserNamespace,
        filter: Option<CompiledFilter>,
    ) -> Result<()> {
        let (this, record, spec) = (self.clone(), record.clone(), spec.clone());
        let record = blocking(move || {
            let bundle = this.resources.records.dir(&record.name);
            let digest = spec.init.as_deref().unwrap_or(this.resources.init_digest());
            mount_stage(
                &record,
                &spec,
                &this.resources.inits().find(digest)?,
                user_namespace,
            )?;
            show_size(&this.resources.cgroups, &record, &spec, None)?;
            let view = cgroup_view::prepare_mounts(
                &this.resources.cgroups,
                &record.cgroup,
                Stage(&record.stage),
            );
            let view = view.context(|| "cannot show the sandbox its cgroup".into())?;
            let config =
                oci_config::build(&record, &spec, user_namespace, &view, filter.as_deref());
            let json = serde_json::to_vec_pretty(&config)
                .context(|| "cannot encode the OCI configuration".into())?;
            write_unsynced(&bundle.join("config.json"), &json)?;
            Ok(record)
        })
        .await?;
        self.resources.connect_network(&record).await
    }

    #[tracing::instrument(level = "debug", skip_all)]
    pub(super) async fn create_container(
        &self,
        record: &Record,
        spec: &SandboxSpec,
        setup: PipeReader,
    ) -> Result<Created> {
        let bundle = self.resources.records.dir(&record.name);
        let _move = ExpectedMove::announce(&self.resources.cgroups, &record.cgroup);
        let created = find_created(self.runc.create(record, &bundle, setup).await?);
        let limited = self.resources.limit(record, spec);
        let created = created.and_then(|created| limited.map(|()| created))?;
        let cgroups = &self.resources.cgroups;
        show_size(cgroups, record, spec, Some(created.init_pid))?;
        Ok(created)
    }

    /// Freezes or thaws one container, whichever claim it belongs to.
    pub(super) async fn set_frozen(&self, name: &SandboxName, frozen: bool) -> Result<()> {
        let (this, name) = (self.clone(), name.clone());
        blocking(move || {
            let cgroup = this.resources.load_running(&name)?.cgroup;
            if frozen {
                checkpoint::freeze_for_dump(&this.resources.cgroups, &cgroup)
            } else {
                checkpoint::thaw_sandbox(&this.resources.cgroups, &cgroup)
            }
        })
        .await
    }

    pub(super) fn require_criu(&self) -> Result<()> {
        match &self.capabilities.criu {
            Ok(_) => Ok(()),
            Err(reason) => Err(SandboxError::MissingCriu {
                path: self.resources.config.criu.clone(),
                reason: reason.clone(),
            }),
        }
    }

    pub(super) fn criu_target(&self, record: Record, images: &Path) -> CriuTarget {
        CriuTarget {
            runc: self.runc.clone(),
            criu: self.criu.clone(),
            waiting_workers: self.waiting_workers.clone(),
            memory: self.memory.clone(),
            shortcuts: self.resources.config.shortcuts.clone(),
            cgroups: self.resources.cgroups.clone(),
            bundle: self.resources.records.dir(&record.name),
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
    add_bound_dirs(stage, &spec.bound_dirs, record.ids)?;
    stage.add_sysfs(&record.netns)?;
    stage.add_host_mounts(&spec.mounts, namespace.as_fd())?;
    match user_namespace {
        UserNamespace::Host => stage.add_user_namespace(&namespace),
        UserNamespace::Criu => Ok(()),
    }
}

pub(super) fn find_created(init_pid: i32) -> Result<Created> {
    let path = format!("/proc/{init_pid}/ns/pid");
    let namespace = fs::metadata(&path).context(|| format!("cannot read {path}"))?;
    Ok(Created {
        init_pid,
        pid_ns_inode: namespace.ino(),
    })
}
