//! Refuses the commits that would make a broken checkpoint, and the removals that could take a
//! sandbox's last whole one. The API asks before it proposes a command.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message as _;
use tidepool_basics::tasks;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::TurnHeader;
use tidepool_proto::wire::request;
use tidepool_proto::{CheckpointId, ChunkName, ErrorKind, GcRound, SandboxId, SessionId, TurnNo};
use tidepool_store_state_machine::{DomainScope, ManifestRow, SandboxState, decode_number, keys};

use super::audit::{Auditor, load_sandbox};
use super::difference::{Difference, walk_difference};
use super::lookup::LEADERS_ONLY;
use super::recent_links::RecentLinks;
use super::slow_checks::SlowChecks;
use crate::context::NodeContext;
use crate::maintenance::gc::{Phase, load_report};
use crate::request_error::RequestError;

/// Limit of the sandboxes whose last verified checkpoint is remembered.
const MAX_VERIFIED: usize = 1 << 18;

pub(crate) struct CheckpointGuard {
    context: Arc<NodeContext>,
    auditor: Arc<Auditor>,
    /// The last checkpoint of each sandbox that was found whole without trusting a commit.
    verified: Mutex<HashMap<SandboxId, CheckpointId>>,
    recent: Arc<RecentLinks>,
    commits: SlowChecks<GcRound>,
    checkpoints: SlowChecks<Option<ChunkName>>,
}

/// The state on which a commit builds.
struct Basis {
    /// The roots of its base checkpoint, if it has one.
    roots: Vec<ChunkName>,
    round: GcRound,
    /// No sweep of `round` can follow, so a chunk that exists is safe until the next fence.
    is_swept: bool,
}

impl CheckpointGuard {
    pub(crate) fn new(context: Arc<NodeContext>, auditor: Arc<Auditor>) -> Self {
        Self {
            context,
            auditor,
            verified: Mutex::default(),
            recent: Arc::default(),
            commits: SlowChecks::default(),
            checkpoints: SlowChecks::default(),
        }
    }

    /// Checks the chunks that a commit has beyond its base. Returns the round for its command: if
    /// that passes the fence, no collection takes any of them.
    pub(crate) async fn check_commit(
        &self,
        scope: &DomainScope,
        id: SandboxId,
        commit: &request::Commit,
        manifest: Option<&Manifest>,
    ) -> Result<GcRound, RequestError> {
        let unchanged = Ok(GcRound(commit.round));
        if commit.session.is_empty() && commit.base.is_empty() {
            // A fork brings no chunks. Its round protects those of its origin.
            return match manifest
                .and_then(|m| m.parent)
                .filter(|c| self.auditor.is_broken(c))
            {
                Some(origin) => Err(RequestError::new(
                    ErrorKind::Conflict,
                    format!("checkpoint {origin} lacks chunks; `tidepool status` has the remedy"),
                )),
                None => unchanged,
            };
        }
        let header = TurnHeader::decode(&commit.record);
        let mut roots = header
            .map_err(|e| RequestError::invalid(e.to_string()))?
            .links;
        roots.extend(manifest.into_iter().flat_map(Manifest::own_roots));
        if roots.is_empty() {
            return unchanged;
        }
        let (context, own) = (&self.context, (scope.clone(), commit.clone()));
        let load = move |context: &NodeContext| load_basis(context, &own.0, id, &own.1);
        let mut basis = context.run_blocking(load.clone()).await?;
        if basis.is_none() {
            // This replica may be behind.
            basis = context
                .read_group(context.shard_map.of_sandbox(&id), load)
                .await?;
        }
        let Some(mut basis) = basis else {
            return unchanged;
        };
        if parse_base(commit).is_some_and(|base| self.auditor.distrusts(id, &base)) {
            basis.roots.clear();
        }
        let check = secure_chunks(context.clone(), self.recent.clone(), roots, basis);
        self.commits.run(&commit.encode_to_vec(), check).await
    }

    /// Returns a missing chunk of a checkpoint's files or processes, if it has one.
    pub(crate) async fn find_missing_chunk(
        &self,
        scope: DomainScope,
        id: SandboxId,
        checkpoint: CheckpointId,
    ) -> Result<Option<ChunkName>, RequestError> {
        let verified = self.verified.lock().get(&id).copied();
        let verified = verified.filter(|whole| !self.auditor.distrusts(id, whole));
        let load = move |context: &NodeContext| {
            let exists = load_sandbox(context, id)?.is_some_and(|s| scope.includes(&s.domain));
            let Some(roots) = load_roots(context, id, checkpoint)?.filter(|_| exists) else {
                let text = format!("sandbox {id} has no checkpoint {checkpoint}");
                return Err(RequestError::new(ErrorKind::NotFound, text));
            };
            let base = verified.map(|whole| load_roots(context, id, whole));
            Ok((roots, base.transpose()?.flatten().unwrap_or_default()))
        };
        let (context, recent) = (self.context.clone(), self.recent.clone());
        let (roots, base) = context
            .read_group(context.shard_map.of_sandbox(&id), load)
            .await?;
        let check = async move {
            Ok(
                match walk_difference(&context, &recent, roots, base, LEADERS_ONLY).await? {
                    Difference::Lacks(name) => Some(name),
                    Difference::Exists { .. } => None,
                },
            )
        };
        let missing = self.checkpoints.run(&checkpoint.0, check).await?;
        if missing.is_none() {
            let mut verified = self.verified.lock();
            if verified.len() >= MAX_VERIFIED {
                verified.clear();
            }
            verified.insert(id, checkpoint);
        } else {
            self.auditor.suspect(id);
        }
        Ok(missing)
    }

