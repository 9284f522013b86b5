//! The calls to a model that the programs of one instance wait for, or have to repeat. The host's
//! `sandbox/call_watch.rs` drives this. See `docs/design/112-model-calls.md`.
//!
//! Time is an argument, in milliseconds of the caller's clock.

use std::collections::BTreeMap;

/// A cut call masks its sandbox unless it is repeated within this time.
pub const REPEAT_MS: u64 = 30_000;
/// The name of a call whose request has not been read. Any later request counts as its repetition.
pub const UNREAD: u64 = 0;
/// A client that hangs up this close to the end of a killed command has died with that command.
const KILL_MS: u64 = 5000;
/// Nobody waits longer for a call that is no step. It may be a subscription, or an unused
/// connection.
pub const SIDE_CALL_MS: u64 = 10_000;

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
pub enum CallKind {
    /// Its request ends a turn.
    Step,
    Side,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open(CallKind),
    Cut(CutCause),
}

#[derive(Debug, Clone, Copy)]
struct Call {
    name: u64,
    state: State,
    since_ms: u64,
}

#[derive(Debug, Default)]
pub struct AwaitedCalls {
    next: u64,
    calls: BTreeMap<CallId, Call>,
    /// The time at which a killed command last ended.
    killed_ms: Option<u64>,
}

impl AwaitedCalls {
    fn set_call(&mut self, id: Option<CallId>, name: u64, state: State, since_ms: u64) -> CallId {
        self.next += 1;
        let id = id.unwrap_or(CallId(self.next));
        self.calls.insert(
            id,
            Call {
                name,
                state,
                since_ms,
            },
        );
        id
    }

    /// Adds a call that was open before this daemon served the instance.
    pub fn add_cut(&mut self, name: u64, cause: CutCause, now_ms: u64) {
        if name != UNREAD || self.find_cut(UNREAD).is_none() {
            self.set_call(None, name, State::Cut(cause), now_ms);
        }
    }

    fn list_cuts(&self) -> impl Iterator<Item = (CallId, &Call, CutCause)> {
        self.calls.iter().filter_map(|(id, call)| match call.state {
            State::Cut(cause) => Some((*id, call, cause)),
            State::Open(_) => None,
        })
    }

    fn find_cut(&self, name: u64) -> Option<(CallId, CutCause)> {
        let found = self.list_cuts().find(|(_, call, _)| call.name == name);
        found.map(|(id, _, cause)| (id, cause))
    }

    /// Removes the cut calls that `is_over` selects. Returns the cause of one of them.
    fn remove_cuts(&mut self, is_over: impl Fn(&Call, CutCause) -> bool) -> Option<CutCause> {
        let over = self
            .list_cuts()
            .filter(|(_, call, cause)| is_over(call, *cause));
        let over = BTreeMap::from_iter(over.map(|(id, _, cause)| (id, cause)));
        self.calls.retain(|id, _| !over.contains_key(id));
        over.into_values().next()
    }

    /// Opens a call. If it repeats a cut call, also returns the cause of that cut.
    pub fn begin(&mut self, name: u64, kind: CallKind, now_ms: u64) -> (CallId, Option<CutCause>) {
        if name != UNREAD {
            self.remove_cuts(|call, _| call.name == UNREAD);
        }
        let (id, cause) = self.find_cut(name).filter(|_| name != UNREAD).unzip();
        (self.set_call(id, name, State::Open(kind), now_ms), cause)
    }

    /// Ends an open call. With a `cause`, its client has to repeat it.
    pub fn end(&mut self, id: CallId, cause: Option<CutCause>, now_ms: u64) {
        let (Some(call), Some(cause)) = (self.calls.remove(&id), cause) else {
            return;
        };
        let was_killed = |at: u64| call.since_ms <= at && now_ms <= at + KILL_MS;
        if cause != CutCause::Hold || !self.killed_ms.is_some_and(was_killed) {
            self.set_call(Some(id), call.name, State::Cut(cause), now_ms);
        }
    }

    /// Notes that a command was killed. Its clients hang up for that reason, and not for a hold.
    pub fn note_kill(&mut self, now_ms: u64) {
        self.killed_ms = Some(now_ms);
        self.remove_cuts(|call, cause| {
            cause == CutCause::Hold && now_ms <= call.since_ms + KILL_MS
        });
    }

