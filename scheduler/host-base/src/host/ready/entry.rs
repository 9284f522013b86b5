//! The life of one ready instance: it is queued, restored, and then claimed or removed. One task
//! does all of that, and owns the instance's name and directory until it ends.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tidepool_proto::SandboxId;
use tidepool_proto::api::Incident;
use tidepool_proto::mask::Disturbance;
use tidepool_runtime::SandboxName;
use tokio_util::sync::CancellationToken;

use super::order::{Order, Source};
use super::policy::MAX_UNASKED_WAIT;
use crate::backend::{Launch, RestoredAhead};
use crate::context::HostContext;
use crate::disks::sandbox_dir::SandboxDir;
use crate::error::{HostError, Result};
use crate::host::lapses::kill_if_doomed;
use crate::metrics::METRICS;
use crate::state::lease::PauseMark;
use crate::state::room::ReadyMemory;

pub(super) struct Entry {
    pub(super) order: Order,
    /// The id of the sandbox that will have the instance.
    pub(super) id: SandboxId,
    pub(super) name: SandboxName,
    pub(super) dir: SandboxDir,
    term: Mutex<Term>,
    phase: Mutex<Phase>,
    /// These two last until the instance is claimed or dead.
    memory: Mutex<Option<ReadyMemory>>,
    mark: Mutex<Option<PauseMark>>,
    /// Fires when the instance is ready, or never will be.
    pub(super) settled: CancellationToken,
    /// Fires when the entry's task is to clean up.
    pub(super) ending: CancellationToken,
    /// Fires when that task has ended.
    pub(super) gone: CancellationToken,
}

/// The conditions under which an instance waits.
#[derive(Clone, Copy)]
pub(super) struct Term {
    pub(super) until: Instant,
    /// A request has asked for the instance, and not a series.
    pub(super) is_requested: bool,
}

enum Phase {
    Queued,
    Restoring,
    /// The instance has waited since that moment.
    Ready(Box<dyn RestoredAhead>, Instant),
    Claimed,
    /// A sandbox has the instance, and has left this work to the entry's task.
    Kept(BoxFuture<'static, ()>),
    /// The instance is given up, for this reason.
    Discarded(String),
}

impl Entry {
    pub(super) fn new(
        order: Order,
        (id, name, dir): (SandboxId, SandboxName, SandboxDir),
        term: Term,
    ) -> Self {
        let ending = CancellationToken::new();
        Self {
            order,
            id,
            name,
            dir,
            term: term.into(),
            phase: Phase::Queued.into(),
            memory: Mutex::default(),
            mark: Mutex::default(),
            settled: ending.child_token(),
            ending,
            gone: CancellationToken::new(),
        }
    }

    pub(super) fn source(&self) -> Source {
        self.order.kind.source
    }

    pub(super) fn term(&self) -> Term {
        *self.term.lock()
    }

    pub(super) fn set_term(&self, term: Term) {
        *self.term.lock() = term;
    }

    /// Returns whether the instance is neither claimed nor discarded.
    pub(super) fn is_open(&self) -> bool {
        self.phase.lock().is_open()
    }

    pub(super) fn is_queued(&self) -> bool {
        matches!(*self.phase.lock(), Phase::Queued)
    }

    pub(super) fn is_ready(&self) -> bool {
        matches!(*self.phase.lock(), Phase::Ready(..))
    }

    pub(super) fn has_waited_too_long(&self) -> bool {
        matches!(*self.phase.lock(), Phase::Ready(_, since) if self.is_too_long(since.elapsed()))
    }

    fn is_too_long(&self, wait: Duration) -> bool {
        self.order.kind.has_processes && !self.term().is_requested && wait > MAX_UNASKED_WAIT
    }

    pub(super) fn explain_discard(&self) -> Option<String> {
        match &*self.phase.lock() {
            Phase::Discarded(why) => Some(why.clone()),
            _ => None,
        }
    }

    /// Has the instance removed, unless it is claimed.
    pub(super) fn discard(&self, why: &str) {
        if self.advance(Phase::Discarded(why.into())) {
            tracing::debug!(instance = %self.name, why, "discarding a ready instance");
            self.ending.cancel();
        }
    }

    /// Returns false if the instance is claimed or discarded, and so keeps its phase.
    fn advance(&self, next: Phase) -> bool {
        let mut phase = self.phase.lock();
        let is_open = phase.is_open();
        if is_open {
            *phase = next;
        }
        is_open
    }

