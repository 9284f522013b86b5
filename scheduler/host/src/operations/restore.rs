//! Restores and rollbacks: from a checkpoint to a running sandbox. The API calls them; failovers,
//! moves and deaths from lack of memory use [`Host::restore_dead`].
//!
//! A checkpoint is fetched and verified beside the sandbox that runs; only then does the old one
//! end. The restore takes a new epoch before it starts anything, so that the old one can no longer
//! commit.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tidepool_proto::api::*;
use tidepool_proto::hosts::HostProfile;
use tidepool_proto::manifest::{Compat, Manifest, ProcessImage};
use tidepool_proto::turn::Verdict;
use tidepool_proto::{CheckpointId, ErrorKind, GcRound, TurnNo};
use tidepool_store_client::Commit;

use crate::clock::now_ms;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::key::check_key;
use crate::progress::Reporter;
use crate::sandbox::hooks::Hook;
use crate::sandbox::record::{LocalRecord, runtime_name};
use crate::sandbox::staging::StagedCheckpoint;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};
use crate::state::dumps::DumpDir;
use crate::turn::record::build_host_record;

/// The checkpoint that a restore leads to.
struct Target {
    checkpoint: CheckpointId,
    manifest: Manifest,
    /// The request asks for the checkpoint that is newest when the sandbox starts.
    is_newest: bool,
    /// The idempotency key of the request, or empty.
    key: String,
    /// The start of the restore.
    since: Instant,
    /// The time from `since` until the checkpoint was staged.
    fetch_time: Duration,
}

impl Host {
    /// Restores a dead sandbox, or with `force` a running one.
    pub async fn restore(
        self: Arc<Self>,
        which: &str,
        request: RestoreRequest,
        report: Reporter,
    ) -> Result<RestoreInfo> {
        let sandbox = self.find(which)?;
        let dead = sandbox.lock_dead().await;
        if !request.key.is_empty() && sandbox.info().state == SandboxState::Starting {
            // Wait for the start: an earlier try of this request may have begun it.
            drop(sandbox.turn_state.lock().await);
        }
        let done = self.find_restore(&sandbox, &request).await?;
        if let Some(mut state) = dead {
            // If this request succeeded before, the sandbox died since and may have newer turns.
            let newest = RestoreRequest::default();
            let request = if done.is_some() { &newest } else { &request };
            return self
                .restore_dead(&sandbox, &mut state, request, &report)
                .await;
        }
        if let Some(done) = done {
            return Ok(done);
        }
        if !request.force {
            return Err(HostError::conflict(format!(
                "{0} runs here; `tidepool rollback {0}` takes it back, `restore --force` does the same",
                sandbox.record.name
            )));
        }
        self.replace_running(&sandbox, &request, &report).await
    }

    /// Takes a sandbox, running or dead, back to an older checkpoint.
    pub async fn rollback(
        self: Arc<Self>,
        which: &str,
        request: RestoreRequest,
        report: Reporter,
    ) -> Result<RestoreInfo> {
        if request.checkpoint.is_none() {
            return Err(HostError::invalid(
                "a rollback needs the checkpoint to go back to",
            ));
        }
        let request = RestoreRequest {
            force: true,
            ..request
        };
        self.restore(which, request, report).await
    }

    /// Restores a dead sandbox. Commands for it wait meanwhile.
    pub(crate) async fn restore_dead(
        &self,
        sandbox: &Sandbox,
        state: &mut TurnState,
        request: &RestoreRequest,
        report: &Reporter,
    ) -> Result<RestoreInfo> {
        // Check the target before the claim: a claimed sandbox starts even if this request fails.
        let target = self.find_target(sandbox, request).await?;
        let assignment = self.claim(sandbox.id, "restored here").await?;
        sandbox.assignment.store(assignment, Ordering::Relaxed);
        // Discard the dead copy's files before fetching. If space is short, wait for their
        // deletion.
        self.tear_down(sandbox, state).await?;
        sandbox.publish(state, SandboxState::Starting);
        let size = target.manifest.upper_bytes;
        report.progress("making room", 0, None);
        self.trash
            .wait_for_space(size + self.limits.kept_disk_bytes)
            .await;
        let there = sandbox.staged_ahead.lock().await.take();
        let staged = self.stage(sandbox.id, &target.manifest, there, report);
        let restored = match staged.await {
            Ok(staged) => self.switch_to(sandbox, state, target, staged, report).await,
            Err(e) => Err(e),
        };
        if restored.is_err() {
            sandbox.publish(state, SandboxState::Dead);
        }
        restored.context(format!("restoring {}", sandbox.record.name))
    }

