//! Sums the time that one sandbox has lost, and decides when the sum can have broken the rule for
//! slack. The host's `sandbox/lost_time.rs` drives it. See `docs/design/119-lost-time.md`.
//!
//! Lost time adds to a *debt*, and all other time pays that debt back at 1.5 times its length. All
//! times are milliseconds of the wall clock.

use std::collections::VecDeque;
use std::time::Duration;

use tidepool_proto::api::Incident;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::{Evidence, TurnRecord};
use tidepool_proto::turn_notes::TurnNote;

/// A limit allows 2.5 times the usual duration, so each usual second may lose this many more.
const SLACK: f64 = 1.5;
/// Work that runs twice has used up one of those seconds.
const RERUN_SLACK: f64 = SLACK - 1.0;
/// A command gets a checkpoint this often, so a failover discards no more of it.
const LONGEST_RERUN_MS: u64 = 30_000;
/// Older losses are summed up. Until then, a later report of the same time counts only once.
const MAX_LOSSES: usize = 1024;
/// The stalls and the waits that are kept to be matched with each other.
const MAX_UNMATCHED: usize = 32;

/// The time from `from` up to `to`. It is empty unless `to` is later.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Span {
    pub from: u64,
    pub to: u64,
}

impl Span {
    pub fn ending_at(to: u64, length: Duration) -> Self {
        let from = to.saturating_sub(u64::try_from(length.as_millis()).unwrap_or(u64::MAX));
        Self { from, to }
    }

    pub fn length(self) -> u64 {
        self.to.saturating_sub(self.from)
    }

    pub fn intersect(self, other: Self) -> Self {
        Self {
            from: self.from.max(other.from),
            to: self.to.min(other.to),
        }
    }
}

/// The sums up to the time `at`.
#[derive(Debug, Clone, Copy, Default)]
struct Balance {
    at: u64,
    total: u64,
    debt: u64,
    /// The work that may still run for the second time.
    rerun: u64,
}

/// The second run of discarded work: its start, and the slack that it has left for each second.
#[derive(Debug, Clone, Copy)]
struct Rerun {
    from: u64,
    slack: f64,
}

#[derive(Debug)]
pub struct LostTime {
    limit: u64,
    /// It lies before all `losses`.
    settled: Balance,
    /// In order, and apart from each other.
    losses: Vec<Span>,
    /// The times in which the host was slow. They count only while somebody waits.
    stalls: VecDeque<Span>,
    waits: VecDeque<Span>,
    rerun: Option<Rerun>,
    /// The gap of a further failover, and the time from which a loss in that gap counts.
    further_gap: Option<(Span, u64)>,
    /// The last balance that has reached the limit, until its incident is taken.
    excess: Option<Balance>,
}

impl LostTime {
    /// A debt of `limit` masks.
    pub fn new(limit: Duration) -> Self {
        Self {
            limit: u64::try_from(limit.as_millis()).unwrap_or(u64::MAX),
            settled: Balance::default(),
            losses: Vec::new(),
            stalls: VecDeque::new(),
            waits: VecDeque::new(),
            rerun: None,
            further_gap: None,
            excess: None,
        }
    }

    /// Forgets all, for a state that a rollback has brought back.
    pub fn begin_anew(&mut self, now: u64) {
        *self = Self::new(Duration::from_millis(self.limit));
        self.settled.at = now;
    }

    /// Goes on from the sums of the newest turn. Later losses that are known here stay.
    pub fn resume(&mut self, newest: &TurnRecord) {
        let at = newest.ended_ms;
        let saved = newest.evidence.iter_notes().find_map(|note| match note {
            TurnNote::LostTime { total_ms, debt_ms } => Some((total_ms, debt_ms)),
            _ => None,
        });
        let (total, debt) = saved.unwrap_or_default();
        // After an excess, the settled part already has the time behind that turn.
        if self.settled.at <= at || self.settled.total < total {
            let rerun = 0;
            (self.settled, self.excess) = (
                Balance {
                    at,
                    total,
                    debt,
                    rerun,
                },
                None,
            );
        }
        for loss in std::mem::take(&mut self.losses) {
            self.note_loss(loss);
        }
    }

    /// Notes that a failover has discarded the time from the newest turn up to `gap`. With
    /// `had_work`, the checkpoint has work that may have run for all that time.
    pub fn note_rerun(&mut self, gap: Span, had_work: bool) {
        let mut discarded = gap.from.saturating_sub(self.settled.at);
        if !had_work {
            discarded = discarded.min(LONGEST_RERUN_MS);
        }
        if discarded == 0 {
            return;
        }
        let before = self.advance(self.settled, gap.from - discarded);
        // The slack of that work pays the earlier debt first, and the losses of its rerun after it.
        let slack = (discarded as f64 * RERUN_SLACK) as u64;
        let first_loss = self.losses.first().map_or(gap.from, |loss| loss.from);
        self.settled = Balance {
            at: gap.from.min(first_loss),
            total: before.total,
            debt: before.debt.saturating_sub(slack),
            rerun: discarded,
        };
        self.rerun = Some(Rerun {
            from: gap.to,
            slack: slack.saturating_sub(before.debt) as f64 / discarded as f64,
        });
    }

    /// Notes the gap of a failover whose lost instance began after the newest turn, which has ended
    /// at `since`. A client that waits in this gap may have waited through the earlier gap too, and
    /// for two discarded runs. So any loss in this gap reaches back to `since`.
    pub fn note_further_gap(&mut self, since: u64, gap: Span) {
        self.further_gap = Some((gap, since));
        for loss in self.losses.clone() {
            self.note_loss(loss);
        }
    }

