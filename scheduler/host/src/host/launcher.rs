//! Starts, adopts and ends copies of sandboxes on this machine. `operations/` decides when, and
//! holds the sandbox's `turn_state` meanwhile.
//!
//! Every way to a [`RunningSandbox`] has the same steps: get a container, register it with the
//! inspector, and connect to its init.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tidepool_inspector::Target;
use tidepool_inspector::memory::MemoryFiles;
use tidepool_inspector::observation::Baseline;
use tidepool_proto::manifest::{Compat, Manifest};
use tidepool_proto::{Epoch, ErrorReason, SandboxId};
use tidepool_runtime::{Created, SandboxSpec, update_git_config};
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tokio::sync::mpsc::UnboundedSender;

use crate::context::HostContext;
use crate::error::{Context, HostError, Result};
use crate::host::e2b::{add_boot_id, open_envd_port};
use crate::progress::Reporter;
use crate::sandbox::deaths::DeathWatch;
use crate::sandbox::file_job::{discard_job, is_file_job};
use crate::sandbox::open_jobs::OpenJobs;
use crate::sandbox::proxy::RunningProxy;
use crate::sandbox::record::{LocalRecord, create_disk};
use crate::sandbox::restore_plan::offer_files_only;
use crate::sandbox::staging::StagedCheckpoint;
use crate::sandbox::{ObservedSandbox, RunningSandbox, Sandbox, TurnState};
use crate::state::boot::read_boot_id;
use crate::store::local_images::MountableLayers;
use crate::store::shared_images::StagedImages;
use crate::turn::idle::begin_idle_checkpoints;
use crate::turn::interval::begin_checkpoints;

pub(crate) struct Launcher {
    context: Arc<HostContext>,
    /// Receives the sandboxes whose init has ended.
    deaths: UnboundedSender<SandboxId>,
    /// The machine shuts down, so nothing starts.
    is_closed: AtomicBool,
}

impl Launcher {
    pub(super) fn new(context: Arc<HostContext>, deaths: UnboundedSender<SandboxId>) -> Self {
        Self {
            context,
            deaths,
            is_closed: AtomicBool::new(false),
        }
    }

    /// Refuses all further starts.
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Starts a sandbox with init as its only process, on the files in its upper.
    pub(crate) async fn start_fresh(
        &self,
        sandbox: &Arc<Sandbox>,
        epoch: Epoch,
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        let running = self.start_init(sandbox, epoch, report).await?;
        complete_start(sandbox, &running).await?;
        Ok(running)
    }

    async fn start_init(
        &self,
        sandbox: &Arc<Sandbox>,
        epoch: Epoch,
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        report.progress("starting", 0, None);
        let runtime = &self.context.runtime;
        let _container = sandbox.lock_container().await;
        let name = sandbox.runtime_name()?;
        let layers = self.prepare_layers(sandbox, report).await?;
        // No restored process needs an older init, so use that of this build.
        let spec = SandboxSpec {
            init: Some(runtime.init_digest().to_owned()),
            ..sandbox.record.spec.clone()
        };
        let local = self.build_local_record(sandbox, epoch, sandbox.record.init_nonce, spec);
        let key = self.derive_init_key(&local);
        let created = runtime.create(&name, &local.spec, &layers, &key).await?;
        add_boot_id(&self.context, sandbox, &name, &created).await;
        let observed = self.observe_container(sandbox, &created)?;
        runtime.start(&name).await?;
        let mut running = self.connect_init(sandbox, created, observed, local).await?;
        running.init.ping().await?;
        let pid = running.init_pid;
        let memory = tokio::task::spawn_blocking(move || MemoryFiles::read(pid)).await?;
        running.local.pristine = Some(memory);
        Ok(running)
    }