    /// Gives the clients of all cut calls their whole time again, as after a pause.
    pub fn restart_waits(&mut self, now_ms: u64) {
        let cuts = self
            .calls
            .values_mut()
            .filter(|call| matches!(call.state, State::Cut(_)));
        cuts.for_each(|call| call.since_ms = now_ms);
    }

    /// Lists the names of the calls that a restore of the present state would find cut.
    pub fn list(&self, now_ms: u64) -> BTreeMap<CallId, u64> {
        let is_unused = |call: &Call| call.name == UNREAD && call.has_outstayed(now_ms);
        let calls = self.calls.iter().filter(|(_, call)| !is_unused(call));
        BTreeMap::from_iter(calls.map(|(id, call)| (*id, call.name)))
    }

    /// Returns whether a call of one of these kinds is open, and worth a wait.
    pub fn has_open_call(&self, kinds: &[CallKind], now_ms: u64) -> bool {
        let mut calls = self
            .calls
            .values()
            .filter(|call| !call.has_outstayed(now_ms));
        calls.any(|call| matches!(call.state, State::Open(kind) if kinds.contains(&kind)))
    }

    /// Returns the time at which the oldest cut call masks.
    pub fn find_deadline(&self) -> Option<u64> {
        let deadlines = self
            .list_cuts()
            .map(|(_, call, _)| call.since_ms + REPEAT_MS);
        deadlines.min()
    }

    /// Removes the cut calls that are not repeated by `now_ms`. Returns the cause of one of them.
    pub fn take_overdue(&mut self, now_ms: u64) -> Option<CutCause> {
        self.remove_cuts(|call, _| call.since_ms + REPEAT_MS <= now_ms)
    }
}

impl Call {
    fn has_outstayed(&self, now_ms: u64) -> bool {
        self.state == State::Open(CallKind::Side) && self.since_ms + SIDE_CALL_MS <= now_ms
    }
}

#[cfg(test)]
mod tests {
    use super::CallKind::*;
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
        let causes = [UNREAD, 8, 7].map(|name| calls.begin(name, Step, 0).1);
        assert_eq!(causes, [None, None, Some(Restore)]);
        assert_eq!(calls.take_overdue(REPEAT_MS - 1), None);
        calls.restart_waits(1);
        assert_eq!(calls.take_overdue(REPEAT_MS), None);
        assert_eq!(calls.take_overdue(REPEAT_MS + 1), Some(Restore));
        assert_eq!(calls.find_deadline(), None);
    }

    #[test]
    fn call_is_listed_once_from_its_cut_until_its_answer() {
        let mut calls = restore(&[7]);
        let before = calls.list(0);
        let (id, _) = calls.begin(7, Step, 0);
        assert_eq!(calls.list(0), before);
        calls.end(id, Some(Hold), 0);
        assert!(calls.list(0) == before && !calls.has_open_call(&[Step], 0));
        let (id, _) = calls.begin(7, Step, 0);
        calls.end(id, None, 0);
        assert!(calls.list(0).is_empty());
    }

    #[test]
    fn kill_excuses_only_the_hang_ups_that_it_has_caused() {
        let mut calls = restore(&[1]);
        let [old, recent, open, other] = [2, 3, 4, 5].map(|name| calls.begin(name, Step, 0).0);
        calls.end(old, Some(Hold), 0);
        calls.end(recent, Some(Hold), KILL_MS);
        calls.note_kill(KILL_MS + 1);
        calls.end(open, Some(Hold), KILL_MS + 2);
        calls.end(other, Some(Hold), 3 * KILL_MS);
        assert_eq!(Vec::from_iter(calls.list(0).into_values()), [1, 2, 5]);
    }

    #[test]
    fn old_subscription_delays_nobody_and_an_old_unused_connection_is_no_call() {
        let mut calls = AwaitedCalls::default();
        for (name, kind) in [(UNREAD, Side), (1, Side), (2, Step)] {
            calls.begin(name, kind, 0);
        }
        assert!(calls.has_open_call(&[Side], 0) && calls.list(0).len() == 3);
        assert!(!calls.has_open_call(&[Side], SIDE_CALL_MS));
        assert!(calls.has_open_call(&[Step], SIDE_CALL_MS));
        assert_eq!(
            Vec::from_iter(calls.list(SIDE_CALL_MS).into_values()),
            [1, 2]
        );
    }
}
