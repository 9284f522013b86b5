//! Ready instances: restores of a checkpoint that wait, frozen, for a fork or a rollback. Those two
//! operations order and claim them. See `docs/design/102-ready-instances.md`.
//!
//! | file | responsibility |
//! |---|---|
//! | this one | the list of a host's ready instances |
//! | [`order`] | the kind of an instance |
//! | [`entry`] | the life of one instance |
//! | [`policy`] | series and limits |

pub mod entry;
pub mod order;
mod policy;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_proto::placement::START_BYTES;
use tidepool_proto::teams::find_team;
use tidepool_proto::{CheckpointId, SandboxId};
use tidepool_runtime::Shortcut;

use self::entry::{Claim, Entry, Term};
use self::order::{Kind, Order, Purpose, Source};
use self::policy::{Memory, SERIES_TIME_WITH_PROCESSES, check_counts};
use crate::backend::Staged;
use crate::context::HostContext;
use crate::disks::sandbox_dir::SandboxDir;
use crate::membership::Membership;
use crate::sandbox::Sandbox;
use crate::sandbox::record::name_instance;
use crate::series::{MAX_AHEAD, RecentRequests, SERIES_TIME};

/// In a series, the sandbox that has just started gets the CPUs for so long.
const HEAD_START: Duration = Duration::from_millis(100);

pub struct ReadyInstances {
    context: Arc<HostContext>,
    membership: Option<Arc<Membership>>,
    /// The entries whose tasks run, oldest first.
    entries: Mutex<Vec<Arc<Entry>>>,
    recent: Mutex<RecentRequests<Kind>>,
    /// Held during a restore, so that the host does one at a time.
    restoring: tokio::sync::Mutex<()>,
    is_closed: AtomicBool,
}

/// Instances that are being removed.
pub struct Removal(Vec<Arc<Entry>>);

impl Removal {
    pub async fn wait(self) {
        for entry in self.0 {
            entry.gone.cancelled().await;
        }
    }
}

/// The instances of one request.
pub struct Stock {
    entries: Vec<Arc<Entry>>,
    refusal: Option<String>,
}

impl Stock {
    /// Waits for their restores. Returns why some instances are missing.
    pub async fn wait(self) -> Option<String> {
        for entry in &self.entries {
            entry.settled.cancelled().await;
        }
        (self.entries.iter().find_map(|e| e.explain_discard())).or(self.refusal)
    }
}

impl ReadyInstances {
    pub(super) fn new(context: Arc<HostContext>, membership: Option<Arc<Membership>>) -> Self {
        Self {
            context,
            membership,
            entries: Mutex::default(),
            recent: Mutex::default(),
            restoring: Default::default(),
            is_closed: AtomicBool::new(false),
        }
    }

    fn select(&self, is_wanted: impl Fn(&Entry) -> bool) -> Vec<Arc<Entry>> {
        Vec::from_iter(self.entries.lock().iter().filter(|e| is_wanted(e)).cloned())
    }

    pub fn count(&self, source: Source) -> usize {
        self.select(|e| e.source() == source && e.is_ready()).len()
    }

    /// Counts the instances that wait on request for forks of a stored checkpoint.
    pub fn count_requested(&self, checkpoint: CheckpointId, has_processes: bool) -> usize {
        let fits = |kind: &Kind| {
            kind.source.purpose == Purpose::Fork
                && kind.source.checkpoint == checkpoint
                && kind.has_processes == has_processes
        };
        self.select(|e| fits(&e.order.kind) && e.term().is_requested && e.is_ready())
            .len()
    }

    pub fn list_checkpoints(&self) -> BTreeSet<(SandboxId, CheckpointId)> {
        let sources = self.select(Entry::is_open).into_iter().map(|e| e.source());
        sources.map(|own| (own.sandbox, own.checkpoint)).collect()
    }

    /// Waits for a restore that is under way for an order. Returns whether an instance is ready.
    pub async fn wait_for(&self, order: &Order) -> bool {
        let begun = self.select(|e| e.order.kind == order.kind && !e.is_queued());
        for entry in &begun {
            entry.settled.cancelled().await;
        }
        begun.iter().any(|entry| entry.is_ready())
    }

