//! Forks: new sandboxes from checkpoints of others. The API and `cluster/forks.rs` call this.

use std::sync::Arc;
use std::time::Instant;

use tidepool_proto::api::*;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, ErrorKind, GcRound, TurnNo};
use tidepool_runtime::SandboxSpec;
use tidepool_store_client::Commit;

use crate::clock::now_ms;
use crate::error::{HostError, Result};
use crate::host::Host;
use crate::operations::lifecycle::check_sandbox_name;
use crate::operations::lineage::extend_lineage;
use crate::operations::restore::describe_repeated;
use crate::progress::Reporter;
use crate::sandbox::hooks::Hook;
use crate::sandbox::origin::Origin;
use crate::sandbox::record::SandboxRecord;
use crate::sandbox::{Sandbox, TurnState};
use crate::store::transfer::PIN_AGAIN;
use crate::turn::record::build_host_record;

/// The first turn of a fork.
const FIRST_TURN: TurnNo = TurnNo(1);

impl Host {
    /// Makes a new sandbox from a checkpoint of another.
    pub async fn fork(
        self: Arc<Self>,
        which: &str,
        request: ForkRequest,
        report: Reporter,
    ) -> Result<RestoreInfo> {
        let since = Instant::now();
        check_sandbox_name(&request.name)?;
        // The parent may run on another host and be unknown here.
        let parent = self.find_in_store(which).await?;
        // `Origin` recognizes a repeated request. It omits the checkpoint, which may be newer then.
        let origin = Origin::of(&request.key, &(parent.id, &request.name))?;
        let (checkpoint, manifest) = match &request.checkpoint {
            Some(which) => self.store.resolve_checkpoint(parent.id, which).await?,
            None => self.take_newest_checkpoint(&parent, &report).await?,
        };
        self.check_fit(&manifest)?;
        let spec = SandboxSpec {
            hostname: request.name.clone(),
            ..self.store.open_spec(&manifest)?
        };
        let spec = self.limits.complete(spec, manifest.upper_bytes);
        let registered = self
            .register_sandbox(SandboxRecord {
                name: request.name.clone(),
                image_name: manifest.image_name.clone(),
                image: manifest.image,
                domain: parent.record.domain.clone(),
                spec,
                ignore: parent.record.ignore.clone(),
                agent: parent.record.agent.clone(),
                model_urls: parent.record.model_urls.clone(),
                accept_older: parent.record.accept_older,
                annotation: request.annotation,
                origin: origin.clone(),
                init_nonce: manifest.init_nonce,
                created_ms: now_ms(),
                lineage: extend_lineage(&parent, manifest.turn),
            })
            .await;
        let fork = match registered {
            Ok(fork) => fork,
            Err(e) => {
                // The name may be taken by an earlier try of this request. Otherwise this fails.
                let made = self.find_made(&request.name, origin.as_ref(), e).await?;
                return describe_repeated(self.describe_complete(&made).await?, since);
            }
        };
        let mut state = fork.turn_state.lock().await;
        // The fork gets a copy of the parent's manifest under its own id, so that it can be
        // restored without the parent.
        let manifest = Manifest {
            sandbox: fork.id,
            epoch: state.epoch,
            turn: FIRST_TURN,
            parent: Some(checkpoint),
            created_ms: now_ms(),
            ..manifest
        };
        let processes = manifest.processes.as_ref().filter(|_| !request.stopped);
        let processes_restored = processes.map_or(0, |p| p.count);
        let started = async {
            self.commit_fork(&parent, checkpoint, &manifest).await?;
            if request.stopped {
                return self
                    .shelve_fork(&fork, &mut state, manifest)
                    .await
                    .map(|()| 0);
            }
            self.start_fork(&fork, &mut state, manifest, &report).await
        };
        let fetched_bytes = match started.await {
            Ok(fetched) => fetched,
            Err(e) => {
                self.discard_sandbox(&fork, &mut state).await;
                return Err(e.context(format!("forking {}", parent.record.name)));
            }
        };
        let info = self.describe(&fork);
        Ok(RestoreInfo {
            checkpoint: info.checkpoint.unwrap_or(checkpoint),
            sandbox: info,
            turn: FIRST_TURN,
            verified: true,
            processes_restored,
            fetched_bytes,
            fetch_ms: 0,
            duration_ms: since.elapsed().as_millis() as u64,
        })
    }

