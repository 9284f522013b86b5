//! The rules of the mask. Hosts and clients describe what the machine did as a [`Disturbance`], and
//! [`Disturbance::judge`] alone decides. No rule knows how a command has ended, because a mask that
//! drops only failures raises the mean reward. See `docs/design/105-incidents.md`.

use std::time::Duration;

use crate::api::{Incident, IncidentKind};
use crate::ids::TurnNo;

/// A shorter wait for CPUs never masks.
pub const LONG_CPU_WAIT: Duration = Duration::from_millis(1500);

/// Something that the machine did to a sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disturbance<'a> {
    LostProcesses {
        why: &'a str,
    },
    /// A failover had to give up the turns after this one.
    OlderCheckpoint(TurnNo),
    MemoryKill,
    /// One freeze, while a process of the user lived. `limit` is the host's `mask-lost-time`.
    Freeze {
        time: Duration,
        limit: Duration,
    },
    /// A stretch has lost this much more time than its slack makes up for.
    LostTime(Duration),
    /// A client has given up a request after waiting this long for a host.
    AbandonedRequest(Duration),
    /// The last checkpoint lacks these changes, which a client knows of or counts on.
    UnsavedChanges {
        what: &'a str,
    },
    /// The sum of the freezes during a command. Each of them is also judged alone.
    FreezesOfCommand(Duration),
    /// The disk was full below the sandbox's limit.
    FullDisk,
    /// A read of the sandbox's image has failed, because the host had no space for the contents.
    NoRoomForImage,
    /// Others kept the sandbox from its CPUs for `waited`, of the time `runnable`.
    CpuWait {
        waited: Duration,
        runnable: Duration,
        max_percent: u8,
    },
    Failover {
        why: &'a str,
    },
    /// A restore that no user has asked for, or a daemon's end, has cut the connection to `to`.
    CutConnection {
        to: &'a str,
    },
    /// Such a restore has met these programs, which depend on the start times of processes.
    NewStartTimes {
        programs: &'a str,
    },
    /// `difference` says how the second run differed from the first run.
    SecondRun {
        command: &'a str,
        difference: Option<&'a str>,
    },
    LostOutput,
    /// A client has not repeated a call to its model. `why` says how that call was cut.
    CutCall {
        why: &'a str,
    },
    /// The host could not connect to the model server `to`.
    UnreachableModel {
        to: &'a str,
        why: &'a str,
    },
    /// Init has not told of its freezes for this long, so nobody can vouch for a result.
    SilentInit(Duration),
    ClockJump(Duration),
    Replay {
        turn: TurnNo,
        is_undone: bool,
    },
    /// The record of a replayed turn lacks the order of its streams.
    ReorderedReplay(TurnNo),
}

