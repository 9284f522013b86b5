//! Creation, start, pause and removal of sandboxes. The API calls them; restores, forks and
//! recovery share their steps.
//!
//! A creation may be cut short at any point. The store learns the name before anything is made
//! here, and a creation is reported only after its first checkpoint. So the daemon removes every
//! sandbox without a committed turn at its next start.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tidepool_inspector::Target;
use tidepool_inspector::memory::MemoryFiles;
use tidepool_inspector::observation::Baseline;
use tidepool_proto::api::*;
use tidepool_proto::ids::valid_label;
use tidepool_proto::{Epoch, ErrorKind, SandboxId, TurnNo};
use tidepool_runtime::{Created, HostMount, Layers, Network, SandboxName, SandboxSpec};
use tidepool_scheduler_core::ignore::IgnoreRules;

use crate::agent::list_services;
use crate::clock::now_ms;
use crate::error::{Context, HostError, Result, chain};
use crate::host::Host;
use crate::key::generate_key;
use crate::progress::Reporter;
use crate::sandbox::deaths::{DeathWatch, Deaths};
use crate::sandbox::file_job::{discard_job, is_file_job};
use crate::sandbox::ignore_rules::{find_profile, list_ignore_rules};
use crate::sandbox::open_jobs::OpenJobs;
use crate::sandbox::origin::Origin;
use crate::sandbox::proxy::RunningProxy;
use crate::sandbox::record::{
    LocalRecord, SandboxDir, SandboxRecord, check_annotation, create_disk, runtime_name,
};
use crate::sandbox::{ObservedSandbox, RunningSandbox, Sandbox, TurnState};
use crate::turn::command::FinishedCommand;
use crate::turn::interval::begin_checkpoints;

/// The longest name of a sandbox, in bytes.
const MAX_NAME: usize = 63;

impl Host {
    pub(crate) fn sandbox_dir(&self, id: SandboxId) -> SandboxDir {
        SandboxDir(self.state.sandboxes().join(id.to_string()))
    }

    /// Derives the key for talking to a sandbox's init.
    pub(crate) fn derive_init_key(&self, nonce: &[u8; 32]) -> [u8; 32] {
        self.store
            .key
            .derive("tidepool v1 init of a sandbox", nonce)
    }

    /// Creates a sandbox, starts it and commits its first checkpoint.
    pub async fn create(
        self: Arc<Self>,
        request: CreateSandbox,
        report: Reporter,
    ) -> Result<SandboxInfo> {
        check_sandbox_name(&request.name)?;
        let origin = Origin::of(&request.key, &request)?;
        let image = self.images.find_image(&request.image).await?;
        let spec = self.limits.complete(build_spec(&request, &image)?, 0);
        spec.validate().map_err(HostError::from)?;
        let rules = list_ignore_rules(&self.config.ignore, &request.agent, &request.ignore)?;
        IgnoreRules::new(&rules).map_err(HostError::invalid)?;
        list_services(&request.model_urls)?;
        let registered = self
            .register_sandbox(SandboxRecord {
                ignore: request.ignore,
                agent: request.agent,
                model_urls: request.model_urls,
                accept_older: request.accept_older,
                annotation: request.annotation,
                origin: origin.clone(),
                name: request.name.clone(),
                image_name: image.name,
                image: image.tree,
                domain: self.store.domain.clone(),
                spec,
                init_nonce: rand::random(),
                created_ms: now_ms(),
                lineage: Vec::new(),
            })
            .await;
        let sandbox = match registered {
            Ok(sandbox) => sandbox,
            Err(e) => {
                let made = self.find_made(&request.name, origin.as_ref(), e).await?;
                return self.describe_complete(&made).await;
            }
        };
        let mut state = sandbox.turn_state.lock().await;
        let started = async {
            report.progress("starting", 0, None);
            state.running = Some(self.start_fresh(&sandbox, state.epoch, &report).await?);
            self.publish_running(&sandbox, &state).await;
            let creation = FinishedCommand::new("create".into(), String::new());
            sandbox.end_turn(&self, &mut state, creation, None).await
        };
        if let Err(e) = started.await {
            self.discard_sandbox(&sandbox, &mut state).await;
            return Err(e.context(format!("creating {}", sandbox.record.name)));
        }
        Ok(sandbox.info())
    }

