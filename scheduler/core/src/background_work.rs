//! Notices the end of work that no command waits for, so that a checkpoint can save its result. The
//! host's `turn/background.rs` drives it. See `docs/design/120-unsaved-changes.md`.
//!
//! A server that ticks never rests for [`QUIET_MS`], so it ends no work. A slower tick looks like an
//! end, so each doubtful sign counts only once between two turns that a client has asked for.

use std::collections::{BTreeMap, BTreeSet};

/// Work counts as ended after so long a rest.
pub const QUIET_MS: u64 = 1400;
/// Less CPU time is worth a checkpoint only together with a changed file or an ended child.
const WORTHWHILE_CPU_NS: u64 = 100_000_000;
/// The pause before the checkpoint of a change that a client has read doubles up to this.
const LONGEST_PAUSE_MS: u64 = 32_000;

/// The processes of a sandbox besides init, by any id that is unique among them.
pub type Processes = BTreeMap<u32, ProcessState>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessState {
    /// `None` for a child of init.
    pub parent: Option<u32>,
    /// It changes whenever the process runs.
    pub cpu_ns: u64,
}

/// A reading of a sandbox.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WorkSample {
    pub processes: Processes,
    /// It changes at least when a file changes for the first time since the last capture.
    pub file_changes: u64,
}

#[derive(Debug, Clone, Copy)]
struct Watched {
    state: ProcessState,
    /// Its CPU time at its first reading. A capture moves the earlier counters.
    first_cpu_ns: Option<u64>,
    ran_at: Option<u64>,
    is_new: bool,
    has_lost_child: bool,
}

/// The signs that have caused a checkpoint since a client last asked for a turn.
#[derive(Debug, Default)]
struct SpentSigns {
    processes: BTreeSet<u32>,
    files: bool,
    read_pause_ms: u64,
}

/// Follows a sandbox from one capture to the next. Times are milliseconds of any steady clock.
#[derive(Debug, Default)]
pub struct WorkWatch {
    began_at: u64,
    /// `None` until the state at the start is known.
    processes: Option<BTreeMap<u32, Watched>>,
    file_changes: u64,
    files_changed_at: Option<u64>,
    /// The last time at which any process ran, began or ended.
    active_at: u64,
    has_ended: bool,
    has_shown_change: bool,
    spent: SpentSigns,
}

impl WorkWatch {
    /// Begins anew after a capture, which has seen `captured`. `was_asked` is false for a
    /// checkpoint that the host has taken by itself.
    pub fn begin(&mut self, captured: Option<WorkSample>, was_asked: bool, now: u64) {
        let spent = (!was_asked).then(|| std::mem::take(&mut self.spent));
        *self = Self {
            began_at: now,
            active_at: now,
            spent: spent.unwrap_or_default(),
            ..Self::default()
        };
        if let Some(captured) = captured {
            self.set_start(&captured);
        }
    }

    fn set_start(&mut self, start: &WorkSample) {
        let watch = |(id, state): (&u32, &ProcessState)| (*id, Watched::new(*state, false));
        self.processes = Some(start.processes.iter().map(watch).collect());
        self.file_changes = start.file_changes;
    }

    pub fn add_sample(&mut self, sample: &WorkSample, now: u64) {
        if self.processes.is_none() {
            self.set_start(sample);
        }
        if std::mem::replace(&mut self.file_changes, sample.file_changes) != sample.file_changes {
            (self.files_changed_at, self.active_at) = (Some(now), now);
        }
        let known = self.processes.get_or_insert_default();
        for (id, state) in &sample.processes {
            let own = known.entry(*id).or_insert(Watched::new(*state, true));
            let has_run = match own.first_cpu_ns {
                Some(_) => own.state.cpu_ns != state.cpu_ns,
                None => own.is_new,
            };
            if has_run {
                (own.ran_at, self.active_at) = (Some(now), now);
            }
            own.first_cpu_ns.get_or_insert(state.cpu_ns);
            own.state = *state;
        }
        let is_gone = |id: &u32, _: &mut Watched| !sample.processes.contains_key(id);
        for (_, gone) in Vec::from_iter(known.extract_if(.., is_gone)) {
            self.active_at = now;
            match gone.state.parent.map(|parent| known.get_mut(&parent)) {
                None => self.has_ended = true,
                Some(Some(parent)) => (parent.has_lost_child, parent.ran_at) = (true, Some(now)),
                Some(None) => {}
            }
        }
        self.spent.processes.retain(|id| known.contains_key(id));
        self.look_for_rest(now);
    }

    /// Notes the processes and the files that have come to rest after their work.
    fn look_for_rest(&mut self, now: u64) {
        let Some(known) = &self.processes else {
            return;
        };
        let has_rested = |since: u64| now >= since + QUIET_MS;
        let new = known.values().filter(|own| own.is_new);
        let waiting = BTreeSet::from_iter(new.filter_map(|child| child.state.parent));
        for (id, own) in known {
            let used = own
                .state
                .cpu_ns
                .saturating_sub(own.first_cpu_ns.unwrap_or(u64::MAX));
            let has_worked = own.has_lost_child
                || used >= WORTHWHILE_CPU_NS
                || (self.files_changed_at.is_some() && !own.is_new);
            if has_worked && own.ran_at.is_some_and(has_rested) && !waiting.contains(id) {
                self.has_ended |= self.spent.processes.insert(*id);
            }
        }
        // A file that is written all the time shows only right after the capture.
        if let Some(at) = self.files_changed_at
            && has_rested(at)
            && (at > self.began_at + QUIET_MS || has_rested(self.active_at))
        {
            self.has_ended |= !std::mem::replace(&mut self.spent.files, true);
        }
    }

    /// Notes that a client has read a file which has changed since the capture.
    pub fn note_shown_change(&mut self) {
        self.has_shown_change = true;
    }

    /// Lets the work that has ended cause no further checkpoint.
    pub fn dismiss(&mut self, now: u64) {
        if std::mem::take(&mut self.has_shown_change) {
            let pause = &mut self.spent.read_pause_ms;
            (*pause, self.began_at) = ((2 * *pause).clamp(QUIET_MS, LONGEST_PAUSE_MS), now);
        }
        self.has_ended = false;
    }

    pub fn is_checkpoint_due(&self, now: u64) -> bool {
        self.has_ended || (self.has_shown_change && now >= self.began_at + self.spent.read_pause_ms)
    }

    /// Returns whether nothing has happened lately, so that readings may be rare.
    pub fn is_resting(&self, now: u64) -> bool {
        self.processes.is_some() && now > self.active_at + 2 * QUIET_MS
    }
}

impl Watched {
    fn new(state: ProcessState, is_new: bool) -> Self {
        Self {
            state,
            first_cpu_ns: None,
            ran_at: None,
            is_new,
            has_lost_child: false,
        }
    }
}
