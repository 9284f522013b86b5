//! The calls that a sandbox has sent to its model, and on whose answers no agent has acted. They
//! outlive an instance, so that a restored agent's retry takes its call over. `turns` calls this.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tokio_util::sync::CancellationToken;

use crate::Meaning;
use crate::budget::MemoryBudget;
use crate::generation::Generation;

/// The bytes of all open requests and responses of a sandbox. Further ones get status 429.
const MEMORY_BYTES: usize = 512 << 20;
/// A call waits for its retry so long after the end of its instance.
const RETRY_TIME: Duration = Duration::from_secs(10 * 60);

/// The proxy of one instance.
#[derive(Clone)]
pub(crate) struct Holder {
    id: u64,
    /// It is cancelled when the instance ends.
    pub(crate) end: CancellationToken,
}

struct Entry {
    id: u64,
    meaning: Meaning,
    /// It keeps the request to the model open.
    generation: Generation,
    /// Each instance gets a call at most once.
    holders: Vec<u64>,
}

/// The calls of one sandbox on this host.
pub struct SentCalls {
    pub(crate) memory: Arc<MemoryBudget>,
    entries: Mutex<Vec<Entry>>,
    next_id: AtomicU64,
    sent: AtomicU64,
    /// It is cancelled, and replaced, when the present calls are dismissed.
    dismissal: Mutex<CancellationToken>,
}

impl Default for SentCalls {
    fn default() -> Self {
        Self::with_memory(MEMORY_BYTES)
    }
}

impl SentCalls {
    pub fn with_memory(bytes: usize) -> Self {
        Self {
            memory: MemoryBudget::new(bytes),
            entries: Mutex::default(),
            next_id: AtomicU64::default(),
            sent: AtomicU64::default(),
            dismissal: Mutex::default(),
        }
    }

    /// Keeps the present calls for no retry. Each is cancelled as soon as it has no client.
    pub fn dismiss(&self) {
        self.entries.lock().clear();
        std::mem::take(&mut *self.dismissal.lock()).cancel();
    }

    pub fn is_empty(&self) -> bool {
        self.entries.lock().is_empty()
    }

    /// Counts all calls so far, also those that have ended.
    pub fn count_sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    pub(crate) fn add_holder(&self) -> Holder {
        Holder {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            end: CancellationToken::new(),
        }
    }

    /// Enters a call that is about to be sent.
    pub(crate) fn enter(
        self: &Arc<Self>,
        meaning: Meaning,
        generation: Generation,
        holder: &Holder,
    ) -> Call {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.sent.fetch_add(1, Ordering::Relaxed);
        self.entries.lock().push(Entry {
            id,
            meaning,
            generation: generation.clone(),
            holders: vec![holder.id],
        });
        self.build_call(id, generation, holder)
    }

    /// Takes over an equal call of another instance, running or complete.
    pub(crate) fn take_over(self: &Arc<Self>, meaning: Meaning, holder: &Holder) -> Option<Call> {
        let mut entries = self.entries.lock();
        let is_match =
            |entry: &Entry| entry.meaning == meaning && !entry.holders.contains(&holder.id);
        entries.retain(|entry| !is_match(entry) || entry.generation.is_sound());
        let entry = entries.iter_mut().find(|entry| is_match(entry))?;
        entry.holders.push(holder.id);
        Some(self.build_call(entry.id, entry.generation.clone(), holder))
    }

    /// Undoes a take-over, since the journal has `answer` for that request. A call with this very
    /// answer was journaled just before the end of its instance, and is dropped.
    pub(crate) fn give_back(&self, mut call: Call, holder: &Holder, answer: &[u8]) {
        // The entry stays, so its place must not remove it.
        let id = call.place.take().map(|mut place| {
            place.calls = Weak::new();
            place.id
        });
        self.entries.lock().retain_mut(|entry| {
            if Some(entry.id) == id {
                entry.holders.retain(|own| *own != holder.id);
            }
            entry.holders.contains(&holder.id) || !entry.generation.has_body(answer)
        });
    }

    fn build_call(self: &Arc<Self>, id: u64, generation: Generation, holder: &Holder) -> Call {
        let place = Place {
            calls: Arc::downgrade(self),
            id,
            instance_end: holder.end.clone(),
        };
        Call {
            generation,
            dismissal: self.dismissal.lock().clone(),
            place: Some(place),
        }
    }
}

