//! Runs all raft groups of a node on one thread. Other threads reach it through [`DriverHandle`].
//!
//! The driver passes inputs to the raft core ([`tidepool_store_raft::MultiRaft`]), lets it persist
//! and apply, and carries out its actions: syncs, messages, fetches and answers. All decisions are
//! in the core.
//!
//! A failed write stops the node, since the state of the disk is unknown then. A full disk does
//! not: the core repeats the batch until there is space, see `docs/design/24-full-disk.md`.

mod handle;
mod log_syncs;
mod readiness;
mod snapshot_views;

pub(crate) use handle::{DriverError, DriverHandle, DriverInputs, await_reply, now_ms};

use std::collections::HashMap;
use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tidepool_proto::{GroupId, NodeId};
use tidepool_store_raft::{
    Action, BatchNo, BodyFetch, CallToken, Disk as _, DiskError, Envelope, FetchId,
    Input as RaftInput, LogIndex, MultiRaft, Page, PageRequest, TICK_MS,
};
use tidepool_store_state_machine::Reply;
use tokio::sync::{oneshot, watch};

use crate::clock::Clock;
use crate::error::StoreError;
use crate::maintenance::free_space::FreeSpace;
use crate::replication::raft_storage::NodeDisk;
use crate::stats::Counters;
use crate::storage::db::{Db, DbError};
use handle::{Answer, Input};
use log_syncs::LogSyncs;
use readiness::Readiness;
use snapshot_views::SnapshotViews;

const TICK: Duration = Duration::from_millis(TICK_MS);
/// Number of inputs taken between two writes.
const MAX_INPUTS: usize = 1024;
/// Number of missed ticks that are made up for. After a longer delay, all missed ticks are skipped.
const MAX_MISSED_TICKS: u32 = 3;

/// Reaches other nodes. No method may block; a message that cannot be sent is dropped.
pub(crate) trait Transport: Send {
    /// Sends messages in order.
    fn send(&self, to: NodeId, envelopes: Vec<Envelope>);
    /// Fetches and stores bodies, then reports to the driver.
    fn fetch_bodies(&self, fetch: BodyFetch);
    /// Fetches a page of a raft snapshot, then reports to the driver.
    fn fetch_page(&self, fetch: FetchId, source: NodeId, request: PageRequest);
    /// Gives a leader the bodies of a group that it cannot read, then reports to the driver.
    fn hand_over(&self, fetch: FetchId, to: NodeId, group: GroupId, up_to: LogIndex);
}

/// The reason why a driver stopped by itself, once there is one.
pub(crate) type DriverFailure = watch::Receiver<Option<String>>;

pub(crate) struct Driver<T> {
    core: MultiRaft<NodeDisk>,
    db: Db,
    transport: T,
    views: SnapshotViews,
    syncs: LogSyncs,
    inputs: DriverInputs,
    proposals: HashMap<CallToken, Answer<Reply>>,
    reads: HashMap<CallToken, Answer<()>>,
    last_token: CallToken,
    counters: Arc<Counters>,
    readiness: Readiness,
    space: Arc<FreeSpace>,
    /// Whether this node has space to lead, as last reported to the core.
    may_lead: bool,
    /// The core waits for disk space.
    is_stalled: bool,
    is_stopping: bool,
    failure: Option<DbError>,
}

