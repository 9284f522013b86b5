//! The memory that this host has for sandboxes: how much is used, and how much is promised to
//! starts. Every start asks the [`Room`] first. See `docs/design/87-placement.md`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tidepool_proto::api::HostMemory;
use tidepool_proto::placement::{Demand, HostLoad, MAX_TICKETS, START_BYTES, derive_ticket};
use tidepool_proto::{ErrorReason, SandboxId};
use tidepool_runtime::TotalMemory;
use tokio::sync::Notify;

use crate::error::{Context, HostError, Result};
use crate::state::machine_memory::MachineMemory;
use crate::state::refused_work::RefusedWork;
use crate::state::waiting_line::WaitingLine;

/// The time between two readings of the used memory, below and above half of the total.
const SLOW_POLL: Duration = Duration::from_millis(100);
const FAST_POLL: Duration = Duration::from_millis(20);
/// The time between two readings of the CPU pressure, and of the memory of restored sandboxes.
const SURVEY: Duration = Duration::from_millis(300);
/// A restored sandbox has all its memory after this time.
const LAZY_TIME: Duration = Duration::from_secs(65);
/// Reports repeat a ticket for so long, since some of them get lost.
const TICKET_TIME: Duration = Duration::from_secs(3);
/// A fork takes only the pages that it touches, so no more is promised to a new sandbox.
const MAX_NEW_BYTES: u64 = 64 << 20;
/// The CPUs are busy if processes wait for one during this part of the time.
const BUSY_PART: f64 = 0.8;
/// After so many restores for the host's shortage, a sandbox lives with killed processes.
const MAX_RESCUES: u32 = 3;

pub struct Room {
    pub total_bytes: u64,
    memory: TotalMemory,
    /// The last reading of `memory`.
    measured: AtomicU64,
    /// The part of that memory which ready instances hold, and give up for any sandbox.
    ready: AtomicU64,
    /// The part of `total_bytes` that other software on the machine has taken.
    foreign: AtomicU64,
    is_busy: AtomicBool,
    debts: Mutex<Debts>,
    harmed: Mutex<Harmed>,
    pub waiting_creations: Arc<WaitingLine>,
    /// Set on a host that takes no sandboxes.
    pub refused_work: Option<RefusedWork>,
    /// The memory is overfull, or a sandbox was harmed.
    trouble: Notify,
}

#[derive(Default)]
struct Debts {
    next_serial: u64,
    by_serial: BTreeMap<u64, Debt>,
    tickets: VecDeque<(Instant, u64)>,
}

/// Memory that a sandbox will take, and does not use yet.
struct Debt {
    /// None for a new sandbox, whose debt ends with its start.
    restored: Option<SandboxId>,
    ticket: u64,
    /// The id of a new sandbox, once it has one.
    created: Option<SandboxId>,
    /// Its whole size, and the part that is still to come.
    bytes: u64,
    owed: u64,
    started: Option<Instant>,
}

/// Sandboxes in which the kernel has killed a process for the host's shortage.
#[derive(Default)]
struct Harmed {
    due: BTreeSet<SandboxId>,
    rescues: BTreeMap<SandboxId, u32>,
}

/// Memory that is set aside for a start. Drop it when the start has ended.
pub struct Promise {
    room: Arc<Room>,
    serial: u64,
}

/// The memory of one ready instance. Drop it when the instance is claimed or has ended.
pub(crate) struct ReadyMemory {
    room: Arc<Room>,
    bytes: u64,
}

impl Drop for ReadyMemory {
    fn drop(&mut self) {
        self.room.ready.fetch_sub(self.bytes, Relaxed);
    }
}