/// An instance's hold on a response.
pub(crate) struct Call {
    pub(crate) generation: Generation,
    pub(crate) dismissal: CancellationToken,
    place: Option<Place>,
}

impl Call {
    /// Wraps an answer from the journal, which offers that answer to retries by itself.
    pub(crate) fn of_replay(generation: Generation) -> Self {
        Self {
            generation,
            dismissal: CancellationToken::new(),
            place: None,
        }
    }

    /// Keeps the answer from all other instances, since an agent is about to act on it.
    pub(crate) fn use_up(&mut self) {
        if let Some(place) = self.place.take() {
            remove_entry(&place.calls, place.id);
        }
    }
}

/// The entry of a call. Dropping it removes the entry, unless its instance has ended.
struct Place {
    calls: Weak<SentCalls>,
    id: u64,
    instance_end: CancellationToken,
}

impl Drop for Place {
    fn drop(&mut self) {
        let (calls, id) = (self.calls.clone(), self.id);
        if !self.instance_end.is_cancelled() {
            return remove_entry(&calls, id);
        }
        tasks::spawn(async move {
            tokio::time::sleep(RETRY_TIME).await;
            remove_entry(&calls, id);
        });
    }
}

fn remove_entry(calls: &Weak<SentCalls>, id: u64) {
    if let Some(calls) = calls.upgrade() {
        calls.entries.lock().retain(|entry| entry.id != id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::ModelApi;
    use crate::generation::Feed;

    const ASKED: Meaning = Meaning([1; 32]);

    /// Sends a call, whose instance then ends.
    fn send_and_end(calls: &Arc<SentCalls>, act: impl FnOnce(&mut Call)) -> Feed {
        let (feed, generation) = Feed::new(ModelApi::OpenAiChat, calls.memory.begin_reservation());
        let holder = calls.add_holder();
        let mut call = calls.enter(ASKED, generation, &holder);
        act(&mut call);
        holder.end.cancel();
        feed
    }

    #[tokio::test]
    async fn instance_does_not_take_over_its_own_call() {
        let calls = Arc::new(SentCalls::default());
        let (_feed, generation) = Feed::new(ModelApi::OpenAiChat, calls.memory.begin_reservation());
        let holder = calls.add_holder();
        let _call = calls.enter(ASKED, generation, &holder);
        assert!(calls.take_over(ASKED, &holder).is_none());
    }

    #[tokio::test]
    async fn call_goes_to_one_equal_request_of_each_later_instance() {
        let calls = Arc::new(SentCalls::default());
        let _feed = send_and_end(&calls, |_| ());
        let (second, third) = (calls.add_holder(), calls.add_holder());
        assert!(calls.take_over(Meaning([2; 32]), &second).is_none());
        let taken = calls.take_over(ASKED, &second).unwrap();
        assert!(calls.take_over(ASKED, &second).is_none());
        second.end.cancel();
        drop(taken);
        drop(calls.take_over(ASKED, &third).unwrap());
        assert!(calls.entries.lock().is_empty());
    }

    #[tokio::test]
    async fn journaled_call_is_dropped_and_its_equal_stays() {
        let calls = Arc::new(SentCalls::default());
        let [_running, journaled] = [(); 2].map(|()| send_and_end(&calls, |_| ()));
        journaled.push(b"answer");
        journaled.complete();
        let holder = calls.add_holder();
        calls.give_back(calls.take_over(ASKED, &holder).unwrap(), &holder, b"answer");
        let taken = calls.take_over(ASKED, &holder).unwrap();
        assert!(taken.generation.find_completion_time().is_none());
        assert!(calls.take_over(ASKED, &holder).is_none());
    }

    #[tokio::test]
    async fn used_failed_and_dismissed_calls_go_to_nobody() {
        let calls = Arc::new(SentCalls::default());
        let is_offered = || calls.take_over(ASKED, &calls.add_holder()).is_some();
        let _used = send_and_end(&calls, Call::use_up);
        assert!(!is_offered());
        drop(send_and_end(&calls, |_| ()));
        assert!(!is_offered());
        let _dismissed = send_and_end(&calls, |_| calls.dismiss());
        assert!(!is_offered());
    }
}