    /// Gives a new sandbox its id and reserves its name in the store.
    pub(crate) async fn register_sandbox(&self, record: SandboxRecord) -> Result<Arc<Sandbox>> {
        check_annotation(&record.annotation)?;
        let id = SandboxId(rand::random());
        // Claim before creating: if this host dies, the next holder deletes the unfinished sandbox.
        let _work = self.cluster.as_ref().map(|cluster| cluster.begin_work(id));
        let assignment = self.claim(id, "created here").await?;
        let client = &self.store.client;
        let created = client.create_sandbox(id, &record.name, self.store.seal_record(&record));
        let epoch = match created.await {
            Ok(epoch) => epoch,
            Err(e) => {
                // If only the answer was lost, the sandbox exists. Keep its assignment then, so
                // that `start_assigned` deletes the sandbox.
                if e.kind() != ErrorKind::Unavailable {
                    self.forget_assignment(id).await?;
                }
                return Err(e.into());
            }
        };
        let state = TurnState::new(epoch, TurnNo(0));
        let dir = self.sandbox_dir(id);
        let sandbox = Sandbox::new(id, record, dir, &self.config, state);
        sandbox.assignment.store(assignment, Ordering::Relaxed);
        sandbox.set_state(SandboxState::Starting);
        self.insert(sandbox.clone());
        Ok(sandbox)
    }

    /// Deletes a sandbox whose creation failed and was not reported. If that fails too, the cluster
    /// tries again; a host without one does so at its next start.
    pub(crate) async fn discard_sandbox(&self, sandbox: &Sandbox, state: &mut TurnState) {
        if let Err(e) = self.delete_sandbox(sandbox, state).await {
            let name = &sandbox.record.name;
            tracing::warn!(sandbox = %name, error = %e, "cannot delete unfinished sandbox");
        }
    }

    /// Removes a sandbox from this host, and its checkpoints from the store.
    pub(crate) async fn delete_sandbox(
        &self,
        sandbox: &Sandbox,
        state: &mut TurnState,
    ) -> Result<()> {
        self.tear_down(sandbox, state).await?;
        let client = &self.store.client;
        client.remove_sandbox(sandbox.id, state.epoch).await?;
        self.unlist(sandbox.id);
        self.forget_assignment(sandbox.id).await
    }

    /// Fetches the sandbox's image and makes the directories of its overlay.
    pub(crate) async fn prepare_layers(
        &self,
        record: &SandboxRecord,
        dir: &SandboxDir,
        report: &Reporter,
    ) -> Result<Layers> {
        let root = self
            .images
            .ensure_image_unpacked(record.image, report)
            .await?;
        // In a restore, the disk exists already.
        let limit = record.spec.disk_bytes.unwrap_or(self.limits.disk_bytes);
        create_disk(dir, limit).await?;
        for path in [dir.upper(), dir.work(), dir.merged()] {
            std::fs::create_dir_all(&path).context(format!("making {}", path.display()))?;
        }
        Ok(Layers {
            lower: vec![root],
            upper: dir.upper(),
            work: dir.work(),
            merged: dir.merged(),
        })
    }

    /// Starts a sandbox with init as its only process, on the files in its upper.
    pub(crate) async fn start_fresh(
        &self,
        sandbox: &Sandbox,
        epoch: Epoch,
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        let _container = sandbox.container.lock().await;
        let name = runtime_name(sandbox.id)?;
        let layers = self
            .prepare_layers(&sandbox.record, &sandbox.dir, report)
            .await?;
        let local = LocalRecord {
            id: sandbox.id,
            epoch,
            assignment: sandbox.assignment.load(Ordering::Relaxed),
            paused: false,
            init_nonce: sandbox.record.init_nonce,
            // No restored process needs an older init, so use that of this build.
            spec: SandboxSpec {
                init: Some(self.runtime.init_digest().to_owned()),
                ..self.limits.complete(sandbox.record.spec.clone(), 0)
            },
            pristine: None,
            oom_kills: 0,
        };
        sandbox.dir.save(&local)?;
        let key = self.derive_init_key(&local.init_nonce);
        let created = self.runtime.create(&name, &local.spec, &layers, &key);
        let created = created.await?;
        let observed = self.observe_sandbox(sandbox, &created)?;
        self.runtime.start(&name).await?;
        let mut running = self.connect_sandbox(name, created, observed, local).await?;
        let pid = running.init_pid;
        let memory = tokio::task::spawn_blocking(move || MemoryFiles::read(pid)).await?;
        running.local.pristine = Some(memory);
        sandbox.dir.save(&running.local)?;
        Ok(running)
    }

