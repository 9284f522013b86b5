//! One sandbox as this host knows it. The host's registry holds a [`Sandbox`] for each one in the
//! store; `operations/` and `turn/` work on it.
//!
//! `turn_state` is locked from a capture to the commit of its turn, and while a command starts: no
//! command begins within a capture. Readers use the snapshot in `public` meanwhile.

pub mod call_watch;
pub mod commands;
pub mod copy;
pub(crate) mod deaths;
mod disturbances;
pub mod file_job;
pub mod guard;
pub mod hooks;
pub mod ignore_rules;
pub(crate) mod incidents;
pub(crate) mod keyed_writes;
mod life;
pub mod limits;
pub mod log_keeper;
pub mod lost_time;
pub mod main_command;
pub mod members;
mod notices;
pub mod open_jobs;
pub mod order;
pub mod origin;
pub mod proxy;
pub mod record;
pub mod restore_plan;
mod settings;
mod size_warnings;
pub mod sleep;
mod stored;
mod stored_policy;
pub mod unknown_fields;
pub mod unsaved;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Instant;

use parking_lot::Mutex;
pub use tidepool_basics::text::shorten;
use tidepool_egress::{EgressProxy, Ledger};
use tidepool_model_proxy::{Interceptor, SentCalls};
use tidepool_proto::api::*;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::teams::strip_team;
use tidepool_proto::{CheckpointId, Epoch, SandboxId, TurnNo};
use tidepool_runtime::{InitClient, SandboxName};
use tidepool_scheduler_core::ignore::IgnoreRules;
use tidepool_scheduler_core::life_cycle::LifeCycle;
use tidepool_scheduler_core::lost_time::LostTime;
use tidepool_store_client::SandboxRecord as StoredSandbox;
use tidepool_thread_safe::ThreadSafe;
use tokio::sync::MutexGuard;
use tokio_util::sync::DropGuard;
use tokio_util::task::AbortOnDropHandle;

use crate::backend::Staged;
use crate::backend::abilities::Ability;
use crate::backend::capturer::Capturer;
use crate::backend::instance::{Instance, Member};
use crate::context::HostContext;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{HostError, Result};
use crate::metrics::SandboxMetrics;
use crate::sandbox::call_watch::CallWatch;
use crate::sandbox::commands::RunningCommands;
use crate::sandbox::copy::JoinedEpochs;
use crate::sandbox::deaths::DeathWatch;
use crate::sandbox::file_job::FileTools;
use crate::sandbox::ignore_rules::list_ignore_rules;
use crate::sandbox::incidents::SharedBook;
use crate::sandbox::limits::{read_limits, set_limits};
use crate::sandbox::log_keeper::{LogKeeper, SandboxLog};
use crate::sandbox::notices::Notices;
use crate::sandbox::open_jobs::OpenJobs;
use crate::sandbox::order::TurnOrder;
use crate::sandbox::proxy::{Proxy, RunningEgress, RunningProxy};
use crate::sandbox::record::{LocalRecord, SandboxRecord, name_instance};
use crate::sandbox::settings::Settings;
use crate::sandbox::sleep::SleepState;
use crate::sandbox::stored::RecordInStore;
use crate::sandbox::unsaved::UnsavedWork;
use crate::state::lease::PauseMark;
use crate::store::head::HeadGuess;
use crate::store::transfer::Store;
use crate::store::used_keys::TrackedKeys;

/// A sandbox's description lists so many of its waiting writes.
pub const MAX_WAITING_WRITES: usize = 100;

