//! The order of captures and answers in one sandbox, by the turn machine of `scheduler/core`. Turns
//! wait on a [`Boundary`], and `agent/gate.rs` waits on a [`PendingAnswer`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_scheduler_core::turn::{AnswerId, BoundaryId, TurnLimits, TurnMachine};
use tokio::sync::Notify;

use crate::config::AnswerOptions;

/// How long a capture waits for an answer that streams.
const ANSWER_TIME: Duration = Duration::from_secs(5 * 60);

/// Drives the [`TurnMachine`] of a sandbox.
pub(crate) struct TurnOrder {
    machine: Mutex<TurnMachine>,
    changed: Notify,
    since: Instant,
    /// The last time at which a boundary was queued or ended.
    last_boundary: Mutex<Instant>,
}

impl TurnOrder {
    pub(crate) fn new(options: &AnswerOptions) -> Arc<Self> {
        let limits = TurnLimits {
            checkpoint: options.wait_limit().map(to_micros),
            answer: to_micros(ANSWER_TIME),
        };
        Arc::new(Self {
            machine: Mutex::new(TurnMachine::new(limits, options.durability.into())),
            changed: Notify::new(),
            since: Instant::now(),
            last_boundary: Mutex::new(Instant::now()),
        })
    }

    /// Queues a boundary.
    pub(crate) fn add_boundary(self: &Arc<Self>) -> Boundary {
        *self.last_boundary.lock() = Instant::now();
        Boundary {
            id: self.update(|machine, _| machine.add_boundary()),
            order: self.clone(),
        }
    }

    /// Notes that the journaling of an answer is over.
    pub(crate) fn end_journaling(&self, answer: AnswerId) {
        self.update(|machine, _| machine.end_journaling(answer));
    }

    pub(crate) fn is_answer_passing(&self) -> bool {
        self.machine.lock().is_answer_passing(self.now())
    }

    /// Waits at least `time`, and until no boundary has been queued or ended for that long.
    pub(crate) async fn wait_for_lull(&self, time: Duration) {
        let mut left = time;
        while !left.is_zero() {
            tokio::time::sleep(left).await;
            left = time.saturating_sub(self.last_boundary.lock().elapsed());
        }
    }

    fn now(&self) -> u64 {
        to_micros(self.since.elapsed())
    }

    fn update<T>(&self, change: impl FnOnce(&mut TurnMachine, u64) -> T) -> T {
        let done = change(&mut self.machine.lock(), self.now());
        self.changed.notify_waiters();
        done
    }

    /// Tries a step after every change, until it succeeds.
    async fn wait_until(&self, mut step: impl FnMut(&mut TurnMachine, u64) -> bool) {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            // Register before trying the step, so that no change goes unseen.
            changed.as_mut().enable();
            let now = self.now();
            let deadline = {
                let mut machine = self.machine.lock();
                if step(&mut machine, now) {
                    // The step may have set a new deadline for others.
                    self.changed.notify_waiters();
                    return;
                }
                machine.next_deadline(now)
            };
            let timeout = async {
                match deadline {
                    Some(at) => tokio::time::sleep(Duration::from_micros(at - now)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = changed => {}
                () = timeout => {}
            }
        }
    }
}

/// Converts to microseconds. A time too long for `u64` becomes one that leaves room for sums.
fn to_micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX / 4)
}

/// A boundary of a sandbox. Dropping it ends it.
pub(crate) struct Boundary {
    order: Arc<TurnOrder>,
    id: BoundaryId,
}

impl Boundary {
    /// Waits until the sandbox may be captured.
    pub(crate) async fn begin_capture(&self) {
        let id = self.id;
        let step = |machine: &mut TurnMachine, now| machine.try_capture(id, now);
        self.order.wait_until(step).await;
    }

    /// The sandbox is captured and runs on: its agents may get answers again.
    pub(crate) fn end_capture(&self) {
        self.order.update(|machine, _| machine.end_capture(self.id));
    }

    /// Notes that an agent waits for an answer, since its request led to this boundary.
    pub(crate) fn add_answer(&self) -> PendingAnswer {
        PendingAnswer {
            id: self.order.update(|machine, _| machine.add_answer(self.id)),
            order: self.order.clone(),
        }
    }
}

impl Drop for Boundary {
    fn drop(&mut self) {
        *self.order.last_boundary.lock() = Instant::now();
        self.order
            .update(|machine, _| machine.end_boundary(self.id));
    }
}

/// An answer on its way to an agent. Dropping it ends it.
pub(crate) struct PendingAnswer {
    order: Arc<TurnOrder>,
    pub(crate) id: AnswerId,
}

impl PendingAnswer {
    /// Waits until the answer's text may stream to the agent.
    pub(crate) async fn begin_passing(&self) {
        let id = self.id;
        let step = |machine: &mut TurnMachine, now| machine.try_pass(id, now);
        self.order.wait_until(step).await;
    }

    /// Waits until the agent may act on the answer. Returns false if the wait limit ran out before
    /// the capture or the commits that the answer waits for were over.
    pub(crate) async fn wait_to_act(&self) -> bool {
        let id = self.id;
        self.order
            .update(|machine, now| machine.begin_journaling(id, now));
        let step = |machine: &mut TurnMachine, now| machine.may_act(id, now);
        self.order.wait_until(step).await;
        self.order.machine.lock().is_settled(id)
    }
}

impl Drop for PendingAnswer {
    fn drop(&mut self) {
        self.order.update(|machine, _| machine.end_answer(self.id));
    }
}
