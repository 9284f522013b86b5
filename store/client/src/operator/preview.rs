//! The effect of a retention rule, before it is set.

use std::cmp::Reverse;

use tidepool_proto::api::overview::{RulePreview, SandboxPreview};
use tidepool_proto::api::retention::{Decision, SandboxPlan, SetRule};

use super::Result;
use super::expiring::list_expiring;
use super::plan::plan_with_rules;
use super::retention::{change_rules, fetch_rules};
use crate::client::Client;

const MAX_SANDBOXES: usize = 20;
/// The most groups in which a preview shows the checkpoints of a sandbox.
const MAX_GROUPS: usize = 64;

/// Sums up the plan that the rules would give after a request. Changes nothing.
pub async fn preview_rule(store: &Client, request: &SetRule) -> Result<RulePreview> {
    let rules = change_rules(store, request).await?;
    let plan = plan_with_rules(store, &rules).await?;
    let expiring = Some(list_expiring(store, &fetch_rules(store).await?, &rules).await?);
    let mut sandboxes: Vec<_> = plan.sandboxes.into_iter().map(summarize_plan).collect();
    sandboxes.retain(|sandbox| sandbox.removes > 0);
    sandboxes.sort_by_key(|sandbox| Reverse(sandbox.removes));
    let affected = sandboxes.len() as u64;
    sandboxes.truncate(MAX_SANDBOXES);
    Ok(RulePreview {
        keeps: plan.keeps,
        removes: plan.removes,
        bytes_back: plan.bytes_back,
        affected,
        sandboxes,
        expiring,
    })
}

fn summarize_plan(mut plan: SandboxPlan) -> SandboxPreview {
    plan.decisions.sort_by_key(|decision| decision.turn);
    let (all, removes) = (plan.decisions.len(), plan.checkpoints_to_remove().count());
    let groups = plan.decisions.chunks(all.div_ceil(MAX_GROUPS).max(1));
    let has_kept = |group: &[Decision]| group.iter().any(|decision| !decision.remove);
    SandboxPreview {
        id: plan.sandbox,
        kept: groups.map(has_kept).collect(),
        name: plan.name,
        keeps: (all - removes) as u64,
        removes: removes as u64,
    }
}