    /// Fetches a checkpoint while the old sandbox runs on, then switches to it.
    async fn replace_running(
        &self,
        sandbox: &Sandbox,
        request: &RestoreRequest,
        report: &Reporter,
    ) -> Result<RestoreInfo> {
        let target = self.find_target(sandbox, request).await?;
        let staged = self.stage(sandbox.id, &target.manifest, None, report);
        let staged = staged
            .await
            .context(format!("restoring {}", sandbox.record.name))?;
        let mut state = sandbox.turn_state.lock().await;
        // The same request may have come twice.
        if let Some(done) = self.find_restore(sandbox, request).await? {
            if sandbox.running_here(&mut state).is_ok() {
                return Ok(done);
            }
            // The restored sandbox has died since.
            let newest = RestoreRequest::default();
            return self
                .restore_dead(sandbox, &mut state, &newest, report)
                .await;
        }
        // If another host has taken the sandbox over meanwhile, the claim fails.
        let assignment = self.claim(sandbox.id, "restored here").await?;
        sandbox.assignment.store(assignment, Ordering::Relaxed);
        if !target.is_newest {
            sandbox.rolled_back_ms.store(now_ms(), Ordering::Relaxed);
        }
        self.tear_down(sandbox, &mut state).await?;
        let switched = self.switch_to(sandbox, &mut state, target, staged, report);
        let switched = switched.await;
        switched.context(format!("restoring {}", sandbox.record.name))
    }

    /// Returns the result of a restore that a request with the same key did before.
    async fn find_restore(
        &self,
        sandbox: &Sandbox,
        request: &RestoreRequest,
    ) -> Result<Option<RestoreInfo>> {
        if request.key.is_empty() {
            return Ok(None);
        }
        check_key(&request.key)?;
        let Some(turn) = self.store.find_turn(sandbox.id, &request.key).await? else {
            return Ok(None);
        };
        let done = turn.record;
        let is_same = match &request.checkpoint {
            Some(which) => {
                self.store.resolve_checkpoint(sandbox.id, which).await?.0 == done.checkpoint
            }
            None => true,
        };
        // Only the turn of a command has a `result`.
        if done.result.is_some() || !is_same {
            return Err(HostError::conflict(format!(
                "key {} belongs to turn {}, which did something else",
                done.key, done.turn
            )));
        }
        let sandbox = SandboxInfo {
            checkpoint: Some(done.checkpoint),
            ..self.describe(sandbox)
        };
        describe_repeated(sandbox, Instant::now()).map(Some)
    }

    async fn find_target(&self, sandbox: &Sandbox, request: &RestoreRequest) -> Result<Target> {
        let since = Instant::now();
        let which = request.checkpoint.as_deref();
        let (checkpoint, manifest) = match which {
            Some(which) => self.store.resolve_checkpoint(sandbox.id, which).await?,
            None => self.newest_checkpoint(sandbox).await?,
        };
        self.check_fit(&manifest)?;
        Ok(Target {
            checkpoint,
            manifest,
            is_newest: which.is_none(),
            key: request.key.clone(),
            since,
            fetch_time: Duration::ZERO,
        })
    }

