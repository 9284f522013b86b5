//! The model: the state that a sandbox must have, by all that was acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use tidepool_proto::api::{ExecRequest, ResizeSandbox, SandboxLimits, SandboxState, TurnInfo};
use tidepool_proto::{CheckpointId, TurnNo};

use super::script::Action;

/// The number of files, and of regions of memory, as in `workload.c`.
pub(crate) const SLOTS: u64 = 6;
/// The key of the file that some sandboxes ignore.
const IGNORED: &str = "ignored";
/// The key of the file in `/dev/shm`.
const SHM: &str = "memory-shm";

/// The keys that `workload.c` prints, with their versions. An absent key has version 0.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct State {
    versions: BTreeMap<String, u64>,
    /// Tidepool has said that it could not save the processes.
    pub(crate) may_lack_memory: bool,
    /// A result has told of lost processes, which a checkpoint of this state may repeat.
    pub(crate) has_lost_processes: bool,
    /// The ignored file may have another whole version: its sandbox may have gone back to a
    /// checkpoint that no planned stop has taken.
    pub(crate) may_lack_ignored: bool,
    /// The sandbox is at a limit or under a debugger, until its next command.
    pub(crate) has_ballast: bool,
}

/// One run of `workload.c`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Command {
    pub(crate) action: Action,
    pub(crate) slot: u64,
    pub(crate) version: u64,
}

impl State {
    pub(crate) fn set(&mut self, key: impl Into<String>, version: u64) {
        self.versions.insert(key.into(), version);
    }

    fn add(&mut self, key: &str, count: u64) {
        *self.versions.entry(key.into()).or_default() += count;
    }

    pub(crate) fn apply(&mut self, command: Command) {
        let Command {
            action,
            slot,
            version,
        } = command;
        let name_file = |slot| format!("file{}", slot % SLOTS);
        (self.has_ballast, self.may_lack_memory) = (false, action == Action::Trace);
        match action {
            Action::Write => self.set(name_file(slot), version),
            Action::Patch => self.set(format!("patch{slot}"), version),
            Action::Delete => drop(self.versions.remove(&name_file(slot))),
            Action::Rename => {
                if let Some(moved) = self.versions.remove(&name_file(slot)) {
                    self.set(name_file(slot + 1), moved);
                }
            }
            Action::Ignored => self.set(IGNORED, version),
            Action::Append => self.add("log", 1),
            Action::Slow | Action::Agent => self.add("log", 2),
            Action::Shm => self.set(SHM, version),
            Action::Memory => {
                self.set(format!("memory{slot}"), version);
                self.add("memory-writes", 1);
            }
            Action::FillBytes
            | Action::FillInodes
            | Action::FillMemory
            | Action::FillPids
            | Action::Trace => self.has_ballast = true,
            Action::Read | Action::Rewrite | Action::Touch | Action::Tick | Action::Check => {}
        }
    }

    pub(crate) fn has_memory(&self) -> bool {
        self.versions.keys().any(|key| key.starts_with("memory"))
    }

    pub(crate) fn has_shm_file(&self) -> bool {
        self.versions.contains_key(SHM)
    }

    pub(crate) fn without_memory(&self) -> Self {
        let mut files = self.clone();
        files.versions.retain(|key, _| !key.starts_with("memory"));
        files
    }

    /// Returns the allowed state that a report shows, or its differences from this one.
    pub(crate) fn match_report(&self, report: &str) -> Result<Self, String> {
        let all = self.with_reported_ignored(report);
        let differences = all.list_differences(report);
        let files = all.without_memory();
        if report.lines().count() < SLOTS as usize {
            Err(format!("the report is incomplete: {report:?}"))
        } else if differences.is_empty() {
            Ok(all)
        } else if self.may_lack_memory && files.list_differences(report).is_empty() {
            Ok(files)
        } else {
            Err(differences.join(", "))
        }
    }

    fn with_reported_ignored(&self, report: &str) -> Self {
        let mut state = self.clone();
        let mut pairs = report.lines().filter_map(|line| line.split_once('='));
        if std::mem::take(&mut state.may_lack_ignored)
            && let Some((_, found)) = pairs.find(|(key, _)| *key == IGNORED)
            && let Ok(version) = found.parse()
        {
            state.set(IGNORED, version);
        }
        state
    }

