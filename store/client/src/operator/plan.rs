//! Retention in two steps: a plan lists the checkpoints that the rules remove, and applying it
//! removes those of them that the rules still remove.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use tidepool_proto::api::retention::{
    AppliedPlan, Decision, Reason, RetentionPlan, SandboxPlan, SparedCheckpoint,
};
use tidepool_proto::{CheckpointId, ErrorKind, SandboxId};
use tidepool_store_state_machine::retention::{RetentionRules, SandboxHistory, plan_retention};

use super::Result;
use super::gc::measure_garbage;
use super::histories::{fetch_history, remove_while_unedited};
use super::retention::fetch_rules;
use crate::client::Client;
use crate::error::ClientError;

/// An automatic rule or another operator may edit a history between its reading and the removal.
/// The store then refuses the removal, and the history is read again.
const MAX_ATTEMPTS: usize = 4;

/// Reads the histories of all sandboxes, and the number of turns of each.
async fn fetch_histories(store: &Client) -> Result<(Vec<SandboxHistory>, Vec<u64>)> {
    let (mut histories, mut turns) = (Vec::new(), Vec::new());
    for record in store.sandboxes().await? {
        let fetched = fetch_history(store, &record, u32::MAX).await?;
        histories.push(fetched.history);
        turns.push(fetched.turns);
    }
    Ok((histories, turns))
}

/// Applies the rules. A sandbox whose head lacks chunks keeps all, as the store demands.
async fn decide_all(
    store: &Client,
    rules: &RetentionRules,
    histories: &[SandboxHistory],
    now_ms: u64,
) -> Result<Vec<SandboxPlan>> {
    let mut plans = plan_retention(rules, histories, now_ms);
    for (plan, history) in plans.iter_mut().zip(histories) {
        let removes = plan.decisions.iter().any(|d| d.remove);
        let Some(head) = history.head.filter(|_| removes) else {
            continue;
        };
        let is_broken = match store.is_broken(history.id, head).await {
            Err(e) if e.kind() == ErrorKind::NotFound => false,
            checked => checked?,
        };
        for decision in plan.decisions.iter_mut().filter(|d| is_broken && d.remove) {
            (decision.remove, decision.reason) = (false, Reason::Head);
        }
    }
    Ok(plans)
}

/// Decides about every checkpoint of the store. Removes nothing.
pub async fn make_plan(store: &Client) -> Result<RetentionPlan> {
    plan_with_rules(store, &fetch_rules(store).await?).await
}

/// As [`make_plan`], with rules that need not be those of the store.
pub(super) async fn plan_with_rules(
    store: &Client,
    rules: &RetentionRules,
) -> Result<RetentionPlan> {
    let (histories, _) = fetch_histories(store).await?;
    let made_ms = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_millis() as u64);
    let sandboxes = decide_all(store, rules, &histories, made_ms).await?;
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

/// Removes the checkpoints of a plan, except those that the rules keep by now. It is a conflict if
/// a rule has changed since, or if none of them can be removed.
pub async fn apply_plan(store: &Client, plan: &RetentionPlan) -> Result<AppliedPlan> {
    let conflict = |why: &str| ClientError::new(ErrorKind::Conflict, why);
    if store.status().await?.cluster != plan.cluster {
        return Err(conflict("the plan was made for another cluster"));
    }
    let rules = fetch_rules(store).await?;
    if rules.version != plan.rules_version {
        return Err(conflict("the rules have changed since the plan was made"));
    }
    let mut planned: BTreeMap<SandboxId, BTreeSet<CheckpointId>> = BTreeMap::new();
    for sandbox in &plan.sandboxes {
        let removals = planned.entry(sandbox.sandbox).or_default();
        removals.extend(sandbox.checkpoints_to_remove());
    }
    planned.retain(|_, removals| !removals.is_empty());
    if planned.is_empty() {
        return Ok(AppliedPlan::default());
    }
    let mut outcomes: BTreeMap<SandboxId, Outcome> = BTreeMap::new();
    for _ in 0..MAX_ATTEMPTS {
        let (histories, turns) = fetch_histories(store).await?;
        let present = decide_all(store, &rules, &histories, plan.made_ms).await?;
        // A sandbox that is gone by now keeps nothing.
        let mut pending = std::mem::take(&mut planned);
        for (_, outcome) in outcomes
            .iter_mut()
            .filter(|(id, _)| pending.contains_key(id))
        {
            outcome.spared.clear();
        }
        for ((history, turns), present) in histories.iter().zip(turns).zip(present) {
            let Some(removals) = pending.remove(&history.id) else {
                continue;
            };
            let mut decisions = present.decisions;
            decisions.retain(|d| removals.contains(&d.checkpoint));
            let outcome = outcomes.entry(history.id).or_default();
            apply_decisions(store, history, turns, decisions, outcome).await?;
            if outcome.was_refused() {
                planned.insert(history.id, removals);
            }
        }
        if planned.is_empty() {
            break;
        }
    }
    let done = sum_outcomes(outcomes.into_values());
    if done.removed == 0 {
        return Err(conflict(
            "sandboxes have changed since the plan was made: its checkpoints are gone, or are kept",
        ));
    }
    Ok(done)
}

/// The effect of a plan on one sandbox so far.
#[derive(Default)]
struct Outcome {
    removed: u64,
    spared: Vec<SparedCheckpoint>,
}

impl Outcome {
    /// Whether the store refused a removal that the rules still ask for.
    fn was_refused(&self) -> bool {
        self.spared.iter().any(|spared| spared.reason.is_none())
    }
}

fn sum_outcomes(outcomes: impl Iterator<Item = Outcome>) -> AppliedPlan {
    let mut done = AppliedPlan::default();
    for outcome in outcomes {
        done.removed += outcome.removed;
        done.sandboxes += u64::from(outcome.removed > 0);
        let first = outcome.spared.first();
        done.changed.extend(first.map(|s| s.sandbox.clone()));
        done.spared.extend(outcome.spared);
    }
    done
}

/// Carries out the present decisions on the checkpoints that a plan removes from one sandbox.
async fn apply_decisions(
    store: &Client,
    history: &SandboxHistory,
    turns: u64,
    decisions: Vec<Decision>,
    outcome: &mut Outcome,
) -> Result<()> {
    let (due, kept): (Vec<_>, Vec<_>) = decisions.into_iter().partition(|d| d.remove);
    let due: Vec<CheckpointId> = due.iter().map(|d| d.checkpoint).collect();
    let removed = remove_while_unedited(store, history, turns, &due).await?;
    outcome.removed += removed as u64;
    let kept = kept.into_iter().map(|d| (d.checkpoint, Some(d.reason)));
    let refused = due[removed..].iter().map(|checkpoint| (*checkpoint, None));
    for (checkpoint, reason) in kept.chain(refused) {
        outcome.spared.push(SparedCheckpoint {
            sandbox: history.name.clone(),
            checkpoint,
            reason,
        });
    }
    Ok(())
}
