//! Fixed views of group states, from which other nodes read raft snapshots page by page.
//!
//! The driver opens a view between two batches, so it matches the applied index exactly. A thread
//! holds the view until its last page is read or it is idle for too long.

use std::collections::HashMap;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::GroupId;
use tidepool_store_raft::{PAGE_BYTES, Page, Row};
use tokio::sync::oneshot;

use crate::storage::db::{Db, StateSnapshot};

/// Limit of open views. Each one keeps overwritten rows on disk.
const MAX_VIEWS: usize = 16;
/// Time after which an unused view is closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_PAGE_ROWS: usize = 8192;
/// Estimated bytes of an encoded row, besides its key and value.
const ROW_OVERHEAD: usize = 16;

type Answer = oneshot::Sender<Result<Page, String>>;

struct PageQuery {
    after: Bytes,
    answer: Answer,
}

struct View {
    queries: Sender<PageQuery>,
    /// Dangles when the thread has ended.
    alive: Weak<()>,
}

pub(super) struct SnapshotViews {
    db: Db,
    open: HashMap<u64, View>,
    last_id: u64,
}

impl SnapshotViews {
    /// `first_id` is random, so that views of an earlier run are not mistaken for new ones.
    pub(super) fn new(db: Db, first_id: u64) -> Self {
        Self {
            db,
            open: HashMap::new(),
            last_id: first_id,
        }
    }

    /// Opens a view of a group's current state and returns its id. `head` holds the applied index
    /// and is copied into every page.
    pub(super) fn open(&mut self, group: GroupId, head: Page) -> Result<u64, String> {
        self.open.retain(|_, v| v.alive.strong_count() > 0);
        if self.open.len() >= MAX_VIEWS {
            return Err(format!("{MAX_VIEWS} raft snapshots are already being read"));
        }
        // Skip 0: a request with view 0 asks for a new view.
        self.last_id = self.last_id.wrapping_add(1).max(1);
        let id = self.last_id;
        let head = Page { view: id, ..head };
        let (queries, queue) = channel();
        let (ready, opened) = sync_channel(1);
        let alive = Arc::new(());
        let weak = Arc::downgrade(&alive);
        let db = self.db.clone();
        std::thread::Builder::new()
            .name("store-view".into())
            .spawn(move || {
                serve_view(&db, group, &head, &queue, &ready);
                drop(alive);
            })
            .map_err(|e| e.to_string())?;
        // The driver must not write again before the thread has fixed its view.
        opened.recv().map_err(|e| e.to_string())?;
        let view = View {
            queries,
            alive: weak,
        };
        self.open.insert(id, view);
        Ok(id)
    }

    /// Asks the view's thread for the page that follows the key `after`.
    pub(super) fn read_page(&mut self, id: u64, after: Bytes, answer: Answer) {
        let query = PageQuery { after, answer };
        let unsent = match self.open.get(&id) {
            Some(view) => view.queries.send(query).map_err(|e| e.0),
            None => Err(query),
        };
        if let Err(query) = unsent {
            self.open.remove(&id);
            let _ = query
                .answer
                .send(Err("this raft snapshot is closed; open a new one".into()));
        }
    }
}

fn serve_view(
    db: &Db,
    group: GroupId,
    head: &Page,
    queue: &Receiver<PageQuery>,
    ready: &SyncSender<()>,
) {
    let snapshot = db.snapshot(group);
    let _ = ready.send(());
    while let Ok(query) = queue.recv_timeout(IDLE_TIMEOUT) {
        let page = read_page(&snapshot, head, &query.after);
        if let Err(e) = &page {
            tracing::error!(group = group.0, error = %e, "cannot read a raft snapshot");
        }
        let is_last = page.as_ref().is_ok_and(|p| p.last);
        let _ = query.answer.send(page);
        if is_last {
            break;
        }
    }
}

fn read_page(snapshot: &StateSnapshot<'_>, head: &Page, after: &[u8]) -> Result<Page, String> {
    let mut page = head.clone();
    page.last = true;
    let (mut bytes, mut damage) = (0, None);
    let result = snapshot.scan(after, |key, value| match value {
        _ if bytes >= PAGE_BYTES || page.rows.len() >= MAX_PAGE_ROWS => {
            page.last = false;
            false
        }
        Ok(value) => {
            bytes += key.len() + value.len() + ROW_OVERHEAD;
            page.rows.push(Row {
                key: Bytes::copy_from_slice(key),
                value: value.into(),
            });
            true
        }
        Err(e) => {
            damage = Some(e);
            false
        }
    });
    match result.err().or(damage) {
        None => Ok(page),
        Some(e) => Err(e.to_string()),
    }
}