impl Room {
    /// Begins to watch the sandboxes below a cgroup, on a thread that no busy task can hold up.
    pub fn start(cgroup_parent: &str, total_bytes: u64, is_closed: bool) -> Result<Arc<Self>> {
        let memory = TotalMemory::new(cgroup_parent)?;
        let room = Arc::new(Self {
            total_bytes,
            measured: memory.read_used().into(),
            memory,
            ready: AtomicU64::new(0),
            foreign: AtomicU64::new(0),
            is_busy: AtomicBool::new(false),
            debts: Mutex::default(),
            harmed: Mutex::default(),
            waiting_creations: Arc::default(),
            refused_work: is_closed.then(RefusedWork::default),
            trouble: Notify::new(),
        });
        let (watched, thread) = (room.clone(), std::thread::Builder::new());
        let spawned = thread.name("room".into()).spawn(move || watched.watch());
        spawned.context("starting the watch of the memory")?;
        Ok(room)
    }

    fn watch(&self) {
        let mut last = (Instant::now(), read_cpu_wait());
        loop {
            let used = self.measure();
            if used > self.total_bytes {
                self.trouble.notify_one();
            }
            if last.0.elapsed() >= SURVEY {
                let now = (Instant::now(), read_cpu_wait());
                let is_busy = now.1.saturating_sub(last.1) > (now.0 - last.0).mul_f64(BUSY_PART);
                self.is_busy.store(is_busy, Relaxed);
                self.settle_debts();
                last = now;
            }
            let is_half_full = used > self.total_bytes / 2;
            std::thread::sleep(if is_half_full { FAST_POLL } else { SLOW_POLL });
        }
    }

    /// Reads the memory that sandboxes use now, without their cached files.
    pub fn measure(&self) -> u64 {
        let used = self.memory.read_used();
        self.measured.store(used, Relaxed);
        let machine = MachineMemory::read();
        let foreign = machine.map_or(0, |machine| machine.count_foreign(self.total_bytes, used));
        self.foreign.store(foreign, Relaxed);
        used
    }

    /// Returns the result of the last [`Self::measure`], which a thread repeats all the time.
    pub fn last_used(&self) -> u64 {
        self.measured.load(Relaxed)
    }

    /// Reads the used memory of each selected sandbox that has an instance here.
    pub fn measure_each(
        &self,
        is_selected: impl Fn(&SandboxId) -> bool,
    ) -> BTreeMap<SandboxId, u64> {
        let select = |cgroup: &str| cgroup.split('-').next()?.parse().ok().filter(&is_selected);
        let mut sizes = BTreeMap::new();
        for (id, bytes) in self.memory.list_used(select) {
            *sizes.entry(id).or_default() += bytes;
        }
        sizes
    }

    /// Takes off the debts of restored sandboxes the memory that has arrived.
    fn settle_debts(&self) {
        let restored: BTreeSet<SandboxId> = {
            let debts = self.debts.lock();
            let large = (debts.by_serial.values()).filter(|debt| debt.is_large());
            large.filter_map(|debt| debt.restored).collect()
        };
        if restored.is_empty() {
            return;
        }
        let began = Instant::now();
        let sizes = self.measure_each(|id| restored.contains(id));
        self.debts.lock().by_serial.retain(|_, debt| {
            let Some(id) = debt.restored.filter(|id| restored.contains(id)) else {
                return true;
            };
            let size = sizes.get(&id);
            debt.owed = debt.bytes.saturating_sub(size.copied().unwrap_or(0));
            debt.started.filter(|at| *at < began).is_none_or(|at| {
                size.is_some() && debt.owed > debt.bytes / 8 && at.elapsed() < LAZY_TIME
            })
        });
    }

    /// Returns the memory that is used or promised, or that other software has taken.
    pub fn count_used(&self) -> u64 {
        self.last_used() + self.count_foreign() + self.debts.lock().count_owed()
    }

    fn count_foreign(&self) -> u64 {
        self.foreign.load(Relaxed)
    }

    /// Describes the memory for people. So many sandboxes and creations are `waiting`.
    pub(crate) fn describe(&self, waiting: u64) -> HostMemory {
        let used = self.measure() + self.debts.lock().count_owed();
        let share = self.total_bytes.saturating_sub(self.count_foreign());
        HostMemory::new(used, share, waiting)
    }

