//! Retention: decides which checkpoints of a sandbox are kept, and gives the reason.
//!
//! Each rule has a scope. The narrowest matching scope decides alone: the sandbox, then a label,
//! then the team, then the domain, then `Scope::All`. Without a matching rule, all checkpoints are
//! kept. A checkpoint is kept if any part of its rule keeps it. Three kinds are always kept: the
//! head of the sandbox, checkpoints kept on request, and the origin of a fork while the fork's
//! first checkpoint exists.
//!
//! [`plan_retention`] removes nothing. `tidepool retention apply` sends its removals as
//! `RemoveCheckpoints` commands, and the leader of the meta group those of automatic rules. A shard
//! refuses them if the sandbox's history was edited since. The next collection frees the space.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
pub use tidepool_proto::api::retention::{
    Decision, Expiry, Keep, Reason, Rule, SandboxPlan, Scope,
};
use tidepool_proto::codec::{Reader, Writer};
pub use tidepool_proto::labels::{MAX_LABEL, MAX_LABELS};
use tidepool_proto::teams::{MAX_TEAM_BYTES, find_team};
use tidepool_proto::{CheckpointId, DomainId, FormatError, SandboxId, TurnNo};

use crate::kv::ReadError;

const VERSION: u8 = 1;
/// Adds `auto` and `expire` to each rule. Only written if a rule is automatic.
const AUTO_VERSION: u8 = 2;
/// Adds the times of sleeping sandboxes, snapshots and templates. Only written if a rule has one.
const IDLE_VERSION: u8 = 3;
/// The most rules in a cluster.
pub const MAX_RULES: usize = 4096;
const HOUR_MS: u64 = 3_600_000;
/// The longest name of a domain, in bytes.
const MAX_DOMAIN: usize = 64;
/// The shortest encoded rule: the tag of its scope and five numbers.
const MIN_RULE_BYTES: usize = 6;
/// An encoded label has at least the lengths of its key and its value.
const MIN_LABEL_BYTES: usize = 2;

/// The retention rules of a cluster: at most one for each scope, sorted by scope.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionRules {
    /// Grows with each change.
    pub version: u64,
    pub rules: Vec<Rule>,
}

impl RetentionRules {
    /// Writes the lowest version that holds the rules. Applying a command stores these bytes, so
    /// all replicas must choose alike.
    pub fn encode(&self) -> Vec<u8> {
        let has_auto = self.has_automatic();
        let has_idle = self.has_idle_times();
        let mut w = Writer::versioned(match (has_auto, has_idle) {
            (false, _) => VERSION,
            (true, false) => AUTO_VERSION,
            (true, true) => IDLE_VERSION,
        });
        w.varint(self.version);
        w.varint(self.rules.len() as u64);
        for rule in &self.rules {
            write_scope(&mut w, &rule.scope);
            let k = &rule.keep;
            for n in [k.last, k.hourly, k.daily, k.weekly] {
                w.varint(u64::from(n));
            }
            w.varint(k.within_ms);
            if has_auto {
                w.option(rule.auto.then_some(rule.expire), |w, expire| {
                    for ms in [expire.turns_ms, expire.stopped_ms, expire.images_ms] {
                        w.varint(ms);
                    }
                    if has_idle {
                        for ms in [expire.sleeping_ms, expire.snapshots_ms, expire.templates_ms] {
                            w.varint(ms);
                        }
                    }
                });
            }
        }
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let format = match bytes.first() {
            Some(&format @ (AUTO_VERSION | IDLE_VERSION)) => format,
            _ => VERSION,
        };
        let mut r = Reader::versioned("retention rules", bytes, format)?;
        let version = r.varint()?;
        let mut rules: Vec<Rule> = Vec::new();
        for _ in 0..r.count(MAX_RULES, MIN_RULE_BYTES)? {
            let scope = read_scope(&mut r)?;
            let keep = Keep {
                last: r.varint_u32()?,
                hourly: r.varint_u32()?,
                daily: r.varint_u32()?,
                weekly: r.varint_u32()?,
                within_ms: r.varint()?,
            };
            let expire = if format >= AUTO_VERSION {
                r.option(|r| read_expiry(r, format))?
            } else {
                None
            };
            if rules.last().is_some_and(|last| last.scope >= scope) {
                return Err(r
                    .invalid("rules are not sorted by scope, or a scope repeats")
                    .into());
            }
            rules.push(Rule {
                scope,
                keep,
                auto: expire.is_some(),
                expire: expire.unwrap_or_default(),
            });
        }
        r.finish()?;
        Ok(Self { version, rules })
    }