    /// Notes a time in which the host has kept the sandbox from its work, or a client waiting.
    pub fn note_loss(&mut self, mut span: Span) {
        if let Some((gap, since)) = self.further_gap
            && gap.intersect(span).length() > 0
        {
            span.from = span.from.min(since);
        }
        let mut new = Span {
            from: span.from.max(self.settled.at),
            to: span.to,
        };
        if new.length() == 0 {
            return;
        }
        let first = self.losses.partition_point(|own| own.to < new.from);
        let end = self.losses.partition_point(|own| own.from <= new.to);
        for joined in self.losses.drain(first..end) {
            (new.from, new.to) = (new.from.min(joined.from), new.to.max(joined.to));
        }
        self.losses.insert(first, new);
        let mut balance = self.settled;
        for (position, loss) in self.losses.clone().into_iter().enumerate() {
            balance = self.add_loss(balance, loss);
            let is_excess = balance.debt >= self.limit;
            if is_excess {
                self.excess = Some(balance);
                balance.debt = 0;
            }
            if is_excess || (position == 0 && self.losses.len() > MAX_LOSSES) {
                self.settled = balance;
            }
        }
        let settled_at = self.settled.at;
        self.losses.retain(|loss| loss.to > settled_at);
    }

    /// As [`Self::note_loss`], for a time that has an incident of its own.
    pub fn note_masked_loss(&mut self, span: Span) {
        self.note_loss(span);
        self.excess = None;
    }

    /// Notes a time in which the host could not have answered a request.
    pub fn note_stall(&mut self, stall: Span) {
        for wait in self.waits.clone() {
            self.note_loss(wait.intersect(stall));
        }
        keep_span(&mut self.stalls, stall);
    }

    /// Notes a time in which somebody has waited for the host, for whatever reason.
    pub fn note_wait(&mut self, wait: Span) {
        for stall in self.stalls.clone() {
            self.note_loss(stall.intersect(wait));
        }
        keep_span(&mut self.waits, wait);
    }

    fn advance(&self, balance: Balance, to: u64) -> Balance {
        let (from, slack) = self.rerun.map_or((to, SLACK), |own| (own.from, own.slack));
        let repeated = to.saturating_sub(from.max(balance.at)).min(balance.rerun);
        let new = to.saturating_sub(balance.at) - repeated;
        let paid = (new as f64 * SLACK + repeated as f64 * slack) as u64;
        Balance {
            at: to.max(balance.at),
            total: balance.total,
            debt: balance.debt.saturating_sub(paid),
            rerun: balance.rerun - repeated,
        }
    }

    fn add_loss(&self, balance: Balance, loss: Span) -> Balance {
        let before = self.advance(balance, loss.from);
        Balance {
            at: loss.to,
            total: before.total + loss.length(),
            debt: before.debt + loss.length(),
            ..before
        }
    }

    fn sum_up(&self) -> Balance {
        (self.losses.iter()).fold(self.settled, |balance, loss| self.add_loss(balance, *loss))
    }

    pub fn total_ms(&self) -> u64 {
        self.sum_up().total
    }

    pub fn has_incident(&self) -> bool {
        self.excess.is_some()
    }

    pub fn take_incident(&mut self) -> Option<Incident> {
        let debt = Duration::from_millis(self.excess.take()?.debt);
        Some(Disturbance::LostTime(debt).judge())
    }

    /// Writes the sums into the evidence of a turn that has ended at `ended_ms`.
    pub fn add_to(&self, evidence: &mut Evidence, ended_ms: u64) {
        let sums = self.advance(self.sum_up(), ended_ms);
        // The next failover takes the work after this turn for new, and gives it its whole slack.
        let spent_slack = (sums.rerun as f64 * SLACK) as u64;
        if sums.total > 0 {
            evidence.add_note(&TurnNote::LostTime {
                total_ms: sums.total,
                debt_ms: sums.debt + spent_slack,
            });
        }
    }
}

fn keep_span(spans: &mut VecDeque<Span>, new: Span) {
    match spans.back_mut() {
        _ if new.length() == 0 => {}
        Some(last) if new.from <= last.to && last.from <= new.to => {
            (last.from, last.to) = (last.from.min(new.from), last.to.max(new.to));
        }
        _ => spans.push_back(new),
    }
    if spans.len() > MAX_UNMATCHED {
        spans.pop_front();
    }
}

/// Returns whether a gap can break a limit on a sleep that has `rest` to go. A failover repeats the
/// sleep, which leaves half its length as slack.
pub fn is_sleep_delayed(rest: Duration, gap: Span) -> bool {
    rest.as_millis() as f64 * RERUN_SLACK < gap.length() as f64
}

/// Returns the part of a wait for CPUs that counts. It lets the debt grow only above the share of
/// waiting that the operator allows.
pub fn weigh_cpu_wait(waited: Duration, max_percent: u8) -> Duration {
    let allowed = f64::from(max_percent) / 100.0;
    waited.mul_f64((SLACK * (1.0 - allowed) / allowed).clamp(0.0, 1.0))
}

/// Judges a command that has started anew. `before` is the time from its first start to its last
/// start, and `run` the time of its last run, which stands for its usual duration.
pub fn judge_restarts(before: Duration, run: Duration, limit: Duration) -> Option<Incident> {
    let debt = before.saturating_sub(run.mul_f64(SLACK));
    (debt >= limit).then(|| Disturbance::LostTime(debt).judge())
}
