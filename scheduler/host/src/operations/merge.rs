//! Merges: a sandbox takes over the file changes of one related by forks. The API calls this.
//!
//! `scheduler/core` compares the files of both with those that they had in common, and
//! the back end writes the difference into the running instance. The sandbox is frozen from the
//! final comparison to the last write, so nothing is overwritten that was not compared. An earlier
//! comparison of checkpoints fetches the chunks while the sandbox still runs.
//!
//! The reasons are in `docs/design/61-merging-files.md`.

use std::sync::Arc;

use tidepool_basics::tasks;
use tidepool_fs::restore::{RestoreError, fetch_contents};
use tidepool_fs::{ChunkSpool, IndexNodes, SourceError, load_node, load_root};
use tidepool_proto::api::*;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::tree::TreeNode;
use tidepool_proto::{CheckpointId, ErrorKind, TreeId};
use tidepool_scheduler_core::merge::{Merge, Roots, Versions, merge};

use crate::backend::abilities::Ability;
use crate::clock::now_ms;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::key::checked_key;
use crate::operations::checkpoint::{
    find_newest_checkpoint, take_checkpoint_of_files, take_newest_checkpoint,
};
use crate::operations::deaths::handle_death;
use crate::operations::lineage::find_common_checkpoint;
use crate::operations::present::{Access, save_present};
use crate::operations::replays::{judge_replay, log_replay};
use crate::operations::uses::note_use;
use crate::progress::Reporter;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};
use crate::store::history::restore_error;
use crate::store::records::StoredTurn;
use crate::store::transfer::{Fetcher, source_error};
use crate::turn::command::FinishedCommand;

/// The most paths and the most conflicts in an answer.
const MAX_LISTED: usize = 10_000;

/// A merge into one sandbox.
struct SandboxMerge {
    host: Arc<Host>,
    sandbox: Arc<Sandbox>,
    /// The name of the sandbox that made the changes, for messages.
    from: String,
    /// The state that both sandboxes have in common.
    base: (CheckpointId, Manifest),
    theirs: (CheckpointId, Manifest),
    prefer: Option<MergeSide>,
    /// A sandbox may have changes that the compared checkpoints lack.
    has_newer_changes: bool,
}

/// Merges the file changes of another sandbox, or tells what that would change.
pub(crate) async fn merge_sandbox(
    host: Arc<Host>,
    (which, source): (&SandboxRef, &SandboxRef),
    request: MergeRequest,
    report: Reporter,
) -> Result<MergeInfo> {
    let key = checked_key(request.key, "merge")?;
    let sandbox = host.sandboxes.find(which)?;
    let other = host.sandboxes.resolve(source).await?;
    if other.id == sandbox.id {
        return Err(HostError::invalid("a sandbox cannot be merged into itself"));
    }
    Ability::Merge.require(&sandbox.record.name, &sandbox.record.spec)?;
    for side in [&other, &sandbox] {
        note_use(&host, side.id).await?;
    }
    sandbox.wait_for_deferred_checkpoint().await;
    other.wait_for_deferred_checkpoint().await;
    let base = find_common_checkpoint(&host.store, &other, &sandbox).await?;
    // A merge that is applied takes its own checkpoints of the sandboxes that run here.
    let mut has_newer_changes = false;
    for side in [&other, &sandbox] {
        if !request.apply || side.instance().is_none() {
            has_newer_changes |= save_present(&host, side, Access::Write).await;
        }
    }
    let merge = SandboxMerge {
        base,
        has_newer_changes,
        theirs: if request.apply {
            save_source(&host, &other, &report).await?
        } else {
            find_newest_checkpoint(&host, &other).await?
        },
        from: other.record.name.clone(),
        prefer: request.prefer,
        host,
        sandbox,
    };
    if request.apply {
        merge.apply(key, &report).await
    } else {
        merge.preview(&report).await
    }
}

/// Returns the newest checkpoint of the sandbox whose changes are merged, after taking one if that
/// sandbox runs here.
async fn save_source(
    host: &Host,
    source: &Sandbox,
    report: &Reporter,
) -> Result<(CheckpointId, Manifest)> {
    if !matches!(source.state(), SandboxState::Running | SandboxState::Paused) {
        return take_newest_checkpoint(host, source, report).await;
    }
    report.progress("taking a checkpoint", 0, None);
    let mut state = source.begin_turn().await;
    source.running_here(&mut state)?;
    let saved = take_checkpoint_of_files(host, source, &mut state).await;
    saved.map_err(|e| e.context(format!("saving {}", source.record.name)))?;
    find_newest_checkpoint(host, source).await
}