/// A sandbox that the store knows, whether it runs here or not.
#[derive(ThreadSafe)]
pub struct Sandbox {
    pub id: SandboxId,
    pub record: SandboxRecord,
    pub dir: SandboxDir,
    pub sleep: SleepState,
    /// Each request of its agent for a next step shares this lock. A planned stop takes it alone.
    pub model_requests: Arc<tokio::sync::RwLock<()>>,
    pub sent_calls: Arc<SentCalls>,
    pub settings: Settings,
    pub notices: Mutex<Notices>,
    pub joined_epochs: JoinedEpochs,
    /// It outlasts an instance, because requests wait while there is none.
    pub lost_time: Mutex<LostTime>,
    pub absence: Mutex<lost_time::Absence>,
    /// Each open tunnel to a port has a reference.
    tunnels: Arc<()>,
    /// Wakes the watch for background work, which rests while the sandbox has no program.
    pub(crate) turn_ended: tokio::sync::Notify,
    /// The ignore rules as given, and parsed.
    ignore: Vec<String>,
    rules: IgnoreRules,
    public: Mutex<Public>,
    running_commands: RunningCommands,
    file_tools: FileTools,
    pub(crate) log_keeper: LogKeeper,
    /// A request for its main command has ended.
    pub main_ended: tokio::sync::Notify,
    order: Arc<TurnOrder>,
    metrics: SandboxMetrics,
    staged_ahead: tokio::sync::Mutex<Option<StagedAhead>>,
    turn_state: tokio::sync::Mutex<TurnState>,
    start_or_removal: tokio::sync::Mutex<()>,
    small_writes: tokio::sync::Mutex<()>,
    pub keyed_writes: keyed_writes::KeyedWrites,
    /// The key of the committed turn whose checkpoint the instance of this epoch starts from.
    restored_key: parking_lot::Mutex<Option<(Epoch, String)>>,
    transaction: tokio::sync::Mutex<()>,
    /// Bytes that its turns added to the store since the disk is nearly full.
    taken_disk_space: Arc<AtomicU64>,
}

/// The part of the state that can be read while a turn is taken.
#[derive(Clone)]
struct Public {
    life: LifeCycle,
    /// See [`LocalRecord::has_second_name`].
    has_second_name: bool,
    epoch: Epoch,
    turn: TurnNo,
    checkpoint: Option<CheckpointId>,
    checkpoint_bytes: u64,
    instance: Option<Arc<dyn Instance>>,
    proxy: Option<Proxy>,
    models: Option<(Arc<dyn Interceptor>, Arc<CallWatch>)>,
    egress: Option<Arc<EgressProxy>>,
    oom_kills: u64,
    /// The limits of the instance that runs here.
    limits: Option<SandboxLimits>,
    book: Option<SharedBook>,
}

/// The state that the end of a turn changes.
#[derive(ThreadSafe)]
pub struct TurnState {
    pub epoch: Epoch,
    /// The last committed turn.
    pub turn: TurnNo,
    /// The checkpoint that holds the state at the end of `turn`.
    pub previous: Option<(CheckpointId, Manifest)>,
    pub running: Option<RunningSandbox>,
    /// A turn failed. The store may have its commit anyway, so the next turn asks the store first.
    pub(crate) stale: bool,
    /// A turn whose result is journaled, and whose effects are in no checkpoint yet.
    pub unsaved: Option<TurnNo>,
    /// A command ran again with another result, and no later result has told of that yet.
    pub untold_divergence: Option<String>,
}

impl TurnState {
    /// The state of a sandbox that does not run here yet.
    pub fn new(epoch: Epoch, turn: TurnNo) -> Self {
        Self {
            epoch,
            turn,
            previous: None,
            running: None,
            stale: false,
            unsaved: None,
            untold_divergence: None,
        }
    }

    pub fn has_process_image(&self) -> bool {
        let previous = self.previous.as_ref();
        previous.is_some_and(|(_, manifest)| manifest.processes.is_some())
    }

    /// Forgets all observations after a failed turn. The next turn then reads all
    /// files, and counts the other state as changed.
    pub fn forget_observations(&mut self) {
        self.stale = true;
        if let Some(running) = &mut self.running {
            running.capturer.forget();
        }
    }
}

