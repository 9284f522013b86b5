//! The creations that wait at this host for memory, in the order in which they came.
//! `cluster/search.rs` asks whose turn it is.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A try that lasts longer has found room, so the next creation may try too.
const REFUSAL_TIME: Duration = Duration::from_millis(250);

#[derive(Default)]
pub struct WaitingLine(Mutex<Waiters>);

#[derive(Default)]
struct Waiters {
    next_serial: u64,
    by_serial: BTreeMap<u64, Waiter>,
}

struct Waiter {
    /// Only creations that want the same hosts wait for each other.
    wish: String,
    trying_since: Option<Instant>,
}

/// The place of one creation in the line, until it is dropped.
pub struct Place {
    line: Arc<WaitingLine>,
    serial: u64,
}

impl WaitingLine {
    pub fn join(self: &Arc<Self>, wish: String) -> Place {
        let mut waiters = self.0.lock();
        waiters.next_serial += 1;
        let serial = waiters.next_serial;
        let trying_since = None;
        (waiters.by_serial).insert(serial, Waiter { wish, trying_since });
        let line = self.clone();
        Place { line, serial }
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().by_serial.len()
    }

    pub fn has_waiter(&self, wish: &str) -> bool {
        (self.0.lock().by_serial.values()).any(|waiter| waiter.wish == wish)
    }
}

impl Place {
    /// Notes the start of a try, unless an earlier creation with the same wish still lacks room.
    pub fn begin_try(&self, now: Instant) -> bool {
        let waiters = &mut self.line.0.lock().by_serial;
        let wish = &waiters[&self.serial].wish;
        let has_room =
            |other: &Waiter| other.trying_since.is_some_and(|at| now - at > REFUSAL_TIME);
        let mut earlier = waiters.range(..self.serial).map(|(_, other)| other);
        let is_next = earlier.all(|other| other.wish != *wish || has_room(other));
        if is_next && let Some(own) = waiters.get_mut(&self.serial) {
            own.trying_since = Some(now);
        }
        is_next
    }

    pub fn note_refusal(&self) {
        if let Some(own) = self.line.0.lock().by_serial.get_mut(&self.serial) {
            own.trying_since = None;
        }
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.line.0.lock().by_serial.remove(&self.serial);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn creation_waits_for_earlier_ones_that_want_the_same_hosts() {
        let (line, now) = (Arc::new(WaitingLine::default()), Instant::now());
        let [first, second, other] = ["any", "any", "host-2"].map(|wish| line.join(wish.into()));
        assert!(!second.begin_try(now) && other.begin_try(now) && first.begin_try(now));
        assert!(!second.begin_try(now), "the first may yet be refused");
        assert!(second.begin_try(now + 2 * REFUSAL_TIME));
        first.note_refusal();
        assert!(!second.begin_try(now + 2 * REFUSAL_TIME));
        drop(first);
        assert!(second.begin_try(now));
        assert_eq!(line.count(), 2);
    }
}
