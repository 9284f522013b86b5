//! The capture policy: decides which parts of a sandbox to capture after a turn.
//!
//! [`decide`] is pure: the host observes the sandbox, calls it, and executes the plan. Unknown or
//! lost information always captures more.
//!
//! The rules and why they hold: `docs/design/52-capture-policy.md`.

use serde::{Deserialize, Serialize};
use tidepool_proto::manifest::Manifest;
use tidepool_proto::turn::Verdict;

/// The effects of a turn: changes that the inspector and the host saw since the last checkpoint.
/// The agents in stored microVMs send it as JSON, so its names stay.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TurnEffects {
    pub files: FileChanges,
    pub processes: ProcessChanges,
    /// A surviving process has a dirty file open or mapped.
    pub open_dirty: Tristate,
    /// A memory file system of the sandbox (`/dev/shm`) changed.
    pub tmpfs: Tristate,
    /// Kernel state of a surviving process (pipes, sockets, terminals, limits) changed although the
    /// process did not run.
    pub held: Tristate,
    /// The last committed checkpoint.
    pub previous: PreviousCheckpoint,
    /// A reason to capture files and living processes even if no change was seen. It does not cause
    /// a full walk.
    pub forced: Option<String>,
}

/// Files that a turn dirtied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileChanges {
    None,
    /// The number of dirty inodes.
    Inodes(u64),
    /// Any file may have changed, for this reason.
    Unknown(String),
}

impl FileChanges {
    /// Counts the changes that earlier turns have ignored, so that the files are captured.
    pub fn add_ignored(&mut self) {
        if matches!(self, Self::None | Self::Inodes(0)) {
            *self = Self::Inodes(1);
        }
    }
}

impl Default for FileChanges {
    fn default() -> Self {
        FileChanges::Unknown("nothing is known about the files".into())
    }
}

/// Changes of the processes, the sandbox's init left out. `None` means unknown.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ProcessChanges {
    /// Processes alive now. The host counts a lone init as 1 if memory files or IPC need a dump.
    pub alive: Option<u64>,
    /// Living processes that ran since the last dump, or the last boundary that needed no dump.
    pub ran: Option<u64>,
    /// Living processes born since then.
    pub born: Option<u64>,
    /// Processes of the last dump that ended.
    pub exited: Option<u64>,
    /// Process events were lost: the counts may be too low.
    pub lost: bool,
}

/// The answer to a yes-or-no question that may be unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Tristate {
    No,
    Yes,
    #[default]
    Unknown,
}

/// Contents of the last committed checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum PreviousCheckpoint {
    /// There is no checkpoint yet.
    #[default]
    None,
    /// Files; only the init was alive.
    FilesOnly,
    /// Files and this many processes.
    WithProcesses(u32),
}

impl PreviousCheckpoint {
    pub fn of(manifest: Option<&Manifest>) -> Self {
        match manifest.map(|manifest| &manifest.processes) {
            None => Self::None,
            Some(None) => Self::FilesOnly,
            // An image of init alone has a count of 0, which the policy takes for no image.
            Some(Some(image)) => Self::WithProcesses(image.count.max(1)),
        }
    }
}

/// The treatment of processes in the next checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessPlan {
    /// Keep the process image of the previous manifest, if it has one.
    Keep,
    /// Dump the processes.
    Dump,
    /// Commit a manifest without a process image: no process is left.
    Drop,
}

/// The parts of a sandbox to capture at the end of a turn.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturePlan {
    pub verdict: Verdict,
    pub processes: ProcessPlan,
    /// Walk the whole upper layer, because the dirty inodes are not known.
    pub full_walk: bool,
    /// The reasons for this plan, one sentence each.
    pub reasons: Vec<String>,
}

/// How much a turn needs its processes in the checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProcessDemand {
    /// The capture fails if they cannot be saved.
    Required,
    /// The capture goes on with the files then.
    IfPossible,
    /// The agent can resume from its files.
    Unneeded,
    /// They are lost, for this reason.
    Dropped(&'static str),
}

/// The state of a sandbox that only its process image can hold.
#[derive(Debug, Clone, Copy, Default)]
pub struct LiveState {
    /// Processes live besides init, or a command has no committed turn.
    pub has_processes: bool,
    /// Its own kernel has state that no agent can rebuild from its files, such as mounts.
    pub has_kernel_state: bool,
}

impl CapturePlan {
    /// Drops the process image if the demand asks for that or allows it. Returns whether it did.
    pub fn apply_demand(&mut self, demand: ProcessDemand, live: LiveState) -> bool {
        match demand {
            ProcessDemand::Dropped(_) => {}
            ProcessDemand::Unneeded if !live.has_kernel_state => {
                self.reasons = vec!["the agent can resume from its files".into()];
            }
            _ => return false,
        }
        self.processes = ProcessPlan::Drop;
        true
    }
}

