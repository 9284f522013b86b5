//! Committing a captured turn, also while a collection of unused chunks begins. `Turns::end_turn`
//! commits captures here, and `agent/turn.rs` answers.

use std::collections::HashSet;

use tidepool_proto::api::TurnInfo;
use tidepool_proto::turn::{ExecResult, TurnRecord};
use tidepool_proto::{ChunkName, ErrorKind, GcRound};
use tidepool_store_client::Commit;

use crate::context::HostContext;
use crate::engine::Stage;
use crate::error::{HostError, Obstacle, Result};
use crate::metrics::METRICS;
use crate::sandbox::TurnState;
use crate::sandbox::lost_time::estimate_saving;
use crate::sandbox::record::SandboxRecord;
use crate::store::records::StoredTurn;
use crate::store::transfer::{PIN_AGAIN, Uploaded};
use crate::turn::Turns;
use crate::turn::command::FinishedCommand;
use crate::turn::record::{NewCheckpoint, NewTurn};

pub(crate) struct CommittedTurn {
    pub(crate) info: TurnInfo,
    /// `None` if the previous checkpoint stays.
    pub(crate) checkpoint: Option<NewCheckpoint>,
    /// The chunks of the upload, if only ignorable files changed. No checkpoint keeps them.
    pub(crate) ignored_chunks: Option<HashSet<ChunkName>>,
    /// The time that the commit has taken beyond the ordinary.
    pub(crate) delay: std::time::Duration,
}

impl NewTurn<'_> {
    /// Builds the turn's record and checkpoint, and commits them.
    #[tracing::instrument(level = "debug", skip_all)]
    pub(crate) async fn commit(
        &self,
        host: &HostContext,
        command: &FinishedCommand,
        result: Option<ExecResult>,
        uploaded: Uploaded,
    ) -> Result<CommittedTurn> {
        let (sandbox, sent) = (self.sandbox, uploaded.sent);
        let change = self.compare_with_previous(host, command)?;
        let paths = self.list_changed_paths(host, &change).await;
        let checkpoint = self.build_checkpoint(host, command, &change);
        let mut wait = sandbox.begin_store_wait();
        wait.allow(estimate_saving(0, uploaded.names.len()));
        let _slot = match checkpoint {
            Some(_) => Some(
                host.engine
                    .enter_stage(Stage::Commit, &command.priority)
                    .await,
            ),
            None => None,
        };
        let record = self.build_record(command, result, &change, &paths, &checkpoint, sent)?;
        let (key, sealed) = host.store.seal_turn(sandbox.id, &record);
        let bytes = sealed.len();
        let commit = Commit {
            sandbox: sandbox.id,
            epoch: self.epoch,
            turn: self.number,
            key,
            record: sealed,
            manifest: checkpoint.as_ref().map(|c| (c.id, c.encoded.clone())),
            session: uploaded.session,
            round: sent.round,
            base: self.previous.map(|(id, _)| *id),
        };
        if !commit_in_round(host, &commit, command.rests_on).await? {
            commit_turn(host, &sandbox.record, commit, &uploaded.names).await?;
        }
        sandbox.metrics().count_turn(record.verdict, &record.stats);
        if record.evidence.lacks_processes().is_some() {
            METRICS.turns_without_processes.inc();
        }
        Ok(CommittedTurn {
            info: StoredTurn { record, bytes }.info(),
            checkpoint,
            delay: wait.measure_excess(),
            ignored_chunks: change.ignorable.is_some().then_some(uploaded.names),
        })
    }
}

impl Turns<'_> {
    /// Commits a turn that names an existing checkpoint.
    pub async fn commit_record(self, state: &mut TurnState, record: &TurnRecord) -> Result<()> {
        let (key, sealed) = self.host.store.seal_turn(self.sandbox.id, record);
        let commit = Commit {
            sandbox: self.sandbox.id,
            epoch: state.epoch,
            turn: record.turn,
            key,
            record: sealed,
            manifest: None,
            session: None,
            round: GcRound::NONE,
            base: Some(record.checkpoint),
        };
        self.host.store.client.commit(commit).await?;
        state.turn = record.turn;
        Ok(())
    }
}

/// Commits a turn whose chunks `round` protects, as a fork does. Without a session the store walks
/// none of them, so the time does not depend on their number. Returns false if there is no such
/// round, or if a collection has begun since.
async fn commit_in_round(
    host: &HostContext,
    commit: &Commit,
    round: Option<GcRound>,
) -> Result<bool> {
    let Some(round) = round else {
        return Ok(false);
    };
    let unchecked = Commit {
        session: None,
        round: commit.round.lower(round),
        ..commit.clone()
    };
    match host.store.client.commit(unchecked).await {
        Err(e) if e.upload_again() => return Ok(false),
        committed => committed?,
    }
    host.store.end_session(commit.session);
    Ok(true)
}

/// Commits a turn that rests on the chunks in `names`. If a collection refuses the commit, the
/// chunks are pinned again.
pub async fn commit_turn(
    host: &HostContext,
    record: &SandboxRecord,
    mut commit: Commit,
    names: &HashSet<ChunkName>,
) -> Result<()> {
    let client = &host.store.client;
    let is_first = commit.base.is_none();
    for _ in 0..PIN_AGAIN {
        let mut attempt = commit.clone();
        // A first checkpoint rests on its image, which must still be there; a later one on its
        // parent.
        if is_first {
            for (name, image) in record.list_images() {
                let image_round = host.images.load_image_round(name, image).await?;
                attempt.round = attempt.round.lower(image_round);
            }
        }
        match client.commit(attempt).await {
            Ok(()) => {
                host.store.end_session(commit.session);
                return Ok(());
            }
            Err(e) if !e.upload_again() => return Err(e.into()),
            Err(e) => tracing::info!(error = %e, "a commit was refused, pinning chunks again"),
        }
        host.store.end_session(commit.session);
        let (session, round) = host.store.pin_again(names).await?;
        (commit.session, commit.round) = (Some(session), round);
    }
    Err(HostError::new(
        ErrorKind::Unavailable,
        format!("the store refused this commit {PIN_AGAIN} times for collected chunks; try again"),
    )
    .hindered_by(Obstacle::Collected))
}
