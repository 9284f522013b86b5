//! The engine queue: decides which checkpoint of a host gets the next slot of a stage.
//!
//! A stage is a step of checkpoints with a limit on concurrency; a slot is the right to run in it.
//! A job whose answer already waits goes first, then the one whose answer is due earliest, then
//! bulk work. Domains of equal urgency take turns. The daemon has one [`StageQueue`] for each
//! stage, and `ops/bench turns simulate` runs the same code with thousands of sandboxes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// A request for a slot, numbered in the order of arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(u64);

/// The urgency of a job, most urgent first. A job here is a piece of work that needs a slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// The result of a command, or the answer of a model, waits for it.
    Waiting,
    /// The answer is expected at this time, in microseconds of the caller's clock.
    Due(u64),
    /// No answer waits: images, and checkpoints of long commands.
    Bulk,
}

#[derive(Debug)]
struct DomainQueue {
    /// Grows by one with each slot that the domain gets. At equal urgency, the lowest goes first.
    served: u64,
    jobs: BTreeSet<(Urgency, Ticket)>,
}

/// The jobs that wait for one stage or run in it. `D` names a domain.
#[derive(Debug)]
pub struct StageQueue<D> {
    slots: usize,
    running: BTreeSet<Ticket>,
    queued: BTreeMap<Ticket, (D, Urgency)>,
    /// Only domains with queued jobs.
    domains: BTreeMap<D, DomainQueue>,
    next: u64,
}

impl<D: Ord + Clone> StageQueue<D> {
    pub fn new(slots: usize) -> Self {
        Self {
            slots: slots.max(1),
            running: BTreeSet::new(),
            queued: BTreeMap::new(),
            domains: BTreeMap::new(),
            next: 0,
        }
    }

    /// Queues a job. Every ticket is given back with [`Self::remove`].
    pub fn push(&mut self, domain: D, urgency: Urgency) -> Ticket {
        let ticket = Ticket(self.next);
        self.next += 1;
        // A domain starts level with the least served one: absence earns no credit.
        let served = self.domains.values().map(|d| d.served).min().unwrap_or(0);
        let jobs = BTreeSet::new();
        let queue = self.domains.entry(domain.clone());
        let queue = queue.or_insert(DomainQueue { served, jobs });
        queue.jobs.insert((urgency, ticket));
        self.queued.insert(ticket, (domain, urgency));
        ticket
    }

    /// Changes the urgency of a job, if it is still queued.
    pub fn set_urgency(&mut self, ticket: Ticket, urgency: Urgency) {
        if let Some((domain, old)) = self.queued.get_mut(&ticket)
            && let Some(queue) = self.domains.get_mut(domain)
        {
            queue.jobs.remove(&(*old, ticket));
            queue.jobs.insert((urgency, ticket));
            *old = urgency;
        }
    }

    /// Gives a free slot to the next job.
    pub fn poll_next(&mut self) -> Option<Ticket> {
        if self.running.len() >= self.slots {
            return None;
        }
        let firsts = self.domains.values_mut();
        let firsts = firsts.filter_map(|queue| Some((*queue.jobs.first()?, queue)));
        let ((_, ticket), queue) =
            firsts.min_by_key(|((urgency, ticket), queue)| (*urgency, queue.served, *ticket))?;
        queue.served += 1;
        self.remove(ticket);
        self.running.insert(ticket);
        Some(ticket)
    }

    /// Ends a job, queued or running.
    pub fn remove(&mut self, ticket: Ticket) {
        self.running.remove(&ticket);
        if let Some((domain, urgency)) = self.queued.remove(&ticket)
            && let Some(queue) = self.domains.get_mut(&domain)
        {
            queue.jobs.remove(&(urgency, ticket));
            if queue.jobs.is_empty() {
                self.domains.remove(&domain);
            }
        }
    }
}

/// The last latencies of one sandbox's model, in microseconds.
#[derive(Debug, Clone, Default)]
pub struct ModelLatencies(VecDeque<u64>);

impl ModelLatencies {
    const KEPT: usize = 8;

    pub fn push(&mut self, latency: u64) {
        self.0.truncate(Self::KEPT - 1);
        self.0.push_front(latency);
    }

    /// Predicts when the answer to a request made at `now` arrives: after the shortest recent
    /// latency, or at once if none is known.
    pub fn predict_answer(&self, now: u64) -> Urgency {
        Urgency::Due(now + self.0.iter().min().unwrap_or(&0))
    }
}

/// Returns the time between checkpoints of a long command: at least 30 s, and long enough to keep
/// freezes at 1 % of the time. `frozen` is the length of the last freeze.
pub fn choose_interval(frozen: Duration) -> Duration {
    frozen.saturating_mul(100).max(Duration::from_secs(30))
}
