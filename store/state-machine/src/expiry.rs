//! The ages of turns, stopped sandboxes, tombstones and images, and the decisions on their expiry.
//!
//! The times in turn records are sealed, and tombstones have none. So the store notes now and then
//! how far a counter has come. See `docs/design/26-upkeep.md`.
//!
//! The leader of a group decides with these functions, and `handlers::expiry` carries it out.

use tidepool_proto::codec::{Reader, Writer};
use tidepool_proto::{DomainId, Epoch, SandboxId, TurnNo};

use crate::agreed_time::AgreedTime;
use crate::deadline::Lifetimes;
use crate::keys;
use crate::kv::{KvRead, ReadError};
use crate::records::{ManifestRow, SandboxState};
use crate::retention::{RetentionRules, includes_images};
use crate::rule_changes::RuleChanges;

const VERSION: u8 = 1;
/// Marks are this many to a lifetime, so things expire at most a sixteenth late.
pub(crate) const MARKS_PER_LIFETIME: u64 = 16;
/// The most marks of a row. The oldest one goes first.
const MAX_MARKS: usize = 64;
const MIN_MARK_BYTES: usize = 2;

/// A counter had reached `count` at the time `at_ms`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AgeMark {
    pub count: u64,
    pub at_ms: u64,
}

/// A user stopped the sandbox in this epoch, after this turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stop {
    pub epoch: Epoch,
    /// The count of turns. The last one would not tell turn 0 from none.
    pub turns: u64,
    pub at_ms: u64,
}

/// The marks of one counter, oldest first: the turns of a sandbox, or the rounds of a shard. An
/// image has one mark, for the end of its last use, and none while it is in use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ages {
    pub marks: Vec<AgeMark>,
    /// Only for a sandbox.
    pub stop: Option<Stop>,
}

/// The next step for an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageStep {
    Wait,
    /// Deletes its mark, because the image is in use, or no rule watches it.
    Forget,
    /// Begins its time.
    MarkUnused,
    Expire {
        used_ms: u64,
    },
}

/// The knowledge about the sandboxes that were made from an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ImageUse {
    Used,
    /// No sandbox had the image so long ago.
    Unused {
        ago_ms: u64,
    },
    Unknown,
}

/// The lifetimes of the images of one domain.
#[derive(Debug, Clone)]
pub struct ImageLifetimes(Lifetimes);

impl ImageLifetimes {
    pub fn find(domain: &DomainId, rules: &RetentionRules, changes: &RuleChanges) -> Self {
        let matches = |scope: &_| includes_images(scope, domain);
        Self(changes.find_lifetimes(rules, matches, |expire| expire.images_ms))
    }

    /// Returns the time until an unused image with this mark goes, or `None` if it stays.
    pub fn find_wait_ms(&self, mark_ms: Option<u64>, time: &AgreedTime) -> Option<u64> {
        self.find_late_wait_ms(mark_ms, 0, time)
    }

    /// The same if the uses of the last `ago_ms` are unknown.
    fn find_late_wait_ms(
        &self,
        mark_ms: Option<u64>,
        ago_ms: u64,
        time: &AgreedTime,
    ) -> Option<u64> {
        // A sandbox that comes and goes right after the mark leaves no other trace.
        let slack_ms = self.0.present_ms / MARKS_PER_LIFETIME + ago_ms;
        self.0.find_wait_with_slack_ms(mark_ms, slack_ms, time)
    }

    /// Decides about an image. `time` is `None` while the clocks do not agree.
    pub fn plan_step(&self, ages: &Ages, usage: ImageUse, time: Option<&AgreedTime>) -> ImageStep {
        let mark_ms = ages.marks.last().map(|mark| mark.at_ms);
        if self.0.present_ms == 0 || usage == ImageUse::Used {
            return mark_ms.map_or(ImageStep::Wait, |_| ImageStep::Forget);
        }
        let (ImageUse::Unused { ago_ms }, Some(time)) = (usage, time) else {
            return ImageStep::Wait;
        };
        let Some(used_ms) = mark_ms else {
            return ImageStep::MarkUnused;
        };
        // The image must have been due already when no sandbox had it.
        match self.find_late_wait_ms(mark_ms, ago_ms, time) {
            Some(0) => ImageStep::Expire { used_ms },
            _ => ImageStep::Wait,
        }
    }
}