    /// Fails if a sandbox's head lacks chunks: its older checkpoints are the way out then.
    pub(crate) async fn require_whole_head(&self, id: SandboxId) -> Result<(), RequestError> {
        let group = self.context.shard_map.of_sandbox(&id);
        let load = move |context: &NodeContext| load_sandbox(context, id);
        let sandbox = self.context.read_group(group, load).await?;
        let Some(head) = sandbox.and_then(|sandbox| sandbox.head) else {
            return Ok(());
        };
        let check = self.find_missing_chunk(DomainScope::All, id, head);
        if self.auditor.is_broken(&head) || check.await?.is_some() {
            let text = format!("the head of sandbox {id} lacks chunks, so its checkpoints stay");
            return Err(RequestError::new(ErrorKind::Conflict, text));
        }
        Ok(())
    }
}

fn parse_base(commit: &request::Commit) -> Option<CheckpointId> {
    commit.base[..].try_into().ok().map(CheckpointId)
}

/// Returns `None` if the sandbox has no such checkpoint.
fn load_roots(
    context: &NodeContext,
    id: SandboxId,
    checkpoint: CheckpointId,
) -> Result<Option<Vec<ChunkName>>, RequestError> {
    let (db, group) = (&context.db, context.shard_map.of_sandbox(&id));
    let Some(turn) = db.get_state(group, &keys::checkpoint(&id, &checkpoint))? else {
        return Ok(None);
    };
    let key = keys::manifest(&id, TurnNo(decode_number(&turn)?));
    let Some(row) = db.get_state(group, &key)? else {
        return Ok(None);
    };
    let manifest = Manifest::decode(ManifestRow::decode(&row)?.manifest);
    let manifest = manifest.map_err(|e| RequestError::corruption(e.to_string()))?;
    Ok(Some(manifest.own_roots().collect()))
}

/// Returns `None` for a commit that the shard has applied before, or refuses anyway.
fn load_basis(
    context: &NodeContext,
    scope: &DomainScope,
    id: SandboxId,
    commit: &request::Commit,
) -> Result<Option<Basis>, RequestError> {
    let may_apply = |sandbox: SandboxState| {
        let is_new = sandbox.turns == 0 || commit.turn > sandbox.last_turn.0;
        is_new && sandbox.epoch.0 == commit.epoch && scope.includes(&sandbox.domain)
    };
    if !load_sandbox(context, id)?.is_some_and(may_apply) {
        return Ok(None);
    }
    let roots = match parse_base(commit) {
        Some(base) => load_roots(context, id, base)?,
        None => Some(Vec::new()),
    };
    let round = match GcRound(commit.round) {
        GcRound::NONE => context.gc_round(context.shard_map.of_sandbox(&id))?,
        round => round,
    };
    let is_swept = round == GcRound::FIRST
        || load_report(context).is_ok_and(|last| last.round == round && last.phase == Phase::Done);
    Ok(roots.map(|roots| Basis {
        roots,
        round,
        is_swept,
    }))
}

/// Fails if a chunk beyond the basis is missing, and pins those that a running sweep could take.
async fn secure_chunks(
    context: Arc<NodeContext>,
    recent: Arc<RecentLinks>,
    roots: Vec<ChunkName>,
    basis: Basis,
) -> Result<GcRound, RequestError> {
    let refuse = |name: ChunkName| {
        tracing::warn!(chunk = %name, "refused a commit that names a missing chunk");
        Err(RequestError::upload_again(format!(
            "the commit names chunk {name}, which the store lacks; capture and upload again"
        )))
    };
    let unstamped =
        match walk_difference(&context, &recent, roots, basis.roots, basis.round).await? {
            Difference::Lacks(name) => return refuse(name),
            Difference::Exists { unstamped } => unstamped,
        };
    if basis.is_swept || unstamped.is_empty() {
        return Ok(basis.round);
    }
    let session = SessionId(rand::random());
    let pinned = context.client.pin(session, &unstamped).await?;
    tasks::spawn(async move { context.client.end_session(session).await });
    match pinned.missing.first() {
        Some(name) => refuse(*name),
        None => Ok(basis.round.lower(pinned.round)),
    }
}
