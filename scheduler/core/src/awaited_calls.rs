//! The calls to a model that the programs of one instance wait for, or have to repeat. The host's
//! `sandbox/call_watch.rs` drives this. See `docs/design/111-model-calls.md`.
//!
//! Time is an argument, in milliseconds of the caller's clock.

use std::collections::BTreeMap;

/// A cut call masks its sandbox unless it is repeated within this time.
pub const REPEAT_MS: u64 = 30_000;
/// The name of a call whose request has not been read. Any later request counts as its repetition.
pub const UNREAD: u64 = 0;
/// A client that has hung up this shortly before the end of a killed command died with it.
const KILL_MS: u64 = 5000;

/// A call keeps its id when it is cut and repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct CallId(u64);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CutCause {
    Restore,
    Restart,
    /// The proxy has held the answer back until its client gave up, or has withheld it.
    Hold,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    /// It is open, and its client may be killed.
    Dismissed,
    Cut {
        cause: CutCause,
        at_ms: u64,
    },
}

#[derive(Debug, Default)]
pub struct AwaitedCalls {
    next: u64,
    calls: BTreeMap<CallId, (u64, State)>,
}

impl AwaitedCalls {
    fn add(&mut self, name: u64, state: State) -> CallId {
        self.next += 1;
        self.calls.insert(CallId(self.next), (name, state));
        CallId(self.next)
    }

    /// Adds a call that was open before this daemon served the instance.
    pub fn add_cut(&mut self, name: u64, cause: CutCause, at_ms: u64) {
        if name != UNREAD || self.find_cut(UNREAD).is_none() {
            self.add(name, State::Cut { cause, at_ms });
        }
    }

    fn find_cut(&self, name: u64) -> Option<(CallId, CutCause)> {
        self.calls.iter().find_map(|(id, call)| match call {
            (own, State::Cut { cause, .. }) if *own == name => Some((*id, *cause)),
            _ => None,
        })
    }

    /// Opens a call. If it repeats a cut call, also returns the cause of that cut.
    pub fn begin(&mut self, name: u64) -> (CallId, Option<CutCause>) {
        if name == UNREAD {
            return (self.add(name, State::Open), None);
        }
        (self.calls).retain(|_, call| !matches!(call, (UNREAD, State::Cut { .. })));
        let Some((id, cause)) = self.find_cut(name) else {
            return (self.add(name, State::Open), None);
        };
        self.calls.insert(id, (name, State::Open));
        (id, Some(cause))
    }

    /// Ends an open call. With a `cause`, its client has to repeat it.
    pub fn end(&mut self, id: CallId, cause: Option<CutCause>, at_ms: u64) {
        if let (Some((name, State::Open)), Some(cause)) = (self.calls.remove(&id), cause) {
            self.calls.insert(id, (name, State::Cut { cause, at_ms }));
        }
    }

    /// Notes that a command was killed. Its clients hang up for that reason, and not for a hold.
    pub fn dismiss(&mut self, now_ms: u64) {
        self.calls.retain(|_, (_, state)| match *state {
            State::Cut { cause, at_ms } => cause != CutCause::Hold || at_ms + KILL_MS < now_ms,
            State::Open | State::Dismissed => {
                *state = State::Dismissed;
                true
            }
        });
    }

    /// Gives the clients of all cut calls their whole time again, as after a pause.
    pub fn restart_waits(&mut self, now_ms: u64) {
        for (_, state) in self.calls.values_mut() {
            if let State::Cut { at_ms, .. } = state {
                *at_ms = now_ms;
            }
        }
    }

    /// Lists the names of the calls that a restore of the present state would find cut.
    pub fn list(&self) -> BTreeMap<CallId, u64> {
        BTreeMap::from_iter(self.calls.iter().map(|(id, (name, _))| (*id, *name)))
    }

    /// Lists the names of the open calls.
    pub fn list_open(&self) -> impl Iterator<Item = u64> {
        let is_open = |(_, state): &&(u64, State)| !matches!(state, State::Cut { .. });
        self.calls.values().filter(is_open).map(|(name, _)| *name)
    }

    /// Returns the time at which the oldest cut call masks.
    pub fn find_deadline(&self) -> Option<u64> {
        let deadlines = self.calls.values().filter_map(|(_, state)| match state {
            State::Cut { at_ms, .. } => Some(at_ms + REPEAT_MS),
            State::Open | State::Dismissed => None,
        });
        deadlines.min()
    }

    /// Removes the cut calls that are not repeated by `now_ms`. Returns the cause of one of them.
    pub fn take_overdue(&mut self, now_ms: u64) -> Option<CutCause> {
        let mut overdue = None;
        self.calls.retain(|_, (_, state)| match *state {
            State::Cut { cause, at_ms } if at_ms + REPEAT_MS <= now_ms => {
                overdue = Some(cause);
                false
            }
            _ => true,
        });
        overdue
    }
}

#[cfg(test)]
mod tests {
    use super::CutCause::*;
    use super::*;

    fn restore(names: &[u64]) -> AwaitedCalls {
        let mut calls = AwaitedCalls::default();
        names
            .iter()
            .for_each(|name| calls.add_cut(*name, Restore, 0));
        calls
    }

    #[test]
    fn each_cut_call_needs_its_own_repetition_in_time() {
        let mut calls = restore(&[7, 7, UNREAD]);
        assert_eq!(calls.begin(UNREAD).1, None);
        assert_eq!(calls.begin(8).1, None);
        assert_eq!(calls.begin(7).1, Some(Restore));
        assert_eq!(calls.take_overdue(REPEAT_MS - 1), None);
        calls.restart_waits(1);
        assert_eq!(calls.take_overdue(REPEAT_MS), None);
        assert_eq!(calls.take_overdue(REPEAT_MS + 1), Some(Restore));
        assert_eq!(calls.find_deadline(), None);
    }

    #[test]
    fn call_is_listed_once_from_its_cut_until_its_answer() {
        let mut calls = restore(&[7]);
        let before = calls.list();
        let (id, _) = calls.begin(7);
        assert_eq!(calls.list(), before);
        calls.end(id, Some(Hold), 0);
        assert_eq!((calls.list(), calls.list_open().count()), (before, 0));
        let (id, _) = calls.begin(7);
        calls.end(id, None, 0);
        assert!(calls.list().is_empty());
    }

    #[test]
    fn kill_excuses_only_the_hang_ups_that_it_has_caused() {
        let mut calls = restore(&[1]);
        let [old, recent, open] = [2, 3, 4].map(|name| calls.begin(name).0);
        calls.end(old, Some(Hold), 0);
        calls.end(recent, Some(Hold), KILL_MS);
        calls.dismiss(KILL_MS + 1);
        calls.end(open, Some(Hold), KILL_MS + 2);
        assert_eq!(Vec::from_iter(calls.list().into_values()), [1, 2]);
    }
}