    /// Measures a frozen instance, whose memory is to keep no sandbox away.
    pub(crate) fn count_as_ready(self: &Arc<Self>, instance: &str) -> ReadyMemory {
        // The name of a cgroup adds the number of a group's member, and a hash of the host.
        let is_own = |cgroup: &str| {
            (cgroup.rsplit_once('-')?.0.split('.').next()? == instance).then_some(())
        };
        let bytes = self.memory.list_used(is_own).iter().map(|own| own.1).sum();
        self.ready.fetch_add(bytes, Relaxed);
        let room = self.clone();
        ReadyMemory { room, bytes }
    }

    pub fn count_ready(&self) -> u64 {
        self.ready.load(Relaxed)
    }

    /// Returns the last reading without the ready instances.
    fn count_needed(&self) -> u64 {
        self.last_used().saturating_sub(self.count_ready())
    }

    /// Returns whether an admitted sandbox has yet to start.
    pub(crate) fn has_starts(&self) -> bool {
        (self.debts.lock().by_serial.values()).any(|debt| debt.started.is_none())
    }

    /// Returns whether a sandbox fits beside the others. An empty host takes one of any size.
    pub fn fits(&self, demand: &Demand) -> bool {
        self.fits_beside(demand, self.count_used().saturating_sub(self.count_ready()))
    }

    fn fits_beside(&self, demand: &Demand, used_bytes: u64) -> bool {
        let bounded = Demand {
            memory_bytes: demand.memory_bytes.min(self.total_bytes),
            is_new: demand.is_new,
            ..Demand::default()
        };
        bounded.fits_memory(used_bytes, self.total_bytes)
    }

    /// Sets memory aside for a new sandbox, or for the restore of the sandbox `restored`.
    ///
    /// # Errors
    /// The reason is `NoRoom`.
    pub fn admit(
        self: &Arc<Self>,
        demand: &Demand,
        restored: Option<SandboxId>,
    ) -> Result<Promise> {
        if let Some(refused) = &self.refused_work {
            refused.note_refusal(demand.ticket, Instant::now());
            let text = "this host takes no sandboxes, and no other host has taken the sandbox; \
                        repeat the request later, or add a host";
            return Err(HostError::unavailable(ErrorReason::NoRoom, text));
        }
        if !self.fits(demand) {
            // A sandbox may have ended since the last reading.
            self.measure();
            self.settle_debts();
        }
        self.note_ticket(demand.ticket);
        let mut debts = self.debts.lock();
        let used = self.count_needed() + self.count_foreign() + debts.count_owed();
        if !self.fits_beside(demand, used) {
            return Err(self.describe_refusal(demand));
        }
        let most = restored.map_or(MAX_NEW_BYTES, |_| u64::MAX);
        let bytes = demand.memory_bytes.min(self.total_bytes).min(most);
        let debt = Debt {
            restored,
            ticket: demand.ticket,
            created: None,
            bytes,
            owed: bytes,
            started: None,
        };
        debts.next_serial += 1;
        let (room, serial) = (self.clone(), debts.next_serial);
        // An earlier instance of the sandbox has ended.
        (debts.by_serial).retain(|_, debt| restored.is_none() || debt.restored != restored);
        debts.by_serial.insert(serial, debt);
        Ok(Promise { room, serial })
    }

    pub fn describe_refusal(&self, demand: &Demand) -> HostError {
        let others = match self.count_foreign() >> 20 {
            0 => String::new(),
            mib => format!(", of which other software on the machine has taken {mib} MiB"),
        };
        let text = format!(
            "no room for {} MiB: the sandboxes of the host have filled its {} MiB of \
             memory{others}; repeat the request later, stop sandboxes, or add a host",
            demand.memory_bytes.div_ceil(1 << 20),
            self.total_bytes >> 20
        );
        HostError::unavailable(ErrorReason::NoRoom, text)
    }