    /// Starts a sandbox, of which nothing is left here, from a staged checkpoint. After a failure
    /// nothing is left either.
    async fn switch_to(
        &self,
        sandbox: &Sandbox,
        state: &mut TurnState,
        mut target: Target,
        staged: StagedCheckpoint,
        report: &Reporter,
    ) -> Result<RestoreInfo> {
        let assignment = sandbox.assignment.load(Ordering::Relaxed);
        let acquired = self.store.client.acquire_sandbox(sandbox.id, assignment);
        state.epoch = acquired.await?;
        sandbox.publish(state, SandboxState::Starting);
        let started = self.start_target(sandbox, state, &mut target, staged, report);
        let fetched_bytes = match started.await {
            Ok(fetched) => fetched,
            Err(e) => {
                self.tear_down(sandbox, state).await?;
                return Err(e);
            }
        };
        if let Some(running) = &state.running {
            sandbox.run_hook(&running.init, Hook::OnRestore).await;
        }
        self.publish_running(sandbox, state).await;
        sandbox.set_capture_error(None);
        let processes = target.manifest.processes.as_ref();
        Ok(RestoreInfo {
            sandbox: sandbox.info(),
            checkpoint: target.checkpoint,
            turn: target.manifest.turn,
            verified: true,
            processes_restored: processes.map_or(0, |p| p.count),
            fetched_bytes,
            fetch_ms: target.fetch_time.as_millis() as u64,
            duration_ms: target.since.elapsed().as_millis() as u64,
        })
    }

    /// Starts a sandbox from a staged checkpoint. With `is_newest`, it first stages a checkpoint
    /// that was committed meanwhile. Returns the bytes that the last staging fetched.
    async fn start_target(
        &self,
        sandbox: &Sandbox,
        state: &mut TurnState,
        target: &mut Target,
        mut staged: StagedCheckpoint,
        report: &Reporter,
    ) -> Result<u64> {
        let head = self.store.head(sandbox.id).await?;
        if target.is_newest
            && let Some((newest, newer, _)) = &head
            && *newest != target.checkpoint
        {
            // Turns were committed while the checkpoint was fetched.
            (target.checkpoint, target.manifest) = (*newest, newer.clone());
            let there = Some(staged);
            staged = self
                .stage(sandbox.id, &target.manifest, there, report)
                .await?;
        }
        let fetched = staged.fetched;
        target.fetch_time = target.since.elapsed();
        let running = self.start_staged(sandbox, state, &target.manifest, staged, report);
        state.running = Some(running.await?);
        state.turn = head.as_ref().map_or(TurnNo(0), |(_, _, turn)| *turn);
        state.previous = Some((target.checkpoint, target.manifest.clone()));
        let goes_back = head.is_none_or(|(id, _, _)| id != target.checkpoint);
        if goes_back || !target.key.is_empty() {
            self.record_restore(sandbox, state, target).await?;
        }
        Ok(fetched)
    }

    pub(crate) async fn newest_checkpoint(
        &self,
        sandbox: &Sandbox,
    ) -> Result<(CheckpointId, Manifest)> {
        let head = self.store.head(sandbox.id).await?;
        head.map(|(id, manifest, _)| (id, manifest)).ok_or_else(|| {
            HostError::not_found(format!("{} has no checkpoint", sandbox.record.name))
        })
    }

    /// Commits a turn that names the restored checkpoint. A later restore then starts from that
    /// checkpoint, and a repeated request finds its key.
    async fn record_restore(
        &self,
        sandbox: &Sandbox,
        state: &mut TurnState,
        target: &Target,
    ) -> Result<()> {
        let (turn, checkpoint) = (TurnNo(state.turn.0 + 1), target.checkpoint);
        let key = match target.key.as_str() {
            "" => format!("restore-{}", turn.0),
            key => key.to_owned(),
        };
        let command = format!("(restored {})", checkpoint.short());
        let mut record = build_host_record(turn, &key, command, Verdict::Clean, checkpoint);
        // Journaled answers are replayed only if the newest turn names this checkpoint too.
        // Otherwise `unseen_from` is `None`, and the agent gets new answers.
        let newest = self.store.newest_turn(sandbox.id).await?;
        let same = newest.filter(|newest| newest.checkpoint == checkpoint);
        record.conversation.unseen_from = same.and_then(|r| r.conversation.unseen_from);
        let (key, sealed) = self.store.seal_turn(sandbox.id, &record);
        let commit = Commit {
            sandbox: sandbox.id,
            epoch: state.epoch,
            turn,
            key,
            record: sealed,
            manifest: None,
            session: None,
            round: GcRound::NONE,
            base: Some(checkpoint),
        };
        self.store.client.commit(commit).await?;
        state.turn = turn;
        Ok(())
    }