/// A sandbox that runs here.
#[derive(ThreadSafe)]
pub struct RunningSandbox {
    /// `None` after an adoption, since a commit of the earlier daemon may still arrive.
    pub(crate) _used_keys: Option<TrackedKeys>,
    pub instance: Arc<dyn Instance>,
    pub init: InitClient,
    pub jobs: OpenJobs,
    pub book: SharedBook,
    /// Init has been frozen since this daemon has it, so `jobs` are those of the checkpoint.
    pub are_jobs_unlisted: bool,
    /// None for a sandbox without an agent and without model servers.
    pub proxy: Option<RunningProxy>,
    /// None for a sandbox that is not filtered.
    pub egress: Option<RunningEgress>,
    pub(crate) _death_watch: DeathWatch,
    /// Keeps the checkpoints of `turn/idle.rs` going.
    pub(crate) _idle_checkpoints: DropGuard,
    pub(crate) _log_keeper: AbortOnDropHandle<()>,
    /// None for a sandbox without a main command.
    pub(crate) _main_watch: Option<AbortOnDropHandle<()>>,
    /// Answers at E2B's port inside. None for a sandbox that is not of the E2B gateway.
    pub(crate) _envd_port: Option<AbortOnDropHandle<()>>,
    /// The record in its directory.
    pub local: LocalRecord,
    /// The number of the host's shortages of memory at its last turn.
    pub(crate) seen_shortages: u64,
    /// How often it had reached its own memory limit when its last killed process was noted.
    pub(crate) seen_limit_hits: u64,
    /// The last time at which its inits were asked for freezes. `None` if that is due.
    pub(crate) freezes_read_at: Option<Instant>,
    /// The restored programs that depend on the start times of processes.
    pub start_time_users: Option<String>,
    /// The time from the restored dump until the first of its threads runs by itself.
    pub next_wake: std::time::Duration,
    pub(crate) unsaved_work: UnsavedWork,
    pub(crate) _pause_mark: Option<PauseMark>,
    pub capturer: Box<dyn Capturer>,
}

/// A checkpoint that was fetched before its sandbox moves here.
pub struct StagedAhead {
    pub checkpoint: Box<dyn Staged>,
    /// The timer that drops the checkpoint if the sandbox does not come.
    pub _expiry: AbortOnDropHandle<()>,
}

impl RunningSandbox {
    pub fn ledger(&self) -> Option<Arc<Ledger>> {
        Some(self.egress.as_ref()?.proxy.ledger.clone())
    }

    /// Tells the host's lease whether this instance is paused.
    pub fn update_pause_mark(&mut self, host: &HostContext) {
        if self.local.paused {
            self.mark_paused(host);
        } else {
            self._pause_mark = None;
        }
    }

    /// Keeps a new lease from thawing this instance, until [`Self::update_pause_mark`].
    pub(crate) fn mark_paused(&mut self, host: &HostContext) {
        let name = self.instance.name().as_str();
        self._pause_mark = host.lease.as_ref().map(|lease| lease.mark_paused(name));
    }

    /// Returns the first journaled answer that a checkpoint taken now has not seen.
    pub(crate) async fn find_unseen_answer(&self, host: &HostContext) -> Result<Option<TurnNo>> {
        match &self.proxy {
            Some(proxy) => proxy.journal.find_first_unseen(&host.store).await,
            None => Ok(None),
        }
    }
}

impl Sandbox {
    pub(crate) fn new(
        id: SandboxId,
        record: SandboxRecord,
        dir: SandboxDir,
        host: &HostContext,
        turn_state: TurnState,
    ) -> Arc<Self> {
        let config = &host.config;
        // The rules were checked at creation. If this version cannot read them, nothing is ignored.
        let ignore =
            list_ignore_rules(&config.ignore, &record.agent, &record.ignore).unwrap_or_default();
        let mut rules = IgnoreRules::new(&ignore).unwrap_or_default();
        for volume in record.iter_written_volumes() {
            rules.exempt_dir(&volume.path);
        }
        if record.spec.group.is_some() {
            rules.apply_to_services();
        }
        let sandbox = Self {
            sleep: SleepState::default(),
            model_requests: Arc::default(),
            sent_calls: Arc::default(),
            settings: Settings::new(&record),
            notices: Mutex::default(),
            joined_epochs: JoinedEpochs::default(),
            lost_time: Mutex::new(LostTime::new(config.limit_lost_time())),
            absence: Mutex::default(),
            tunnels: Arc::default(),
            turn_ended: Default::default(),
            ignore,
            rules,
            public: Mutex::new(Public {
                life: LifeCycle::new(host.lease.is_some()),
                has_second_name: false,
                epoch: turn_state.epoch,
                turn: turn_state.turn,
                checkpoint: None,
                checkpoint_bytes: 0,
                instance: None,
                proxy: None,
                models: None,
                egress: None,
                oom_kills: 0,
                limits: None,
                book: None,
            }),
            id,
            record,
            dir,
            running_commands: RunningCommands::default(),
            file_tools: FileTools::default(),
            log_keeper: LogKeeper::default(),
            main_ended: Default::default(),
            order: TurnOrder::new(&config.answers),
            metrics: SandboxMetrics::default(),
            staged_ahead: tokio::sync::Mutex::default(),
            turn_state: tokio::sync::Mutex::new(turn_state),
            start_or_removal: tokio::sync::Mutex::default(),
            small_writes: tokio::sync::Mutex::default(),
            keyed_writes: Default::default(),
            restored_key: Default::default(),
            transaction: tokio::sync::Mutex::default(),
            taken_disk_space: Arc::default(),
        };
        Arc::new(sandbox)
    }