/// Gives a sandbox the changes from its checkpoint `base` to the tree `upper`, as one turn. They
/// replace its own changes of the same paths. The caller has begun the turn.
pub(super) async fn apply_upper(
    (host, sandbox): (&Arc<Host>, &Arc<Sandbox>),
    state: &mut TurnState,
    base: (CheckpointId, Manifest),
    upper: TreeId,
    turn: FinishedCommand,
) -> Result<()> {
    let mut theirs = base.clone();
    theirs.1.upper = upper;
    let merge = SandboxMerge {
        host: host.clone(),
        sandbox: sandbox.clone(),
        from: String::new(),
        base,
        theirs,
        prefer: Some(MergeSide::Theirs),
        has_newer_changes: false,
    };
    let silent = Reporter::silent();
    let (found, trees) = merge.compare(merge.base.1.upper, &silent).await?;
    let running = sandbox.active_here(state)?;
    let room = running.instance.read_free_bytes().await?;
    let trees = merge.fetch(found, trees, room).await?;
    merge.merge_frozen(running, trees).await?;
    sandbox
        .turns(host)
        .end_turn(state, turn, None)
        .await
        .map(drop)
}

impl SandboxMerge {
    /// Tells what the merge would change, going by the newest checkpoints.
    async fn preview(&self, report: &Reporter) -> Result<MergeInfo> {
        let (_, ours) = find_newest_checkpoint(&self.host, &self.sandbox).await?;
        let (found, _) = self.compare(ours.upper, report).await?;
        if let Some(instance) = self.sandbox.instance().filter(|_| self.is_ready(&found)) {
            instance.check_merge(&found)?;
        }
        Ok(self.describe(found, None))
    }

    /// Merges as one turn of the sandbox.
    async fn apply(&self, key: String, report: &Reporter) -> Result<MergeInfo> {
        let (host, sandbox) = (&self.host, &self.sandbox);
        let mut state = sandbox.begin_turn().await;
        if let Some(turn) = host.store.find_turn(sandbox.id, &key).await? {
            return self.replay(turn).await;
        }
        handle_death(host, sandbox, &mut state).await;
        sandbox.active_here(&mut state)?;
        let started_ms = now_ms();
        // A rollback to this checkpoint undoes the merge and nothing else.
        let before = take_checkpoint_of_files(host, sandbox, &mut state)
            .await?
            .turn;
        let ours = find_newest_checkpoint(host, sandbox).await?.1.upper;
        let (found, mut trees) = self.compare(ours, report).await?;
        if !self.is_ready(&found) {
            return Ok(self.describe(found, None));
        }
        report.progress("fetching files", 0, None);
        let instance = &sandbox.active_here(&mut state)?.instance;
        instance.check_merge(&found)?;
        let room = instance.read_free_bytes().await?;
        trees = self.fetch(found, trees, room).await?;
        report.progress("writing files", 0, None);
        let merged = self.merge_frozen(sandbox.active_here(&mut state)?, trees);
        let merged = merged.await.map_err(|e| {
            e.context(format!(
                "merging {} (`tidepool rollback {} --to @{before}` undoes what was written)",
                self.from, sandbox.record.name
            ))
        })?;
        if !self.is_ready(&merged) {
            return Ok(self.describe(merged, None));
        }
        let theirs = host.store.open_notes(&self.theirs.1)?.mask;
        sandbox.merge_mask(host, &mut state, &theirs);
        let turn = self.commit(&mut state, key, started_ms).await?;
        Ok(self.describe(merged, Some(turn)))
    }

    /// Answers a repeated request with the turn of the first one.
    async fn replay(&self, first: StoredTurn) -> Result<MergeInfo> {
        let mut turn = first.info();
        if turn.status.is_some() {
            return Err(HostError::conflict(format!(
                "key {} is that of turn {}, which ran a command; choose another key",
                turn.key, turn.turn
            )));
        }
        let incident = judge_replay(&self.host, &self.sandbox, &first.record).await?;
        log_replay(&self.host, &self.sandbox, &first.record, &incident).await;
        turn.add_incident(incident);
        Ok(self.describe(Merge::default(), Some(turn)))
    }

    /// Returns whether there is something to write, and no conflict left to decide.
    fn is_ready(&self, found: &Merge) -> bool {
        let is_decided = found.conflicts.is_empty() || self.prefer.is_some();
        is_decided && !found.edits.is_empty()
    }

    /// Compares the trees of the store. Returns also the chunks that were fetched for that.
    async fn compare(&self, ours: TreeId, report: &Reporter) -> Result<(Merge, MergeTrees)> {
        report.progress("comparing files", 0, None);
        let spool = tempfile::tempfile_in(self.host.state.root());
        let spool = spool.context("making a file for fetched chunks")?;
        let mut trees = MergeTrees {
            image: self.base.1.image,
            base: self.base.1.upper,
            theirs: self.theirs.1.upper,
            roots: (self.sandbox.record.spec.group.as_ref())
                .map_or(Roots::One, |_| Roots::ByService),
            prefer: self.prefer,
            chunks: ChunkSpool::new(self.host.store.fetcher(), spool),
        };
        let compare = move || {
            let ours = load_root(&mut trees.chunks, ours)?;
            let found = trees.compare(&ours, &IndexNodes::new([]))?;
            Ok::<_, SourceError>((found, trees))
        };
        let compared = tasks::spawn_blocking(compare).await?;
        compared.map_err(|e| source_error(&e))
    }

