//! Tells which sandboxes and images the rules let expire, and when. It repeats the decision of the
//! store's leaders with the same functions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use tidepool_proto::ErrorKind;
use tidepool_proto::api::retention::{ExpiryPreview, RuleList, RuleQuery};
use tidepool_proto::api::space::UsageKind;
use tidepool_proto::api::unqualify_image_name;
use tidepool_proto::sealed::SealedRecord;
use tidepool_proto::teams::BUILD_CACHE_PREFIX;
use tidepool_store_state_machine::agreed_time::AgreedTime;
use tidepool_store_state_machine::expiry::ImageLifetimes;
use tidepool_store_state_machine::retention::RetentionRules;

use super::Result;
use super::histories::fetch_history;
use super::retention::fetch_rules;
use crate::client::Client;
use crate::futures::join_all;
use crate::records::{ExpiryFacts, SandboxRecord};

const MAX_NAMES: usize = 20;
/// So many sandboxes are read at a time.
const PARALLEL_READS: usize = 32;

/// A thing that a rule lets expire.
struct Candidate {
    kind: UsageKind,
    name: String,
    /// Its time has passed.
    is_due: bool,
    wait_ms: u64,
}

/// The facts on which each candidate rests.
struct Basis<'a> {
    rules: &'a RetentionRules,
    facts: ExpiryFacts,
    /// The agreed time, or else this machine's.
    time: AgreedTime,
}

/// Lists the rules, and on request the things that they let expire.
pub async fn show_rules(store: &Client, query: &RuleQuery) -> Result<RuleList> {
    let all = fetch_rules(store).await?;
    let mut expiring = None;
    if query.expiring {
        expiring = Some(list_expiring(store, &all, &all).await?);
    }
    Ok(RuleList {
        version: all.version,
        rules: all.rules,
        expiring,
    })
}

/// Sums up the things that expire if `rules` take the place of the `present` ones now.
pub(super) async fn list_expiring(
    store: &Client,
    present: &RetentionRules,
    rules: &RetentionRules,
) -> Result<Vec<ExpiryPreview>> {
    if rules.find_longest_whole_time() == 0 {
        return Ok(Vec::new());
    }
    let mut facts = store.read_expiry_facts().await?;
    facts.changes.add(present, rules);
    let time = facts.time.clone().unwrap_or_else(|| AgreedTime {
        earliest_ms: UNIX_EPOCH.elapsed().map_or(0, |d| d.as_millis() as u64),
        ..AgreedTime::default()
    });
    let mut used_images = std::mem::take(&mut facts.named_images);
    let basis = Basis { rules, facts, time };
    let mut found = Vec::new();
    for records in store.sandboxes().await?.chunks(PARALLEL_READS) {
        let reads = records.iter().map(|one| judge_sandbox(store, &basis, one));
        for judged in join_all(reads.collect()).await {
            let (image, candidate) = judged?;
            used_images.extend(image);
            found.extend(candidate);
        }
    }
    if rules.rules.iter().any(|rule| rule.expire.images_ms > 0) {
        let images = store.images().await?.into_iter();
        found.extend(images.filter_map(|(key, row)| judge_image(&basis, &used_images, &key, &row)));
    }
    Ok(summarize_candidates(found, basis.facts.time.is_some()))
}

/// Returns the sandbox's image, and the sandbox if it expires.
async fn judge_sandbox(
    store: &Client,
    basis: &Basis<'_>,
    record: &SandboxRecord,
) -> Result<(Option<String>, Option<Candidate>)> {
    let fetched = match fetch_history(store, record, 1).await {
        Err(e) if e.kind() == ErrorKind::NotFound => return Ok((None, None)),
        fetched => fetched?,
    };
    let (history, mut candidate) = (&fetched.history, None);
    if (basis.rules.find_rule(history)).is_some_and(|rule| rule.expire.removes_sandboxes())
        && let Some(rest) = store.read_rest(record.id).await?
        && let lifetimes = rest.find_lifetimes(history, basis.rules, &basis.facts.changes)
        && let Some(wait_ms) = lifetimes.find_wait_ms(rest.since_ms, &basis.time)
        && store.kept(record.id).await?.is_empty()
    {
        let has_passed = |ms| basis.time.find_wait_ms(ms, lifetimes.present_ms) == 0;
        candidate = Some(Candidate {
            kind: rest.kind,
            name: record.name.clone(),
            is_due: rest.since_ms.is_some_and(has_passed),
            wait_ms,
        });
    }
    Ok((fetched.image, candidate))
}

fn judge_image(
    basis: &Basis<'_>,
    used: &BTreeSet<String>,
    key: &str,
    row: &[u8],
) -> Option<Candidate> {
    let name = unqualify_image_name(key);
    let kind = match key {
        _ if used.contains(name) => return None,
        _ if key.starts_with(BUILD_CACHE_PREFIX) => UsageKind::BuildCache,
        _ if key.starts_with('.') => return None,
        _ => UsageKind::Images,
    };
    let domain = SealedRecord::decode(row).map(|sealed| sealed.domain);
    let domain = domain.unwrap_or_default();
    let lifetimes = ImageLifetimes::find(&domain, basis.rules, &basis.facts.changes);
    let mark_ms = basis.facts.image_marks.get(key).copied();
    let lifetime_ms = basis.rules.find_image_expiry(&domain);
    Some(Candidate {
        kind,
        name: name.to_owned(),
        is_due: mark_ms.is_some_and(|ms| basis.time.find_wait_ms(ms, lifetime_ms) == 0),
        wait_ms: lifetimes.find_wait_ms(mark_ms, &basis.time)?,
    })
}

fn summarize_candidates(mut all: Vec<Candidate>, knows_time: bool) -> Vec<ExpiryPreview> {
    all.sort_by(|a, b| (!a.is_due, &a.name).cmp(&(!b.is_due, &b.name)));
    let mut by_kind: BTreeMap<UsageKind, Vec<Candidate>> = BTreeMap::new();
    for candidate in all {
        by_kind.entry(candidate.kind).or_default().push(candidate);
    }
    let summarize = |(kind, all): (UsageKind, Vec<Candidate>)| {
        let is_image = matches!(kind, UsageKind::Images | UsageKind::BuildCache);
        let due = all.iter().filter(|one| one.is_due).count() as u64;
        let first_ms = all.iter().map(|one| one.wait_ms).min();
        ExpiryPreview {
            kind,
            count: all.len() as u64,
            due: (knows_time || !is_image).then_some(due),
            first_in_s: first_ms.filter(|_| knows_time).map(|ms| ms.div_ceil(1000)),
            names: Vec::from_iter(all.into_iter().take(MAX_NAMES).map(|one| one.name)),
        }
    };
    by_kind.into_iter().map(summarize).collect()
}