impl<T: Transport + 'static> Driver<T> {
    /// Starts the thread. It ends on [`DriverHandle::stop`] or after a failed write.
    pub(crate) fn start(
        core: MultiRaft<NodeDisk>,
        transport: T,
        inputs: DriverInputs,
        counters: Arc<Counters>,
        space: Arc<FreeSpace>,
    ) -> Result<(JoinHandle<()>, DriverFailure), std::io::Error> {
        let (failed, failure) = watch::channel(None);
        let db = core.disk().db.clone();
        let sender = inputs.sender.clone();
        let syncs = LogSyncs::start(db.clone(), move |progress| {
            if let Some(sender) = sender.upgrade() {
                let _ = sender.send(Input::Synced(progress));
            }
        })?;
        let mut driver = Driver {
            core,
            syncs,
            views: SnapshotViews::new(db.clone(), rand::random()),
            db,
            transport,
            inputs,
            proposals: HashMap::new(),
            reads: HashMap::new(),
            last_token: CallToken::default(),
            counters,
            readiness: Readiness::default(),
            space,
            may_lead: true,
            is_stalled: false,
            is_stopping: false,
            failure: None,
        };
        driver.publish_statuses();
        let thread = std::thread::Builder::new()
            .name("store-driver".into())
            .spawn(move || {
                if let Err(e) = driver.run() {
                    tracing::error!(error = %e, "store node stops after a failure");
                    let why = match e {
                        StoreError::Stopped(why) => why,
                        other => other.to_string(),
                    };
                    failed.send_replace(Some(why));
                }
            })?;
        Ok((thread, failure))
    }

    fn run(&mut self) -> Result<(), StoreError> {
        let mut next_tick = Instant::now() + TICK;
        self.finish_writes()?;
        while !self.is_stopping {
            if !self.handle_inputs_until(next_tick)? {
                return Ok(());
            }
            if let Some(why) = self.failure.take() {
                return Err(StoreError::Stopped(why.to_string()));
            }
            if let Some(progress) = self.syncs.wait_if_late() {
                self.handle_sync(progress)?;
            }
            let now = Instant::now();
            let is_tick = now >= next_tick;
            if is_tick {
                next_tick += TICK;
                if next_tick + TICK * MAX_MISSED_TICKS < now {
                    next_tick = now + TICK;
                }
                self.check_space()?;
                self.core.set_uptime(Clock.now());
                self.core.handle(now_ms(), RaftInput::Tick)?;
            }
            // A write that waits for disk space is repeated once a tick.
            if is_tick || !self.core.stalled() {
                self.persist_and_apply()?;
            }
            self.run_actions();
            if is_tick {
                self.publish_statuses();
                // `ops/bench month` reads this line.
                tracing::trace!(target: "caches", raft_logs = self.core.estimate_log_memory());
            }
        }
        // Finish the requests that were accepted before the stop, as far as possible.
        self.finish_writes()?;
        match self.db.flush_all() {
            Ok(()) | Err(DbError::Full(_)) => Ok(()),
            Err(e) => Err(StoreError::Stopped(e.to_string())),
        }
    }

    /// Persists and applies all that needs no further input.
    fn finish_writes(&mut self) -> Result<(), StoreError> {
        loop {
            self.persist_and_apply()?;
            self.run_actions();
            match self.syncs.wait_for_all() {
                Some(progress) => self.handle_sync(progress)?,
                None => return Ok(()),
            }
        }
    }

    fn handle_sync(&mut self, progress: Result<BatchNo, DbError>) -> Result<(), StoreError> {
        let durable = progress.map_err(|e| StoreError::Stopped(e.to_string()))?;
        self.syncs.note_durable(durable);
        Ok(self.core.handle(now_ms(), RaftInput::Synced(durable))?)
    }

    /// Waits for inputs and handles the ones that are there. Returns false if no sender is left.
    fn handle_inputs_until(&mut self, deadline: Instant) -> Result<bool, StoreError> {
        let wait = deadline.saturating_duration_since(Instant::now());
        match self.inputs.inputs.recv_timeout(wait) {
            Ok(input) => self.handle_input(input)?,
            Err(RecvTimeoutError::Timeout) => return Ok(true),
            Err(RecvTimeoutError::Disconnected) => return Ok(false),
        }
        for _ in 0..MAX_INPUTS {
            match self.inputs.inputs.try_recv() {
                Ok(input) => self.handle_input(input)?,
                Err(_) => break,
            }
        }
        Ok(true)
    }

    /// Tells the core when this node gains or loses the space to lead.
    fn check_space(&mut self) -> Result<(), StoreError> {
        let may_lead = self.space.may_lead(self.may_lead);
        if may_lead != self.may_lead {
            self.may_lead = may_lead;
            self.core.handle(now_ms(), RaftInput::Room(may_lead))?;
            self.counters.set_low_space(!may_lead);
            if may_lead {
                tracing::info!("disk has space again, this node may lead groups");
            } else {
                tracing::warn!("disk is nearly full, handing leadership to other nodes");
            }
        }
        Ok(())
    }

    fn persist_and_apply(&mut self) -> Result<(), StoreError> {
        // Send the messages that need not wait for the disk first.
        self.core.prepare_batch();
        self.run_actions();
        self.core.process_ready()?;
        let is_stalled = self.core.stalled();
        if is_stalled != self.is_stalled {
            self.is_stalled = is_stalled;
            self.counters.set_stalled(is_stalled);
            if is_stalled {
                tracing::error!("disk is full, refusing writes");
            } else {
                tracing::warn!("disk has space again, accepting writes");
            }
        }
        Ok(())
    }

    fn handle_input(&mut self, input: Input) -> Result<(), StoreError> {
        let now = now_ms();
        self.core.set_uptime(Clock.now());
        match input {
            Input::Propose {
                group,
                command,
                answer,
            } => {
                let token = self.next_token();
                self.proposals.insert(token, answer);
                let propose = RaftInput::Propose {
                    group,
                    token,
                    command,
                };
                self.core.handle(now, propose)?;
            }
            Input::Read { group, answer } => {
                let token = self.next_token();
                self.reads.insert(token, answer);
                self.core.handle(now, RaftInput::Read { group, token })?;
            }
            Input::Raft(input) => self.core.handle(now, input)?,
            Input::Messages { from, envelopes } => {
                for envelope in envelopes {
                    let message = RaftInput::Message { from, envelope };
                    self.core.handle(now, message)?;
                }
            }
            Input::SnapshotPage { request, answer } => self.read_snapshot_page(request, answer),
            Input::DeleteOrphans {
                group,
                names,
                deleted,
            } => {
                let unneeded = self.core.find_deletable_bodies(group, &names);
                let count = match self.core.disk_mut().delete_bodies(group, &unneeded) {
                    Ok(()) => unneeded.len(),
                    // A later scrub finds them again.
                    Err(DiskError::Full(_)) => 0,
                    Err(e) => return Err(StoreError::Stopped(e.to_string())),
                };
                let _ = deleted.send(count as u64);
            }
            Input::Synced(progress) => self.handle_sync(progress)?,
            Input::Fail(why) => self.failure = Some(why),
            Input::Stop => self.is_stopping = true,
        }
        Ok(())
    }

    fn next_token(&mut self) -> CallToken {
        self.last_token = self.last_token.next();
        self.last_token
    }

    fn read_snapshot_page(
        &mut self,
        request: PageRequest,
        answer: oneshot::Sender<Result<Page, String>>,
    ) {
        // The request for a first page has no view yet, and names view 0.
        let view = match request.view {
            0 => self.open_view(GroupId(request.group)),
            view => Ok(view),
        };
        match view {
            Ok(view) => self.views.read_page(view, request.after, answer),
            Err(why) => {
                let _ = answer.send(Err(why));
            }
        }
    }

    fn open_view(&mut self, group: GroupId) -> Result<u64, String> {
        let view_point = self
            .core
            .view_point(group)
            .ok_or_else(|| format!("this node has no raft snapshot of group {group} now"))?;
        self.views.open(group, view_point.page_head())
    }

    /// Carries out the actions that the core has decided on.
    fn run_actions(&mut self) {
        let mut status_changed = false;
        while let Some(action) = self.core.poll_action() {
            match action {
                Action::Send { to, envelopes } => self.transport.send(to, envelopes),
                Action::Sync(batch) => self.syncs.request(batch),
                Action::Answer { token, result } => {
                    if let Some(answer) = self.proposals.remove(&token) {
                        let _ = answer.send(result.map_err(DriverError::from));
                    }
                }
                Action::ReadReady { token, result } => {
                    if let Some(answer) = self.reads.remove(&token) {
                        let _ = answer.send(result.map_err(DriverError::from));
                    }
                }
                Action::FetchBodies(fetch) => self.transport.fetch_bodies(fetch),
                Action::FetchPage {
                    fetch,
                    source,
                    request,
                } => self.transport.fetch_page(fetch, source, request),
                Action::HandOver {
                    fetch,
                    to,
                    group,
                    up_to,
                } => self.transport.hand_over(fetch, to, group, up_to),
                Action::Changed { .. } => status_changed = true,
            }
        }
        if status_changed {
            self.publish_statuses();
        }
    }

    /// Publishes the status of each replica for [`DriverHandle::statuses`].
    fn publish_statuses(&mut self) {
        let groups = self.core.groups();
        let statuses: Vec<_> = groups.filter_map(|group| self.core.status(group)).collect();
        let is_led = statuses.iter().all(|s| s.leader.is_some());
        let ready = self.readiness.observe(is_led, Instant::now());
        self.counters.set_ready(ready);
        let published = &self.inputs.statuses;
        *published.write().unwrap_or_else(PoisonError::into_inner) = statuses;
        *self.inputs.published_at.lock() = Instant::now();
    }
}