    /// Fetches the file contents that the edits need. Fails if they exceed the sandbox's room.
    async fn fetch(&self, found: Merge, mut trees: MergeTrees, room: u64) -> Result<MergeTrees> {
        let listed: u64 = found.edits.iter().map(|e| e.change.bytes_after).sum();
        let _space = self
            .host
            .disks
            .space
            .promise(listed.min(room), "the merge")?;
        let fetch = move || {
            let needed = fetch_contents(&found.edits, &mut trees.chunks)?;
            Ok::<_, RestoreError>((needed, trees))
        };
        let fetched = tasks::spawn_blocking(fetch).await?;
        let (needed, trees) = fetched.map_err(|e| restore_error(&e))?;
        if needed > room {
            return Err(HostError::new(
                ErrorKind::Unavailable,
                format!(
                    "the changes need {} MiB, and the disk of {} has {} MiB left",
                    needed >> 20,
                    self.sandbox.record.name,
                    room >> 20
                ),
            ));
        }
        Ok(trees)
    }

    /// Freezes the sandbox, compares its files as they are now, writes the difference and lets the
    /// sandbox go on.
    async fn merge_frozen(&self, running: &mut RunningSandbox, trees: MergeTrees) -> Result<Merge> {
        let _freezer = self.host.lock_freezer(&self.sandbox.dir.0).await?;
        running.instance.pause().await?;
        let merged = self.write_difference(running, trees).await;
        let resumed = running.instance.resume().await;
        resumed.context("resuming the sandbox")?;
        merged
    }

    async fn write_difference(
        &self,
        running: &mut RunningSandbox,
        mut trees: MergeTrees,
    ) -> Result<Merge> {
        let index = running.capturer.read_files().await?;
        let compare = move || {
            let found = trees.compare(&index.root_node(), &IndexNodes::new([&index]));
            Ok::<_, HostError>((found.map_err(|e| source_error(&e))?, trees))
        };
        let (found, trees) = tasks::spawn_blocking(compare).await??;
        if !self.is_ready(&found) {
            return Ok(found);
        }
        let chunks = Box::new(trees.chunks);
        running.instance.apply_merge(found, chunks).await
    }

    async fn commit(
        &self,
        state: &mut TurnState,
        key: String,
        started_ms: u64,
    ) -> Result<TurnInfo> {
        let theirs = self.theirs.0.short();
        let mut turn =
            FinishedCommand::of_work(key, format!("(merge of {} at {theirs})", self.from));
        turn.started_ms = started_ms;
        self.sandbox
            .turns(&self.host)
            .end_turn(state, turn, None)
            .await
    }

    fn describe(&self, found: Merge, turn: Option<TurnInfo>) -> MergeInfo {
        let mut paths: Vec<PathChange> = found.edits.into_iter().map(|e| e.change).collect();
        let mut conflicts = found.conflicts;
        let truncated = paths.len().max(conflicts.len()) > MAX_LISTED;
        paths.truncate(MAX_LISTED);
        conflicts.truncate(MAX_LISTED);
        MergeInfo {
            base: self.base.0,
            theirs: self.theirs.0,
            paths,
            conflicts,
            truncated,
            turn,
            has_newer_changes: self.has_newer_changes,
        }
    }
}

/// The trees to compare with `ours`, and the chunks fetched so far.
struct MergeTrees {
    image: TreeId,
    base: TreeId,
    theirs: TreeId,
    roots: Roots,
    prefer: Option<MergeSide>,
    chunks: ChunkSpool<Fetcher>,
}

impl MergeTrees {
    /// Compares the trees with the upper whose root is `ours`. Nodes in `known` are not fetched.
    fn compare(&mut self, ours: &TreeNode, known: &IndexNodes<'_>) -> Result<Merge, SourceError> {
        let chunks = &mut self.chunks;
        let image = load_root(chunks, self.image)?;
        let (base, theirs) = (
            load_root(chunks, self.base)?,
            load_root(chunks, self.theirs)?,
        );
        let uppers = Versions {
            base: &base,
            ours,
            theirs: &theirs,
        };
        merge(
            &image,
            uppers,
            self.roots,
            self.prefer,
            |blob| match known.find(blob) {
                Some(node) => Ok(node),
                None => load_node(chunks, blob),
            },
        )
    }
}
