//! Builds a node's report of its upkeep, with the conditions that `tidepool status` shows.

use std::time::Duration;

use tidepool_proto::api::health::{Condition, ConditionKind};
use tidepool_proto::api::store::{GcReport, ScrubReport, UpkeepReport, UpkeepStatus};
use tidepool_proto::features::describe_release;

use super::disk::DiskState;
use super::group::load_local_rules;
use super::pauses::{describe_clock, find_pause};
use super::scrubs::ScrubState;
use crate::context::NodeContext;
use crate::maintenance::gc::load_report;
use crate::membership::removal::describe_removal;
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;

/// A disk that is full within this time needs a person.
const WARNING_TIME_S: u64 = 7 * 24 * 3600;
const DAY_MS: u64 = 24 * 3600 * 1000;

/// The state of the tasks.
pub(super) struct Observed {
    pub(super) disk: DiskState,
    pub(super) scrub: ScrubState,
    /// Tasks that keep failing, one sentence each.
    pub(super) failures: Vec<String>,
    /// The reason why the replacement of a dead node waits.
    pub(super) mending: Option<Condition>,
    pub(super) collect_every: Duration,
    /// The start of this node.
    pub(super) started_ms: u64,
}

pub(super) fn build_report(
    context: &NodeContext,
    observed: Observed,
) -> Result<UpkeepReport, RequestError> {
    let (disk, scrub) = (observed.disk, &observed.scrub.last);
    let node = format!("store node {}", context.node_id);
    let rules = load_local_rules(context)?;
    let expiry_pause = find_pause(context, &rules)?;
    let rules = rules.rules;
    let collection = load_report(context)?;
    let automatic_rules = rules.iter().filter(|rule| rule.auto).count() as u64;
    let manual_rules = rules.len() as u64 - automatic_rules;

    let describe_failure = |why: &String| {
        let remedy = "the node's log has more";
        ConditionKind::UpkeepFailing.raise(&node, format!("{node}: {why}"), remedy)
    };
    let mut conditions: Vec<_> = observed.failures.iter().map(describe_failure).collect();
    conditions.extend(describe_disk(&node, disk, automatic_rules));
    if manual_rules > 0 {
        conditions.push(ConditionKind::RetentionManual.raise(
            "",
            format!("retention rules without --auto ({manual_rules}) delete nothing by themselves"),
            "run `tidepool retention plan` and `apply`, or set them again with --auto",
        ));
    }
    let now_ms = context.time.read_stamp_ms().unwrap_or_else(now_ms);
    conditions.extend(describe_collection(&collection, &observed, now_ms));
    conditions.extend(describe_damage(&node, scrub, observed.scrub.damage_ms));
    conditions.extend(context.events.describe_delay(&node));
    conditions.extend(observed.mending.clone());
    conditions.extend(describe_removal(context));
    conditions.extend(describe_clock(context, &node));
    Ok(UpkeepReport {
        status: UpkeepStatus {
            free_bytes: disk.free_bytes,
            full_in_s: disk.full_in_s,
            automatic_rules,
            manual_rules,
            collected_ms: collection.ended_ms,
            scrubbed_ms: scrub.ended_ms,
            expiry_pause,
        },
        expires_sandboxes: rules.iter().any(|rule| rule.expire.removes_sandboxes()),
        images_ms: (rules.iter().map(|rule| rule.expire.images_ms))
            .filter(|ms| *ms > 0)
            .min(),
        agreed_ms: context.time.read_stamp_ms(),
        warnings: conditions.iter().map(Condition::to_sentence).collect(),
        conditions,
        releases: [(context.node_id.0, describe_release())].into(),
        broken: Vec::new(),
    })
}

fn describe_disk(node: &str, disk: DiskState, automatic_rules: u64) -> Option<Condition> {
    let (kind, trouble) = match disk.full_in_s.filter(|s| (1..WARNING_TIME_S).contains(s)) {
        _ if disk.is_full => (ConditionKind::DiskFull, "is full".to_owned()),
        Some(seconds) => {
            let unit = if seconds < 3600 { 1 } else { 3600 };
            let time = humantime::format_duration(Duration::from_secs(seconds / unit * unit));
            let trouble = format!("will be full in about {time} at the present rate");
            (ConditionKind::DiskFilling, trouble)
        }
        None if disk.is_short => (ConditionKind::DiskFilling, "is nearly full".to_owned()),
        None => return None,
    };
    let remedy = match automatic_rules {
        0 => "set a rule with `tidepool retention set --auto`, or add space",
        _ => "keep fewer checkpoints, or add space",
    };
    let free_mib = disk.free_bytes >> 20;
    let message = format!("the disk of {node} {trouble}: {free_mib} MiB are free");
    Some(kind.raise(node, message, remedy))
}