    /// Starts a sandbox, whose directory is absent, from a staged checkpoint. With `paused_ms`,
    /// none of its programs runs.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(crate) async fn start_staged(
        &self,
        sandbox: &Arc<Sandbox>,
        epoch: Epoch,
        manifest: &Manifest,
        (staged, paused_ms): (StagedCheckpoint, Option<u64>),
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        staged.files.move_to(&sandbox.dir)?;
        let mut running = match &staged.images {
            Some(images) => {
                let restored = self.restore_processes(sandbox, epoch, manifest, images, report);
                restored.await.map_err(offer_files_only)?
            }
            None => self.start_init(sandbox, epoch, report).await?,
        };
        let lost = self.context.runtime.describe_lost_identities(&running.name);
        let lost = lost.or(staged.files.lost_numbers);
        sandbox.set_identity_lost(lost.filter(|_| staged.images.is_some()));
        // The next capture compares with this index. It walks all files, since nothing watched
        // until now.
        running.committed_index = Some(staged.files.index.clone());
        running.index = Some(staged.files.index);
        let is_new_fork = sandbox.record.is_inherited(manifest);
        let (runtime, name) = (&self.context.runtime, &sandbox.record.name);
        if is_new_fork && let Err(e) = runtime.renew_identity(&running.name, name).await {
            tracing::warn!(fork = %name, error = %e, "a fork keeps its parent's identity");
        }
        if let Some(since_ms) = paused_ms {
            let local = &mut running.local;
            (local.paused, local.paused_ms) = (true, since_ms);
            (local.is_pause_saved, local.is_restore_hook_due) = (true, true);
            running.update_pause_mark(&self.context);
        }
        complete_start(sandbox, &running).await?;
        if running.local.paused {
            let _freezer = self.context.lock_freezer(&sandbox.dir.0).await?;
            runtime.pause(&running.name).await?;
            self.assume_jobs(&mut running, Some(manifest))?;
        } else if staged.images.is_some() {
            let freezer = self.context.lock_freezer(&sandbox.dir.0).await?;
            runtime.resume(&running.name).await?;
            drop(freezer);
            // The jobs in a fork's first checkpoint belong to its parent.
            let taken = self.take_over_jobs(sandbox, &mut running, is_new_fork);
            taken.await.map_err(offer_files_only)?;
            running.jobs.mark_dumped();
        }
        Ok(running)
    }

    /// Takes over a container that an earlier daemon started. It is frozen only if it is paused.
    pub(crate) async fn adopt_container(
        &self,
        sandbox: &Arc<Sandbox>,
        created: Created,
        local: LocalRecord,
        newest: Option<&Manifest>,
    ) -> Result<RunningSandbox> {
        let observed = self.observe_container(sandbox, &created)?;
        let mut running = self.connect_init(sandbox, created, observed, local).await?;
        if let Some(proxy) = &running.proxy {
            proxy.journal.mark_adopted();
        }
        if running.local.paused {
            running.update_pause_mark(&self.context);
            self.assume_jobs(&mut running, newest)?;
        } else {
            self.take_over_jobs(sandbox, &mut running, false).await?;
        }
        Ok(running)
    }

    /// Reports the death of a sandbox that no [`DeathWatch`] has seen.
    pub(crate) fn report_death(&self, id: SandboxId) {
        let _ = self.deaths.send(id);
    }

    /// Ends the sandbox's processes on this host and removes its directory, whose files are deleted
    /// later. Succeeds also if both are gone already.
    pub(crate) async fn tear_down(&self, sandbox: &Sandbox, state: &mut TurnState) -> Result<()> {
        state.running = None;
        let _container = sandbox.lock_container().await;
        let name = sandbox.runtime_name()?;
        self.context.runtime.destroy(&name).await?;
        sandbox.dir.discard(&self.context.trash)?;
        sandbox.advance(state, LifeEvent::Ended);
        Ok(())
    }

    /// Restores the processes of a checkpoint on files that are in place, and leaves them frozen.
    async fn restore_processes(
        &self,
        sandbox: &Arc<Sandbox>,
        epoch: Epoch,
        manifest: &Manifest,
        images: &StagedImages,
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        report.progress("restoring processes", 0, None);
        let context = &self.context;
        let _container = sandbox.lock_container().await;
        let layers = self.prepare_layers(sandbox, report).await?;
        let name = sandbox.runtime_name()?;
        let spec = SandboxSpec {
            // A fork may have another limit than the checkpoint that it began with.
            cpu_millis: sandbox.record.spec.cpu_millis,
            ..context.store.open_spec(manifest)?
        };
        let local = self.build_local_record(sandbox, epoch, manifest.init_nonce, spec);
        let is_fork = sandbox.record.is_inherited(manifest);
        let lazy = images.lazy.as_ref();
        let lazy = lazy.map(|lazy| context.describe_lazy_restore(lazy, &local.spec, is_fork));
        let created = context
            .runtime
            .restore_frozen(&name, &local.spec, &layers, &images.dir.path(), lazy)
            .await
            .map_err(|e| explain_differences(e.into(), manifest, &context.compat))?;
        if let Some(lazy) = &images.lazy {
            context.page_servers.add(name.clone(), lazy.packs.clone());
        }
        let observed = self.observe_container(sandbox, &created)?;
        self.connect_init(sandbox, created, observed, local).await
    }

    /// Fetches the sandbox's image and makes the directories of its overlay.
    async fn prepare_layers(
        &self,
        sandbox: &Sandbox,
        report: &Reporter,
    ) -> Result<MountableLayers> {
        if self.is_closed() {
            let text = "this host is shutting down; repeat the request later";
            return Err(HostError::unavailable(ErrorReason::HostUnavailable, text));
        }
        let (context, record, dir) = (&self.context, &sandbox.record, &sandbox.dir);
        let image = context.images.local.open(record.image, report).await?;
        // In a restore, the disk exists already.
        let limit = record.spec.disk_bytes.unwrap_or(context.limits.disk_bytes);
        create_disk(&context.spare_disks, dir, limit).await?;
        for path in [dir.upper(), dir.work(), dir.merged()] {
            std::fs::create_dir_all(&path).context(format!("making {}", path.display()))?;
        }
        Ok(image.stack(dir.upper(), dir.work(), dir.merged()))
    }

    /// Builds the record of a new copy. Limits that `spec` lacks get this host's defaults.
    fn build_local_record(
        &self,
        sandbox: &Sandbox,
        epoch: Epoch,
        init_nonce: [u8; 32],
        spec: SandboxSpec,
    ) -> LocalRecord {
        LocalRecord {
            id: sandbox.id,
            epoch,
            assignment: sandbox.assignment(),
            paused: false,
            paused_ms: 0,
            is_pause_saved: false,
            is_restore_hook_due: false,
            init_nonce,
            spec: self.context.limits.complete(spec, 0),
            pristine: None,
            oom_kills: 0,
            boot_id: read_boot_id(),
            has_died: false,
            lacks_user_namespace: false,
            has_second_name: sandbox.has_second_name(),
        }
    }

    /// Derives the key for talking to a sandbox's init.
    fn derive_init_key(&self, local: &LocalRecord) -> [u8; 32] {
        let key = &self.context.store.key;
        key.derive("tidepool v1 init of a sandbox", &local.init_nonce)
    }

    /// Registers a container with the inspector.
    fn observe_container(&self, sandbox: &Sandbox, created: &Created) -> Result<ObservedSandbox> {
        let inspector = self.context.inspector.clone();
        let slot = inspector.register(&Target {
            pid_ns_inode: created.pid_ns_inode,
            upper_dir: sandbox.dir.upper(),
        });
        let slot = slot.map_err(|e| HostError::caused_by(e).context("observing the sandbox"))?;
        Ok(ObservedSandbox { inspector, slot })
    }

    /// Makes the client of a container's init, and starts its model proxy and its death watch.
    async fn connect_init(
        &self,
        sandbox: &Arc<Sandbox>,
        created: Created,
        observed: ObservedSandbox,
        local: LocalRecord,
    ) -> Result<RunningSandbox> {
        let (name, key) = (sandbox.runtime_name()?, self.derive_init_key(&local));
        let init = self.context.runtime.build_init_client(&name, &key)?;
        let init_pid = created.init_pid as u32;
        let updated = (self.context.runtime).edit_files(&name, |root, _| update_git_config(root));
        if let failed @ (Err(_) | Ok(Err(_))) = updated.await {
            tracing::warn!(sandbox = %sandbox.record.name, ?failed, "cannot update /etc/gitconfig");
        }
        Ok(RunningSandbox {
            proxy: RunningProxy::start(&self.context, sandbox, &name, init_pid).await?,
            _envd_port: open_envd_port(&self.context, sandbox, &name).await,
            _idle_checkpoints: begin_idle_checkpoints(&self.context, sandbox),
            jobs: OpenJobs::default(),
            are_jobs_unlisted: false,
            _pause_mark: None,
            name,
            init_pid,
            init,
            _death_watch: DeathWatch::start(sandbox.id, init_pid, self.deaths.clone()),
            local,
            observed,
            index: None,
            committed_index: None,
            ignored: None,
            baseline: Baseline::default(),
            pages: Default::default(),
        })
    }

    /// Opens the jobs that a checkpoint names, in place of those of a frozen init.
    fn assume_jobs(&self, running: &mut RunningSandbox, newest: Option<&Manifest>) -> Result<()> {
        running.are_jobs_unlisted = true;
        // A restore has ended the jobs of a checkpoint without processes.
        if let Some(manifest) = newest.filter(|manifest| manifest.processes.is_some()) {
            for key in self.context.store.open_notes(manifest)?.open_jobs {
                running.jobs.insert(key, None);
            }
        }
        Ok(())
    }

    /// Goes through the jobs of a restored or adopted init. A job without a committed turn is
    /// opened again, so that a repeated exec finds it. File jobs are killed: their request is gone.
    pub(crate) async fn take_over_jobs(
        &self,
        sandbox: &Arc<Sandbox>,
        running: &mut RunningSandbox,
        is_fork: bool,
    ) -> Result<()> {
        let store = &self.context.store;
        // `None` lets the host choose the interval. These checkpoints stop if no job keeps a clone.
        let checkpoints = Arc::new(begin_checkpoints(&self.context, sandbox, None));
        let mut jobs = OpenJobs::default();
        for job in running.init.list().await? {
            let has_ended = job.status.is_some();
            let ended_in_parent = is_fork && has_ended;
            if is_file_job(&job.job) {
                tokio::spawn(discard_job(running.init.clone(), job.job));
            } else if !ended_in_parent && store.find_turn(sandbox.id, &job.job).await?.is_none() {
                jobs.insert_unfollowed(job.job, checkpoints.clone());
            } else if has_ended {
                running.init.forget(&job.job).await?;
            }
        }
        (running.jobs, running.are_jobs_unlisted) = (jobs, false);
        Ok(())
    }
}

/// Takes the last steps before the programs of a new instance may run.
async fn complete_start(sandbox: &Sandbox, running: &RunningSandbox) -> Result<()> {
    let disk = sandbox.dir.disk();
    tokio::task::spawn_blocking(move || disk.reserve_inodes()).await??;
    // Saved only now, or a later daemon would mistake half a start for a running sandbox.
    sandbox.dir.save(&running.local)
}

/// Adds to the error of a process restore how this host differs from that of the dump.
fn explain_differences(e: HostError, manifest: &Manifest, here: &Compat) -> HostError {
    let Some(from) = manifest.processes.as_ref().map(|p| &p.compat) else {
        return e;
    };
    let other_cpu = here.cpu_flags != from.cpu_flags;
    if (&here.kernel, &here.criu) == (&from.kernel, &from.criu) && !other_cpu {
        return e;
    }
    e.context(format!(
        "they were dumped on kernel {} with CRIU {}, this host has kernel {} with CRIU {}{}",
        from.kernel,
        from.criu,
        here.kernel,
        here.criu,
        if other_cpu { " and another CPU" } else { "" }
    ))
}
