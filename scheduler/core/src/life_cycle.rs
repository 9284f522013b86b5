//! The life of one sandbox on one host. The daemon reports each [`LifeEvent`], and asks the
//! [`LifeCycle`] for the sandbox's state and for the reason why it cannot take a request.
//!
//! | event | from | to |
//! |---|---|---|
//! | `BeginStart` | any | starting |
//! | `Started` | starting | running |
//! | `Adopted` | absent | running or paused |
//! | `SetPaused` | running, paused | paused, running |
//! | `InitEnded`, `Died`, `LostContents`, `LostWrites` | running, paused | dying |
//! | `Ended` | any | absent |

use tidepool_proto::api::{DeathReason, SandboxDeath, SandboxState};
use tidepool_proto::{Epoch, ErrorReason};

/// The most restores within `RESTORES_WITHIN_MS`. A sandbox that runs out of memory more often
/// stays dead.
const MAX_RESTORES: usize = 3;
/// The same after lost writes, for which a full disk of the host is to blame as a rule.
const MAX_DISK_RESTORES: usize = 30;
const RESTORES_WITHIN_MS: u64 = 10 * 60 * 1000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// No instance is here.
    Absent(Whereabouts),
    Starting,
    Running,
    Paused,
    /// Its init has ended, and the host has not cleaned up yet.
    Dying,
}

/// The store's last report on a sandbox that is not here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whereabouts {
    /// The store was not asked since the last instance ended here.
    Unknown,
    /// No host is to run it.
    Nowhere,
    /// Another host runs it.
    Elsewhere,
    /// Some host is about to start it.
    Pending,
    /// No host can restore it.
    Stranded,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LifeEvent {
    /// The host may run the sandbox under this version of its assignment.
    Claimed {
        assignment: u64,
    },
    /// A creation or a restore begins. It replaces an instance that runs.
    BeginStart,
    Started,
    /// An instance that exists already goes on: that of an earlier daemon, or one that a failed
    /// restore had set aside.
    Adopted {
        paused: bool,
    },
    SetPaused(bool),
    /// Init has ended, for a reason that is not known yet.
    InitEnded,
    /// The sandbox ended although no user asked for that.
    Died {
        reason: DeathReason,
        at_ms: u64,
    },
    /// The sandbox has ended itself, as a microVM does whose kernel panics.
    EndedItself {
        why: String,
        at_ms: u64,
    },
    /// The sandbox was killed because its stored memory or files could not be supplied.
    LostContents {
        why: String,
        at_ms: u64,
    },
    /// The sandbox was killed because its disk has lost writes.
    LostWrites {
        at_ms: u64,
    },
    /// A restore that no user watches has failed.
    RestoreFailed {
        why: String,
        at_ms: u64,
    },
    /// No instance is here any more, or a start was given up.
    Ended,
    /// The instance of this epoch is ended on purpose, and no host will start another.
    BeginStop(Epoch),
    /// A user removes the sandbox, so no restore is due any more.
    Dismissed,
    Located(Whereabouts),
    /// A user replaces the instance of this epoch by a chosen checkpoint.
    BeginRollback(Epoch),
    /// The last rollback has failed, and its instance goes on.
    RollbackFailed,
}

/// An event that cannot happen in the present phase. It has changed nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidTransition {
    pub phase: Phase,
    pub event: LifeEvent,
}

#[derive(Debug, Clone)]
pub struct LifeCycle {
    phase: Phase,
    /// Other hosts may run the sandbox.
    is_in_cluster: bool,
    assignment: u64,
    last_death: Option<SandboxDeath>,
    /// The times of restores after lack of memory.
    restores_ms: Vec<u64>,
    /// The times of restores after lost writes.
    disk_restores_ms: Vec<u64>,
    is_restore_due: bool,
    /// The epochs of the last two instances that were rolled back.
    rolled_back: Option<Epoch>,
    rolled_back_before: Option<Epoch>,
    /// The epoch of the last instance that was stopped or removed.
    stopped: Option<Epoch>,
}

impl LifeCycle {
    /// Begins with a sandbox that does not run here.
    pub fn new(is_in_cluster: bool) -> Self {
        Self {
            phase: Phase::Absent(Whereabouts::Unknown),
            is_in_cluster,
            assignment: 0,
            last_death: None,
            restores_ms: Vec::new(),
            disk_restores_ms: Vec::new(),
            is_restore_due: false,
            rolled_back: None,
            rolled_back_before: None,
            stopped: None,
        }
    }