    /// Takes a sound instance. The caller has just found its checkpoint in the store.
    #[tracing::instrument(name = "probe", level = "debug", skip_all)]
    pub async fn claim(&self, order: &Order) -> Option<(Claim, Box<dyn Staged>)> {
        self.discard_unwanted();
        for entry in self.select(|e| e.order.kind == order.kind) {
            let Some((claim, instance)) = entry.claim() else {
                continue;
            };
            let probe = move || instance.probe().map(|()| instance as Box<dyn Staged>);
            match tasks::spawn_blocking(probe).await.ok()? {
                Ok(instance) => return Some((claim, instance)),
                Err(e) => tracing::info!(error = %e, "cannot use a ready instance"),
            }
        }
        None
    }

    /// Notes a fork or a rollback of a sandbox, and prepares the next one if they form a series.
    /// After a rollback, the caller still holds the sandbox's turn state.
    pub fn expect_more(self: &Arc<Self>, order: &Order, sandbox: &Sandbox) {
        let (now, mut entries) = (Instant::now(), self.entries.lock());
        let stock = Vec::from_iter(iter_open(&entries, order).map(|e| e.term().is_requested));
        let gap = match order.kind.has_processes {
            true => SERIES_TIME_WITH_PROCESSES,
            false => SERIES_TIME,
        };
        if self.recent.lock().add(order.kind.clone(), now, gap) > 1
            && stock.len() < MAX_AHEAD
            && !stock.contains(&true)
        {
            let (until, is_requested) = (now + SERIES_TIME, false);
            let _ = self.add(
                &mut entries,
                order,
                sandbox,
                Term {
                    until,
                    is_requested,
                },
            );
        }
    }

    /// Orders a new instance for a requested instance that a refused fork has claimed. The store
    /// may know the claimed instance's id, so that instance cannot serve another fork.
    pub fn order_again(self: &Arc<Self>, claim: &Claim, parent: &Sandbox) {
        let (order, term) = (&claim.entry.order, claim.entry.term());
        if term.is_requested {
            let _ = self.add(&mut self.entries.lock(), order, parent, term);
        }
    }

    /// Lets exactly `count` instances of an order's source wait. For a rollback, the caller holds
    /// the turn state of the sandbox, which runs here.
    pub fn set_stock(
        self: &Arc<Self>,
        order: &Order,
        sandbox: &Sandbox,
        count: usize,
        time: Duration,
    ) -> Stock {
        let term = Term {
            until: Instant::now() + time,
            is_requested: true,
        };
        let (mut all, mut entries, mut refusal) = (self.entries.lock(), Vec::new(), None);
        for entry in all.iter().filter(|e| e.source() == order.kind.source) {
            if entries.len() < count && entry.order.kind == order.kind && entry.is_open() {
                entry.set_term(term);
                entries.push(entry.clone());
            } else {
                entry.discard("another request has replaced it");
            }
        }
        while entries.len() < count && refusal.is_none() {
            match self.add(&mut all, order, sandbox, term) {
                Ok(entry) => entries.push(entry),
                Err(why) => refusal = Some(why),
            }
        }
        Stock { entries, refusal }
    }

    fn add(
        self: &Arc<Self>,
        entries: &mut Vec<Arc<Entry>>,
        order: &Order,
        sandbox: &Sandbox,
        term: Term,
    ) -> Result<Arc<Entry>, String> {
        self.check_host()?;
        let open = || entries.iter().filter(|e| e.is_open());
        let team = find_team(&order.sandbox);
        let of_team = open().filter(|e| team.is_some() && find_team(&e.order.sandbox) == team);
        check_counts(open().count(), of_team.count())?;
        let (id, is_second, dir) = match order.kind.source.purpose {
            Purpose::Fork => {
                let id = SandboxId(rand::random());
                (id, false, id.to_string())
            }
            Purpose::Rollback => {
                let dir = format!("{}.{:016x}", sandbox.id, rand::random::<u64>());
                (sandbox.id, !sandbox.has_second_name(), dir)
            }
        };
        let name = name_instance(id, is_second).map_err(|e| e.message)?;
        let dir = SandboxDir(self.context.state.sandboxes().join(dir));
        // A sandbox has only one name beside that of its running instance.
        let earlier = Vec::from_iter(entries.iter().filter(|e| e.id == id).cloned());
        for entry in &earlier {
            entry.discard("an instance of another checkpoint has replaced it");
        }
        let entry = Arc::new(Entry::new(order.clone(), (id, name, dir), term));
        entries.push(entry.clone());
        tasks::spawn(self.clone().run_entry(entry.clone(), Removal(earlier)));
        Ok(entry)
    }

