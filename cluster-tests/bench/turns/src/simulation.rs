//! The `simulate` mode: the queue of checkpoints on one large host, in simulated time. Times are
//! microseconds, unless their name says otherwise.
//!
//! Each sandbox works, asks its model, and goes on once it has the answer and its checkpoint. The
//! stages of a checkpoint are taken as one, which holds a core.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};

use serde_json::{Value, json};
use tidepool_cluster_tests::figures::percentile;
use tidepool_cluster_tests::random::Random;
use tidepool_scheduler_core::engine::{ModelLatencies, StageQueue, Ticket, Urgency};

const SECOND: u64 = 1_000_000;
const CORES: usize = 64;
const FILES_COST: u64 = 20_000;
const DUMP_COST: u64 = 250_000;
/// The time between two steps of sandboxes that go in lockstep, as batches of rollouts do.
const WAVE: u64 = 20 * SECOND;
const WARM_UP: u64 = 60 * SECOND;
const END: u64 = 240 * SECOND;
const SANDBOXES: [usize; 9] = [100, 300, 1000, 2000, 4000, 6000, 7000, 8000, 10_000];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Policy {
    Tidepool,
    FirstInFirstOut,
    /// First in, first out, and every turn is a dump.
    FullEveryTurn,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Request,
    Answer,
    Commit(Ticket),
}

#[derive(Default)]
struct SimulatedSandbox {
    usual_latency: u64,
    latencies: ModelLatencies,
    /// The checkpoint that is queued or running.
    checkpoint: Option<Ticket>,
    /// When the answer came that is still held back.
    answered_at: Option<u64>,
}

struct Simulation {
    policy: Policy,
    /// After its first request, a sandbox asks only at multiples of this time. 1 means any time.
    tick: u64,
    random: Random,
    sandboxes: Vec<SimulatedSandbox>,
    /// The time of each event, and the number of its sandbox.
    events: BinaryHeap<Reverse<(u64, usize, Event)>>,
    queue: StageQueue<()>,
    /// The sandbox and the cost of each queued checkpoint.
    queued: HashMap<Ticket, (usize, u64)>,
    /// How long each answer waited for its checkpoint.
    exposed_ms: Vec<f64>,
}

pub(crate) fn compare_policies() -> Value {
    json!({"steady": simulate_policies(1), "lockstep": simulate_policies(WAVE)})
}

fn simulate_policies(tick: u64) -> Value {
    let simulate = |policy| SANDBOXES.map(|count| Simulation::new(policy, count, tick).run());
    json!({
        "tidepool": simulate(Policy::Tidepool),
        "first_in_first_out": simulate(Policy::FirstInFirstOut),
        "full_every_turn": simulate(Policy::FullEveryTurn),
    })
}

impl Simulation {
    fn new(policy: Policy, count: usize, tick: u64) -> Self {
        let mut random = Random::new(1);
        let build = |_| SimulatedSandbox {
            usual_latency: 2 * SECOND + random.below(8 * SECOND),
            ..SimulatedSandbox::default()
        };
        let sandboxes = (0..count).map(build).collect();
        let start = |n| Reverse((random.below(10 * SECOND), n, Event::Request));
        Self {
            events: (0..count).map(start).collect(),
            policy,
            tick,
            random,
            sandboxes,
            queue: StageQueue::new(CORES),
            queued: HashMap::new(),
            exposed_ms: Vec::new(),
        }
    }

    fn run(mut self) -> Value {
        while let Some(Reverse((now @ ..END, n, event))) = self.events.pop() {
            self.handle_event(now, n, event);
            self.release_answer(now, n);
            while let Some(ticket) = self.queue.poll_next() {
                let (n, cost) = self.queued.remove(&ticket).expect("it was queued");
                self.events
                    .push(Reverse((now + cost, n, Event::Commit(ticket))));
            }
        }
        let mean = self.exposed_ms.iter().sum::<f64>() / self.exposed_ms.len() as f64;
        json!({
            "sandboxes": self.sandboxes.len(),
            "exposed_ms_mean": mean.round(),
            "exposed_ms_p99": percentile(self.exposed_ms, 99),
        })
    }

    fn handle_event(&mut self, now: u64, n: usize, event: Event) {
        let sandbox = &mut self.sandboxes[n];
        match event {
            Event::Request => self.begin_request(now, n),
            Event::Answer => {
                sandbox.answered_at = Some(now);
                if let Some(ticket) = sandbox.checkpoint {
                    self.queue.set_urgency(ticket, Urgency::Waiting);
                }
            }
            Event::Commit(ticket) => {
                sandbox.checkpoint = None;
                self.queue.remove(ticket);
            }
        }
    }

    fn begin_request(&mut self, now: u64, n: usize) {
        let sandbox = &mut self.sandboxes[n];
        let urgency = match self.policy {
            Policy::Tidepool => sandbox.latencies.predict_answer(now),
            // With equal urgencies, the queue keeps the order of arrival.
            Policy::FirstInFirstOut | Policy::FullEveryTurn => Urgency::Waiting,
        };
        let latency = sandbox.usual_latency * (75 + self.random.below(50)) / 100;
        sandbox.latencies.push(latency);
        self.events.push(Reverse((now + latency, n, Event::Answer)));
        // Of ten turns, two need a process dump, three only files, and five no checkpoint.
        let cost = match (self.policy, self.random.below(10)) {
            (Policy::FullEveryTurn, _) | (_, 0..2) => DUMP_COST,
            (_, 2..5) => FILES_COST,
            _ => return,
        };
        let ticket = self.queue.push((), urgency);
        sandbox.checkpoint = Some(ticket);
        self.queued.insert(ticket, (n, cost));
    }

    /// Lets a sandbox work for up to 2 s, if it has both its answer and its checkpoint.
    fn release_answer(&mut self, now: u64, n: usize) {
        let sandbox = &mut self.sandboxes[n];
        if let Some(since) = sandbox
            .answered_at
            .take_if(|_| sandbox.checkpoint.is_none())
        {
            self.exposed_ms
                .extend((now > WARM_UP).then_some((now - since) as f64 / 1e3));
            let next = now + self.random.below(2 * SECOND);
            self.events.push(Reverse((
                next.next_multiple_of(self.tick),
                n,
                Event::Request,
            )));
        }
    }
}