    /// Starts a sandbox, whose directory is absent, from a staged checkpoint.
    pub(crate) async fn start_staged(
        &self,
        sandbox: &Sandbox,
        state: &TurnState,
        manifest: &Manifest,
        staged: StagedCheckpoint,
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        staged.files.move_to(&sandbox.dir)?;
        let mut running = match (&manifest.processes, &staged.images) {
            (Some(processes), Some(images)) => {
                report.progress("restoring processes", 0, None);
                let images = &images.dir;
                self.restore_processes(sandbox, state, manifest, processes, images, report)
                    .await?
            }
            _ => {
                report.progress("starting", 0, None);
                self.start_fresh(sandbox, state.epoch, report).await?
            }
        };
        // The next capture compares with this index. It walks all files, since nothing watched
        // until now.
        running.committed_index = Some(staged.files.index.clone());
        running.index = Some(staged.files.index);
        // Only a fork has a parent at turn 1. That checkpoint still holds the parent's host name
        // and machine id.
        let is_new_fork = manifest.turn == TurnNo(1) && manifest.parent.is_some();
        let name = &sandbox.record.name;
        if is_new_fork && let Err(e) = self.runtime.renew_identity(&running.name, name).await {
            tracing::warn!(fork = %name, error = %e, "a fork keeps its parent's identity");
        }
        Ok(running)
    }

    /// Restores the processes of a checkpoint on files that are in place.
    async fn restore_processes(
        &self,
        sandbox: &Sandbox,
        state: &TurnState,
        manifest: &Manifest,
        processes: &ProcessImage,
        images: &DumpDir,
        report: &Reporter,
    ) -> Result<RunningSandbox> {
        let _container = sandbox.container.lock().await;
        let layers = self
            .prepare_layers(&sandbox.record, &sandbox.dir, report)
            .await?;
        let name = runtime_name(sandbox.id)?;
        let local = LocalRecord {
            id: sandbox.id,
            epoch: state.epoch,
            assignment: sandbox.assignment.load(Ordering::Relaxed),
            paused: false,
            init_nonce: manifest.init_nonce,
            spec: self.limits.complete(self.store.open_spec(manifest)?, 0),
            pristine: None,
            oom_kills: 0,
        };
        let images = images.path();
        let created = self
            .runtime
            .restore(&name, &local.spec, &layers, &images)
            .await
            .map_err(|e| self.explain_incompatibility(e.into(), &processes.compat))?;
        // Saved only now, or a later daemon would mistake half a restore for a running sandbox.
        sandbox.dir.save(&local)?;
        let observed = self.observe_sandbox(sandbox, &created)?;
        let mut running = self.connect_sandbox(name, created, observed, local).await?;
        // The jobs in a fork's first checkpoint belong to its parent.
        let forked = manifest.turn == TurnNo(1);
        self.take_over_jobs(sandbox, &mut running, forked).await?;
        running.jobs.mark_dumped();
        Ok(running)
    }

    /// Refuses a checkpoint whose processes cannot run on this host.
    pub(crate) fn check_fit(&self, manifest: &Manifest) -> Result<()> {
        let Some(processes) = &manifest.processes else {
            return Ok(());
        };
        let (needed, here) = (&processes.compat, &self.compat);
        let misfits = HostProfile::from(needed).list_misfits(&here.into());
        if misfits.is_empty() {
            return Ok(());
        }
        let text = format!(
            "this host cannot restore the checkpoint's processes: {}",
            misfits.join("; ")
        );
        Err(HostError::new(ErrorKind::Unavailable, text))
    }

    /// Adds to the error of a process restore how this host differs from that of the dump.
    fn explain_incompatibility(&self, e: HostError, from: &Compat) -> HostError {
        let here = &self.compat;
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
}

/// Answers a request that was carried out before. Nothing is restored or fetched for it.
pub(crate) fn describe_repeated(sandbox: SandboxInfo, since: Instant) -> Result<RestoreInfo> {
    let checkpoint = sandbox.checkpoint.ok_or_else(|| {
        HostError::not_found(format!("{} has no checkpoint any more", sandbox.name))
    })?;
    Ok(RestoreInfo {
        checkpoint,
        turn: sandbox.turn,
        sandbox,
        verified: true,
        processes_restored: 0,
        fetched_bytes: 0,
        fetch_ms: 0,
        duration_ms: since.elapsed().as_millis() as u64,
    })
}