    pub fn handle(&mut self, event: LifeEvent) -> Result<(), InvalidTransition> {
        let phase = self.phase;
        let Some(next) = find_next_phase(phase, &event) else {
            return Err(InvalidTransition { phase, event });
        };
        self.phase = next;
        match event {
            LifeEvent::Claimed { assignment } => self.assignment = assignment,
            LifeEvent::Started => {
                if let Some(death) = &mut self.last_death {
                    death.not_restored = None;
                }
            }
            LifeEvent::Died { reason, at_ms } => {
                let cause = (reason == DeathReason::OutOfMemory).then_some("ran out of memory");
                self.record_death(reason, cause, at_ms);
            }
            LifeEvent::EndedItself { why, at_ms } => {
                self.record_death(DeathReason::Killed, None, at_ms).detail = Some(why);
            }
            LifeEvent::LostWrites { at_ms } => self.record_lost_writes(at_ms),
            LifeEvent::LostContents { why, at_ms } => {
                let cause = Some("lost its page server or its disk");
                self.record_death(DeathReason::Killed, cause, at_ms).detail = Some(why);
            }
            LifeEvent::BeginStop(epoch) => self.stopped = Some(epoch),
            LifeEvent::RestoreFailed { why, at_ms } => {
                let death = self.last_death.get_or_insert(SandboxDeath {
                    reason: DeathReason::Killed,
                    at_ms,
                    not_restored: None,
                    detail: None,
                });
                death.not_restored = Some(why);
            }
            LifeEvent::Dismissed => {
                (self.last_death, self.is_restore_due) = (None, false);
                self.restores_ms.clear();
                self.disk_restores_ms.clear();
            }
            LifeEvent::BeginRollback(epoch) => {
                self.rolled_back_before = self.rolled_back.replace(epoch);
            }
            LifeEvent::RollbackFailed => self.rolled_back = self.rolled_back_before,
            _ => {}
        }
        Ok(())
    }

    /// Records a death, and decides whether the sandbox is to be restored. Only a death with a
    /// `cause` calls for that.
    fn record_death(
        &mut self,
        reason: DeathReason,
        cause: Option<&str>,
        at_ms: u64,
    ) -> &mut SandboxDeath {
        let may_restore =
            cause.is_some() && admit_restore(&mut self.restores_ms, MAX_RESTORES, at_ms);
        self.is_restore_due = may_restore;
        let gave_up = cause.filter(|_| !may_restore);
        self.last_death.insert(SandboxDeath {
            reason,
            at_ms,
            detail: None,
            not_restored: gave_up.map(|cause| {
                format!(
                    "it {cause} again after {MAX_RESTORES} restores within {} minutes; \
                     restore an older checkpoint",
                    RESTORES_WITHIN_MS / 60_000
                )
            }),
        })
    }

    fn record_lost_writes(&mut self, at_ms: u64) {
        self.is_restore_due = admit_restore(&mut self.disk_restores_ms, MAX_DISK_RESTORES, at_ms);
        let gave_up = format!(
            "its disk lost writes again after {MAX_DISK_RESTORES} restores within {} minutes; \
             free space on its host, and restore it",
            RESTORES_WITHIN_MS / 60_000
        );
        self.last_death = Some(SandboxDeath {
            reason: DeathReason::Killed,
            at_ms,
            detail: Some("its disk has lost writes".into()),
            not_restored: (!self.is_restore_due).then_some(gave_up),
        });
    }

    /// Returns, once, whether the last death calls for a restore.
    pub fn take_due_restore(&mut self) -> bool {
        std::mem::take(&mut self.is_restore_due)
    }

    /// Returns the state that the API shows.
    pub fn state(&self) -> SandboxState {
        match self.phase {
            Phase::Absent(_) | Phase::Dying => SandboxState::Dead,
            Phase::Starting => SandboxState::Starting,
            Phase::Running => SandboxState::Running,
            Phase::Paused => SandboxState::Paused,
        }
    }

    /// Returns the version of the assignment under which it runs here; 0 without a cluster.
    pub fn assignment(&self) -> u64 {
        self.assignment
    }

    pub fn last_death(&self) -> Option<&SandboxDeath> {
        self.last_death.as_ref()
    }

    /// Tells why a request finds no instance to work on.
    pub fn explain_absence(&self) -> ErrorReason {
        match self.phase {
            Phase::Running | Phase::Paused | Phase::Dying => ErrorReason::Interrupted,
            Phase::Starting => ErrorReason::Starting,
            Phase::Absent(_) if self.is_restore_due => ErrorReason::Starting,
            Phase::Absent(Whereabouts::Unknown) if self.is_in_cluster => ErrorReason::Interrupted,
            Phase::Absent(Whereabouts::Unknown | Whereabouts::Nowhere) => ErrorReason::Dead,
            Phase::Absent(Whereabouts::Elsewhere) => ErrorReason::Moved,
            Phase::Absent(Whereabouts::Pending) => ErrorReason::Starting,
            Phase::Absent(Whereabouts::Stranded) => ErrorReason::Stranded,
        }
    }

