//! Starts collections while this node leads the meta group: on a schedule, after retention has
//! removed something, and when a node or a host asks for space.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::GroupId;
use tidepool_proto::wire::{request, response};
use tokio::sync::{Notify, watch};

use super::group::leads_group;
use super::retention::{MIN_AGE_MS, Retainer};
use crate::context::NodeContext;
use crate::maintenance::gc::{Collector, GcReport, load_report};
use crate::replication::driver::now_ms;
use crate::request_error::RequestError;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval of the checks while somebody waits for space.
const URGENT_CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A request waits this long for its collection. A node that relays it waits a little longer.
const REQUEST_WAIT: Duration = Duration::from_secs(2);
/// A longer pause is not waited for: a refused turn waits 30 s, and the collection needs time too.
const MAX_AWAITED_PAUSE: Duration = Duration::from_secs(25);
const MAX_COST_OF_FAILURE: Duration = Duration::from_millis(250);
const DAY: Duration = Duration::from_secs(24 * 3600);

/// The reason for a collection, in the order of urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Trigger {
    Schedule,
    /// Retention has removed something.
    Removals,
    /// A node or a host has asked for space.
    Space,
}

/// The last collection.
#[derive(Debug, Clone, Copy)]
struct LastRun {
    ended: Instant,
    /// The time of its work, without the wait for uploads.
    cost: Duration,
    was_useful: bool,
}

impl LastRun {
    /// Returns the pause before the next collection. Its factors are the budget of collections.
    fn choose_pause(&self, trigger: Trigger, every: Duration) -> Duration {
        let cost = self.cost;
        let scheduled = (cost * 100).min(DAY).max(cost * 4).max(every);
        match trigger {
            Trigger::Schedule => scheduled,
            Trigger::Removals => (cost * 20).max(Duration::from_secs(10)).min(scheduled),
            Trigger::Space if self.was_useful => Duration::ZERO,
            Trigger::Space => (cost * 4).min(scheduled),
        }
    }

    fn find_time_left(&self, trigger: Trigger, every: Duration) -> Duration {
        let pause = self.choose_pause(trigger, every);
        pause.saturating_sub(self.ended.elapsed())
    }
}

/// A collection that has ended. Its ticket is its number on this node.
#[derive(Debug, Clone, Copy, Default)]
struct Served {
    ticket: u64,
    swept_bytes: u64,
}

pub(super) struct Collections {
    context: Arc<NodeContext>,
    collector: Arc<Collector>,
    retainer: Arc<Retainer>,
    every: Duration,
    /// The ticket of the last collection that has begun.
    begun: AtomicU64,
    /// The highest ticket that a request waits for.
    wanted: AtomicU64,
    served: watch::Sender<Served>,
    /// A disk is short of space.
    is_hasty: Arc<AtomicBool>,
    last: Mutex<LastRun>,
    wake: Notify,
}

impl Collections {
    pub(super) fn new(
        context: Arc<NodeContext>,
        collector: Arc<Collector>,
        retainer: Arc<Retainer>,
        every: Duration,
    ) -> Self {
        Self {
            context,
            collector,
            retainer,
            every,
            begun: AtomicU64::new(0),
            wanted: AtomicU64::new(0),
            served: watch::Sender::default(),
            is_hasty: Arc::default(),
            last: Mutex::new(LastRun {
                ended: Instant::now(),
                cost: Duration::ZERO,
                was_useful: true,
            }),
            wake: Notify::new(),
        }
    }

    /// Orders a collection that begins after this call, and waits a moment for its end.
    pub(super) async fn reclaim(
        &self,
        r: request::Reclaim,
    ) -> Result<response::Reclaimed, RequestError> {
        // This fails on a node that does not lead the group.
        self.context.driver.sync_read(GroupId::META).await?;
        let next = self.begun.load(Relaxed) + 1;
        // A higher ticket is from another leader.
        let ticket = if r.ticket == 0 {
            next
        } else {
            r.ticket.min(next)
        };
        self.wanted.fetch_max(ticket, Relaxed);
        self.is_hasty.fetch_or(r.is_short, Relaxed);
        self.wake.notify_one();
        let time_left = self.last.lock().find_time_left(Trigger::Space, self.every);
        if time_left > MAX_AWAITED_PAUSE || !self.context.space.may_delete() {
            return Ok(response::Reclaimed::default());
        }
        let mut served = self.served.subscribe();
        let ended = served.wait_for(|served| served.ticket >= ticket);
        let ended = tokio::time::timeout(REQUEST_WAIT, ended).await;
        let swept_bytes = ended.ok().and_then(|served| Some(served.ok()?.swept_bytes));
        Ok(response::Reclaimed {
            ticket: if swept_bytes.is_some() { 0 } else { ticket },
            swept_bytes: swept_bytes.unwrap_or(0),
        })
    }

