//! The states in which a rule can let a whole sandbox expire, and the time from which that counts.
//!
//! The leader of a shard decides with [`Rest`], and `handlers::expiry` checks the decision again.
//! Collections and the preview of a rule use it too. See `docs/design/26-upkeep.md`.

use tidepool_proto::SandboxId;
use tidepool_proto::api::retention::Expiry;
use tidepool_proto::api::space::UsageKind;
use tidepool_proto::wire::response;

use crate::deadline::Lifetimes;
use crate::expiry::{Ages, MARKS_PER_LIFETIME};
use crate::keys;
use crate::kv::{KvRead, ReadError};
use crate::lone_clock::STAMP_LEAD_MS;
use crate::records::SandboxState;
use crate::retention::{RetentionRules, SandboxHistory};
use crate::rule_changes::RuleChanges;

/// The longest time for which one use counts as lasting.
const MAX_USE_MS: u64 = STAMP_LEAD_MS;
/// The kinds in the order of their codes in messages, which begin with 1.
const KINDS: [UsageKind; 4] = [
    UsageKind::Stopped,
    UsageKind::Sleeping,
    UsageKind::Snapshots,
    UsageKind::Templates,
];

/// A sandbox that is stopped, sleeps, or holds a snapshot or a part of a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rest {
    pub kind: UsageKind,
    /// The time of its stop or of its sleep, or the end of a later use. `None` if that use has no
    /// time yet.
    pub since_ms: Option<u64>,
}

impl Rest {
    /// Returns `None` for a sandbox that may be running.
    pub fn load(
        state: &dyn KvRead,
        id: &SandboxId,
        sandbox: &SandboxState,
    ) -> Result<Option<Self>, ReadError> {
        let Some(mut rest) = Self::load_start(state, id, sandbox)? else {
            return Ok(None);
        };
        if let Some(row) = state.get(&keys::use_ages(id))? {
            let used = Ages::decode(&row)?.marks.pop();
            rest.since_ms = used.map(|mark| mark.at_ms.max(rest.since_ms.unwrap_or(0)));
        }
        Ok(Some(rest))
    }

    fn load_start(
        state: &dyn KvRead,
        id: &SandboxId,
        sandbox: &SandboxState,
    ) -> Result<Option<Self>, ReadError> {
        let stop = Ages::load(state, &keys::sandbox_ages(id))?.find_stop_time(sandbox);
        if stop.is_some() {
            return Ok(Some(Self {
                kind: UsageKind::Stopped,
                since_ms: stop,
            }));
        }
        let ages = Ages::load(state, &keys::idle_ages(id))?;
        let mark = ages.marks.last();
        if let Some(kind) = find_gateway_kind(sandbox) {
            let since_ms = mark.map(|mark| mark.at_ms);
            return Ok(Some(Self { kind, since_ms }));
        }
        let is_current = mark.is_some_and(|mark| mark.count == sandbox.meta_version);
        let since_ms = ages.find_stop_time(sandbox).filter(|_| is_current);
        let kind = UsageKind::Sleeping;
        Ok(since_ms.map(|_| Self { kind, since_ms }))
    }

    /// Returns the time after which a rule lets it expire; 0 for never.
    pub fn find_lifetime_ms(&self, expire: &Expiry) -> u64 {
        match self.kind {
            UsageKind::Stopped => expire.stopped_ms,
            UsageKind::Sleeping => expire.sleeping_ms,
            UsageKind::Snapshots => expire.snapshots_ms,
            UsageKind::Templates => expire.templates_ms,
            _ => 0,
        }
    }

    /// Returns for how long a use at this time counts as lasting, or `None` if it needs no note.
    /// The note holds that time, so that a later and shorter rule knows of the uses without a note.
    /// `now_ms` is `None` while the clocks do not agree.
    pub fn plan_use(&self, expire: &Expiry, now_ms: Option<u64>) -> Option<u64> {
        let lasts_ms = match self.find_lifetime_ms(expire) {
            0 => MAX_USE_MS,
            lifetime_ms => (lifetime_ms / MARKS_PER_LIFETIME).min(MAX_USE_MS),
        };
        let is_noted = match (self.since_ms, now_ms) {
            (Some(end_ms), Some(now_ms)) => end_ms >= now_ms,
            (None, None) => true,
            _ => false,
        };
        (!is_noted).then_some(lasts_ms)
    }

    pub fn find_lifetimes(
        &self,
        sandbox: &SandboxHistory,
        rules: &RetentionRules,
        changes: &RuleChanges,
    ) -> Lifetimes {
        let select = |expire: &Expiry| self.find_lifetime_ms(expire);
        changes.find_lifetimes(rules, |scope| sandbox.is_within(scope), select)
    }

    pub fn to_message(self) -> response::Rest {
        let position = KINDS.iter().position(|kind| *kind == self.kind);
        response::Rest {
            kind: position.map_or(0, |n| n as u32 + 1),
            since_ms: self.since_ms.unwrap_or(0),
        }
    }

    pub fn from_message(message: response::Rest) -> Option<Self> {
        Some(Self {
            kind: *KINDS.get(message.kind.checked_sub(1)? as usize)?,
            since_ms: Some(message.since_ms).filter(|ms| *ms > 0),
        })
    }
}

/// The gateway's snapshots and templates are forks that have never run.
pub(crate) fn find_gateway_kind(sandbox: &SandboxState) -> Option<UsageKind> {
    let has_run = sandbox.turns == 0 || sandbox.last_turn.0 > 1;
    UsageKind::of_gateway_name(&sandbox.name).filter(|_| !has_run)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_expires_only_by_its_own_time_and_never_before_an_unmarked_use() {
        let rest = |kind| Rest {
            kind,
            since_ms: Some(1000),
        };
        let expire = Expiry {
            snapshots_ms: 1600,
            ..Expiry::default()
        };
        let lifetimes = KINDS.map(|kind| rest(kind).find_lifetime_ms(&expire));
        assert_eq!(lifetimes, [0, 0, 1600, 0]);
        let snapshot = rest(UsageKind::Snapshots);
        assert_eq!(snapshot.plan_use(&expire, Some(1000)), None);
        assert_eq!(snapshot.plan_use(&expire, Some(1001)), Some(100));
        assert_eq!(snapshot.plan_use(&expire, None), Some(100));
        assert_eq!(
            snapshot.plan_use(&Expiry::default(), Some(1001)),
            Some(MAX_USE_MS)
        );
        assert_eq!(Rest::from_message(snapshot.to_message()), Some(snapshot));
    }
}