    /// Describes the sandbox for the API.
    pub fn info(&self) -> SandboxInfo {
        let p = self.look().clone();
        let notices = self.notices.lock().clone();
        let spec = &self.record.spec;
        let asked = (self.record.skip_untouched_servers).then_some(Ability::UntouchedServers);
        let warning = asked.and_then(|own| own.find_warning(strip_team(&self.record.name), spec));
        let limits = p.limits.unwrap_or_else(|| self.settings.limits());
        let of_size =
            size_warnings::list_size_warnings(&self.record, limits, p.instance.as_deref());
        SandboxInfo {
            services: (self.record.spec.group.as_ref())
                .map_or_else(Vec::new, |plan| plan.describe_services()),
            id: self.id,
            name: self.record.name.clone(),
            image: self.record.image_name.clone(),
            domain: self.record.domain.clone(),
            state: p.life.state(),
            asleep_since_ms: self
                .sleep
                .since_ms()
                .filter(|_| p.life.state() == SandboxState::Dead),
            main_command: self.settings.main_command(),
            lifetime: self.settings.lifetime(),
            labels: self.settings.labels(),
            retention_labels: self.settings.retention_labels(),
            host: None,
            placement: None,
            epoch: p.epoch,
            turn: p.turn,
            checkpoint: p.checkpoint,
            checkpoint_bytes: p.checkpoint_bytes,
            created_ms: self.record.created_ms,
            capture_error: notices.capture_error,
            lacks_processes: notices.lacks_processes,
            processes_lost: notices.processes_lost,
            identity_lost: notices.identity_lost,
            programs_at_risk: (notices.random_risk.into_iter())
                .chain(notices.programs_at_risk)
                .reduce(|first, others| format!("{first}; {others}")),
            lost_ms: (p.instance.is_some()).then(|| self.lost_time.lock().total_ms()),
            mask: (p.book.filter(|_| p.instance.is_some())).map(|book| book.lock().mask().clone()),
            owner: self.settings.owner(),
            durability: self.record.durability,
            skip_untouched_servers: self.record.skip_untouched_servers,
            diverged: notices.diverged,
            waiting_writes: (p.egress.iter())
                .flat_map(|proxy| proxy.ledger.list_waiting(MAX_WAITING_WRITES))
                .collect(),
            not_covered: not_covered(&self.record),
            ignore: self.ignore.clone(),
            agent: self.record.agent.clone(),
            model_at: self.record.model_at.clone(),
            needs: self.record.needs.clone(),
            warnings: Vec::from_iter(warning.into_iter().chain(of_size)),
            volumes: self.record.volumes.clone(),
            last_death: p.life.last_death().cloned(),
            stranded: None,
            arrival: notices.arrival,
            activity: self.metrics.activity(),
            oom_kills: p.oom_kills,
            memory_limit_raised: p.instance.is_some_and(|i| i.is_memory_limit_raised()),
            isolation: self.record.spec.isolation,
            limits,
            own_size: spec.own_size,
        }
    }

