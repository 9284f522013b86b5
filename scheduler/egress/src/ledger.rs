//! Commits the changes of a [`Book`], and keeps writes and captures apart.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use tidepool_proto::api::egress::{Resolution, WriteInfo, WriteState};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::book::{Admission, Book, Entry, LedgerMark};
use crate::keeper::Keeper;
use crate::notes::Notes;
use crate::refusal::Refusal;

/// A capture waits for open writes until the newest request or response is so old.
const DRAIN_TIME: Duration = Duration::from_secs(5);
const PARALLEL_REMOVALS: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// No write begins.
    Draining,
    /// No response passes either, so the mark is true of the checkpoint.
    Capturing,
}

struct State {
    book: Book,
    phase: Phase,
    newest_write: Instant,
}

pub struct Ledger {
    keeper: Arc<dyn Keeper>,
    pub notes: Notes,
    state: watch::Sender<State>,
}

/// Holds writes back until it is dropped.
pub struct CaptureHold {
    ledger: Arc<Ledger>,
    pub mark: LedgerMark,
}

impl Drop for CaptureHold {
    fn drop(&mut self) {
        self.ledger.change(|state| state.phase = Phase::Open);
    }
}

/// Keeps an entry open: checkpoints count it as unseen until this is dropped.
pub(crate) struct Ticket {
    ledger: Arc<Ledger>,
    pub(crate) number: u64,
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.ledger.change(|state| state.book.close(self.number));
    }
}

impl Ledger {
    pub(crate) async fn open(
        keeper: Arc<dyn Keeper>,
        mut book: Book,
        is_adopted: bool,
    ) -> io::Result<Arc<Self>> {
        let unguarded = book.take_unguarded();
        let ledger = Arc::new(Self {
            notes: Notes::new(keeper.clone()),
            keeper,
            state: watch::Sender::new(State {
                book,
                phase: Phase::Open,
                newest_write: Instant::now(),
            }),
        });
        for info in unguarded.iter().filter(|_| !is_adopted) {
            if info.state == WriteState::Deferred {
                // The restored sandbox has not asked for it. If it does, that is a new entry.
                ledger.drop_write(info.number).await?;
            } else {
                let text =
                    format!("{info} came after the restored checkpoint, and may be repeated");
                ledger.notes.add("possibly_repeated", &text);
            }
        }
        for entry in ledger.list_entries().iter().filter(|e| e.is_in_doubt()) {
            ledger.notes.add(
                "unknown",
                &format!("the outcome of {} is unknown", entry.info),
            );
        }
        Ok(ledger)
    }

    fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut result = None;
        self.state.send_modify(|state| result = Some(change(state)));
        result.expect("the closure has run")
    }

    async fn wait_until(&self, condition: impl FnMut(&State) -> bool) {
        drop(self.state.subscribe().wait_for(condition).await);
    }

    pub fn list_entries(&self) -> Vec<Entry> {
        self.state.borrow().book.list_entries()
    }

    /// Returns whether a client still waits for this write.
    pub fn is_open(&self, number: u64) -> bool {
        self.state.borrow().book.is_open(number)
    }

    /// Prepares a capture. The caller takes one at a time.
    pub async fn hold_writes(self: &Arc<Self>) -> CaptureHold {
        let mut hold = CaptureHold {
            ledger: self.clone(),
            mark: LedgerMark::default(),
        };
        let deadline = self.change(|state| {
            state.phase = Phase::Draining;
            state.newest_write + DRAIN_TIME
        });
        let _ = timeout_at(
            deadline,
            self.wait_until(|state| !state.book.has_open_writes()),
        )
        .await;
        hold.mark = self.change(|state| {
            state.phase = Phase::Capturing;
            state.book.take_mark()
        });
        hold
    }

    /// Waits until a response may pass. The next capture gives its client time to read it, however
    /// slow the server was.
    pub(crate) async fn begin_delivery(&self) {
        self.wait_until(|state| state.phase != Phase::Capturing)
            .await;
        self.change(|state| state.newest_write = Instant::now());
    }

    /// Decides about an entry between two captures. `is_current` is asked at that very moment.
    pub(crate) async fn admit(
        self: &Arc<Self>,
        new: Entry,
        is_current: impl Fn() -> bool,
    ) -> Result<(Admission, Ticket), Refusal> {
        let is_full = self.state.borrow().book.is_full();
        if is_full {
            self.expire_entries().await;
        }
        let admit = |state: &mut State| {
            if !is_current() {
                return Err(Refusal::failed(
                    "not sent: the sandbox's rules have changed meanwhile".into(),
                ));
            }
            state.newest_write = Instant::now();
            state.book.admit(new.clone())
        };
        let admission = loop {
            self.wait_until(|state| state.phase == Phase::Open).await;
            if let Some(decided) =
                self.change(|state| (state.phase == Phase::Open).then(|| admit(state)))
            {
                break decided?;
            }
        };
        let (Admission::New(entry) | Admission::Replay(entry)) = &admission;
        let ticket = Ticket {
            ledger: self.clone(),
            number: entry.info.number,
        };
        Ok((admission, ticket))
    }

    /// Commits a new entry. Only after a success may anything leave.
    pub(crate) async fn commit_intent(
        &self,
        entry: &Entry,
        attachment: &[u8],
    ) -> Result<(), Refusal> {
        let cause = match self.keeper.save_entry(entry, attachment).await {
            Ok(()) if self.keeper.has_lease() => return Ok(()),
            Ok(()) => "this host has lost its lease".into(),
            Err(e) => e.to_string(),
        };
        // The store may have the intent all the same. If this fails too, it stays unknown there.
        let _ = self.drop_write(entry.info.number).await;
        Err(Refusal::failed(format!(
            "not sent: cannot record {}: {cause}",
            entry.info
        )))
    }

    /// Commits a change of an entry, which counts only then.
    pub(crate) async fn update(
        &self,
        number: u64,
        attachment: &[u8],
        edit: impl Fn(&mut Entry),
    ) -> io::Result<WriteInfo> {
        let entry = self.edit_in_memory(number, |entry| entry.version += 1);
        let mut entry = entry.ok_or(io::ErrorKind::NotFound)?;
        edit(&mut entry);
        self.keeper.save_entry(&entry, attachment).await?;
        self.edit_in_memory(number, edit);
        Ok(entry.info)
    }

    pub(crate) fn edit_in_memory(
        &self,
        number: u64,
        edit: impl FnOnce(&mut Entry),
    ) -> Option<Entry> {
        self.change(|state| {
            let entry = state.book.find_entry(number)?;
            edit(entry);
            Some(entry.clone())
        })
    }

    pub(crate) fn mark_unseen(&self, number: u64) {
        self.change(|state| state.book.mark_unseen(number));
    }

    /// Notes that a write has not left, and never will.
    pub(crate) async fn drop_write(&self, number: u64) -> io::Result<()> {
        self.edit_in_memory(number, |entry| entry.info.state = WriteState::NotSent);
        self.update(number, &[], |_| ()).await.map(drop)
    }

    pub async fn resolve(&self, number: u64, resolution: Resolution) -> io::Result<WriteInfo> {
        self.update(number, &[], |entry| {
            entry.info.resolution = Some(resolution)
        })
        .await
    }

    /// Notes the end of the command with this key, which may have been a rerun.
    pub fn end_command(&self, key: &str) {
        for info in self.change(|state| state.book.end_command(key)) {
            let text = format!(
                "{info} left before a restore, and the command has not got its response since"
            );
            self.notes.add("unseen", &text);
        }
    }

    /// Removes the entries that no kept checkpoint needs. The next instance mends a failure.
    pub(crate) async fn expire_entries(&self) {
        let expire = async {
            let marks = self.keeper.list_marks().await?;
            let expired =
                futures::stream::iter(self.change(|state| state.book.take_expired(&marks)));
            let remove = |entry: Entry| async move { self.keeper.remove_entry(&entry).await };
            expired
                .map(Ok)
                .try_for_each_concurrent(PARALLEL_REMOVALS, remove)
                .await
        };
        if !self.list_entries().is_empty()
            && let Err(error) = expire.await
        {
            tracing::warn!(%error, "cannot remove expired entries of a ledger");
        }
    }
}