    /// Notes that a demand has reached this host, so that the store need not count it any more.
    pub fn note_ticket(&self, ticket: u64) {
        let tickets = &mut self.debts.lock().tickets;
        if tickets.len() == MAX_TICKETS {
            tickets.pop_front();
        }
        tickets.push_back((Instant::now(), ticket));
    }

    /// Notes the id of the new sandbox `name`, so that reports do not count that sandbox twice.
    pub fn note_new_id(&self, name: &str, id: SandboxId) {
        let (ticket, mut debts) = (derive_ticket(name.as_bytes()), self.debts.lock());
        for debt in debts.by_serial.values_mut().filter(|d| d.ticket == ticket) {
            debt.created = Some(id);
        }
    }

    pub(crate) fn count_waiting_creations(&self) -> usize {
        self.waiting_creations.count()
    }

    /// Reports the memory, the CPUs and the starts. `sandboxes` counts only the new ones that are
    /// not assigned yet.
    pub(crate) fn report_load(&self, is_assigned: impl Fn(SandboxId) -> bool) -> HostLoad {
        let mut debts = self.debts.lock();
        debts.tickets.retain(|(at, _)| at.elapsed() < TICKET_TIME);
        let starting = || (debts.by_serial.values()).filter(|debt| debt.started.is_none());
        let new = starting().filter(|debt| debt.restored.is_none());
        let unassigned = new.filter(|debt| !debt.created.is_some_and(&is_assigned));
        let foreign_bytes = self.count_foreign();
        HostLoad {
            used_bytes: self.count_needed() + foreign_bytes + debts.count_owed(),
            foreign_bytes,
            sandboxes: unassigned.count() as u32,
            starts: starting().filter(|debt| debt.restored.is_some()).count() as u32,
            is_busy: self.is_busy.load(Relaxed),
            tickets: debts.tickets.iter().map(|(_, ticket)| *ticket).collect(),
            ..HostLoad::default()
        }
    }

    /// See [`TotalMemory::count_shortages`].
    pub(crate) fn count_shortages(&self) -> u64 {
        self.memory.count_shortages()
    }

    /// Asks for the end of an instance that has lost a process to the host's shortage. Returns
    /// false if restores have not helped its sandbox.
    pub(crate) fn request_rescue(&self, id: SandboxId) -> bool {
        let mut harmed = self.harmed.lock();
        if harmed.rescues.get(&id) >= Some(&MAX_RESCUES) {
            return false;
        }
        harmed.due.insert(id);
        self.trouble.notify_one();
        true
    }

    pub fn take_due_rescues(&self) -> BTreeSet<SandboxId> {
        let Harmed { due, rescues } = &mut *self.harmed.lock();
        for id in due.iter() {
            *rescues.entry(*id).or_default() += 1;
        }
        std::mem::take(due)
    }

    /// Waits until the memory has been overfull, or a rescue is due.
    pub async fn wait_for_trouble(&self) {
        self.trouble.notified().await;
    }
}

impl Debts {
    fn count_owed(&self) -> u64 {
        self.by_serial.values().map(|debt| debt.owed).sum()
    }
}

impl Debt {
    /// Returns whether its memory may come after the start.
    fn is_large(&self) -> bool {
        self.restored.is_some() && self.bytes > 2 * START_BYTES
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        let debts = &mut self.room.debts.lock().by_serial;
        match debts.get_mut(&self.serial).filter(|debt| debt.is_large()) {
            Some(debt) => debt.started = Some(Instant::now()),
            None => drop(debts.remove(&self.serial)),
        }
    }
}

/// Reads for how long processes of this machine have waited for a CPU. Zero if it does not tell.
fn read_cpu_wait() -> Duration {
    let text = std::fs::read_to_string("/proc/pressure/cpu").unwrap_or_default();
    let mut totals = (text.split_whitespace()).filter_map(|word| word.strip_prefix("total="));
    Duration::from_micros(totals.next().and_then(|us| us.parse().ok()).unwrap_or(0))
}