impl Disturbance<'_> {
    /// Describes the disturbance, and decides whether it masks.
    pub fn judge(self) -> Incident {
        use IncidentKind as Kind;
        let (kind, masked, duration) = match self {
            Self::LostProcesses { .. } | Self::OlderCheckpoint(_) => {
                (Kind::ProcessesLost, true, None)
            }
            Self::MemoryKill => (Kind::HostMemoryKill, true, None),
            Self::Freeze { time, limit } => (Kind::HostFreeze, time >= limit, Some(time)),
            Self::LostTime(time) | Self::AbandonedRequest(time) => {
                (Kind::TimeLost, true, Some(time))
            }
            Self::UnsavedChanges { .. } => (Kind::ChangesLost, true, None),
            Self::FreezesOfCommand(time) => (Kind::HostFreeze, false, Some(time)),
            Self::FullDisk | Self::NoRoomForImage => (Kind::HostShortage, true, None),
            Self::CpuWait {
                waited,
                runnable,
                max_percent,
            } => {
                let is_starved = waited * 100 > runnable * max_percent.into();
                let masked = is_starved && waited >= LONG_CPU_WAIT;
                (Kind::HostShortage, masked, Some(waited))
            }
            Self::Failover { .. } => (Kind::Failover, false, None),
            Self::CutConnection { .. } => (Kind::ConnectionCut, true, None),
            Self::NewStartTimes { .. } => (Kind::StartTimesChanged, true, None),
            Self::SecondRun { difference, .. } => (Kind::SecondRun, difference.is_some(), None),
            Self::LostOutput => (Kind::OutputLost, true, None),
            Self::CutCall { .. } => (Kind::CallCut, true, None),
            Self::UnreachableModel { .. } => (Kind::ModelUnreachable, true, None),
            Self::SilentInit(_) => (Kind::HostFreeze, true, None),
            Self::ClockJump(time) => (Kind::ClockJump, false, Some(time)),
            Self::Replay { is_undone, .. } => (Kind::Replay, is_undone, None),
            Self::ReorderedReplay(_) => (Kind::Replay, true, None),
        };
        Incident {
            duration_ms: duration.map(|time| time.as_millis() as u64),
            ..Incident::new(kind, masked, &self.describe())
        }
    }

    fn describe(self) -> String {
        let show = |time: Duration| format!("{:.1} s", time.as_secs_f64());
        match self {
            Self::LostProcesses { why } => {
                format!("the sandbox goes on without its processes: {why}")
            }
            Self::OlderCheckpoint(turn) => format!(
                "no host could restore the newest checkpoint, so the sandbox goes on from turn \
                 {turn}"
            ),
            Self::MemoryKill => {
                "the kernel killed a process, because the host ran out of memory".into()
            }
            Self::Freeze { time, .. } => format!("the host stopped the sandbox for {}", show(time)),
            Self::LostTime(time) => format!(
                "the sandbox or its client has lost {} in waits for a host or the store",
                show(time)
            ),
            Self::AbandonedRequest(time) => format!(
                "a request has ended without a response, after waiting {} for a host",
                show(time)
            ),
            Self::UnsavedChanges { what } => format!("a restore has taken back {what}"),
            Self::FreezesOfCommand(time) => format!(
                "the host froze the sandbox for {} while the command ran",
                show(time)
            ),
            Self::FullDisk => {
                "the sandbox's disk was full below its limit, because the host lacks space".into()
            }
            Self::NoRoomForImage => {
                "a read of the sandbox's image failed, because the host lacks space".into()
            }
            Self::CpuWait {
                waited, runnable, ..
            } => format!(
                "the sandbox waited for {} of {}, because others used the host's CPUs",
                show(waited),
                show(runnable)
            ),
            Self::Failover { why } => {
                format!("the sandbox goes on from its last checkpoint: {why}")
            }
            Self::CutConnection { to } => {
                format!("a restore or a restart of the daemon has ended the connection to {to}")
            }
            Self::NewStartTimes { programs } => format!(
                "a restore has changed the start times of processes, on which {programs} may depend"
            ),
            Self::SecondRun {
                command,
                difference,
            } => {
                let outcome = difference.map_or(String::new(), |what| format!(", and {what}"));
                format!("{command} ran again after a restore{outcome}")
            }
            Self::LostOutput => {
                "output of the command was lost while its host did not read it".into()
            }
            Self::CutCall { why } => format!("a call to a model was not repeated after {why}"),
            Self::UnreachableModel { to, why } => {
                format!("the host could not connect to the model server {to}: {why}")
            }
            Self::SilentInit(time) => format!(
                "the host cannot rule out a freeze, because it has asked the sandbox in vain for {}",
                show(time)
            ),
            Self::ClockJump(time) => format!(
                "the clocks are {} ahead of the checkpoint, because a ready instance has waited",
                show(time)
            ),
            Self::Replay { turn, is_undone } => {
                let undone = is_undone.then_some(", which a rollback has undone");
                let outcome = undone.unwrap_or_default();
                format!("a used key has replayed the result of turn {turn}{outcome}")
            }
            Self::ReorderedReplay(turn) => format!(
                "a used key has replayed the result of turn {turn}, whose streams alternate too \
                 often to keep their order"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_long_freeze_masks() {
        let limit = Duration::from_secs(5);
        let short = limit - Duration::from_millis(1);
        let masks = |time| Disturbance::Freeze { time, limit }.judge().masked;
        assert!(masks(limit) && !masks(short));
        assert!(!Disturbance::FreezesOfCommand(short * 100).judge().masked);
    }

    #[test]
    fn wait_for_cpus_masks_only_beyond_both_its_time_and_its_share() {
        let masks = |waited_ms, runnable_ms, max_percent| {
            let wait = Disturbance::CpuWait {
                waited: Duration::from_millis(waited_ms),
                runnable: Duration::from_millis(runnable_ms),
                max_percent,
            };
            wait.judge().masked
        };
        assert!(masks(2000, 3000, 60) && masks(2000, 10_000, 10));
        assert!(!masks(1400, 1400, 60), "it is short");
        assert!(!masks(500_000, 1_000_000, 60), "the host is well used");
        assert!(!masks(9000, 9000, 100));
    }
}