    pub fn has_automatic(&self) -> bool {
        self.rules.iter().any(|rule| rule.auto)
    }

    fn has_idle_times(&self) -> bool {
        (self.rules.iter()).any(|rule| rule.auto && rule.expire.has_idle_times())
    }

    /// Sets a rule that is not automatic, or removes the rule of a scope if `keep` is `None`.
    pub fn set_rule(&mut self, scope: Scope, keep: Option<Keep>) {
        self.rules.retain(|r| r.scope != scope);
        if let Some(keep) = keep {
            self.insert_rule(Rule {
                scope,
                keep,
                auto: false,
                expire: Expiry::default(),
            });
        }
    }

    /// Adds a rule, in place of the one with its scope.
    pub fn insert_rule(&mut self, rule: Rule) {
        self.rules.retain(|r| r.scope != rule.scope);
        let at = self.rules.partition_point(|r| r.scope < rule.scope);
        self.rules.insert(at, rule);
    }

    /// Returns the time after which unused images of a domain expire; 0 for never.
    pub fn find_image_expiry(&self, domain: &DomainId) -> u64 {
        let rule = self.find_narrowest(|scope| includes_images(scope, domain));
        rule.map_or(0, |rule| rule.expire.images_ms)
    }

    /// Returns the rule with the narrowest scope that matches a sandbox. If several labels match,
    /// the first by key decides.
    pub fn find_rule(&self, sandbox: &SandboxHistory) -> Option<&Rule> {
        self.find_narrowest(|scope| sandbox.is_within(scope))
    }

    fn find_narrowest(&self, matches: impl Fn(&Scope) -> bool) -> Option<&Rule> {
        let matching = self.rules.iter().filter(|rule| matches(&rule.scope));
        matching.min_by_key(|rule| rank_scope(&rule.scope))
    }

    /// Returns the longest time after which any whole sandbox or image expires; 0 if none does.
    pub fn find_longest_whole_time(&self) -> u64 {
        let times = self.rules.iter().flat_map(|r| r.expire.list_whole_times());
        times.max().unwrap_or(0)
    }
}

/// Returns whether the rule of a scope decides about the images of a domain.
pub(crate) fn includes_images(scope: &Scope, domain: &DomainId) -> bool {
    matches!(scope, Scope::All) || matches!(scope, Scope::Domain(own) if own == domain)
}

/// A narrower scope has a lower rank.
pub(crate) fn rank_scope(scope: &Scope) -> u8 {
    match scope {
        Scope::Sandbox(_) => 0,
        Scope::Label { .. } => 1,
        Scope::Team(_) => 2,
        Scope::Domain(_) => 3,
        Scope::All => 4,
    }
}

pub(crate) fn write_scope(w: &mut Writer, scope: &Scope) {
    match scope {
        Scope::All => w.u8(0),
        Scope::Domain(domain) => {
            w.u8(1);
            w.bytes(domain.as_str().as_bytes());
        }
        Scope::Label { key, value } => {
            w.u8(2);
            w.bytes(key.as_bytes());
            w.bytes(value.as_bytes());
        }
        Scope::Sandbox(id) => {
            w.u8(3);
            w.raw(&id.0);
        }
        Scope::Team(team) => {
            w.u8(4);
            w.bytes(team.as_bytes());
        }
    }
}

pub(crate) fn read_scope(r: &mut Reader<'_>) -> Result<Scope, FormatError> {
    Ok(match r.u8()? {
        0 => Scope::All,
        1 => {
            let text = r.text(MAX_DOMAIN)?;
            let domain = text.parse();
            Scope::Domain(domain.map_err(|_| r.invalid(format!("invalid domain {text:?}")))?)
        }
        2 => Scope::Label {
            key: r.text(MAX_LABEL)?,
            value: r.text(MAX_LABEL)?,
        },
        3 => Scope::Sandbox(SandboxId(r.array()?)),
        4 => Scope::Team(r.text(MAX_TEAM_BYTES)?),
        v => return Err(r.invalid(format!("unknown scope {v}"))),
    })
}