    /// Makes a new turn state visible to readers.
    pub fn publish(&self, turn_state: &TurnState) {
        Self::copy_to_public(turn_state, &mut self.public.lock());
    }

    pub fn note_restored_key(&self, epoch: Epoch, key: Option<String>) {
        *self.restored_key.lock() = key.map(|key| (epoch, key));
    }

    /// Returns a key that is known to be committed. The restored init may still have its job.
    pub(crate) fn take_restored_key(&self, epoch: Epoch) -> Option<String> {
        let (noted, key) = self.restored_key.lock().take()?;
        (noted == epoch).then_some(key)
    }

    /// Returns the newest turn that this host has seen.
    pub fn guess_head(&self) -> HeadGuess {
        let public = self.public.lock();
        HeadGuess {
            turn: public.turn,
            checkpoint: public.checkpoint,
        }
    }

    fn copy_to_public(turn_state: &TurnState, p: &mut Public) {
        p.epoch = turn_state.epoch;
        p.turn = turn_state.turn;
        let previous = turn_state.previous.as_ref();
        p.checkpoint = previous.map(|(id, _)| *id);
        p.checkpoint_bytes = previous.map_or(0, |(_, manifest)| manifest.logical_bytes());
        let running = turn_state.running.as_ref();
        p.instance = running.map(|r| r.instance.clone());
        let proxy = running.and_then(|r| r.proxy.as_ref());
        p.proxy = proxy.map(|own| own.proxy.clone());
        p.models = proxy.map(|own| (own.interceptor.clone(), own.calls.clone()));
        p.egress = running.and_then(|r| Some(r.egress.as_ref()?.proxy.clone()));
        p.limits = running.map(|r| read_limits(&r.local.spec));
        p.book = running.map(|r| r.book.clone());
        p.oom_kills = running.map_or(0, |r| r.local.oom_kills);
    }

    /// Returns whether it runs here with a mask.
    pub fn is_masked_here(&self) -> bool {
        (self.find_book()).is_some_and(|book| !book.lock().mask().is_empty())
    }

    /// Returns the egress proxy of a filtered sandbox that runs here.
    pub fn egress(&self) -> Option<Arc<EgressProxy>> {
        self.public.lock().egress.clone()
    }

    /// Returns the watch on the model calls of the instance that runs here.
    pub fn call_watch(&self) -> Option<Arc<CallWatch>> {
        Some(self.public.lock().models.as_ref()?.1.clone())
    }

    /// Lets new connections to its model wait for the next daemon.
    pub fn close_model_proxy(&self) {
        if let Some((interceptor, _)) = &self.public.lock().models {
            interceptor.close();
        }
    }

    /// Waits for the writes under way. A checkpoint during a write holds a client without a socket.
    pub(crate) async fn wait_for_writes(&self) {
        if let Some(proxy) = self.egress() {
            proxy.ledger.wait_for_responses().await;
        }
    }

    /// Finds the sandbox's model proxy.
    pub fn find_proxy(&self) -> Result<Proxy> {
        let name = &self.record.name;
        if self.record.agent.is_none() {
            let text = format!("{name} has no model proxy; create it with --agent");
            return Err(HostError::invalid(text));
        }
        let proxy = self.public.lock().proxy.clone();
        proxy.ok_or_else(|| self.describe_absence())
    }

    /// Returns the instance that runs here, without waiting for a turn.
    pub fn instance(&self) -> Option<Arc<dyn Instance>> {
        self.public.lock().instance.clone()
    }

    /// Returns whether the sandbox still runs as this instance.
    pub fn runs_as(&self, instance: &dyn Instance) -> bool {
        self.instance().is_some_and(|own| own.is_same(instance))
    }

    /// Lists the members that run here, without waiting for a turn.
    pub fn list_members(&self) -> Vec<Member> {
        (self.instance()).map_or_else(Vec::new, |instance| instance.list_members().to_vec())
    }

    pub fn log<'a>(&'a self, host: &'a HostContext) -> SandboxLog<'a> {
        SandboxLog {
            host,
            sandbox: self,
        }
    }