    /// Registers a sandbox with the inspector.
    pub(crate) fn observe_sandbox(
        &self,
        sandbox: &Sandbox,
        created: &Created,
    ) -> Result<ObservedSandbox> {
        let target = Target {
            pid_ns_inode: created.pid_ns_inode,
            upper_dir: sandbox.dir.upper(),
        };
        let slot = self.inspector.register(&target);
        Ok(ObservedSandbox {
            slot: slot
                .map_err(|e| HostError::failed(chain(&e)).context("observing the sandbox"))?,
            inspector: self.inspector.clone(),
        })
    }

    /// Connects to a started sandbox's init, and starts its model proxy and its death watch.
    pub(crate) async fn connect_sandbox(
        &self,
        name: SandboxName,
        created: Created,
        observed: ObservedSandbox,
        local: LocalRecord,
    ) -> Result<RunningSandbox> {
        let key = self.derive_init_key(&local.init_nonce);
        let init = self.runtime.connect(&name, &key).await?;
        let init_pid = created.init_pid as u32;
        let sandbox = self.find(&local.id.to_string())?;
        Ok(RunningSandbox {
            proxy: RunningProxy::start(self, &sandbox, &name, init_pid).await?,
            jobs: OpenJobs::default(),
            name,
            init_pid,
            init,
            _death_watch: DeathWatch::start(local.id, init_pid, self.deaths.clone()),
            local,
            observed,
            index: None,
            committed_index: None,
            baseline: Baseline::default(),
        })
    }

    /// Reopens the jobs of a restored or adopted init that have no committed turn, unless they
    /// ended in a fork's parent. Init forgets the other ended jobs. File jobs are killed.
    pub(crate) async fn take_over_jobs(
        &self,
        sandbox: &Sandbox,
        running: &mut RunningSandbox,
        is_fork: bool,
    ) -> Result<()> {
        let shared = self.find(&sandbox.id.to_string())?;
        // `None` lets the host choose the interval. These checkpoints stop if no job keeps a clone.
        let checkpoints = Arc::new(begin_checkpoints(self, &shared, None));
        for job in running.init.list().await? {
            let is_parents = is_fork && job.status.is_some();
            if is_file_job(&job.job) {
                tokio::spawn(discard_job(running.init.clone(), job.job));
            } else if !is_parents && self.store.find_turn(sandbox.id, &job.job).await?.is_none() {
                running.jobs.insert_unfollowed(job.job, checkpoints.clone());
            } else if job.status.is_some() {
                running.init.forget(&job.job).await?;
            }
        }
        Ok(())
    }

    /// Ends the sandbox's processes on this host and removes its directory, whose files are deleted
    /// later. Succeeds also if both are gone already.
    pub(crate) async fn tear_down(&self, sandbox: &Sandbox, state: &mut TurnState) -> Result<()> {
        state.running = None;
        let _container = sandbox.container.lock().await;
        self.runtime.destroy(&runtime_name(sandbox.id)?).await?;
        sandbox.dir.discard(&self.trash)?;
        sandbox.publish(state, SandboxState::Dead);
        Ok(())
    }

    /// Removes a sandbox from this host, and on request its checkpoints from the store.
    pub async fn remove(&self, which: &str, delete_checkpoints: bool) -> Result<()> {
        let sandbox = self.find(which)?;
        let mut state = sandbox.turn_state.lock().await;
        // This cancels a restore that is due after lack of memory.
        *sandbox.deaths.lock() = Deaths::default();
        if delete_checkpoints {
            if state.running.is_none()
                && let Some(known) = self.store.client.sandbox(sandbox.id).await?
            {
                // Other hosts may have run it meanwhile, and the store refuses an old epoch.
                state.epoch = known.epoch;
            }
            self.delete_sandbox(&sandbox, &mut state).await
        } else {
            self.tear_down(&sandbox, &mut state).await?;
            self.stop_assignment(sandbox.id).await
        }
    }