fn read_expiry(r: &mut Reader<'_>, format: u8) -> Result<Expiry, FormatError> {
    let mut read = |since: u8| if format >= since { r.varint() } else { Ok(0) };
    Ok(Expiry {
        turns_ms: read(AUTO_VERSION)?,
        stopped_ms: read(AUTO_VERSION)?,
        images_ms: read(AUTO_VERSION)?,
        sleeping_ms: read(IDLE_VERSION)?,
        snapshots_ms: read(IDLE_VERSION)?,
        templates_ms: read(IDLE_VERSION)?,
    })
}

/// Encodes the labels of a sandbox for storage.
pub fn encode_labels(labels: &BTreeMap<String, String>) -> Vec<u8> {
    let mut w = Writer::versioned(VERSION);
    w.varint(labels.len() as u64);
    for (key, value) in labels {
        w.bytes(key.as_bytes());
        w.bytes(value.as_bytes());
    }
    w.into_bytes()
}

/// Decodes labels. Empty bytes mean no labels.
pub fn decode_labels(bytes: &[u8]) -> Result<BTreeMap<String, String>, ReadError> {
    let mut labels = BTreeMap::new();
    if bytes.is_empty() {
        return Ok(labels);
    }
    let mut r = Reader::versioned("labels", bytes, VERSION)?;
    for _ in 0..r.count(MAX_LABELS, MIN_LABEL_BYTES)? {
        let (key, value) = (r.text(MAX_LABEL)?, r.text(MAX_LABEL)?);
        if key.is_empty() {
            return Err(r.invalid("a label has an empty key").into());
        }
        if labels
            .last_key_value()
            .is_some_and(|(last, _)| *last >= key)
        {
            return Err(r
                .invalid("labels are not sorted by key, or a key repeats")
                .into());
        }
        labels.insert(key, value);
    }
    r.finish()?;
    Ok(labels)
}

/// The checkpoints of a sandbox, as input to [`plan_retention`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SandboxHistory {
    pub id: SandboxId,
    pub name: String,
    /// `None` if the sandbox has no checkpoints.
    pub domain: Option<DomainId>,
    pub labels: BTreeMap<String, String>,
    /// [`crate::SandboxState::changes`] at the time of reading.
    pub changes: u64,
    /// The checkpoint of the last turn.
    pub head: Option<CheckpointId>,
    /// In the order of their turns, without removed ones.
    pub checkpoints: Vec<Checkpoint>,
}

impl SandboxHistory {
    pub fn is_within(&self, scope: &Scope) -> bool {
        match scope {
            Scope::All => true,
            Scope::Domain(domain) => self.domain.as_ref() == Some(domain),
            Scope::Label { key, value } => self.labels.get(key) == Some(value),
            Scope::Sandbox(id) => self.id == *id,
            Scope::Team(team) => find_team(&self.name) == Some(team.as_str()),
        }
    }
}

/// One checkpoint of a [`SandboxHistory`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    pub id: CheckpointId,
    pub turn: TurnNo,
    pub created_ms: u64,
    /// The previous checkpoint. For a fork's first checkpoint, it belongs to another sandbox.
    pub parent: Option<CheckpointId>,
    pub kept_on_request: bool,
}

/// Plans the retention of all sandboxes at `now_ms`.
///
/// `histories` must be complete: the origin of a fork is kept only if the fork's first checkpoint
/// is among them.
pub fn plan_retention(
    rules: &RetentionRules,
    histories: &[SandboxHistory],
    now_ms: u64,
) -> Vec<SandboxPlan> {
    let forks_by_origin = find_fork_origins(histories);
    let plans = histories.iter().map(|h| SandboxPlan {
        sandbox: h.id,
        name: h.name.clone(),
        changes: h.changes,
        decisions: decide_history(rules.find_rule(h), h, &forks_by_origin, now_ms),
    });
    plans.collect()
}