fn describe_collection(last: &GcReport, observed: &Observed, now_ms: u64) -> Option<Condition> {
    // Twice the longest pause of the schedule, and the time of the collection itself.
    let cost_ms = last.ended_ms.saturating_sub(last.started_ms);
    let every_ms = observed.collect_every.as_millis() as u64;
    let limit_ms = 2 * every_ms.max(DAY_MS).max(cost_ms.saturating_mul(5));
    let since_ms = last.ended_ms.max(last.started_ms).max(observed.started_ms);
    let message = match &last.error {
        Some(why) => format!("the last garbage collection failed: {why}"),
        None if now_ms.saturating_sub(since_ms) > limit_ms => {
            let days = limit_ms / DAY_MS;
            format!("no garbage collection has ended for more than {days} days")
        }
        None => return None,
    };
    let remedy = "`tidepool gc run` tries one now, and tells why it fails";
    Some(ConditionKind::CollectionLate.raise("", message, remedy))
}

/// `damage_ms` is the time at which the node last found damage; 0 if it found none.
fn describe_damage(node: &str, scrub: &ScrubReport, damage_ms: u64) -> Vec<Condition> {
    let mut conditions = Vec::new();
    if let Some(why) = &scrub.error {
        let message = format!("the last scrub of {node} failed: {why}");
        let remedy = "`tidepool scrub start` tries again";
        conditions.push(ConditionKind::UpkeepFailing.raise(node, message, remedy));
    }
    if scrub.quarantined > 0 {
        conditions.push(ConditionKind::DataDamaged.raise(
            node,
            format!(
                "the last scrub of {node} found damaged chunks without a good copy ({})",
                scrub.quarantined
            ),
            "see `tidepool scrub status`; bring silent nodes back, or restore from a backup",
        ));
    } else if damage_ms > scrub.started_ms {
        conditions.push(ConditionKind::DamageFound.raise(
            node,
            format!("{node} has found damaged data on its disk"),
            "run `tidepool scrub start` until a scrub finds none; if it returns, replace the disk",
        ));
    }
    conditions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collection_is_late_after_two_days_without_one_or_after_a_failure() {
        let observed = Observed {
            disk: DiskState {
                free_bytes: 1,
                is_short: false,
                is_full: false,
                full_in_s: None,
            },
            scrub: ScrubState::default(),
            failures: Vec::new(),
            mending: None,
            collect_every: Duration::from_secs(3600),
            started_ms: DAY_MS,
        };
        let is_late = |last: &GcReport, now_ms| {
            let found = describe_collection(last, &observed, now_ms);
            found.is_some_and(|condition| condition.kind == "collection_late")
        };
        // A node that was down could not collect.
        let mut last = GcReport::default();
        assert!(!is_late(&last, 3 * DAY_MS) && is_late(&last, 3 * DAY_MS + 1));
        // A collection that took a day is followed by a longer pause.
        (last.started_ms, last.ended_ms) = (2 * DAY_MS, 3 * DAY_MS);
        assert!(!is_late(&last, 13 * DAY_MS) && is_late(&last, 13 * DAY_MS + 1));
        last.error = Some("no leader".into());
        assert!(is_late(&last, 3 * DAY_MS));
    }

    #[test]
    fn damage_is_listed_until_a_later_scrub_has_repaired_all() {
        let list_kinds = |scrub: &ScrubReport, damage_ms| -> Vec<String> {
            let conditions = describe_damage("node", scrub, damage_ms);
            conditions.into_iter().map(|found| found.kind).collect()
        };
        let mut scrub = ScrubReport {
            started_ms: 10,
            ..ScrubReport::default()
        };
        assert!(list_kinds(&scrub, 9).is_empty());
        assert_eq!(list_kinds(&scrub, 11), ["damage_found"]);
        scrub.quarantined = 1;
        assert_eq!(list_kinds(&scrub, 11), ["data_damaged"]);
        scrub.error = Some("no leader".into());
        assert_eq!(list_kinds(&scrub, 0), ["upkeep_failing", "data_damaged"]);
    }
}