    /// Checkpoints a sandbox and ends it. No host starts it again until it is restored.
    pub async fn stop_sandbox(self: Arc<Self>, which: &str) -> Result<()> {
        let sandbox = self.find(which)?;
        let mut state = sandbox.begin_turn().await;
        if sandbox.running_here(&mut state).is_ok() {
            self.take_last_checkpoint(&sandbox, &mut state).await?;
        }
        self.tear_down(&sandbox, &mut state).await?;
        self.stop_assignment(sandbox.id).await
    }

    /// Pauses or resumes a sandbox with everything that runs in it.
    pub async fn set_paused(&self, which: &str, paused: bool) -> Result<SandboxInfo> {
        let sandbox = self.find(which)?;
        // Do not pause an agent in the middle of an answer: checkpoints would hold half of it.
        let boundary = sandbox.order.add_boundary();
        if paused {
            boundary.begin_capture().await;
        }
        let mut state = sandbox.turn_state.lock().await;
        let running = sandbox.running_here(&mut state)?;
        let _freezer = self.lock_freezer().await?;
        let was_paused = std::mem::replace(&mut running.local.paused, paused);
        // Saved first: after a crash, the daemon resumes a frozen sandbox unless this is set.
        if let Err(e) = sandbox.dir.save(&running.local) {
            running.local.paused = was_paused;
            return Err(e);
        }
        let changed = if paused {
            self.runtime.pause(&running.name).await
        } else {
            self.runtime.resume(&running.name).await
        };
        if let Err(e) = changed {
            running.local.paused = was_paused;
            sandbox.dir.save(&running.local)?;
            return Err(e.into());
        }
        sandbox.set_state(SandboxState::of_running(paused));
        Ok(sandbox.info())
    }

    /// Takes a checkpoint now, as a turn without a command.
    pub async fn checkpoint_now(self: Arc<Self>, which: &str) -> Result<TurnInfo> {
        let sandbox = self.find(which)?;
        let mut state = sandbox.begin_turn().await;
        sandbox.running_here(&mut state)?;
        self.take_checkpoint(&sandbox, &mut state).await
    }

    /// Takes a checkpoint of a sandbox that runs here, as a turn without a command.
    pub(crate) async fn take_checkpoint(
        self: &Arc<Self>,
        sandbox: &Sandbox,
        state: &mut TurnState,
    ) -> Result<TurnInfo> {
        let request = FinishedCommand::new(generate_key("checkpoint"), "(checkpoint)".into());
        sandbox.end_turn(self, state, request, None).await
    }
}

/// Refuses a name that no sandbox can have.
pub(crate) fn check_sandbox_name(name: &str) -> Result<()> {
    if valid_label(name, MAX_NAME) {
        return Ok(());
    }
    Err(HostError::invalid(format!(
        "{name:?} cannot name a sandbox: use 1 to {MAX_NAME} letters, digits and . _ -, beginning \
         with a letter or digit"
    )))
}

fn build_spec(request: &CreateSandbox, image: &ImageInfo) -> Result<SandboxSpec> {
    let of_agent = find_profile(&request.agent)?.map_or(&[][..], |profile| &profile.env);
    // Resolve symbolic links once, now: a sandbox may later put its own links into the path.
    let resolve = |source: &str| std::fs::canonicalize(source).unwrap_or_else(|_| source.into());
    let mounts = request.mounts.iter().map(|m| HostMount {
        source: resolve(&m.source),
        target: PathBuf::from(&m.target),
        read_only: m.read_only,
    });
    Ok(SandboxSpec {
        hostname: request.name.clone(),
        env: [image.env.as_slice(), of_agent, &request.env].concat(),
        cwd: request.cwd.clone().unwrap_or_else(|| image.cwd.clone()),
        user: request.user.clone().unwrap_or_default(),
        memory_bytes: request.memory_bytes,
        pids: request.pids,
        disk_bytes: request.disk_bytes,
        network: match (request.network, request.private_networks) {
            (false, _) => Network::None,
            (true, false) => Network::Nat,
            (true, true) => Network::PrivateNat,
        },
        mounts: mounts.collect(),
        ..SandboxSpec::default()
    })
}
