//! The starts that a host without sandboxes has refused lately. Their clients will ask again, so
//! they are waiting work of an empty fleet. `room.rs` notes them, and the health check reports
//! them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Longer than the pause of a client between two tries, and than that between two reports.
const MEMORY: Duration = Duration::from_secs(10);
const MAX_TICKETS: usize = 4096;

/// The time of the last refusal of each ticket.
#[derive(Default)]
pub struct RefusedWork(Mutex<BTreeMap<u64, Instant>>);

impl RefusedWork {
    pub(crate) fn note_refusal(&self, ticket: u64, now: Instant) {
        let mut tickets = self.0.lock();
        if tickets.len() < MAX_TICKETS || tickets.contains_key(&ticket) {
            tickets.insert(ticket, now);
        }
    }

    /// Forgets a creation that waits at this host, and is counted there.
    pub fn forget_refusal(&self, ticket: u64) {
        self.0.lock().remove(&ticket);
    }

    pub fn list_tickets(&self, now: Instant) -> Vec<u64> {
        let mut tickets = self.0.lock();
        tickets.retain(|_, at| now < *at + MEMORY);
        tickets.keys().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_counts_once_and_only_while_its_client_asks() {
        let (refused, start) = (RefusedWork::default(), Instant::now());
        for (ticket, at) in [(1, start), (2, start), (2, start + MEMORY / 2)] {
            refused.note_refusal(ticket, at);
        }
        assert_eq!(refused.list_tickets(start + MEMORY / 2), [1, 2]);
        assert_eq!(refused.list_tickets(start + MEMORY), [2]);
    }
}
