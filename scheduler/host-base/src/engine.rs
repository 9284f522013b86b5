//! The engine: limits how many checkpoints of this host are in each stage at once. `turn/` and
//! uploads call [`Engine::enter_stage`].
//!
//! The queues of `scheduler/core` choose the next checkpoint. A `Clean` turn enters no stage.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tidepool_scheduler_core::engine::{StageQueue, Ticket, Urgency};
use tidepool_scheduler_core::lost_time::Span;
use tokio::sync::{oneshot, watch};

use crate::clock::now_ms;
use crate::metrics::METRICS;

/// The steps of a checkpoint that compete for the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Freezing and dumping a small sandbox.
    Capture,
    /// The same for a large one. Separate, so that a small one never waits for it.
    LargeCapture,
    /// Cutting process images into chunks.
    Chunk,
    /// Sending one batch of chunks.
    Upload,
    Commit,
}

impl Stage {
    const ALL: [Self; 5] = [
        Self::Capture,
        Self::LargeCapture,
        Self::Chunk,
        Self::Upload,
        Self::Commit,
    ];

    fn count_slots(self, cores: usize) -> usize {
        match self {
            // More dumps than cores only slow each other down.
            Self::Capture => cores,
            // On a single core, `StageQueue::new` raises the 0 to 1.
            Self::LargeCapture => cores - 1,
            // Part of its time is spent waiting for uploads.
            Self::Chunk => 2 * cores,
            Self::Upload => 4 * cores,
            Self::Commit => 64,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Capture => "capture",
            Self::LargeCapture => "large_capture",
            Self::Chunk => "chunk",
            Self::Upload => "upload",
            Self::Commit => "commit",
        }
    }
}

/// The urgency of one checkpoint in all stages. Its clones change together.
#[derive(Debug, Clone)]
pub struct Priority {
    urgency: watch::Sender<Urgency>,
    /// The times in which it has waited behind the captures of others.
    queued: Arc<Mutex<Vec<Span>>>,
}

impl Priority {
    pub fn new(urgency: Urgency) -> Self {
        Self {
            urgency: watch::Sender::new(urgency),
            queued: Arc::default(),
        }
    }

    pub(crate) fn take_queued_times(&self) -> Vec<Span> {
        std::mem::take(&mut self.queued.lock())
    }

    /// Notes that an answer waits for the checkpoint now.
    pub(crate) fn set_waiting(&self) {
        self.urgency.send_replace(Urgency::Waiting);
    }
}

/// The queues of all stages.
pub struct Engine {
    stages: [Mutex<StageState>; Stage::ALL.len()],
    since: Instant,
}

struct StageState {
    /// The domain type is `()`, because a daemon serves only one domain.
    queue: StageQueue<()>,
    /// Dropping a sender tells its checkpoint that it has a slot.
    waiting: HashMap<Ticket, oneshot::Sender<()>>,
}

impl StageState {
    fn fill_slots(&mut self) {
        while let Some(ticket) = self.queue.poll_next() {
            self.waiting.remove(&ticket);
        }
    }
}

impl Engine {
    #[expect(clippy::new_without_default, reason = "it declares metrics")]
    pub fn new() -> Self {
        for stage in Stage::ALL {
            METRICS.declare_stage(stage.name());
        }
        let cores = std::thread::available_parallelism().map_or(1, |n| n.get());
        let build = |stage: Stage| StageState {
            queue: StageQueue::new(stage.count_slots(cores)),
            waiting: HashMap::new(),
        };
        Self {
            stages: Stage::ALL.map(build).map(Mutex::new),
            since: Instant::now(),
        }
    }

    /// Reads the clock of [`Urgency::Due`].
    pub(crate) fn now_us(&self) -> u64 {
        self.since.elapsed().as_micros() as u64
    }

    /// Waits for a slot of a stage.
    pub(crate) async fn enter_stage(&self, stage: Stage, priority: &Priority) -> Slot<'_> {
        let state = &self.stages[stage as usize];
        let mut urgency = priority.urgency.subscribe();
        let (admit, mut admitted) = oneshot::channel();
        let ticket = {
            let mut state = state.lock();
            let ticket = state.queue.push((), *urgency.borrow());
            state.waiting.insert(ticket, admit);
            state.fill_slots();
            ticket
        };
        // Made before the wait, so that a cancelled caller leaves the queue.
        let mut slot = Slot {
            state,
            stage,
            ticket,
            since: Instant::now(),
        };
        loop {
            tokio::select! {
                _ = &mut admitted => break,
                _ = urgency.changed() => state.lock().queue.set_urgency(ticket, *urgency.borrow()),
            }
        }
        METRICS.count_stage(stage.name(), "queued", slot.since.elapsed());
        // In the other stages, a large checkpoint also waits behind its own parts.
        if matches!(stage, Stage::Capture | Stage::LargeCapture) {
            (priority.queued.lock()).push(Span::ending_at(now_ms(), slot.since.elapsed()));
        }
        slot.since = Instant::now();
        slot
    }
}

/// A place in a stage, until it is dropped.
pub(crate) struct Slot<'a> {
    state: &'a Mutex<StageState>,
    stage: Stage,
    ticket: Ticket,
    since: Instant,
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        METRICS.count_stage(self.stage.name(), "running", self.since.elapsed());
        let mut state = self.state.lock();
        state.queue.remove(self.ticket);
        state.waiting.remove(&self.ticket);
        state.fill_slots();
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, poll};

    use super::*;

    #[tokio::test]
    async fn checkpoint_whose_answer_arrives_overtakes_and_a_cancelled_one_frees_its_slot() {
        let engine = Engine::new();
        let [early, late] = [1, 2].map(Urgency::Due).map(Priority::new);
        let mut running = Vec::new();
        while let Some(slot) = engine.enter_stage(Stage::Chunk, &early).now_or_never() {
            running.push(slot);
        }
        let mut first = engine.enter_stage(Stage::Chunk, &early).boxed();
        let mut second = engine.enter_stage(Stage::Chunk, &late).boxed();
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        late.set_waiting();
        assert!(poll!(&mut second).is_pending());
        running.pop();
        assert!(poll!(&mut first).is_pending());
        drop(second);
        assert!(poll!(&mut first).is_ready());
    }
}
