//! `tidepool retention plan` and `apply`: lists the checkpoints that the rules remove, writes that
//! plan to a file, and later removes exactly those.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::{CheckpointId, ErrorKind, SandboxId};
use tidepool_store_client::Client;
use tidepool_store_state_machine::retention::{
    Checkpoint, Reason, SandboxHistory, SandboxPlan, plan_retention,
};

use super::{fetch_rules, format_scope, read_labels};
use crate::commands::gc::measure_garbage;
use crate::failure::Failure;
use crate::human;
use crate::store::StoreArgs;
use crate::ui::{Ui, left, table};

/// The maximum number of checkpoints that one request removes.
const BATCH: usize = 4096;

/// A plan: the output of `retention plan` and the content of its file.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Plan {
    cluster: String,
    made_ms: u64,
    /// The version of the rules that the plan is based on.
    #[serde(rename = "policies")]
    rules_version: u64,
    removes: u64,
    keeps: u64,
    /// The approximate space that a collection frees after the plan is applied.
    bytes_back: u64,
    sandboxes: Vec<SandboxPlan>,
}

async fn fetch_histories(client: &Client) -> Result<Vec<SandboxHistory>, Failure> {
    let mut out = Vec::new();
    for record in client.sandboxes().await? {
        let kept = client.kept(record.id).await?;
        let mut domain = None;
        let mut checkpoints = Vec::new();
        for (turn, id, bytes) in client.manifests(record.id).await? {
            let manifest = Manifest::decode(&bytes).map_err(|e| {
                Failure::new(ErrorKind::Corruption, format!("checkpoint {id}: {e}"))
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

pub(super) async fn make_plan(client: &Client) -> Result<Plan, Failure> {
    let rules = fetch_rules(client).await?;
    let histories = fetch_histories(client).await?;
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
        let now = measure_garbage(client, &[]).await?;
        measure_garbage(client, &removed).await?.saturating_sub(now)
    };
    let all: usize = sandboxes.iter().map(|s| s.decisions.len()).sum();
    Ok(Plan {
        cluster: client.status().await?.cluster,
        made_ms,
        rules_version: rules.version,
        removes: removed.len() as u64,
        keeps: (all - removed.len()) as u64,
        bytes_back,
        sandboxes,
    })
}

pub(super) fn write_plan(path: &Path, plan: &Plan) -> Result<(), Failure> {
    let json = serde_json::to_vec_pretty(plan)
        .map_err(|e| Failure::failed(format!("cannot write the plan as JSON: {e}")))?;
    std::fs::write(path, json)
        .map_err(|e| Failure::failed(format!("cannot write {}: {e}", path.display())))
}

pub(super) fn describe_plan(plan: &Plan) -> String {
    let columns = [
        left("SANDBOX"),
        left("TURN"),
        left("CHECKPOINT"),
        left("CREATED"),
        left("FATE"),
        left("WHY"),
    ];
    let rows = plan.sandboxes.iter().flat_map(|s| {
        s.decisions.iter().map(|d| {
            vec![
                human::escape(&s.name),
                d.turn.to_string(),
                d.checkpoint.short(),
                human::time(d.created_ms),
                if d.remove { "goes" } else { "stays" }.to_owned(),
                format_reason(&d.reason),
            ]
        })
    });
    format!(
        "{}\n{} of {} go; about {} come back with the next collection",
        table(&columns, rows.collect()),
        plan.removes,
        human::count(plan.removes + plan.keeps, "checkpoint", "checkpoints"),
        human::size(plan.bytes_back),
    )
}

fn format_reason(reason: &Reason) -> String {
    match reason {
        Reason::Head => "the sandbox stands on it".to_owned(),
        Reason::KeptOnRequest => "kept on request".to_owned(),
        Reason::ForkOrigin(fork) => format!("sandbox {} was forked from it", fork.short()),
        Reason::NoRule => "no rule fits the sandbox".to_owned(),
        Reason::Last => "among the newest".to_owned(),
        Reason::Within => "young enough".to_owned(),
        Reason::Hourly => "the newest of its hour".to_owned(),
        Reason::Daily => "the newest of its day".to_owned(),
        Reason::Weekly => "the newest of its week".to_owned(),
        Reason::NotKeptByRule(by) => format!("not kept by the rule for {}", format_scope(by)),
    }
}

#[derive(Debug, Default, Serialize)]
struct AppliedPlan {
    removed: u64,
    sandboxes: u64,
    /// Sandboxes that changed meanwhile, so that (further) removals were refused.
    changed: Vec<String>,
}

pub(super) async fn apply_plan(store: &StoreArgs, path: &Path, ui: Ui) -> Result<(), Failure> {
    let bytes = std::fs::read(path)
        .map_err(|e| Failure::usage(format!("cannot read the plan {}: {e}", path.display())))?;
    let plan: Plan = serde_json::from_slice(&bytes)
        .map_err(|e| Failure::usage(format!("{} is not a retention plan: {e}", path.display())))?;
    let client = store.connect().await?;
    let conflict = |why: &str| {
        Failure::new(ErrorKind::Conflict, why)
            .hint("make a new plan: tidepool retention plan --out FILE")
    };
    if client.status().await?.cluster != plan.cluster {
        return Err(conflict("the plan was made for another cluster"));
    }
    if fetch_rules(&client).await?.version != plan.rules_version {
        return Err(conflict("the rules have changed since the plan was made"));
    }
    // A new fork may depend on a checkpoint in the plan, so any change of a sandbox makes it stale.
    let now: BTreeMap<SandboxId, u64> = client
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
    let mut done = AppliedPlan::default();
    for sandbox in &plan.sandboxes {
        let to_remove: Vec<CheckpointId> = sandbox.checkpoints_to_remove().collect();
        let removed_before = done.removed;
        // The store refuses a request unless `changes` equals the sandbox's change counter.
        // Each request raises that counter by one.
        for (at, part) in to_remove.chunks(BATCH).enumerate() {
            let changes = sandbox.changes + at as u64;
            match client
                .remove_checkpoints(sandbox.sandbox, changes, part)
                .await
            {
                Ok(()) => done.removed += part.len() as u64,
                Err(e) if e.kind() == ErrorKind::Conflict => {
                    done.changed.push(sandbox.name.clone());
                    break;
                }
                Err(e) => return Err(e.into()),
            }
        }
        done.sandboxes += u64::from(done.removed > removed_before);
    }
    ui.print_result(&done, || {
        format!(
            "removed {} of {}",
            human::count(done.removed, "checkpoint", "checkpoints"),
            human::count(done.sandboxes, "sandbox", "sandboxes"),
        )
    })?;
    match done.changed.is_empty() {
        true => Ok(()),
        false => Err(Failure::partial(format!(
            "some sandboxes changed meanwhile and keep the rest of their checkpoints: {}",
            human::escape(&done.changed.join(", "))
        ))
        .already_reported()),
    }
}