    /// Returns the newest checkpoint of a sandbox, after taking one if it runs here.
    pub(crate) async fn take_newest_checkpoint(
        self: &Arc<Self>,
        sandbox: &Sandbox,
        report: &Reporter,
    ) -> Result<(CheckpointId, Manifest)> {
        let state = sandbox.info().state;
        if matches!(state, SandboxState::Running | SandboxState::Paused) {
            report.progress("taking a checkpoint", 0, None);
            let id = sandbox.id.to_string();
            self.clone().checkpoint_now(&id).await?;
        }
        self.newest_checkpoint(sandbox).await
    }

    /// Commits a fork's first checkpoint. Its chunks are those of the parent's checkpoint, so the
    /// commit is based on a round in which the parent's checkpoint exists.
    async fn commit_fork(
        &self,
        parent: &Sandbox,
        checkpoint: CheckpointId,
        manifest: &Manifest,
    ) -> Result<()> {
        let encoded = manifest.encode();
        let id = Manifest::id_of(&encoded);
        let description = format!("(fork of {} at {})", parent.record.name, checkpoint.short());
        let mut record = build_host_record(FIRST_TURN, "fork", description, manifest.verdict, id);
        record.stats.sent_bytes = encoded.len() as u64;
        let (key, sealed) = self.store.seal_turn(manifest.sandbox, &record);
        let mut commit = Commit {
            sandbox: manifest.sandbox,
            epoch: manifest.epoch,
            turn: FIRST_TURN,
            key,
            record: sealed,
            manifest: Some((id, encoded)),
            session: None,
            // The loop below sets the round for each try.
            round: GcRound::NONE,
            base: None,
        };
        let client = &self.store.client;
        for _ in 0..PIN_AGAIN {
            commit.round = client.manifest_at(parent.id, checkpoint).await?.1;
            match client.commit(commit.clone()).await {
                Err(e) if e.upload_again() => {
                    tracing::info!(error = %e, "a collection began during a fork, committing again");
                }
                other => return Ok(other?),
            }
        }
        Err(HostError::new(
            ErrorKind::Unavailable,
            format!("{PIN_AGAIN} chunk collections in a row interrupted the fork; try again"),
        ))
    }

    /// Leaves a fork with its committed checkpoint, to be restored or forked later.
    async fn shelve_fork(
        &self,
        fork: &Sandbox,
        state: &mut TurnState,
        manifest: Manifest,
    ) -> Result<()> {
        self.stop_assignment(fork.id).await?;
        state.turn = FIRST_TURN;
        state.previous = Some((Manifest::id_of(&manifest.encode()), manifest));
        fork.publish(state, SandboxState::Dead);
        Ok(())
    }

    /// Starts a fork from its committed checkpoint. Returns the bytes fetched.
    async fn start_fork(
        &self,
        fork: &Sandbox,
        state: &mut TurnState,
        manifest: Manifest,
        report: &Reporter,
    ) -> Result<u64> {
        state.turn = FIRST_TURN;
        let staged = self.stage(fork.id, &manifest, None, report).await?;
        let fetched = staged.fetched;
        let running = self.start_staged(fork, state, &manifest, staged, report);
        let running = running.await?;
        fork.run_hook(&running.init, Hook::OnRestore).await;
        state.running = Some(running);
        state.previous = Some((Manifest::id_of(&manifest.encode()), manifest));
        self.publish_running(fork, state).await;
        Ok(fetched)
    }
}