    fn list_differences(&self, report: &str) -> Vec<String> {
        let compare = |line: &str| {
            let (key, found) = line.split_once('=').unwrap_or((line, ""));
            let wanted = self.versions.get(key).copied().unwrap_or(0);
            (found.parse() != Ok(wanted)).then(|| format!("{key} is {found}, not {wanted}"))
        };
        report.lines().filter_map(compare).collect()
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Sandbox {
    pub(crate) name: String,
    pub(crate) options: Vec<String>,
    /// Running, paused, or dead if it was stopped.
    pub(crate) phase: SandboxState,
    pub(crate) state: State,
    /// The state at the end of each acknowledged turn.
    pub(crate) history: BTreeMap<TurnNo, State>,
    /// Acknowledged checkpoints that nobody has removed by name.
    pub(crate) checkpoints: BTreeSet<CheckpointId>,
    /// Checkpoints that are kept on request.
    pub(crate) kept: BTreeSet<CheckpointId>,
    /// The last command, and its output.
    pub(crate) last_command: Option<(ExecRequest, String)>,
    /// The turn of that command.
    pub(crate) last_turn: Option<TurnInfo>,
    /// Whether a rollback has undone that command, if the model knows.
    pub(crate) is_undone: Option<bool>,
    /// A rollback has come since that command.
    pub(crate) has_rolled_back: bool,
    /// The limits of the last acknowledged resize.
    pub(crate) resized: ResizeSandbox,
    /// The last checkpoint for which ready instances were requested.
    pub(crate) ready: Option<CheckpointId>,
    /// The volume that it writes, which has all its files. It goes when its place is cleared.
    pub(crate) volume: Option<String>,
}

impl Sandbox {
    pub(crate) fn new(name: String, options: Vec<String>, state: State) -> Self {
        let mut sandbox = Self {
            name,
            options,
            phase: SandboxState::Running,
            history: BTreeMap::new(),
            state,
            checkpoints: BTreeSet::new(),
            kept: BTreeSet::new(),
            last_command: None,
            last_turn: None,
            is_undone: None,
            has_rolled_back: false,
            ready: None,
            resized: ResizeSandbox::default(),
            volume: None,
        };
        sandbox.state = sandbox.predict_checkpoint();
        sandbox.history.insert(TurnNo(1), sandbox.state.clone());
        sandbox
    }

    /// Returns the present state as an ordinary checkpoint has it.
    pub(crate) fn predict_checkpoint(&self) -> State {
        State {
            may_lack_ignored: self.has_option("--ignore"),
            ..self.state.clone()
        }
    }

    pub(crate) fn has_limits(&self, found: SandboxLimits) -> bool {
        let wanted = self.resized;
        found.memory_bytes >= wanted.memory_bytes
            && found.pids >= wanted.pids
            && found.disk_bytes >= wanted.disk_bytes
            && found.cpu_millis >= wanted.cpu_millis
    }

    pub(crate) fn has_option(&self, name: &str) -> bool {
        self.options.iter().any(|option| option.starts_with(name))
    }

    /// Notes that a turn has ended with the present state.
    pub(crate) fn acknowledge(&mut self, turn: &TurnInfo) {
        self.state.may_lack_memory |= turn.evidence.lacks_processes().is_some();
        self.checkpoints.insert(turn.checkpoint);
        let saved_by = TurnNo(turn.turn.0 + u64::from(turn.checkpoint_follows));
        self.history.insert(saved_by, self.predict_checkpoint());
    }

    /// Lists the states that the checkpoint of a turn may lead to. A turn that Tidepool took by
    /// itself may hold a running command, which ends after the restore.
    pub(crate) fn list_states_at(&self, turn: TurnNo) -> Vec<State> {
        let before = self.history.range(..=turn).next_back();
        let around = before.into_iter().chain(self.history.range(turn..).next());
        around.map(|(_, state)| state.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_memory_passes_only_if_it_was_announced() {
        let mut state = State::default();
        for action in [Action::Write, Action::Memory] {
            state.apply(Command {
                action,
                slot: 1,
                version: 7,
            });
        }
        let report = |file, writes| format!("file1={file}\nmemory-writes={writes}\n").repeat(3);
        assert_eq!(state.match_report(&report(7, 1)), Ok(state.clone()));
        for wrong in [report(7, 0), report(7, 2), report(-1, 1), String::new()] {
            assert!(state.match_report(&wrong).is_err(), "{wrong}");
        }
        state.may_lack_memory = true;
        assert_eq!(
            state.match_report(&report(7, 0)),
            Ok(state.without_memory())
        );
        assert!(state.match_report(&report(0, 0)).is_err());
    }

    #[test]
    fn ignored_file_may_go_back_once_and_never_be_damaged() {
        let mut sandbox = Sandbox::new("a".into(), vec!["--ignore=/w".into()], State::default());
        sandbox.state.set(IGNORED, 7);
        let report = |version| format!("ignored={version}\n").repeat(6);
        assert!(sandbox.state.match_report(&report(-1)).is_err());
        let older = sandbox.state.match_report(&report(3)).unwrap();
        assert!(older.match_report(&report(3)).is_ok() && older.match_report(&report(0)).is_err());
    }
}