impl Ages {
    /// Loads a row of the table of ages. An absent one has no marks.
    pub fn load(state: &dyn KvRead, key: &[u8]) -> Result<Self, ReadError> {
        let row = state.get(key)?;
        row.map_or_else(|| Ok(Self::default()), |row| Self::decode(&row))
    }

    pub fn encode(&self) -> Vec<u8> {
        let mut w = Writer::versioned(VERSION);
        w.varint(self.marks.len() as u64);
        for mark in &self.marks {
            w.varint(mark.count);
            w.varint(mark.at_ms);
        }
        w.option(self.stop, |w, stop| {
            for n in [stop.epoch.0, stop.turns, stop.at_ms] {
                w.varint(n);
            }
        });
        w.into_bytes()
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, ReadError> {
        let mut r = Reader::versioned("ages", bytes, VERSION)?;
        let mut marks = Vec::new();
        for _ in 0..r.count(MAX_MARKS, MIN_MARK_BYTES)? {
            let (count, at_ms) = (r.varint()?, r.varint()?);
            marks.push(AgeMark { count, at_ms });
        }
        let stop = r.option(|r| {
            Ok(Stop {
                epoch: Epoch(r.varint()?),
                turns: r.varint()?,
                at_ms: r.varint()?,
            })
        })?;
        r.finish()?;
        Ok(Self { marks, stop })
    }

    /// Adds a mark, unless the counter has not grown since the last one.
    pub(crate) fn add_mark(&mut self, count: u64, at_ms: u64) {
        if self.marks.last().is_some_and(|last| last.count >= count) {
            return;
        }
        if self.marks.len() == MAX_MARKS {
            self.marks.remove(0);
        }
        self.marks.push(AgeMark { count, at_ms });
    }

    /// Whether the counter, now at `count`, is due for another mark.
    pub fn needs_mark(&self, count: u64, lifetime_ms: u64, now_ms: u64) -> bool {
        self.marks.last().is_none_or(|last| {
            last.count < count && now_ms.abs_diff(last.at_ms) >= lifetime_ms / MARKS_PER_LIFETIME
        })
    }

    /// Returns the highest count that was reached at least `lifetime_ms` ago.
    pub fn find_expired_count(&self, lifetime_ms: u64, now_ms: u64) -> Option<u64> {
        let is_old = |mark: &&AgeMark| now_ms.saturating_sub(mark.at_ms) >= lifetime_ms;
        self.marks.iter().filter(is_old).map(|m| m.count).max()
    }

    /// Returns the time of the stop, unless the sandbox has run since.
    pub fn find_stop_time(&self, sandbox: &SandboxState) -> Option<u64> {
        let holds = |stop: &Stop| (stop.epoch, stop.turns) == (sandbox.epoch, sandbox.turns);
        self.stop.filter(holds).map(|stop| stop.at_ms)
    }
}

/// Whether a turn must stay at any age: it is the last one, or it or the next turn made a
/// checkpoint that still exists. A restore of that checkpoint looks for the turn of its command.
pub fn is_turn_needed(
    state: &dyn KvRead,
    id: &SandboxId,
    sandbox: &SandboxState,
    turn: TurnNo,
) -> Result<bool, ReadError> {
    if turn >= sandbox.last_turn {
        return Ok(true);
    }
    for turn in [turn, TurnNo(turn.0 + 1)] {
        if let Some(row) = state.get(&keys::manifest(id, turn))?
            && ManifestRow::decode(&row)?.removed.is_none()
        {
            return Ok(true);
        }
    }
    Ok(false)
}