    /// Runs until the task is aborted.
    pub(super) async fn run(self: Arc<Self>) {
        let (mut trigger, mut was_leader) = (Trigger::Schedule, false);
        loop {
            let pause = match trigger {
                Trigger::Space => URGENT_CHECK_INTERVAL,
                _ => CHECK_INTERVAL,
            };
            let _ = tokio::time::timeout(pause, self.wake.notified()).await;
            let leads = leads_group(&self.context, GroupId::META);
            if !std::mem::replace(&mut was_leader, leads) && leads {
                self.recall_last_run().await;
            }
            if !leads {
                trigger = Trigger::Schedule;
                continue;
            }
            if self.is_wanted() {
                trigger = Trigger::Space;
            } else if self.retainer.take_removals() {
                trigger = Trigger::Removals;
            }
            let is_due = self
                .last
                .lock()
                .find_time_left(trigger, self.every)
                .is_zero();
            // Without space for its log entries, a collection would only stall the node.
            if is_due && self.context.space.may_delete() && self.collect(trigger).await {
                trigger = Trigger::Schedule;
            }
        }
    }

    fn is_wanted(&self) -> bool {
        self.wanted.load(Relaxed) > self.served.borrow().ticket
    }

    /// Continues the schedule of earlier leaders, so that restarts do not put collections off.
    async fn recall_last_run(&self) {
        let Ok(report) = self.context.run_blocking(load_report).await else {
            return;
        };
        let age = Duration::from_millis(now_ms().saturating_sub(report.ended_ms));
        let mut last = self.last.lock();
        let cost = measure_cost(&report);
        let recalled = LastRun { cost, ..*last };
        let age = age.min(recalled.choose_pause(Trigger::Schedule, self.every));
        if let Some(ended) = Instant::now()
            .checked_sub(age)
            .filter(|_| report.ended_ms > 0)
        {
            *last = LastRun { ended, ..recalled };
        }
    }

    /// Runs a collection. Returns false if an operator's has precedence.
    async fn collect(&self, trigger: Trigger) -> bool {
        let ticket = self.begun.fetch_add(1, Relaxed) + 1;
        if trigger == Trigger::Space {
            let is_hasty = self.is_hasty.load(Relaxed);
            let min_age_ms = if is_hasty { 0 } else { MIN_AGE_MS };
            if let Err(e) = self.retainer.apply_rules(min_age_ms).await {
                tracing::debug!(error = %e, "cannot apply the retention rules");
            }
        }
        let report = match self.collector.run_automatic(self.is_hasty.clone()).await {
            Ok(Some(report)) => report,
            Ok(None) => {
                tokio::time::sleep(CHECK_INTERVAL / 4).await;
                return false;
            }
            Err(e) => {
                tracing::debug!(error = %e, "cannot start a garbage collection");
                GcReport::default()
            }
        };
        let swept_bytes = report.swept_bytes;
        *self.last.lock() = LastRun {
            ended: Instant::now(),
            cost: measure_cost(&report),
            was_useful: swept_bytes > 0,
        };
        self.served.send_replace(Served {
            ticket,
            swept_bytes,
        });
        if self.is_wanted() {
            self.wake.notify_one();
        } else {
            self.is_hasty.store(false, Relaxed);
        }
        true
    }
}

/// Returns the time for which a collection worked. A failed one has mostly waited for a node.
fn measure_cost(report: &GcReport) -> Duration {
    let ms = report.ended_ms.saturating_sub(report.started_ms);
    let cost = Duration::from_millis(ms.saturating_sub(report.waited_ms));
    match report.error {
        Some(_) => cost.min(MAX_COST_OF_FAILURE),
        None => cost,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_grows_with_the_cost_and_shrinks_with_the_urgency() {
        let pauses = |cost_s, was_useful| {
            let last = LastRun {
                ended: Instant::now(),
                cost: Duration::from_secs(cost_s),
                was_useful,
            };
            let pause = |trigger| last.choose_pause(trigger, Duration::from_secs(600));
            [Trigger::Schedule, Trigger::Removals, Trigger::Space].map(|d| pause(d).as_secs())
        };
        assert_eq!(pauses(0, true), [600, 10, 0]);
        assert_eq!(pauses(60, true), [6000, 1200, 0]);
        assert_eq!(pauses(60, false), [6000, 1200, 240]);
        assert_eq!(pauses(3600, true), [86_400, 72_000, 0]);
        assert_eq!(pauses(86_400, false), [4 * 86_400; 3]);
    }
}