    /// Names the cause for which the instance of `epoch` ended after `since_ms`, if it is known.
    pub fn describe_end(&self, epoch: Epoch, since_ms: u64) -> Option<String> {
        if self.stopped == Some(epoch) {
            return Some("it was stopped or removed".to_owned());
        }
        let death = self.last_death().filter(|death| death.at_ms >= since_ms);
        death?.detail.clone()
    }

    /// Tells why the instance of `epoch` ended under a command that began at `since_ms`.
    pub fn explain_end(&self, epoch: Epoch, since_ms: u64) -> ErrorReason {
        if self.rolled_back.is_some_and(|last| last >= epoch) {
            return ErrorReason::RolledBack;
        }
        let death = self.last_death().filter(|death| death.at_ms >= since_ms);
        match death.map(|death| death.reason) {
            Some(DeathReason::OutOfMemory) => ErrorReason::OutOfMemory,
            _ => ErrorReason::Interrupted,
        }
    }
}

/// Adds a restore to the recent ones in `times_ms`, unless there are `limit` already.
fn admit_restore(times_ms: &mut Vec<u64>, limit: usize, at_ms: u64) -> bool {
    times_ms.retain(|restored| at_ms.saturating_sub(*restored) < RESTORES_WITHIN_MS);
    let is_admitted = times_ms.len() < limit;
    times_ms.extend(is_admitted.then_some(at_ms));
    is_admitted
}

/// Returns `None` if the event cannot happen in this phase.
fn find_next_phase(phase: Phase, event: &LifeEvent) -> Option<Phase> {
    let living = |paused| {
        if paused {
            Phase::Paused
        } else {
            Phase::Running
        }
    };
    Some(match (phase, event) {
        (_, LifeEvent::BeginStart) => Phase::Starting,
        (_, LifeEvent::Ended) => Phase::Absent(Whereabouts::Unknown),
        (Phase::Starting, LifeEvent::Started) => Phase::Running,
        (Phase::Absent(_), LifeEvent::Adopted { paused }) => living(*paused),
        (Phase::Running | Phase::Paused, LifeEvent::SetPaused(paused)) => living(*paused),
        // Init may die at any moment, also while the host pauses it.
        (Phase::Dying, LifeEvent::SetPaused(_)) => Phase::Dying,
        (_, LifeEvent::Started | LifeEvent::Adopted { .. } | LifeEvent::SetPaused(_)) => {
            return None;
        }
        (
            Phase::Running | Phase::Paused,
            LifeEvent::InitEnded
            | LifeEvent::Died { .. }
            | LifeEvent::EndedItself { .. }
            | LifeEvent::LostContents { .. }
            | LifeEvent::LostWrites { .. },
        ) => Phase::Dying,
        // In other phases, the store's answer is older than the instance here.
        (Phase::Absent(_), LifeEvent::Located(whereabouts)) => Phase::Absent(*whereabouts),
        _ => phase,
    })
}

#[cfg(test)]
mod tests {
    use super::LifeEvent::*;
    use super::*;

    const MINUTE: u64 = 60_000;

    fn live(is_in_cluster: bool, events: &[LifeEvent]) -> LifeCycle {
        let mut life = LifeCycle::new(is_in_cluster);
        for event in events {
            life.handle(event.clone()).unwrap();
        }
        life
    }

    fn out_of_memory(at_ms: u64) -> LifeEvent {
        let reason = DeathReason::OutOfMemory;
        Died { reason, at_ms }
    }

    #[test]
    fn sandbox_runs_only_after_a_start_or_an_adoption() {
        let state = |events| live(false, events).state();
        assert_eq!(state(&[BeginStart]), SandboxState::Starting);
        assert_eq!(state(&[BeginStart, Started]), SandboxState::Running);
        assert_eq!(state(&[Adopted { paused: true }]), SandboxState::Paused);
        let died_while_pausing = [BeginStart, Started, InitEnded, SetPaused(false)];
        assert_eq!(state(&died_while_pausing), SandboxState::Dead);
        for (before, refused) in [
            (&[][..], Started),
            (&[], SetPaused(false)),
            (&[BeginStart], SetPaused(true)),
            (&[BeginStart, Started, InitEnded], Started),
            (&[BeginStart, Started], Adopted { paused: true }),
        ] {
            let mut life = live(false, before);
            let phase = life.phase;
            assert!(life.handle(refused).is_err(), "after {before:?}");
            assert_eq!(life.phase, phase);
        }
    }

