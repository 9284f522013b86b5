//! The effect of a retention rule, before it is set.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

use tidepool_proto::api::overview::{ExpiryPreview, RulePreview, SandboxPreview};
use tidepool_proto::api::retention::{Decision, SandboxPlan, SetRule};
use tidepool_proto::api::space::UsageKind;
use tidepool_proto::api::unqualify_image_name;
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::teams::BUILD_CACHE_PREFIX;
use tidepool_store_state_machine::retention::RetentionRules;

use super::Result;
use super::histories::fetch_history;
use super::plan::plan_with_rules;
use super::retention::change_rules;
use crate::client::Client;

const MAX_SANDBOXES: usize = 20;
/// The most groups in which a preview shows the checkpoints of a sandbox.
const MAX_GROUPS: usize = 64;

/// Sums up the plan that the rules would give after a request. Changes nothing.
pub async fn preview_rule(store: &Client, request: &SetRule) -> Result<RulePreview> {
    let rules = change_rules(store, request).await?;
    let plan = plan_with_rules(store, &rules).await?;
    let expiring = preview_expiry(store, &rules, plan.made_ms).await?;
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

/// Sums up the sandboxes and the images that the rules let expire.
async fn preview_expiry(
    store: &Client,
    rules: &RetentionRules,
    now_ms: u64,
) -> Result<Vec<ExpiryPreview>> {
    let mut expiries = rules.rules.iter().map(|rule| rule.expire);
    if !expiries.any(|expire| expire.removes_sandboxes() || expire.images_ms > 0) {
        return Ok(Vec::new());
    }
    // By kind: each name, and whether it is due.
    let mut found: BTreeMap<UsageKind, Vec<(bool, String)>> = BTreeMap::new();
    let mut used_images = HashSet::new();
    for record in store.sandboxes().await? {
        let fetched = fetch_history(store, &record, 1).await?;
        used_images.extend(fetched.image);
        let expire = rules.find_rule(&fetched.history).map(|rule| rule.expire);
        if let Some(expire) = expire.filter(|expire| expire.removes_sandboxes())
            && let Some(rest) = store.read_rest(record.id).await?
            && rest.find_lifetime_ms(&expire) > 0
            && store.kept(record.id).await?.is_empty()
        {
            let entry = (rest.is_due(&expire, now_ms), record.name);
            found.entry(rest.kind).or_default().push(entry);
        }
    }
    for (key, record) in store.images().await? {
        let name = unqualify_image_name(&key);
        let kind = match name {
            _ if key.starts_with(BUILD_CACHE_PREFIX) => UsageKind::BuildCache,
            _ if key.starts_with('.') => continue,
            _ => UsageKind::Images,
        };
        let domain = SealedRecord::decode(&record).map(|sealed| sealed.domain);
        if rules.find_image_expiry(&domain.unwrap_or_default()) > 0 && !used_images.contains(name) {
            found
                .entry(kind)
                .or_default()
                .push((false, name.to_owned()));
        }
    }
    Ok(found.into_iter().map(summarize_expiring).collect())
}

fn summarize_expiring((kind, mut all): (UsageKind, Vec<(bool, String)>)) -> ExpiryPreview {
    all.sort_by(|(is_due, a), (is_other_due, b)| (is_other_due, a).cmp(&(is_due, b)));
    let due = all.iter().filter(|(is_due, _)| *is_due).count() as u64;
    ExpiryPreview {
        kind,
        count: all.len() as u64,
        due: (!matches!(kind, UsageKind::Images | UsageKind::BuildCache)).then_some(due),
        names: (all.into_iter().take(MAX_SANDBOXES))
            .map(|(_, name)| name)
            .collect(),
    }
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