impl ProcessDemand {
    /// Returns the reason that a checkpoint has to give for the state that this demand loses.
    pub fn explain_loss(self, live: LiveState) -> Option<&'static str> {
        match self {
            Self::Dropped(why) if live.has_processes || live.has_kernel_state => Some(why),
            _ => None,
        }
    }
}

/// Decides which parts of a sandbox to capture after a turn with these effects.
pub fn decide(effects: &TurnEffects) -> CapturePlan {
    let mut reasons = Vec::new();
    let first = effects.previous == PreviousCheckpoint::None;
    if first {
        reasons.push("first checkpoint".to_owned());
    }
    reasons.extend(effects.forced.clone());
    let forced = first || effects.forced.is_some();

    let (captures_files, full_walk) = match &effects.files {
        FileChanges::None | FileChanges::Inodes(0) => (forced, first),
        FileChanges::Inodes(_) => (true, first),
        FileChanges::Unknown(why) => {
            reasons.push(format!("all files: {why}"));
            (true, true)
        }
    };
    let processes = plan_processes(effects, forced, captures_files, &mut reasons);
    CapturePlan {
        verdict: Verdict::of(captures_files, processes != ProcessPlan::Keep),
        processes,
        full_walk,
        reasons,
    }
}

/// Returns the verdict once files are captured: a tree equal to the last checkpoint's is no change.
pub fn verdict_after_capture(plan: &CapturePlan, tree_changed: bool) -> Verdict {
    Verdict::of(
        plan.verdict.files() && tree_changed,
        plan.processes != ProcessPlan::Keep,
    )
}

fn plan_processes(
    effects: &TurnEffects,
    forced: bool,
    captures_files: bool,
    reasons: &mut Vec<String>,
) -> ProcessPlan {
    let had_processes = matches!(effects.previous, PreviousCheckpoint::WithProcesses(1..));
    // Read from the process table at the boundary, not counted from events: lost events do not
    // make it doubtful.
    let Some(alive) = effects.processes.alive else {
        reasons.push("which processes live is unknown".to_owned());
        return ProcessPlan::Dump;
    };
    // `alive` omits init. Here `Keep` means that the next checkpoint has no process image either.
    if alive == 0 && !had_processes {
        return ProcessPlan::Keep;
    }
    if alive == 0 {
        reasons.push("no process is left: the process image is dropped".to_owned());
        return ProcessPlan::Drop;
    }
    let mut dump = DumpReasons(Vec::new());
    if forced {
        dump.add(format!("living processes: {alive}"));
    } else if !had_processes {
        dump.add(format!(
            "living processes: {alive}, and the last checkpoint has none"
        ));
    }
    dump.add_process_changes(&effects.processes, alive);
    dump.add_kernel_changes(effects, captures_files);
    if dump.0.is_empty() {
        return ProcessPlan::Keep;
    }
    reasons.append(&mut dump.0);
    ProcessPlan::Dump
}

/// Collects the reasons to dump processes. No reason means no dump.
struct DumpReasons(Vec<String>);

impl DumpReasons {
    fn add(&mut self, reason: impl Into<String>) {
        self.0.push(reason.into());
    }

    fn add_process_changes(&mut self, processes: &ProcessChanges, alive: u64) {
        if processes.lost {
            self.add("process events were lost");
        }
        for (count, change, doubt) in [
            (processes.ran, "ran", "background processes may have run"),
            (
                processes.born,
                "were born",
                "background processes may have started",
            ),
        ] {
            match count {
                Some(0) => {}
                Some(n) => self.add(format!("{n} of {alive} surviving processes {change}")),
                None => self.add(doubt),
            }
        }
        match processes.exited {
            Some(0) => {}
            Some(n) => self.add(format!("{n} processes of the last dump have ended")),
            None => self.add("background processes may have ended"),
        }
    }

    /// Adds changes of state that lives in the process image. An open dirty file counts only if
    /// files are captured.
    fn add_kernel_changes(&mut self, effects: &TurnEffects, captures_files: bool) {
        self.add_if_changed(
            effects.tmpfs,
            "a memory file system changed",
            "whether a memory file system changed is unknown",
        );
        self.add_if_changed(
            effects.held,
            "kernel state of a surviving process changed (pipes, sockets, limits)",
            "kernel state of surviving processes is unknown (pipes, sockets, limits)",
        );
        if captures_files {
            self.add_if_changed(
                effects.open_dirty,
                "a surviving process has a changed file open or mapped",
                "whether a surviving process has a changed file open is unknown",
            );
        }
    }

    fn add_if_changed(&mut self, changed: Tristate, yes: &str, unknown: &str) {
        match changed {
            Tristate::No => {}
            Tristate::Yes => self.add(yes),
            Tristate::Unknown => self.add(unknown),
        }
    }
}
