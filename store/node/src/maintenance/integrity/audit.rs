//! Finds the checkpoints that lack chunks, among the sandboxes with a replica on this node.
//!
//! A scrub audits all of them, and so does [`Auditor::run`] unless the last collection has found
//! every chunk. The findings lie in memory, and the report of `upkeep` passes them on.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::api::store::BrokenSandbox;
use tidepool_proto::manifest::Manifest;
use tidepool_proto::wire::MAX_NAMES;
use tidepool_proto::{CheckpointId, ChunkName, GcRound, SandboxId};
use tidepool_store_state_machine::keys::{self, Table};
use tidepool_store_state_machine::{DomainScope, ManifestRow, SandboxState};

use super::lookup::{ANY_STAMP, find_chunks};
use crate::context::NodeContext;
use crate::maintenance::gc::load_report;
use crate::request_error::RequestError;

const INTERVAL: Duration = Duration::from_secs(1);
/// The pause between two audits of all sandboxes is at least this many times as long as one.
const PAUSE_FACTOR: u32 = 20;
/// An unchanged sandbox is audited again after this time: any upload may bring its chunks back.
const FINDING_LIFETIME: Duration = Duration::from_secs(300);
/// Limit of the names that an audit remembers as whole.
const MAX_WHOLE: usize = 1 << 21;
const MAX_REPORTED_SANDBOXES: usize = 4096;
const MAX_REPORTED_TURNS: usize = 16;

/// The broken checkpoints of one sandbox.
struct Finding {
    summary: BrokenSandbox,
    checkpoints: HashSet<CheckpointId>,
    sandbox: SandboxState,
    made: Instant,
}

pub(crate) struct Auditor {
    context: Arc<NodeContext>,
    findings: Mutex<BTreeMap<SandboxId, Finding>>,
    /// Sandboxes in which another check has met a missing chunk.
    suspects: Mutex<BTreeSet<SandboxId>>,
}

impl Auditor {
    pub(crate) fn new(context: Arc<NodeContext>) -> Self {
        Self {
            context,
            findings: Mutex::default(),
            suspects: Mutex::default(),
        }
    }

    pub(crate) fn list_broken(&self, scope: &DomainScope) -> Vec<BrokenSandbox> {
        let findings = self.findings.lock();
        let shown = findings
            .values()
            .filter(|f| scope.includes(&f.sandbox.domain));
        let mut broken: Vec<_> = shown.map(|f| f.summary.clone()).collect();
        broken.sort_by_key(|sandbox| !sandbox.has_broken_head);
        broken.truncate(MAX_REPORTED_SANDBOXES);
        broken
    }

    pub(super) fn is_broken(&self, checkpoint: &CheckpointId) -> bool {
        let findings = self.findings.lock();
        findings
            .values()
            .any(|f| f.checkpoints.contains(checkpoint))
    }

    /// Returns whether a checkpoint is broken, or may have been built on a broken head.
    pub(super) fn distrusts(&self, id: SandboxId, checkpoint: &CheckpointId) -> bool {
        let findings = self.findings.lock();
        let finding = findings.get(&id);
        finding.is_some_and(|f| f.summary.has_broken_head || f.checkpoints.contains(checkpoint))
    }

    pub(super) fn suspect(&self, id: SandboxId) {
        self.suspects.lock().insert(id);
    }

    /// Keeps the findings up to date until the task is aborted.
    pub(crate) async fn run(self: Arc<Self>) {
        let (mut audited, mut next_full_audit) = (GcRound::NONE, Instant::now());
        loop {
            let began = Instant::now();
            // The reports of failed collections and of older releases have no count.
            let last = self.context.run_blocking(load_report).await.ok();
            let doubtful = last.filter(|last| last.round != audited && last.missing != Some(0));
            let result = match doubtful.filter(|_| began >= next_full_audit) {
                Some(last) => self.audit_all().await.map(|_| {
                    (audited, next_full_audit) =
                        (last.round, began + began.elapsed() * PAUSE_FACTOR);
                }),
                None => self.audit_outdated().await,
            };
            if let Err(e) = result {
                tracing::debug!(error = %e, "cannot audit checkpoints");
            }
            tokio::time::sleep(INTERVAL.max(began.elapsed())).await;
        }
    }

    /// Audits all sandboxes, and returns the number of broken checkpoints.
    pub(crate) async fn audit_all(&self) -> Result<u64, RequestError> {
        let (mut whole, mut broken) = (HashSet::new(), 0);
        for id in self.context.run_blocking(list_sandboxes).await? {
            broken += self.audit_sandbox(id, &mut whole).await?;
        }
        Ok(broken)
    }

    async fn audit_outdated(&self) -> Result<(), RequestError> {
        let mut due = self.suspects.lock().clone();
        let describe = |f: &Finding| (f.summary.id, f.sandbox.changes, f.made);
        let known: Vec<_> = self.findings.lock().values().map(describe).collect();
        let add_outdated = move |context: &NodeContext| {
            for (id, changes, made) in known {
                let has_changed = load_sandbox(context, id)?.is_none_or(|s| s.changes != changes);
                due.extend((has_changed || made.elapsed() > FINDING_LIFETIME).then_some(id));
            }
            Ok(due)
        };
        let mut whole = HashSet::new();
        for id in self.context.run_blocking(add_outdated).await? {
            self.audit_sandbox(id, &mut whole).await?;
            self.suspects.lock().remove(&id);
        }
        Ok(())
    }

