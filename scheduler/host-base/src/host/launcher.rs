//! Starts, adopts and ends copies of sandboxes on this machine. `operations/` decides when, and
//! holds the sandbox's `turn_state` meanwhile.
//!
//! Every way to a [`RunningSandbox`] has the same steps: get an instance from the back end, and
//! start the services of the host for it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use tidepool_basics::tasks;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{Epoch, ErrorReason, SandboxId, TurnNo};
use tidepool_runtime::SandboxSpec;
use tidepool_scheduler_core::incident_book::IncidentBook;
use tidepool_scheduler_core::life_cycle::LifeEvent;
use tokio::sync::mpsc::UnboundedSender;
use tokio_util::task::AbortOnDropHandle;

use crate::backend::{Adoption, Launch, Staged, Started, offer_files_only};
use crate::clock::now_ms;
use crate::context::HostContext;
use crate::egress::Past;
use crate::egress::trust::install_authority;
use crate::error::{HostError, Result};
use crate::host::e2b::{open_envd_port, wants_boot_id};
use crate::host::lapses::start_under_lease;
use crate::host::ready::ReadyInstances;
use crate::key::{SERVICE_JOB, is_file_job};
use crate::progress::Reporter;
use crate::sandbox::deaths::DeathWatch;
use crate::sandbox::file_job::discard_job;
use crate::sandbox::log_keeper::keep_saving_log;
use crate::sandbox::main_command::watch_main_command;
use crate::sandbox::members::find_member;
use crate::sandbox::open_jobs::OpenJobs;
use crate::sandbox::proxy::{RunningEgress, RunningProxy};
use crate::sandbox::record::LocalRecord;
use crate::sandbox::unsaved::UnsavedWork;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};
use crate::state::boot::read_boot_id;
use crate::state::lent_paths::check_lent;
use crate::turn::idle::begin_idle_checkpoints;
use crate::turn::interval::begin_checkpoints;

pub struct Launcher {
    context: Arc<HostContext>,
    ready: Arc<ReadyInstances>,
    /// Receives the sandboxes whose init has ended.
    deaths: UnboundedSender<SandboxId>,
    /// The machine shuts down, so nothing starts.
    is_closed: AtomicBool,
}

impl Launcher {
    pub(super) fn new(
        context: Arc<HostContext>,
        ready: Arc<ReadyInstances>,
        deaths: UnboundedSender<SandboxId>,
    ) -> Self {
        Self {
            context,
            ready,
            deaths,
            is_closed: AtomicBool::new(false),
        }
    }

    /// Refuses all further starts.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Starts a sandbox with init as its only process.
    pub async fn start_fresh(
        &self,
        sandbox: &Arc<Sandbox>,
        epoch: Epoch,
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        let _instance = sandbox.lock_instance().await;
        self.require_open()?;
        self.check_mounts(sandbox)?;
        let local = self.build_fresh_record(sandbox, epoch);
        let launch = self.describe_launch(sandbox, &local)?;
        let started = self
            .context
            .backends
            .choose(launch.spec)?
            .start(&launch, report)
            .await?;
        let running = self
            .start_services(
                sandbox,
                started,
                (local, IncidentBook::default()),
                Past::default(),
            )
            .await?;
        install_authority(&self.context, sandbox, &running).await?;
        sandbox.absence.lock().has_run_here = true;
        // Saved only now, or a later daemon would mistake half a start for a running sandbox.
        sandbox.dir.save(&running.local)?;
        Ok(running)
    }