    pub fn in_store<'a>(&'a self, store: &'a Store) -> RecordInStore<'a> {
        RecordInStore {
            store,
            sandbox: self,
        }
    }

    /// Notices if the store's counters have begun anew, as they do in a restore from a backup.
    pub fn check_versions(&self, stored: &StoredSandbox, asked_at: Instant) {
        if self.settings.check_versions(stored, asked_at) {
            self.sleep.forget_version();
        }
    }

    /// Notes a version of its record.
    pub fn learn_record(&self, version: u64, record: &SandboxRecord) {
        self.sleep.learn(version, record.asleep_since_ms);
        self.settings.learn_record(version, record);
    }

    /// Returns its record with its present limits, and as filtered if it has got rules.
    pub fn present_record(&self) -> SandboxRecord {
        let mut record = self.record.clone();
        self.settings.add_late_rules(&mut record);
        set_limits(&mut record.spec, self.settings.limits());
        record
    }

    /// Waits for a checkpoint that follows a result, since the caller may be about to name it.
    pub async fn wait_for_deferred_checkpoint(&self) {
        if self.record.durability == ResultDurability::Journaled {
            drop(self.lock_turn_state().await);
        }
    }

    /// Returns the name of its present instance.
    pub fn instance_name(&self) -> Result<SandboxName> {
        name_instance(self.id, self.has_second_name())
    }

    pub fn has_second_name(&self) -> bool {
        self.public.lock().has_second_name
    }

    pub fn use_second_name(&self, is_second: bool) {
        self.public.lock().has_second_name = is_second;
    }

    pub(crate) fn rules(&self) -> &IgnoreRules {
        &self.rules
    }

    pub(crate) fn file_tools(&self) -> &FileTools {
        &self.file_tools
    }

    pub fn running_commands(&self) -> &RunningCommands {
        &self.running_commands
    }

    pub fn order(&self) -> &Arc<TurnOrder> {
        &self.order
    }

    pub fn metrics(&self) -> &SandboxMetrics {
        &self.metrics
    }

    pub(crate) fn taken_disk_space(&self) -> &Arc<AtomicU64> {
        &self.taken_disk_space
    }

    /// Waits for a start or a commit, and keeps the next one from beginning.
    pub async fn lock_turn_state(&self) -> MutexGuard<'_, TurnState> {
        self.turn_state.lock().await
    }

    pub fn try_lock_turn_state(&self) -> Option<MutexGuard<'_, TurnState>> {
        self.turn_state.try_lock().ok()
    }

    /// Held while its instance is started or removed, so that the two never overlap.
    pub(crate) async fn lock_instance(&self) -> MutexGuard<'_, ()> {
        self.start_or_removal.lock().await
    }

    /// Held while a small file is written and committed, so that its turn need not dump the file
    /// jobs of other small writes.
    pub async fn lock_small_writes(&self) -> MutexGuard<'_, ()> {
        self.small_writes.lock().await
    }

    /// Held while its transaction begins, commits or aborts.
    pub async fn lock_transaction(&self) -> MutexGuard<'_, ()> {
        self.transaction.lock().await
    }

    /// Locks the checkpoint that was fetched ahead. Held while more is fetched.
    pub async fn lock_staged_ahead(&self) -> MutexGuard<'_, Option<StagedAhead>> {
        self.staged_ahead.lock().await
    }

    /// Waits until no turn is being taken. Does not wait for a sandbox that is starting.
    pub async fn boundary_done(&self) {
        // The next daemon undoes a start that was cut short.
        if self.info().state != SandboxState::Starting {
            drop(self.turn_state.lock().await);
        }
    }
}

/// Lists what no checkpoint of this sandbox covers.
pub(crate) fn not_covered(record: &SandboxRecord) -> Vec<String> {
    let mut list: Vec<String> = record
        .spec
        .mounts
        .iter()
        .map(|m| {
            format!(
                "host directory {} at {}",
                m.source.display(),
                m.target.display()
            )
        })
        .collect();
    if record.spec.network != tidepool_runtime::Network::None {
        list.push("connections to the outside, which a restore closes".into());
    }
    list
}
