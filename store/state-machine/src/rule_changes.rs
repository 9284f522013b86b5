//! The recent changes of the retention rules, which the meta group keeps beside the rules.
//!
//! They tell which lifetime a thing had before, so that `deadline` can pause the deletions that a
//! change has brought forward.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tidepool_proto::codec::{Reader, Writer};

use crate::agreed_time::{AgreedTime, TOLERANCE_MS};
use crate::deadline::{EarlierLifetime, Lifetimes, PAUSE_MS};
use crate::keys;
use crate::kv::{KvRead, ReadError};
use crate::retention::{Expiry, RetentionRules, Scope, rank_scope, read_scope, write_scope};

const VERSION: u8 = 1;
const MIN_CHANGE_BYTES: usize = 3;
/// Deletions count with a time that can be behind the stamps by the tolerance.
const KEEP_MS: u64 = PAUSE_MS + TOLERANCE_MS;

/// The rule of one scope was set, changed or removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RuleChange {
    /// `None` until the clocks have agreed on a time.
    at_ms: Option<u64>,
    scope: Scope,
    /// `None` if the scope had no rule.
    before: Option<Expiry>,
}

impl RuleChange {
    /// A time in the future is void, or a clock that was once ahead would prolong the pause.
    fn find_time(&self, now_ms: u64) -> Option<u64> {
        (self.at_ms).filter(|at_ms| at_ms.saturating_sub(now_ms) <= TOLERANCE_MS)
    }
}

/// The oldest change comes first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleChanges(Vec<RuleChange>);

impl RuleChanges {
    pub fn load(state: &dyn KvRead) -> Result<Self, ReadError> {
        let Some(row) = state.get(&keys::rule_changes())? else {
            return Ok(Self::default());
        };
        let mut r = Reader::versioned("changes of rules", &row, VERSION)?;
        let mut changes = Vec::new();
        for _ in 0..r.count(row.len(), MIN_CHANGE_BYTES)? {
            let at_ms = r.option(|r| r.varint())?;
            let scope = read_scope(&mut r)?;
            let before = r.option(|r| {
                Ok(Expiry {
                    turns_ms: r.varint()?,
                    stopped_ms: r.varint()?,
                    images_ms: r.varint()?,
                    sleeping_ms: r.varint()?,
                    snapshots_ms: r.varint()?,
                    templates_ms: r.varint()?,
                })
            })?;
            changes.push(RuleChange {
                at_ms,
                scope,
                before,
            });
        }
        r.finish()?;
        Ok(Self(changes))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.varint(self.0.len() as u64);
        for change in &self.0 {
            w.option(change.at_ms, |w, ms| w.varint(ms));
            write_scope(&mut w, &change.scope);
            w.option(change.before, |w, expire| {
                for (_, ms) in expire.list_times() {
                    w.varint(ms);
                }
            });
        }
        w.into_bytes()
    }

    /// Adds the differences between two versions of the rules, without a time.
    pub fn add(&mut self, old: &RetentionRules, new: &RetentionRules) {
        let index = |all: &RetentionRules| {
            BTreeMap::from_iter(all.rules.iter().map(|r| (r.scope.clone(), r.expire)))
        };
        let (old, new) = (index(old), index(new));
        let scopes = BTreeSet::from_iter(old.keys().chain(new.keys()));
        let changed = scopes.into_iter().filter(|s| old.get(s) != new.get(s));
        self.0.extend(changed.map(|scope| RuleChange {
            at_ms: None,
            scope: scope.clone(),
            before: old.get(scope).copied(),
        }));
    }

    pub fn lacks_time(&self, now_ms: u64) -> bool {
        (self.0.iter()).any(|change| change.find_time(now_ms).is_none())
    }

    /// Gives the newest changes their time, and forgets the changes whose pause is over.
    pub(crate) fn stamp(&mut self, now_ms: u64) {
        self.0.retain_mut(|change| {
            let at_ms = change.find_time(now_ms).unwrap_or(now_ms);
            change.at_ms = Some(at_ms);
            now_ms.saturating_sub(at_ms) < KEEP_MS
        });
    }

    /// Finds the lifetimes of a thing. `matches` tells whether a scope includes that thing, and
    /// `select` picks its time from a rule.
    pub fn find_lifetimes(
        &self,
        rules: &RetentionRules,
        matches: impl Fn(&Scope) -> bool,
        select: impl Fn(&Expiry) -> u64,
    ) -> Lifetimes {
        let matching = rules.rules.iter().filter(|rule| matches(&rule.scope));
        let mut times = BTreeMap::from_iter(matching.map(|r| (&r.scope, select(&r.expire))));
        let find_narrowest = |times: &BTreeMap<&Scope, u64>| {
            let narrowest = times.iter().min_by_key(|(scope, _)| rank_scope(scope));
            narrowest.map_or(0, |(_, ms)| *ms)
        };
        let present_ms = find_narrowest(&times);
        let mut earlier = Vec::new();
        for change in self.0.iter().rev().filter(|change| matches(&change.scope)) {
            match &change.before {
                Some(expire) => times.insert(&change.scope, select(expire)),
                None => times.remove(&change.scope),
            };
            earlier.push(EarlierLifetime {
                until_ms: change.at_ms,
                lifetime_ms: find_narrowest(&times),
            });
        }
        Lifetimes {
            present_ms,
            earlier,
        }
    }

    /// Returns the longest time for which a change can still pause any deletion.
    pub fn find_pause_ms(&self, rules: &RetentionRules, time: &AgreedTime) -> u64 {
        let find_pause = |change: &RuleChange| {
            let present = rules.rules.iter().find(|rule| rule.scope == change.scope);
            let longest_ms = match (present, change.before) {
                (Some(rule), before) => {
                    let old = before.unwrap_or_default().list_whole_times();
                    let pairs = rule.expire.list_whole_times().into_iter().zip(old);
                    let shortened = pairs.filter(|(new, old)| *old == 0 || new < old);
                    shortened.map(|(new, _)| new).max().unwrap_or(0)
                }
                // Any broader rule may apply now.
                (None, _) => rules.find_longest_whole_time(),
            };
            let pause_ms = longest_ms.min(PAUSE_MS);
            let wait = |at_ms| time.find_wait_ms(at_ms, pause_ms).min(pause_ms);
            change.at_ms.map_or(pause_ms, wait)
        };
        self.0.iter().map(find_pause).max().unwrap_or(0)
    }
}