    /// Replaces the finding of a sandbox, and returns the number of its broken checkpoints.
    async fn audit_sandbox(
        &self,
        id: SandboxId,
        whole: &mut HashSet<ChunkName>,
    ) -> Result<u64, RequestError> {
        let context = &self.context;
        let load = move |context: &NodeContext| {
            Ok((load_sandbox(context, id)?, load_checkpoints(context, id)?))
        };
        let (sandbox, mut checkpoints) = context.run_blocking(load).await?;
        let roots = checkpoints.iter().flat_map(|(_, m)| m.links()).collect();
        let broken = find_broken_chunks(context, roots, whole).await?;
        checkpoints.retain(|(_, manifest)| manifest.links().any(|root| broken.contains(&root)));
        if !checkpoints.is_empty() {
            // A checkpoint that was removed meanwhile has lost its chunks rightly.
            let present = context.client.manifests(id).await?;
            let present: HashSet<_> = present.into_iter().map(|(_, id, _)| id).collect();
            checkpoints.retain(|(id, _)| present.contains(id));
        }
        let Some(finding) = sandbox.and_then(|s| build_finding(id, s, &checkpoints)) else {
            self.findings.lock().remove(&id);
            return Ok(0);
        };
        let (name, count) = (finding.summary.name.clone(), finding.summary.checkpoints);
        if self.findings.lock().insert(id, finding).is_none() {
            tracing::error!(sandbox = name, count, "found checkpoints that lack chunks");
        }
        Ok(count)
    }
}

fn build_finding(
    id: SandboxId,
    sandbox: SandboxState,
    broken: &[(CheckpointId, Manifest)],
) -> Option<Finding> {
    let checkpoints: HashSet<_> = broken.iter().map(|(id, _)| *id).collect();
    let turns = broken.iter().map(|(_, manifest)| manifest.turn);
    Some(Finding {
        summary: BrokenSandbox {
            id,
            name: sandbox.name.clone(),
            domain: broken.first()?.1.domain.clone(),
            has_broken_head: sandbox.head.is_some_and(|head| checkpoints.contains(&head)),
            checkpoints: broken.len() as u64,
            turns: turns.take(MAX_REPORTED_TURNS).collect(),
        },
        checkpoints,
        sandbox,
        made: Instant::now(),
    })
}

/// Returns the missing chunks below `roots`, and all chunks that lead to one. Skips the linked
/// chunks in `whole`, and adds to them.
async fn find_broken_chunks(
    context: &Arc<NodeContext>,
    roots: Vec<ChunkName>,
    whole: &mut HashSet<ChunkName>,
) -> Result<HashSet<ChunkName>, RequestError> {
    // Each chunk comes with the one that links to it.
    let mut pending: Vec<_> = roots.into_iter().map(|root| (root, None)).collect();
    // Has only linked and missing chunks, so the contents of files take no memory.
    let mut parents: HashMap<ChunkName, Vec<ChunkName>> = HashMap::new();
    let mut rising = Vec::new();
    while !pending.is_empty() {
        let batch = pending.split_off(pending.len().saturating_sub(MAX_NAMES));
        let mut names: HashSet<ChunkName> = batch.iter().map(|(name, _)| *name).collect();
        names.retain(|name| !whole.contains(name) && !parents.contains_key(name));
        let found = find_chunks(context, Vec::from_iter(names), ANY_STAMP).await?;
        for (name, links) in found.links.into_iter().filter(|(_, l)| !l.is_empty()) {
            parents.insert(name, Vec::new());
            pending.extend(links.into_iter().map(|link| (link, Some(name))));
        }
        parents.extend(found.missing.iter().map(|name| (*name, Vec::new())));
        rising.extend(found.missing);
        for (name, parent) in batch {
            parents.entry(name).and_modify(|all| all.extend(parent));
        }
    }
    let mut broken = HashSet::new();
    while let Some(name) = rising.pop() {
        broken.insert(name);
        rising.extend(parents.remove(&name).unwrap_or_default());
    }
    if whole.len() > MAX_WHOLE {
        whole.clear();
    }
    whole.extend(parents.into_keys());
    Ok(broken)
}

/// Reads a sandbox from this node's replica.
pub(super) fn load_sandbox(
    context: &NodeContext,
    id: SandboxId,
) -> Result<Option<SandboxState>, RequestError> {
    let group = context.shard_map.of_sandbox(&id);
    let row = context.db.get_state(group, &keys::sandbox(&id))?;
    Ok(row.map(|row| SandboxState::decode(&row)).transpose()?)
}

/// Leaves damaged rows out, as [`load_checkpoints`] does: the requests that read them tell of that.
fn list_sandboxes(context: &NodeContext) -> Result<Vec<SandboxId>, RequestError> {
    let (prefix, mut ids) = (keys::table(Table::Sandbox), Vec::new());
    for group in context.shard_map.shard_groups() {
        context.db.scan_state(group, &prefix, &prefix, |key, row| {
            if row.is_ok_and(|row| SandboxState::decode(&row).is_ok()) {
                ids.extend(key[prefix.len()..].try_into().ok().map(SandboxId));
            }
            true
        })?;
    }
    Ok(ids)
}

fn load_checkpoints(
    context: &NodeContext,
    id: SandboxId,
) -> Result<Vec<(CheckpointId, Manifest)>, RequestError> {
    let decode = |row: Vec<u8>| {
        let row = ManifestRow::decode(&row).ok()?;
        let manifest = Manifest::decode(row.manifest).ok()?;
        row.removed.is_none().then_some((row.id, manifest))
    };
    let (prefix, mut checkpoints) = (keys::of_sandbox(Table::Manifest, &id), Vec::new());
    let group = context.shard_map.of_sandbox(&id);
    context.db.scan_state(group, &prefix, &prefix, |_, row| {
        checkpoints.extend(row.ok().and_then(decode));
        true
    })?;
    Ok(checkpoints)
}
