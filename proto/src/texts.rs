//! The only code that reads facts from sentences: those of stored records, and the errors of
//! programs that send no reason. Checkpoints keep the init of their release, so a new field of its
//! protocol would not spare the host from reading its errors.
//!
//! No wording here may change. A new fact of a turn becomes a [`crate::turn_notes::TurnNote`].

use crate::error::ErrorReason;
use crate::hosts::{Assignment, HostState};
use crate::turn::Evidence;

/// Begins the line about processes that the kernel killed for lack of memory.
const OUT_OF_MEMORY: &str = "out of memory: ";
const CUT_CALLS: &str = "a freeze cut short ";
/// Begins the line about servers that ran and were not dumped.
const KEPT_DUMP: &str = "untouched servers keep their dump";
/// Begins the line about processes that a checkpoint lacks.
const LACKS_PROCESSES: &str = "processes: ";
/// Begins the line about a command that ran again with another result.
const DIVERGED: &str = "diverged: ";
/// Begins each line about a request to the outside.
const EGRESS: &str = "egress: ";

impl Evidence {
    /// Adds sentences about requests to the outside, as lines of `not_covered`.
    pub fn add_egress(&mut self, notes: &[String]) {
        let lines = notes.iter().map(|note| format!("{EGRESS}{note}"));
        self.not_covered.extend(lines);
    }

    /// Takes the sentences of [`Self::add_egress`] out again.
    pub fn take_egress(&mut self) -> Vec<String> {
        let lines = self
            .not_covered
            .extract_if(.., |line| line.starts_with(EGRESS));
        lines.map(|line| line[EGRESS.len()..].to_owned()).collect()
    }

    /// Describes a command that ran again with another result, as a line of `not_covered`.
    pub fn describe_divergence(what: &str) -> String {
        format!("{DIVERGED}{what}")
    }

    /// Returns the text in the line of [`Self::describe_divergence`], if there is one.
    pub fn divergence(&self) -> Option<&str> {
        let mut lines = self.not_covered.iter();
        lines.find_map(|line| line.strip_prefix(DIVERGED))
    }

    /// Describes why a checkpoint lacks its processes, as a line of `not_covered`.
    pub fn describe_lack_of_processes(why: &str) -> String {
        format!("{LACKS_PROCESSES}{why}")
    }

    /// Returns the reason in the line of [`Self::describe_lack_of_processes`], if there is one.
    pub fn lacks_processes(&self) -> Option<&str> {
        let mut lines = self.not_covered.iter();
        lines.find_map(|line| line.strip_prefix(LACKS_PROCESSES))
    }

    /// Describes system calls that could not go on after a freeze, as a line of `processes`.
    pub fn describe_cut_calls(calls: &str) -> String {
        format!("{CUT_CALLS}{calls}")
    }

    /// Returns the line of [`Self::describe_cut_calls`], if this evidence has it.
    pub fn cut_calls(&self) -> Option<&str> {
        let mut lines = self.processes.iter().map(String::as_str);
        lines.find(|line| line.starts_with(CUT_CALLS))
    }

    /// Says that servers ran and keep a dump of this age, as a line of `processes`.
    pub fn describe_kept_dump(age: std::time::Duration) -> String {
        format!("{KEPT_DUMP} of {:.1} s ago", age.as_secs_f64())
    }

    /// Returns the line of [`Self::describe_kept_dump`], if this evidence has it.
    pub fn kept_dump(&self) -> Option<&str> {
        let mut lines = self.processes.iter().map(String::as_str);
        lines.find(|line| line.starts_with(KEPT_DUMP))
    }

    /// Describes processes that the kernel killed for lack of memory, as a line of `processes`.
    pub fn describe_oom_kills(killed: u64) -> String {
        let noun = if killed == 1 { "process" } else { "processes" };
        format!("{OUT_OF_MEMORY}the kernel killed {killed} {noun}")
    }

    /// Returns the line of [`Self::describe_oom_kills`], if this evidence has it.
    pub fn oom_kills(&self) -> Option<&str> {
        let mut lines = self.processes.iter().map(String::as_str);
        lines.find(|line| line.starts_with(OUT_OF_MEMORY))
    }
}

impl Assignment {
    /// Returns the reason of an assignment that takes a sandbox from a host in this state.
    pub fn describe_displacement(host: &str, state: HostState) -> String {
        format!("host {host} is {}", state.name())
    }

    /// Returns the name of the host whose loss is the reason of this assignment.
    pub fn find_lost_host(&self) -> Option<&str> {
        self.reason.strip_prefix("host ")?.strip_suffix(" is lost")
    }
}

/// Finds the version in the text with which a store node refuses a request that it does not know.
pub fn read_node_version(refusal: &str) -> Option<&str> {
    let rest = refusal.strip_prefix("store node ")?;
    Some(rest.split_once(" does not know this ")?.0)
}

/// Finds the reason in the text with which init or its file tool has refused a request as invalid.
pub fn read_init_refusal(text: &str) -> ErrorReason {
    if text.starts_with("cannot enter the working directory of") && text.ends_with("(os error 2)") {
        ErrorReason::MissingCwd
    } else if text.contains("no user named \"") && text.ends_with("sandbox's /etc/passwd") {
        ErrorReason::UnknownUser
    } else {
        ErrorReason::Other
    }
}
