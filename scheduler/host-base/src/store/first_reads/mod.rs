//! Learns which parts of an image or a checkpoint the first commands wait for, and fetches the
//! parts that any host has learned. Images, served disks and lazy memory each use [`FirstReads`].
//!
//! A read list is only a hint, so no failure here is an error: `docs/design/100-round-trips.md`.

mod list;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use futures::StreamExt;
use tidepool_basics::tasks;
use tidepool_proto::TreeId;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use crate::clock::now_ms;
use crate::metrics::METRICS;
pub(crate) use crate::store::first_reads::list::Subject;
use crate::store::first_reads::list::{ReadList, split_into_batches};
use crate::store::transfer::Store;

/// A host learns for so long after the first read that had to wait.
const LEARNING_TIME: Duration = Duration::from_secs(60);
/// New parts are saved after a pause without reads. The pause doubles, which bounds the writes.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// The background fetch waits at most so long for a list.
const LOAD_TIME: Duration = Duration::from_secs(3);

/// The read list of one tree, as this host uses and extends it.
pub(crate) struct FirstReads {
    row: ListRow,
    learner: mpsc::Sender<u64>,
    /// The parts whose batches are on their way.
    coming: watch::Sender<HashSet<u64>>,
}

#[derive(Clone)]
struct ListRow {
    store: Store,
    subject: Subject,
    tree: TreeId,
}

/// Marks parts as coming until it is dropped, also if their fetch is cancelled.
struct ComingBatch<'a>(&'a FirstReads, Vec<u64>);

impl Drop for ComingBatch<'_> {
    fn drop(&mut self) {
        let Self(reads, parts) = self;
        let unmark = |all: &mut HashSet<u64>| parts.iter().for_each(|part| _ = all.remove(part));
        reads.coming.send_modify(unmark);
    }
}

impl FirstReads {
    pub(crate) fn new(store: Store, subject: Subject, tree: TreeId) -> Self {
        let row = ListRow {
            store,
            subject,
            tree,
        };
        let (learner, reads) = mpsc::channel(subject.max_parts());
        tasks::spawn(row.clone().learn_parts(reads));
        let coming = watch::Sender::default();
        Self {
            row,
            learner,
            coming,
        }
    }

    /// Notes that a program needs parts which this host lacks.
    pub(crate) fn note_parts(&self, parts: impl IntoIterator<Item = u64>) {
        for part in parts {
            let _ = self.learner.try_send(part);
        }
    }

    /// Waits for the batches that bring any of these parts, so that no part is fetched twice.
    pub(crate) async fn wait_for_batches(&self, parts: &[u64]) {
        let have_ended = |coming: &HashSet<u64>| !parts.iter().any(|part| coming.contains(part));
        let _ = self.coming.subscribe().wait_for(have_ended).await;
    }

    /// Fetches the listed parts, in `parallel` batches at a time. `measure` returns the bytes of a
    /// part that exists. `fetch` gets sorted parts, and tells whether they have arrived.
    pub(crate) async fn fetch_listed<F: Future<Output = bool>>(
        &self,
        parallel: usize,
        measure: impl Fn(u64) -> Option<u64>,
        fetch: impl Fn(Vec<u64>) -> F,
    ) {
        let (parts, fetch) = (self.row.load_parts().await, &fetch);
        let fetch_batch = |batch: Vec<u64>| async move {
            let (count, _coming) = (batch.len(), ComingBatch(self, batch.clone()));
            self.coming.send_modify(|all| all.extend(&batch));
            if fetch(batch).await {
                METRICS.count_prefetched(self.row.subject.label(), count);
            }
        };
        let batches = futures::stream::iter(split_into_batches(&parts, measure));
        batches.for_each_concurrent(parallel, fetch_batch).await;
    }
}

impl ListRow {
    async fn load_parts(&self) -> Vec<u64> {
        let key = self.subject.name_row(self.tree);
        match timeout(LOAD_TIME, self.store.find_domain_row::<ReadList>(&key)).await {
            Ok(Ok(Some((_, list)))) => list.list_parts(self.tree, now_ms()).to_vec(),
            _ => Vec::new(),
        }
    }

    /// Saves the first reads, also if their sandbox ends meanwhile.
    async fn learn_parts(self, mut reads: mpsc::Receiver<u64>) {
        let (mut began, mut pause) = (None, FIRST_PAUSE);
        while let Some(first) = reads.recv().await
            && let end = *began.get_or_insert_with(Instant::now) + LEARNING_TIME
            && Instant::now() < end
        {
            let mut parts = vec![first];
            while parts.len() < self.subject.max_parts()
                && Instant::now() < end
                && let Ok(Some(part)) = timeout(pause, reads.recv()).await
            {
                parts.push(part);
            }
            if !self.save_parts(&parts).await {
                return;
            }
            pause = (pause * 2).min(LEARNING_TIME);
        }
    }

    /// Returns whether the list can take more parts.
    async fn save_parts(&self, parts: &[u64]) -> bool {
        let (tree, most, now_ms) = (self.tree, self.subject.max_parts(), now_ms());
        let add = |list: &mut ReadList| {
            let before = list.list_parts(tree, now_ms).len();
            list.add_parts(tree, now_ms, parts, most);
            before..list.list_parts(tree, now_ms).len()
        };
        let key = self.subject.name_row(tree);
        match self.store.update_domain_row(key, add).await {
            Ok(added) => {
                METRICS.count_learned(self.subject.label(), added.len());
                added.end < most
            }
            Err(e) => {
                tracing::debug!(%tree, error = %e, "cannot save a read list");
                false
            }
        }
    }
}
