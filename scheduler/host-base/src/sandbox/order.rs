//! The order of captures and answers in one sandbox, by the turn machine of `scheduler/core`. Turns
//! wait on a [`Boundary`], and `agent/gate.rs` waits on a [`PendingAnswer`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_scheduler_core::turn::{AnswerId, BoundaryId, Occasion, TurnLimits, TurnMachine};
use tokio::sync::Notify;

use crate::config::AnswerOptions;

// The fields of `TurnLimits` explain these times.
pub(crate) const ANSWER_TIME: Duration = Duration::from_secs(5 * 60);
const GATHER_TIME: Duration = Duration::from_millis(10);
const SHARE_TIME: Duration = Duration::from_secs(15);
/// Well below the time that clients wait for headers.
const HOLD_TIME: Duration = Duration::from_secs(20);

/// Drives the [`TurnMachine`] of a sandbox.
pub struct TurnOrder {
    machine: Mutex<TurnMachine>,
    changed: Notify,
    since: Instant,
    /// The last time at which a boundary was queued or ended.
    last_boundary: Mutex<Instant>,
    /// The time of the dump, if the last turn has kept it for servers that ran.
    kept_dump_at: Mutex<Option<Instant>>,
    /// Each [`PassedHead`] has a reference.
    heads: Arc<()>,
}

/// An agent has the head of a response whose body is held. Clients repeat no such call.
pub(crate) struct PassedHead {
    _share: Arc<()>,
}

impl TurnOrder {
    pub(crate) fn new(options: &AnswerOptions) -> Arc<Self> {
        let limits = TurnLimits {
            checkpoint: options.wait_limit().map(to_micros),
            answer: to_micros(ANSWER_TIME),
            gather: to_micros(GATHER_TIME),
            share: to_micros(SHARE_TIME),
            hold: to_micros(HOLD_TIME),
        };
        Arc::new(Self {
            machine: Mutex::new(TurnMachine::new(limits, options.durability.into())),
            changed: Notify::new(),
            since: Instant::now(),
            last_boundary: Mutex::new(Instant::now()),
            kept_dump_at: Mutex::new(None),
            heads: Arc::default(),
        })
    }

    /// Queues a boundary that a user waits for.
    pub fn add_boundary(self: &Arc<Self>) -> Boundary {
        self.add_boundary_for(Occasion::Command)
    }

    pub(crate) fn add_boundary_for(self: &Arc<Self>, occasion: Occasion) -> Boundary {
        *self.last_boundary.lock() = Instant::now();
        Boundary {
            id: self.update(|machine, now| machine.add_boundary(occasion, now)),
            order: self.clone(),
        }
    }

    /// Adds the answer to a request, unless the capture of the boundary has begun.
    pub(crate) fn try_join(self: &Arc<Self>, boundary: BoundaryId) -> Option<PendingAnswer> {
        Some(PendingAnswer {
            id: self.update(|machine, now| machine.try_join(boundary, now))?,
            order: self.clone(),
        })
    }

    /// Adds an answer that needs no new checkpoint.
    pub(crate) fn add_replay(self: &Arc<Self>) -> PendingAnswer {
        PendingAnswer {
            id: self.update(|machine, _| machine.add_replay()),
            order: self.clone(),
        }
    }

    /// Notes that the journaling of an answer is over.
    pub(crate) fn end_journaling(&self, answer: AnswerId) {
        self.update(|machine, _| machine.end_journaling(answer));
    }

    pub fn is_answer_passing(&self) -> bool {
        self.machine.lock().is_answer_passing()
    }

    /// Waits until no capture is under way, and keeps the host's own checkpoints from beginning.
    pub(crate) async fn pass_head(&self) -> PassedHead {
        let _share = self.heads.clone();
        self.wait_until(|machine, _| !machine.is_capturing()).await;
        PassedHead { _share }
    }

    pub(crate) fn has_passed_head(&self) -> bool {
        Arc::strong_count(&self.heads) > 1
    }

    /// Returns whether streams have kept a request from its checkpoint for [`ANSWER_TIME`].
    pub(crate) fn is_overdue(&self) -> bool {
        self.machine.lock().is_overdue(self.now())
    }

    /// Makes lulls count from a dump, since the turns after it have not saved the processes.
    pub(crate) fn set_kept_dump(&self, dumped_at: Option<Instant>) {
        *self.kept_dump_at.lock() = dumped_at;
    }

    /// Waits at least `time`, and until no boundary has been queued or ended for that long.
    pub(crate) async fn wait_for_lull(&self, time: Duration) {
        let mut left = time;
        while !left.is_zero() {
            tokio::time::sleep(left).await;
            let last_boundary = *self.last_boundary.lock();
            let since = self.kept_dump_at.lock().unwrap_or(last_boundary);
            left = time.saturating_sub(since.elapsed());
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
            let wait = {
                let mut machine = self.machine.lock();
                // Read under the lock, so that the machine's time never goes back.
                let now = self.now();
                if step(&mut machine, now) {
                    // The step may have set a new deadline for others.
                    self.changed.notify_waiters();
                    return;
                }
                machine.next_deadline(now).map(|at| at - now)
            };
            let timeout = async {
                match wait {
                    Some(us) => tokio::time::sleep(Duration::from_micros(us)).await,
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
pub struct Boundary {
    order: Arc<TurnOrder>,
    pub(crate) id: BoundaryId,
}

impl Boundary {
    /// Waits until the sandbox may be captured.
    pub async fn begin_capture(&self) {
        let id = self.id;
        let step = |machine: &mut TurnMachine, now| machine.try_capture(id, now);
        self.order.wait_until(step).await;
    }

    /// The sandbox is captured and runs on: its agents may get answers again.
    pub(crate) fn end_capture(&self) {
        self.order.update(|machine, _| machine.end_capture(self.id));
    }

    /// Returns whether any answer waits for its checkpoint.
    pub(crate) fn is_awaited(&self) -> bool {
        self.order.machine.lock().is_awaited(self.id)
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
    pub(crate) async fn wait_for_capture(&self) {
        let step = |machine: &mut TurnMachine, _| machine.is_captured(self.id);
        self.order.wait_until(step).await;
    }

    /// Waits until the answer's text may stream to the agent.
    pub(crate) async fn begin_passing(&self) {
        let id = self.id;
        let step = |machine: &mut TurnMachine, now| machine.try_pass(id, now);
        self.order.wait_until(step).await;
    }

    /// Notes that the model has finished the answer.
    pub(crate) fn mark_complete(&self) {
        self.order
            .update(|machine, _| machine.mark_complete(self.id));
    }

    /// Notes whether the agent leaves the answer unread.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.order
            .update(|machine, _| machine.set_stalled(self.id, is_stalled));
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