    #[test]
    fn sandbox_counts_as_dead_only_if_nobody_will_start_it() {
        let reason = |in_cluster, events: &[LifeEvent]| {
            let events = [&[BeginStart, Started], events].concat();
            live(in_cluster, &events).explain_absence()
        };
        assert_eq!(reason(false, &[Ended]), ErrorReason::Dead);
        assert_eq!(reason(false, &[InitEnded]), ErrorReason::Interrupted);
        let restore_is_due = [out_of_memory(1), Ended];
        assert_eq!(reason(false, &restore_is_due), ErrorReason::Starting);
        let removed = [out_of_memory(1), Dismissed, Ended];
        assert_eq!(reason(false, &removed), ErrorReason::Dead);
        assert_eq!(reason(true, &[Ended]), ErrorReason::Interrupted);
        for (whereabouts, expected) in [
            (Whereabouts::Nowhere, ErrorReason::Dead),
            (Whereabouts::Elsewhere, ErrorReason::Moved),
            (Whereabouts::Pending, ErrorReason::Starting),
            (Whereabouts::Stranded, ErrorReason::Stranded),
        ] {
            assert_eq!(reason(true, &[Ended, Located(whereabouts)]), expected);
        }
        let late_answer = [Located(Whereabouts::Nowhere), Ended];
        assert_eq!(reason(true, &late_answer), ErrorReason::Interrupted);
    }

    #[test]
    fn sandbox_is_restored_after_lack_of_memory_a_few_times() {
        let reason = DeathReason::Killed;
        let mut life = live(false, &[Died { reason, at_ms: 0 }]);
        assert!(!life.take_due_restore());
        let mut die = |minute| {
            life.handle(out_of_memory(minute * MINUTE)).unwrap();
            let gave_up = life.last_death().unwrap().not_restored.is_some();
            (life.take_due_restore(), life.take_due_restore(), gave_up)
        };
        for minute in 1..=3 {
            assert_eq!(die(minute), (true, false, false), "minute {minute}");
        }
        assert_eq!(die(4), (false, false, true));
        // The first restore is long ago by now.
        assert_eq!(die(11), (true, false, false));
    }

    #[test]
    fn lost_writes_have_a_higher_limit_of_restores_and_leave_the_other_alone() {
        let mut life = live(false, &[]);
        let mut is_restored = |event| {
            life.handle(event).unwrap();
            life.take_due_restore()
        };
        assert!((0..30).all(|at_ms| is_restored(LostWrites { at_ms })));
        assert!(!is_restored(LostWrites { at_ms: 30 }));
        assert!(is_restored(out_of_memory(31)));
    }

    #[test]
    fn command_learns_the_cause_of_a_stop_or_a_loss_only_if_it_was_hit() {
        let stopped = live(false, &[BeginStop(Epoch(1))]);
        assert!(
            stopped
                .describe_end(Epoch(1), 0)
                .unwrap()
                .contains("stopped")
        );
        assert_eq!(stopped.describe_end(Epoch(2), 0), None);
        let why = "there is no chunk 12ab".to_owned();
        let mut lost = live(
            false,
            &[LostContents {
                why: why.clone(),
                at_ms: 5,
            }],
        );
        assert_eq!(lost.describe_end(Epoch(1), 5), Some(why));
        assert_eq!(lost.describe_end(Epoch(1), 6), None);
        assert!(lost.take_due_restore());
    }

    #[test]
    fn command_learns_of_a_rollback_or_a_death_only_if_it_was_hit() {
        let reason = |events, epoch, since| live(false, events).explain_end(Epoch(epoch), since);
        let twice = [BeginRollback(Epoch(1)), BeginRollback(Epoch(2))];
        assert_eq!(reason(&twice, 2, 0), ErrorReason::RolledBack);
        assert_eq!(reason(&twice, 3, 0), ErrorReason::Interrupted);
        let second_failed = [&twice[..], &[RollbackFailed]].concat();
        assert_eq!(reason(&second_failed, 1, 0), ErrorReason::RolledBack);
        assert_eq!(reason(&second_failed, 2, 0), ErrorReason::Interrupted);
        let died = [out_of_memory(5)];
        assert_eq!(reason(&died, 1, 5), ErrorReason::OutOfMemory);
        assert_eq!(reason(&died, 1, 6), ErrorReason::Interrupted);
    }
}
