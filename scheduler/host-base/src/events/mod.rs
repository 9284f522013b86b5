//! The event log of this host's domain. Handlers of the API and `cluster/` record events here; the
//! API and [`webhook`] read them. See `docs/design/78-events.md`.

mod pages;
pub mod webhook;
mod webhook_secrets;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tidepool_basics::tasks;
use tidepool_proto::SandboxId;
use tidepool_proto::api::events::EventPage;
use tidepool_proto::events::ReadEvents;
use tidepool_proto::labels::Labels;
use tidepool_store_client::event_queue::EventQueue;
pub use tidepool_store_client::event_queue::NewEvent;
use tokio::sync::{Semaphore, watch};

pub use self::pages::PageRequest;
use crate::error::Result;
use crate::store::transfer::Store;

/// The longest time for which a response waits until its event is in the log.
const WRITE_TIME: Duration = Duration::from_secs(2);
/// How often the end of the log is read while somebody waits for events.
const TAIL_INTERVAL: Duration = Duration::from_millis(250);
pub const MAX_STREAMS: usize = 256;

type FindLabels = dyn Fn(SandboxId) -> Labels + Send + Sync;

pub struct EventLog {
    store: Store,
    host_name: String,
    find_labels: OnceLock<Box<FindLabels>>,
    pub queue: EventQueue,
    /// The number of the newest event. One task reads it for all that wait.
    tail: watch::Sender<u64>,
    pub streams: Arc<Semaphore>,
}

impl EventLog {
    /// Starts the tasks that write to the log and follow it.
    pub fn start(store: Store, host_name: String) -> Arc<Self> {
        let log = Arc::new(Self {
            store,
            host_name,
            find_labels: OnceLock::new(),
            queue: EventQueue::default(),
            tail: watch::Sender::default(),
            streams: Arc::new(Semaphore::new(MAX_STREAMS)),
        });
        tasks::spawn(log.clone().keep_writing());
        tasks::spawn(log.clone().keep_reading_tail());
        log
    }

    /// Lets events carry the labels of their sandboxes. The log starts before the registry does.
    pub(crate) fn take_labels_from(&self, find: Box<FindLabels>) {
        self.find_labels.get_or_init(|| find);
    }

    /// Adds an event, without waiting for the store.
    pub fn note(&self, event: NewEvent) {
        let mut event = event.on_host(&self.host_name);
        if let Some(find) = self.find_labels.get() {
            event = event.complete_labels(find);
        }
        let sealed = event.into_sealed(|event| self.store.seal_record(event));
        self.queue.push(&self.store.domain, sealed);
    }

    /// Adds an event and waits until it is in the log. If the store is away, it follows later.
    pub async fn record(&self, event: NewEvent) {
        self.note(event);
        self.flush().await;
    }

    /// Waits a moment until all events so far are in the log.
    pub async fn flush(&self) {
        self.queue.flush(WRITE_TIME).await;
    }

    pub async fn read_page(&self, request: &PageRequest) -> Result<EventPage> {
        pages::read_page(&self.store, request).await
    }

    /// Returns the number of the newest event.
    pub async fn read_end(&self) -> Result<u64> {
        Ok(self.read_page(&PageRequest::default()).await?.next_after)
    }

    /// Waits until the log has grown beyond `after`, for `limit` at most.
    pub async fn wait_for_news(&self, after: u64, limit: Duration) {
        let mut tail = self.tail.subscribe();
        let _ = tokio::time::timeout(limit, tail.wait_for(|last| *last > after)).await;
    }

    async fn keep_writing(self: Arc<Self>) {
        let append = |batch| {
            let client = self.store.client.clone();
            async move { client.append_events(batch).await }
        };
        self.queue.keep_writing(append).await;
    }

    async fn keep_reading_tail(self: Arc<Self>) {
        loop {
            tokio::time::sleep(TAIL_INTERVAL).await;
            if self.tail.receiver_count() > 0
                && let Ok(batch) = self.store.client.read_events(ReadEvents::default()).await
            {
                self.tail.send_replace(batch.last);
            }
        }
    }
}