    pub(super) fn claim(self: &Arc<Self>) -> Option<(Claim, Box<dyn RestoredAhead>)> {
        let mut phase = self.phase.lock();
        match std::mem::replace(&mut *phase, Phase::Claimed) {
            Phase::Ready(instance, since) if !self.is_too_long(since.elapsed()) => {
                (*self.memory.lock(), *self.mark.lock()) = (None, None);
                let (entry, waited_ms) = (self.clone(), since.elapsed().as_millis() as u64);
                Some((Claim { entry, waited_ms }, instance))
            }
            other => {
                *phase = other;
                None
            }
        }
    }

    /// Makes the instance ready, or discards the entry. [`Self::clean_up`] has to follow.
    pub(super) async fn restore(&self, host: &HostContext) {
        if !self.advance(Phase::Restoring) {
            return;
        }
        match self.restore_under_lease(host).await {
            Ok(instance) => {
                METRICS.ready_instances_made.inc();
                *self.memory.lock() = Some(host.room.count_as_ready(self.name.as_str()));
                self.advance(Phase::Ready(instance, Instant::now()));
                self.settled.cancel();
            }
            Err(e) => {
                let sandbox = &self.order.sandbox;
                tracing::info!(%sandbox, error = %e, "cannot restore an instance ahead");
                self.discard(&e.message);
            }
        }
    }

    /// The lease guard may freeze a restore halfway. A new lease must not thaw the instance, which
    /// could be complete by then. So such a restore is killed.
    async fn restore_under_lease(&self, host: &HostContext) -> Result<Box<dyn RestoredAhead>> {
        let Order {
            kind,
            manifest,
            sandbox,
        } = &self.order;
        let launch = Launch {
            id: self.id,
            name: self.name.clone(),
            sandbox,
            dir: &self.dir,
            image: manifest.image,
            spec: &kind.spec,
            init_key: host.derive_init_key(&kind.init_nonce),
            wants_boot_id: kind.wants_boot_id,
            is_new_fork: false,
            pristine: None,
        };
        let restore = host
            .backends
            .choose(&kind.spec)?
            .restore_ahead(manifest, &launch);
        let Some(lease) = &host.lease else {
            return restore.await;
        };
        let mark = lease.mark_paused(self.name.as_str());
        *self.mark.lock() = Some(mark.clone());
        let has_lapsed = || lease.may_have_frozen(&mark);
        let (restored, is_killed) = kill_if_doomed(host, &self.name, restore, has_lapsed).await;
        if is_killed || has_lapsed() {
            return Err(HostError::failed("the host's lease has lapsed"));
        }
        restored
    }

    /// Removes the instance, unless a sandbox has kept it.
    pub(super) async fn clean_up(&self, host: &HostContext) {
        let left = match &mut *self.phase.lock() {
            Phase::Kept(work) => Some(std::mem::replace(work, Box::pin(async {}))),
            _ => None,
        };
        if let Some(work) = left {
            return work.await;
        }
        let mounts = self.dir.hold_mounts();
        let destroyed = host.backends.destroy(&self.name).await;
        if let Err(e) = destroyed.and_then(|()| self.dir.discard_held(&host.disks.trash, mounts)) {
            tracing::warn!(instance = %self.name, error = %e, "cannot remove a ready instance");
        }
        (*self.memory.lock(), *self.mark.lock()) = (None, None);
    }
}

impl Phase {
    fn is_open(&self) -> bool {
        matches!(self, Self::Queued | Self::Restoring | Self::Ready(..))
    }
}

/// The right to start a ready instance. Dropping the claim removes the instance.
pub struct Claim {
    pub(super) entry: Arc<Entry>,
    /// The time for which the instance has been ready.
    pub waited_ms: u64,
}

impl Claim {
    /// Returns the id that the instance's sandbox must have.
    pub fn id(&self) -> SandboxId {
        self.entry.id
    }

    /// Returns the wait of a requested instance, which counts against time limits as a pause does.
    pub fn find_counted_wait(&self) -> Option<u64> {
        let counts = self.entry.order.kind.has_processes && self.entry.term().is_requested;
        counts.then_some(self.waited_ms)
    }

    /// Describes a wait that is longer than that of any instance which nobody has asked for.
    pub fn describe_clock_jump(&self) -> Option<Incident> {
        let wait = Duration::from_millis(self.find_counted_wait()?);
        (wait > MAX_UNASKED_WAIT).then(|| Disturbance::ClockJump(wait).judge())
    }

    /// Leaves the instance to its sandbox.
    pub fn keep(self) {
        self.keep_and_then(Box::pin(async {}));
    }

    /// Also does `work` in the background. The sandbox's next replacement waits for that work.
    pub fn keep_and_then(self, work: BoxFuture<'static, ()>) {
        METRICS.ready_instances_used.inc();
        *self.entry.phase.lock() = Phase::Kept(work);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.entry.ending.cancel();
    }
}