/// Selects the checkpoints that automatic rules remove, for each of `histories`.
///
/// A checkpoint stays until its successor is `min_age_ms` old: a fork may have chosen it while it
/// was the newest.
pub fn select_automatic_removals(
    rules: &RetentionRules,
    histories: &[SandboxHistory],
    now_ms: u64,
    min_age_ms: u64,
) -> Vec<Vec<CheckpointId>> {
    let forks_by_origin = find_fork_origins(histories);
    let select = |history: &SandboxHistory| {
        let Some(rule) = rules.find_rule(history).filter(|rule| rule.auto) else {
            return Vec::new();
        };
        let decisions = decide_history(Some(rule), history, &forks_by_origin, now_ms);
        let has_young_successor = |at: usize| {
            let successor = decisions.get(at + 1);
            successor.is_some_and(|next| next.created_ms.abs_diff(now_ms) < min_age_ms)
        };
        let due = (0..decisions.len()).filter(|at| !has_young_successor(*at));
        let removed = due.map(|at| &decisions[at]).filter(|d| d.remove);
        removed.map(|d| d.checkpoint).collect()
    };
    histories.iter().map(select).collect()
}

/// Maps each checkpoint that has forks to the fork that comes first in `histories`.
fn find_fork_origins(histories: &[SandboxHistory]) -> BTreeMap<CheckpointId, SandboxId> {
    let owners: BTreeMap<CheckpointId, SandboxId> = histories
        .iter()
        .flat_map(|h| h.checkpoints.iter().map(|c| (c.id, h.id)))
        .collect();
    let mut forks_by_origin = BTreeMap::new();
    for history in histories {
        for parent in history.checkpoints.iter().filter_map(|c| c.parent) {
            // Only the first checkpoint of a fork has a parent in another sandbox.
            if owners.get(&parent).is_some_and(|of| *of != history.id) {
                forks_by_origin.entry(parent).or_insert(history.id);
            }
        }
    }
    forks_by_origin
}

fn decide_history(
    rule: Option<&Rule>,
    history: &SandboxHistory,
    forks_by_origin: &BTreeMap<CheckpointId, SandboxId>,
    now_ms: u64,
) -> Vec<Decision> {
    let newest_first: Vec<&Checkpoint> = history.checkpoints.iter().rev().collect();
    let kept_by_rule = rule.map(|r| (&r.scope, select_kept(&r.keep, &newest_first, now_ms)));
    let decisions = history.checkpoints.iter().map(|c| {
        let reason = if history.head == Some(c.id) {
            Reason::Head
        } else if c.kept_on_request {
            Reason::KeptOnRequest
        } else if let Some(fork) = forks_by_origin.get(&c.id) {
            Reason::ForkOrigin(*fork)
        } else if let Some((scope, kept)) = &kept_by_rule {
            let reason = kept.get(&c.id).cloned();
            reason.unwrap_or_else(|| Reason::NotKeptByRule((*scope).clone()))
        } else {
            Reason::NoRule
        };
        Decision {
            checkpoint: c.id,
            turn: c.turn,
            created_ms: c.created_ms,
            remove: matches!(reason, Reason::NotKeptByRule(_)),
            reason,
        }
    });
    decisions.collect()
}

/// Selects the checkpoints that a rule keeps, each with the first part of the rule that keeps it.
fn select_kept(
    keep: &Keep,
    newest_first: &[&Checkpoint],
    now_ms: u64,
) -> BTreeMap<CheckpointId, Reason> {
    let mut kept = BTreeMap::new();
    for c in newest_first.iter().take(keep.last as usize) {
        kept.entry(c.id).or_insert(Reason::Last);
    }
    // A checkpoint from a host whose clock runs ahead counts as young and is kept.
    let since = now_ms.saturating_sub(keep.within_ms);
    for c in newest_first {
        if keep.within_ms > 0 && c.created_ms >= since {
            kept.entry(c.id).or_insert(Reason::Within);
        }
    }
    let day = HOUR_MS * 24;
    let monday_shift = 3 * day; // 1970-01-01 was a Thursday
    for (count, reason, length, shift) in [
        (keep.hourly, Reason::Hourly, HOUR_MS, 0),
        (keep.daily, Reason::Daily, day, 0),
        (keep.weekly, Reason::Weekly, 7 * day, monday_shift),
    ] {
        let mut periods = BTreeSet::new();
        for c in newest_first {
            if periods.len() >= count as usize {
                break;
            }
            if periods.insert(c.created_ms.saturating_add(shift) / length) {
                kept.entry(c.id).or_insert_with(|| reason.clone());
            }
        }
    }
    kept
}
