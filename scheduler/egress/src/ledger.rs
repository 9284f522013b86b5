//! Commits the changes of a [`Book`], and keeps writes and captures apart.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use tidepool_proto::api::egress::{Resolution, WriteInfo, WriteState};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};

use crate::book::{Admission, Aftermath, Book};
use crate::entry::{Entry, LedgerMark};
use crate::keeper::Keeper;
use crate::notes::Notes;
use crate::refusal::Refusal;

/// A capture waits for open writes until the newest request or response is so old.
const DRAIN_TIME: Duration = Duration::from_secs(5);
/// A planned stop or an optional checkpoint waits for a response until its request is so old.
pub const PATIENCE: Duration = Duration::from_secs(120);
/// An older request no longer keeps its sandbox from being idle.
const LONGEST_WORK: Duration = Duration::from_secs(900);
const PARALLEL_COMMITS: usize = 16;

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
    /// The start of each write whose response has not ended, by a running number.
    under_way: BTreeMap<u64, Instant>,
    last_under_way: u64,
    /// The instance ends with its next capture.
    is_patient: bool,
}

impl State {
    fn find_newest_start(&self) -> Option<Instant> {
        self.under_way.values().next_back().copied()
    }
}

pub struct Ledger {
    keeper: Arc<dyn Keeper>,
    pub notes: Notes,
    state: watch::Sender<State>,
    /// The store refuses a version of an entry that a later one has overtaken.
    commits: [Mutex<()>; PARALLEL_COMMITS],
}

/// Lets captures wait for slow responses until it is dropped.
pub struct Patience(Arc<Ledger>);

impl Drop for Patience {
    fn drop(&mut self) {
        self.0.change(|state| state.is_patient = false);
    }
}

/// A write whose response has not ended.
pub(crate) struct UnderWay(Arc<Ledger>, u64);

