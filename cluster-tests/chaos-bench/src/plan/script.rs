//! A script: the shape of a cluster, and the steps to take on it.
//!
//! A step that does not apply is skipped, so any part of a script is a script too.

use std::fmt;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The most sandboxes at one time.
pub(crate) const SANDBOXES: usize = 3;

/// The commit of the older hosts in a mixed cluster.
pub(crate) const MIXED_RELEASE: &str = "d269220a";
/// The option with which three guests overfill a host.
pub(crate) const SMALL_MEMORY: &str = "--total-memory=160MiB";
/// The option with which each new sandbox of a place keeps its files in a volume of its own.
pub(crate) const OWN_VOLUME: &str = "--volume=OWN:/w";
/// The option with which the programs of a sandbox count its limits, and not the host's size.
pub(crate) const OWN_SIZE: &str = "--own-size";

/// The options with which a sandbox asks the model on the client's machine directly.
pub(crate) const MODEL_SERVER: [&str; 2] = [
    "--model-at=10.99.0.100:8300",
    "--env=MODEL_URL=http://10.99.0.100:8300/v1",
];
pub(crate) const MODEL_SERVER_PORT: u16 = 8300;

/// Such a sandbox lacks the directory of the ticks, which would rule out ready instances.
pub(crate) const NO_MOUNT: &str = "--label=mounts=none";
/// Two options of a place that the command line lacks. They make its sandbox a group, and with the
/// second, the workload's files lie on a volume that both services mount.
pub(crate) const GROUP: &str = "--group";
pub(crate) const GROUP_WITH_VOLUME: &str = "--group=volume";

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Script {
    pub(crate) setup: Setup,
    pub(crate) steps: Vec<Step>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// A single host is no member of a cluster.
    pub(crate) hosts: usize,
    /// The nodes of a separate store, or 0 for an embedded one.
    pub(crate) store_nodes: u64,
    /// Backups go to an S3 server, in place of a directory.
    #[serde(default)]
    pub(crate) has_bucket: bool,
    /// Restores, rollbacks and forks check all contents before they start.
    #[serde(default)]
    pub(crate) verifies: bool,
    /// Each second host runs [`MIXED_RELEASE`].
    #[serde(default)]
    pub(crate) is_mixed: bool,
    pub(crate) host_options: Vec<String>,
    /// The options of `sandbox create` for each place.
    pub(crate) sandbox_options: [Vec<String>; SANDBOXES],
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Step {
    #[serde(rename = "do")]
    pub(crate) operation: Operation,
    /// The place of the sandbox that it concerns. An empty place gets a new sandbox first.
    pub(crate) place: usize,
    /// Seeds all further choices of the step: file, content, checkpoint, host, moment.
    pub(crate) seed: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Operation {
    Replay,
    Upload,
    Checkpoint,
    Pause,
    Stop,
    /// Resumes a paused sandbox, or restores a stopped one.
    Wake,
    /// Puts a sandbox to sleep, and wakes it with a turn on another host.
    Sleep,
    /// Renews a labelled sandbox for a while, and lets it and its fork expire.
    Expire,
    /// Sets rules of a few seconds, and forks a resting group that has further images.
    ExpireByRule,
    /// Raises limits of a sandbox, which must keep them from then on.
    Resize,
    ReadLog,
    /// Changes a writer's volume from outside, and lets another sandbox read the volume.
    ShareVolume,
    /// Forgets the writer of a volume, collects, and gives its place to a new writer.
    HandOverVolume,
    VisitAsTeam,
    /// Revokes a team's token after a backup, and restores that backup.
    RevokeAfterBackup,
    VisitByE2b,
    Terminal,
    Pull,
    Build,
    /// Creates like sandboxes in a row, so that their host makes spare containers.
    CreateSeries,
    /// Runs a command with `run -d`, a published port and `--rm`, and waits for its end.
    RunDetached,
    /// Takes a new sandbox over, repeats a keyed request, and lets a fork inherit a mask.
    RestartTrainer,
    /// Kills a new sandbox while its agent asks a model, and checks that no answer is used twice.
    CrashCalls,
    /// Forks a new sandbox while its command runs or after its end, and follows that command there.
    FollowIntoFork,
    /// Asks for ready instances of a checkpoint, which wait through the next steps.
    KeepReady,
    /// Forks a checkpoint and rolls back to it several times, if possible with ready instances.
    ReturnInSeries,
    Restore,
    Rollback,
    Fork,
    Merge,
    Move,
    Forget,
    RemoveCheckpoint,
    KeepCheckpoint,
    Transact,
    RevokeRules,
    /// Gives a running sandbox its first rules, which a rollback must leave.
    AddRules,
    ChangeSecret,
    ReplaceImage,
    Retention,
    Collect,
    Scrub,
    Backup,
    RestoreBackup,
    Drain,
    /// Creates sandboxes on a named host, and evens out the hosts.
    Rebalance,
    /// Lets sandboxes on a named host outgrow its memory.
    Overfill,
    Grow,
    ReplaceHost,
    /// Moves a sandbox to a new spot host, whose cloud then takes it away after a notice.
    Reclaim,
    /// Waits for the end of the fault under way.
    Settle,
    Audit,
    #[serde(untagged)]
    Turn(Action),
    /// Begins a fault. The next steps run during it.
    #[serde(untagged)]
    Fault(Fault),
}

/// An action of `workload.c`.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Action {
    Read,
    Write,
    Rewrite,
    /// Changes a few bytes of a large file in place.
    Patch,
    Touch,
    Rename,
    Delete,
    Append,
    Ignored,
    Shm,
    Slow,
    Agent,
    Memory,
    Tick,
    Check,
    FillBytes,
    FillInodes,
    FillMemory,
    FillPids,
    Trace,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Fault {
    KillDaemon,
    RestartDaemon,
    StopDaemon,
    KillMachine,
    KillAllMachines,
    Reboot,
    KillHelper,
    StopHelper,
    KillInit,
    FreezeDisk,
    FillDisk,
    /// Fills the disk to its last block, writes the sandboxes' files back, and drops their cache.
    WriteBackToFullDisk,
    Isolate,
    BreakLink,
    ClosePort,
    LosePackets,
    KillStore,
    StopStore,
    FreezeStoreDisk,
    /// Cuts a host off from the store when a page server starts there.
    StarvePages,
}

/// Returns the name that a variant has in scripts and reports.
pub(crate) fn name_variant(variant: impl Serialize) -> String {
    let name = serde_json::json!(variant);
    name.as_str().expect("a variant without fields").to_owned()
}

impl Script {
    /// Reads lines of JSON: the setup, then the steps.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let mut lines = text.lines().filter(|line| !line.trim().is_empty());
        let setup = serde_json::from_str(lines.next().context("the script is empty")?);
        let parse_step = |line| {
            let step: Step = serde_json::from_str(line).with_context(|| format!("in {line}"))?;
            anyhow::ensure!(step.place < SANDBOXES, "no such place in {line}");
            Ok(step)
        };
        Ok(Self {
            setup: setup.context("in the first line")?,
            steps: lines.map(parse_step).collect::<Result<_>>()?,
        })
    }
}

impl fmt::Display for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", serde_json::json!(self.setup))?;
        let mut steps = self.steps.iter();
        steps.try_for_each(|step| writeln!(f, "{}", serde_json::json!(step)))
    }
}