    async fn run_entry(self: Arc<Self>, entry: Arc<Entry>, earlier: Removal) {
        let _gone = entry.gone.clone().drop_guard();
        let queue = async {
            tokio::join!(earlier.wait(), self.wait_for_calm(&entry));
            self.restoring.lock().await
        };
        if let Some(restoring) = entry.ending.run_until_cancelled(queue).await {
            if let Err(why) = self.check_room(&entry.order) {
                entry.discard(&why);
            } else {
                entry.restore(&self.context).await;
                drop(restoring);
                entry.ending.cancelled().await;
                entry.clean_up(&self.context).await;
            }
        }
        self.entries.lock().retain(|e| !Arc::ptr_eq(e, &entry));
    }

    /// An instance of a series yields to all starts for which somebody waits.
    async fn wait_for_calm(&self, entry: &Entry) {
        while !entry.term().is_requested {
            tokio::time::sleep(HEAD_START).await;
            if !self.context.room.has_starts() {
                return;
            }
        }
    }

    fn read_memory(&self) -> Memory {
        let room = &self.context.room;
        Memory {
            total_bytes: room.total_bytes,
            used_bytes: room.count_used(),
            ready_bytes: room.count_ready(),
        }
    }

    fn check_room(&self, order: &Order) -> Result<(), String> {
        self.context.room.measure();
        self.check_host()?;
        let bytes = (order.manifest.processes.as_ref()).map_or(0, |p| p.bytes);
        let bytes = bytes.max(START_BYTES);
        let fits = self.read_memory().has_room_for(bytes).then_some(());
        fits.ok_or_else(|| format!("the host cannot spare {} MiB of memory", bytes >> 20))
    }

    /// Fails if the host is to have no ready instances at all.
    fn check_host(&self) -> Result<(), String> {
        let (disks, resources) = (&self.context.disks, &self.context.backends.resources);
        let why = if !resources.shortcuts().is_on(Shortcut::ReadyInstances) {
            "the host's shortcut ready-instances is off"
        } else if self.is_closed.load(SeqCst) {
            "the host's daemon is stopping"
        } else if (self.membership.as_ref()).is_some_and(|m| m.moves.is_draining()) {
            "the host is draining"
        } else if self.read_memory().is_short() {
            "the host is short of memory"
        } else if disks.space.is_short().unwrap_or(true) {
            "the host is short of disk space"
        } else if disks.computed.is_store_damaged() {
            "the store reports damage"
        } else {
            return Ok(());
        };
        Err(why.into())
    }

    /// Discards the instances that have waited for too long, or all if the host needs their room.
    pub fn discard_unwanted(&self) {
        let open = self.select(Entry::is_open);
        let obstacle = open.first().and_then(|_| self.check_host().err());
        for entry in open {
            if let Some(why) = &obstacle {
                entry.discard(why);
            } else if Instant::now() >= entry.term().until {
                entry.discard("its time to live has ended");
            } else if entry.has_waited_too_long() {
                entry.discard("its clocks would be too far ahead");
            }
        }
    }

    /// Discards the selected instances. The result also covers the work that claims have left.
    pub fn discard_if(&self, why: &str, is_selected: impl Fn(Source) -> bool) -> Removal {
        let mut entries = self.select(|e| is_selected(e.source()));
        entries.iter().for_each(|entry| entry.discard(why));
        entries.retain(|entry| entry.ending.is_cancelled());
        Removal(entries)
    }

    /// Discards the instances of all checkpoints of a sandbox.
    pub fn discard_all_of(&self, id: SandboxId, why: &str) -> Removal {
        self.discard_if(why, |own| own.sandbox == id)
    }

    /// Frees the name that the next instance of a sandbox takes, unless a claim has that name.
    pub fn free_other_name(&self, id: SandboxId) -> Removal {
        let is_own = |own: Source| own.sandbox == id && own.purpose == Purpose::Rollback;
        self.discard_if("the sandbox has ended or was restored", is_own)
    }

    /// Discards all instances, and makes no more.
    pub fn close(&self) -> Removal {
        self.is_closed.store(true, SeqCst);
        self.discard_if("the host's daemon is stopping", |_| true)
    }
}

fn iter_open<'a>(all: &'a [Arc<Entry>], order: &'a Order) -> impl Iterator<Item = &'a Arc<Entry>> {
    (all.iter()).filter(|e| e.order.kind == order.kind && e.is_open())
}