impl Drop for UnderWay {
    fn drop(&mut self) {
        self.0.change(|state| {
            state.under_way.remove(&self.1);
            state.newest_write = Instant::now();
        });
    }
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
        let aftermath = book.take_aftermath();
        let ledger = Arc::new(Self {
            notes: Notes::new(keeper.clone()),
            keeper,
            state: watch::Sender::new(State {
                book,
                phase: Phase::Open,
                newest_write: Instant::now(),
                under_way: BTreeMap::new(),
                last_under_way: 0,
                is_patient: false,
            }),
            commits: Default::default(),
        });
        for (info, aftermath) in aftermath.into_iter().filter(|_| !is_adopted) {
            ledger.follow_restore(&info, aftermath).await?;
        }
        for info in ledger.list_waiting(usize::MAX) {
            if info.state == WriteState::Unknown {
                let text = format!("the outcome of {info} is unknown");
                ledger.notes.add("unknown", &text);
            }
        }
        Ok(ledger)
    }

    async fn follow_restore(&self, info: &WriteInfo, aftermath: Aftermath) -> io::Result<()> {
        match aftermath {
            Aftermath::Drop => self.drop_write(info.number).await?,
            Aftermath::Requeue => {
                let requeue = |entry: &mut Entry| entry.info.state = WriteState::Deferred;
                self.update(info.number, &[], requeue).await?;
            }
            Aftermath::Lost => {
                let text = format!(
                    "{info} got status 202 before the restored checkpoint, but its transaction has \
                     ended without sending it"
                );
                self.notes.add("dropped", &text);
            }
            Aftermath::Reconnect => {
                let text =
                    format!("{info} came after the restored checkpoint, and may be repeated");
                self.notes.add("possibly_repeated", &text);
            }
        }
        Ok(())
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

    pub(crate) fn find_overwrite(&self, number: u64) -> Option<u64> {
        self.state.borrow().book.find_overwrite(number)
    }

    /// Lists the oldest writes that wait for a decision.
    pub fn list_waiting(&self, limit: usize) -> Vec<WriteInfo> {
        self.state
            .borrow()
            .book
            .list_waiting()
            .take(limit)
            .collect()
    }

    /// Returns whether a client still waits for this write.
    pub fn is_open(&self, number: u64) -> bool {
        self.state.borrow().book.is_open(number)
    }

    pub(crate) fn note_under_way(self: &Arc<Self>) -> UnderWay {
        let number = self.change(|state| {
            state.last_under_way += 1;
            state.under_way.insert(state.last_under_way, Instant::now());
            state.last_under_way
        });
        UnderWay(self.clone(), number)
    }

    /// Notes a write without an entry. It does not begin while the instance is about to end.
    pub(crate) async fn begin_repeatable(self: &Arc<Self>) -> UnderWay {
        self.wait_until(|state| !state.is_patient || state.phase == Phase::Open)
            .await;
        self.note_under_way()
    }

    pub fn has_write_under_way(&self) -> bool {
        let newest = self.state.borrow().find_newest_start();
        newest.is_some_and(|start| start.elapsed() < LONGEST_WORK)
    }

    /// Waits for the responses to the writes that are under way now. Others may begin meanwhile.
    pub async fn wait_for_responses(&self) {
        self.wait_for_responses_unless(|_| false).await;
    }

    async fn wait_for_responses_unless(&self, is_hurried: impl Fn(&State) -> bool) {
        let mut writes = self.state.borrow().under_way.clone();
        writes.retain(|_, start| start.elapsed() < PATIENCE);
        for (number, start) in writes {
            let is_over =
                |state: &State| is_hurried(state) || !state.under_way.contains_key(&number);
            let _ = timeout_at(start + PATIENCE, self.wait_until(is_over)).await;
        }
    }

    pub fn begin_patience(self: &Arc<Self>) -> Patience {
        self.change(|state| state.is_patient = true);
        Patience(self.clone())
    }

    /// Prepares a capture. The caller takes one at a time.
    pub async fn hold_writes(self: &Arc<Self>) -> CaptureHold {
        let mut hold = CaptureHold {
            ledger: self.clone(),
            mark: LedgerMark::default(),
        };
        self.change(|state| state.phase = Phase::Draining);
        self.wait_for_responses_unless(|state| !state.is_patient)
            .await;
        let deadline = self.state.borrow().newest_write + DRAIN_TIME;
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
                break decided;
            }
        };
        if admission.is_err() {
            self.commit_disputes().await;
        }
        let admission = admission?;
        let (Admission::New(entry) | Admission::Replay(entry)) = &admission;
        let ticket = Ticket {
            ledger: self.clone(),
            number: entry.info.number,
        };
        Ok((admission, ticket))
    }

    /// After a failure, the next mark still tells that the entries are disputed.
    async fn commit_disputes(&self) {
        let numbers = futures::stream::iter(self.change(|state| state.book.take_unsaved()));
        let commit = |number| async move {
            if let Err(error) = self.update(number, &[], |_| ()).await {
                tracing::warn!(%error, write = number, "cannot record that a write waits");
            }
        };
        numbers.for_each_concurrent(PARALLEL_COMMITS, commit).await;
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
        let _alone = self.commits[number as usize % PARALLEL_COMMITS]
            .lock()
            .await;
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

    /// Notes a command that a restore runs, and for which no request waits.
    pub fn resume_command(&self, key: &str) {
        self.change(|state| state.book.resume_command(key));
    }

    /// Notes the end of the command with this key, which may have been a rerun.
    pub fn end_command(&self, key: &str, has_succeeded: bool) {
        for info in self.change(|state| state.book.end_command(key, has_succeeded)) {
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
                .try_for_each_concurrent(PARALLEL_COMMITS, remove)
                .await
        };
        if !self.list_entries().is_empty()
            && let Err(error) = expire.await
        {
            tracing::warn!(%error, "cannot remove expired entries of a ledger");
        }
    }
}