    /// Starts a sandbox, whose directory is absent, from a staged checkpoint. With `paused_ms`,
    /// none of its programs runs.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn start_staged(
        &self,
        sandbox: &Arc<Sandbox>,
        epoch: Epoch,
        manifest: &Manifest,
        (staged, paused_ms, book): (Box<dyn Staged>, Option<u64>, IncidentBook),
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        let start = self.launch_staged(sandbox, epoch, manifest, (staged, paused_ms, book), report);
        start_under_lease(&self.context, sandbox, Box::pin(start)).await
    }

    async fn launch_staged(
        &self,
        sandbox: &Arc<Sandbox>,
        epoch: Epoch,
        manifest: &Manifest,
        (staged, paused_ms, book): (Box<dyn Staged>, Option<u64>, IncidentBook),
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        let starting = sandbox.lock_instance().await;
        self.require_open()?;
        self.check_mounts(sandbox)?;
        let has_processes = staged.has_processes();
        let local = if has_processes {
            let local = self.build_restored_record(sandbox, epoch, manifest);
            local.map_err(offer_files_only)?
        } else {
            self.build_fresh_record(sandbox, epoch)
        };
        let is_new_fork = sandbox.record.is_inherited(manifest);
        let launch = Launch {
            is_new_fork,
            ..self.describe_launch(sandbox, &local)?
        };
        let started = staged.start(&launch, report).await?;
        let identity_lost = started.identity_lost.clone();
        let programs_at_risk = started.programs_at_risk.clone();
        let random_risk = started.random_risk.clone();
        let past = Past {
            checkpoint: Some(manifest),
            is_adopted: false,
        };
        let services = self.start_services(sandbox, started, (local, book), past);
        let mut running = match services.await {
            Err(e) if has_processes => return Err(offer_files_only(e)),
            running => running?,
        };
        drop(starting);
        sandbox.notices.lock().identity_lost = identity_lost;
        sandbox.notices.lock().programs_at_risk = programs_at_risk;
        sandbox.notices.lock().random_risk = random_risk;
        sandbox.absence.lock().has_run_here |= is_new_fork;
        if let Some(since_ms) = paused_ms {
            let local = &mut running.local;
            (local.paused, local.paused_ms) = (true, since_ms);
            (local.is_pause_saved, local.is_restore_hook_due) = (true, true);
            running.update_pause_mark(&self.context);
        }
        sandbox.dir.save(&running.local)?;
        if running.local.paused {
            let _freezer = self.context.lock_freezer(&sandbox.dir.0).await?;
            running.instance.pause().await?;
            self.assume_jobs(&mut running, Some(manifest))?;
        } else if has_processes {
            let freezer = self.context.lock_freezer(&sandbox.dir.0).await?;
            running.instance.resume().await?;
            drop(freezer);
            // The jobs in a fork's first checkpoint belong to its parent.
            let notes = is_new_fork.then(|| self.context.store.open_notes(manifest));
            let inherited = notes.transpose()?.map(|notes| notes.open_jobs);
            let taken = self.take_over_jobs(sandbox, &mut running, inherited.as_deref());
            taken.await.map_err(offer_files_only)?;
            running.jobs.mark_dumped();
        }
        // The parent may have had no rules, and so may the sandbox at this checkpoint.
        let is_late = running.egress.as_ref().is_some_and(|egress| egress.is_late);
        if (is_new_fork || is_late) && !running.local.paused {
            install_authority(&self.context, sandbox, &running).await?;
        }
        Ok(running)
    }

    /// Takes over an instance that an earlier daemon started. It is frozen only if it is paused.
    pub async fn adopt_instance(
        &self,
        sandbox: &Arc<Sandbox>,
        local: &LocalRecord,
        book: IncidentBook,
        newest: Option<&Manifest>,
    ) -> Result<Adoption<RunningSandbox>> {
        let launch = self.describe_launch(sandbox, local)?;
        let started = match self
            .context
            .backends
            .choose(launch.spec)?
            .adopt(&launch, local.paused)
            .await?
        {
            Adoption::Alive(started) => started,
            Adoption::Dead => return Ok(Adoption::Dead),
            Adoption::Absent => return Ok(Adoption::Absent),
        };
        let past = Past {
            checkpoint: newest,
            is_adopted: true,
        };
        let mut running = self
            .start_services(sandbox, started, (local.clone(), book), past)
            .await?;
        if let Some(proxy) = &running.proxy {
            proxy.journal.mark_adopted();
        }
        if running.local.paused {
            running.update_pause_mark(&self.context);
            self.assume_jobs(&mut running, newest)?;
        } else {
            self.take_over_jobs(sandbox, &mut running, None).await?;
        }
        Ok(Adoption::Alive(running))
    }

    /// Reports the death of a sandbox that no [`DeathWatch`] has seen.
    pub fn report_death(&self, id: SandboxId) {
        let _ = self.deaths.send(id);
    }

    /// Ends the sandbox's processes on this host and removes its directory, whose files are deleted
    /// later. Succeeds also if both are gone already.
    pub async fn tear_down(&self, sandbox: &Sandbox, state: &mut TurnState) -> Result<()> {
        state.running = None;
        sandbox.log_keeper.forget_segment();
        self.ready.free_other_name(sandbox.id);
        let _instance = sandbox.lock_instance().await;
        let name = sandbox.instance_name()?;
        let mounts = sandbox.dir.hold_mounts();
        self.context.backends.destroy(&name).await?;
        sandbox
            .dir
            .discard_held(&self.context.disks.trash, mounts)?;
        sandbox.advance(state, LifeEvent::Ended);
        Ok(())
    }

    fn require_open(&self) -> Result<()> {
        if self.is_closed() {
            let text = "this host is shutting down; repeat the request later";
            return Err(HostError::unavailable(ErrorReason::HostUnavailable, text));
        }
        Ok(())
    }

    fn build_fresh_record(&self, sandbox: &Sandbox, epoch: Epoch) -> LocalRecord {
        let spec = self.context.build_fresh_spec(&sandbox.present_record());
        self.build_local_record(sandbox, epoch, sandbox.record.init_nonce, spec)
    }

    fn build_restored_record(
        &self,
        sandbox: &Sandbox,
        epoch: Epoch,
        manifest: &Manifest,
    ) -> Result<LocalRecord> {
        let spec = (self.context).build_restored_spec(&sandbox.present_record(), manifest)?;
        Ok(self.build_local_record(sandbox, epoch, manifest.init_nonce, spec))
    }

    /// Builds the record of a new copy.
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
            spec,
            pristine: None,
            oom_kills: 0,
            boot_id: read_boot_id(),
            has_died: false,
            lacks_user_namespace: false,
            has_second_name: sandbox.has_second_name(),
            book: Default::default(),
        }
    }

    /// Every host can write the record of a sandbox, so the check of a request is not enough.
    pub fn check_mounts(&self, sandbox: &Sandbox) -> Result<()> {
        let mut mounts = sandbox.record.spec.mounts.iter();
        mounts.try_for_each(|mount| check_lent(&self.context.config, &mount.source))
    }

    fn describe_launch<'a>(
        &self,
        sandbox: &'a Sandbox,
        local: &'a LocalRecord,
    ) -> Result<Launch<'a>> {
        Ok(Launch {
            id: sandbox.id,
            name: sandbox.instance_name()?,
            sandbox: &sandbox.record.name,
            dir: &sandbox.dir,
            image: sandbox.record.image,
            spec: &local.spec,
            init_key: self.context.derive_init_key(&local.init_nonce),
            wants_boot_id: wants_boot_id(&sandbox.record),
            is_new_fork: false,
            pristine: local.pristine.as_ref(),
        })
    }

    /// Starts all that the host runs for an instance. Restored processes have not run yet.
    async fn start_services(
        &self,
        sandbox: &Arc<Sandbox>,
        started: Started,
        (mut local, book): (LocalRecord, IncidentBook),
        past: Past<'_>,
    ) -> Result<RunningSandbox> {
        let instance = started.instance;
        local.pristine = started.pristine;
        if !past.is_adopted {
            book.save_over(&mut local.book, TurnNo(0));
        }
        let book = sandbox.share_book(book);
        let keys = &self.context.store.used_keys;
        let proxy = RunningProxy::start(&self.context, sandbox, &instance, past).await?;
        let parts = (&local, proxy.as_ref());
        let egress = RunningEgress::start(&self.context, sandbox, &instance, parts, past).await?;
        Ok(RunningSandbox {
            _used_keys: (!past.is_adopted).then(|| keys.track_instance(sandbox.id, local.epoch)),
            proxy,
            egress,
            _envd_port: open_envd_port(&self.context, sandbox, &*instance).await,
            _idle_checkpoints: begin_idle_checkpoints(&self.context, sandbox),
            _log_keeper: AbortOnDropHandle::new(tasks::spawn(keep_saving_log(
                self.context.clone(),
                sandbox.clone(),
            ))),
            _main_watch: watch_main_command(&self.context, sandbox),
            _death_watch: DeathWatch::start(sandbox.id, instance.clone(), self.deaths.clone()),
            jobs: OpenJobs::default(),
            book,
            are_jobs_unlisted: false,
            seen_shortages: self.context.room.count_shortages(),
            seen_limit_hits: 0,
            freezes_read_at: (past.checkpoint.is_none() && !past.is_adopted).then(Instant::now),
            start_time_users: started.start_time_users,
            next_wake: started.next_wake,
            unsaved_work: UnsavedWork::new(match past.checkpoint {
                Some(manifest) if past.is_adopted => manifest.created_ms,
                _ => now_ms(),
            }),
            _pause_mark: None,
            init: find_member(&*instance, None).init.clone(),
            instance,
            capturer: started.capturer,
            local,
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
    /// In a new fork, `inherited` has the keys of the parent's jobs that had no turn yet.
    pub async fn take_over_jobs(
        &self,
        sandbox: &Arc<Sandbox>,
        running: &mut RunningSandbox,
        inherited: Option<&[String]>,
    ) -> Result<()> {
        let store = &self.context.store;
        // `None` lets the host choose the interval. These checkpoints stop if no job keeps a clone.
        let checkpoints = Arc::new(begin_checkpoints(&self.context, sandbox, None));
        let mut jobs = OpenJobs::default();
        let committed = sandbox.take_restored_key(running.local.epoch);
        for member in running.list_members() {
            for job in member.init.list().await? {
                let (key, has_ended) = (job.job, job.status.is_some());
                let is_of_parent = has_ended && inherited.is_some_and(|open| !open.contains(&key));
                let is_settled = is_of_parent || committed.as_ref() == Some(&key);
                if key == SERVICE_JOB {
                    continue;
                }
                if is_file_job(&key) {
                    tasks::spawn(discard_job(member.init.clone(), key));
                } else if !is_settled && store.find_turn(sandbox.id, &key).await?.is_none() {
                    jobs.insert_unfollowed(key.clone(), checkpoints.clone());
                    jobs.set_service(&key, member.service.clone());
                } else if has_ended {
                    member.init.forget(&key).await?;
                }
            }
        }
        (running.jobs, running.are_jobs_unlisted) = (jobs, false);
        Ok(())
    }
}
