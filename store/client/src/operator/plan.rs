//! Retention in two steps: a plan lists the checkpoints that the rules remove, and applying it
//! removes exactly those.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use tidepool_proto::api::retention::{AppliedPlan, RetentionPlan, SandboxPlan};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, ErrorKind, SandboxId};
use tidepool_store_state_machine::retention::{Checkpoint, SandboxHistory, plan_retention};

use super::Result;
use super::gc::measure_garbage;
use super::retention::{fetch_rules, read_labels};
use crate::client::Client;
use crate::error::ClientError;

/// The maximum number of checkpoints that one request removes.
const BATCH: usize = 4096;

async fn fetch_histories(store: &Client) -> Result<Vec<SandboxHistory>> {
    let mut out = Vec::new();
    for record in store.sandboxes().await? {
        let kept = store.kept(record.id).await?;
        let mut domain = None;
        let mut checkpoints = Vec::new();
        for (turn, id, bytes) in store.manifests(record.id).await? {
            let manifest = Manifest::decode(&bytes).map_err(|e| {
                ClientError::new(ErrorKind::Corruption, format!("checkpoint {id}: {e}"))
            })?;
            domain = Some(manifest.domain);
            checkpoints.push(Checkpoint {
                id,
                turn,
                created_ms: manifest.created_ms,
                parent: manifest.parent,
                kept_on_request: kept.contains(&id),
            });
        }
        out.push(SandboxHistory {
            id: record.id,
            labels: read_labels(&record)?,
            name: record.name,
            domain,
            // This counter was read before the checkpoints, so a change in between makes `apply`
            // refuse the plan.
            changes: record.changes,
            head: record.head,
            checkpoints,
        });
    }
    Ok(out)
}

/// Decides about every checkpoint of the store. Removes nothing.
pub async fn make_plan(store: &Client) -> Result<RetentionPlan> {
    let rules = fetch_rules(store).await?;
    let histories = fetch_histories(store).await?;
    let made_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64);
    let sandboxes = plan_retention(&rules, &histories, made_ms);
    let removed: Vec<CheckpointId> = sandboxes
        .iter()
        .flat_map(SandboxPlan::checkpoints_to_remove)
        .collect();
    let bytes_back = if removed.is_empty() {
        0
    } else {
        let now = measure_garbage(store, &[]).await?;
        measure_garbage(store, &removed).await?.saturating_sub(now)
    };
    let all: usize = sandboxes.iter().map(|s| s.decisions.len()).sum();
    Ok(RetentionPlan {
        cluster: store.status().await?.cluster,
        made_ms,
        rules_version: rules.version,
        removes: removed.len() as u64,
        keeps: (all - removed.len()) as u64,
        bytes_back,
        sandboxes,
    })
}

/// Removes the checkpoints of a plan. It is a conflict if a rule or a sandbox has changed since.
pub async fn apply_plan(store: &Client, plan: &RetentionPlan) -> Result<AppliedPlan> {
    check_plan(store, plan).await?;
    let mut done = AppliedPlan::default();
    for sandbox in &plan.sandboxes {
        let to_remove: Vec<CheckpointId> = sandbox.checkpoints_to_remove().collect();
        let removed_before = done.removed;
        // The store refuses a request unless `changes` equals the sandbox's change counter.
        // Each request raises that counter by one.
        for (at, part) in to_remove.chunks(BATCH).enumerate() {
            let changes = sandbox.changes + at as u64;
            match store
                .remove_checkpoints(sandbox.sandbox, changes, part)
                .await
            {
                Ok(()) => done.removed += part.len() as u64,
                Err(e) if e.kind() == ErrorKind::Conflict => {
                    done.changed.push(sandbox.name.clone());
                    break;
                }
                Err(e) => return Err(e),
            }
        }
        done.sandboxes += u64::from(done.removed > removed_before);
    }
    Ok(done)
}

async fn check_plan(store: &Client, plan: &RetentionPlan) -> Result<()> {
    let conflict = |why: &str| ClientError::new(ErrorKind::Conflict, why);
    if store.status().await?.cluster != plan.cluster {
        return Err(conflict("the plan was made for another cluster"));
    }
    if fetch_rules(store).await?.version != plan.rules_version {
        return Err(conflict("the rules have changed since the plan was made"));
    }
    // A new fork may depend on a checkpoint in the plan, so any change of a sandbox makes it stale.
    let now: BTreeMap<SandboxId, u64> = store
        .sandboxes()
        .await?
        .into_iter()
        .map(|s| (s.id, s.changes))
        .collect();
    let then: BTreeMap<SandboxId, u64> = plan
        .sandboxes
        .iter()
        .map(|s| (s.sandbox, s.changes))
        .collect();
    if now != then {
        return Err(conflict("sandboxes have changed since the plan was made"));
    }
    Ok(())
}
