//! Leases of hosts, and the choice of a new host for sandboxes that need one.
//!
//! The supervisor task of a store node calls [`plan`] and proposes its commands. A *run* is one
//! life of a host's daemon; a lease belongs to one run.
//!
//! The leader of the meta group remembers when each host renewed its lease. Renewals are not in the
//! log. A new leader knows no renewals, so it gives every host one full lease: see
//! `docs/design/70-hosts-and-leases.md`.
//!
//! [`plan`] compares the intended with the present state and returns the commands that bring them
//! together. It may be called at any time, also after half of its commands were lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::hosts::{Assignment, Host, HostState, LEASE, LeaveSandbox};
use tidepool_proto::{HostId, HostRun};

use crate::bugs::{self, Bug};
use crate::command::op::{self, Op};
use crate::hosts::{host_state, read_id};

/// Time beyond the end of a lease before its host counts as lost: clocks run at different rates.
const CLOCK_DRIFT: Duration = Duration::from_millis(100);
/// How long a sandbox that every host refused waits until the first of them tries again.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The leases that a leader of the meta group gave, and the sandboxes that no host takes. Time is
/// any clock that never goes back.
#[derive(Debug, Default)]
pub struct Leases {
    term: u64,
    /// The run of each host and its last renewal, or the moment at which [`plan`] saw it begin.
    renewed: BTreeMap<HostId, (HostRun, Duration)>,
    /// Runs that [`plan`] declared lost. The command may be under way, so they get no lease any
    /// more.
    lost: BTreeSet<HostRun>,
    /// Sandboxes that no host takes: the version of the assignment, and since when.
    stranded: BTreeMap<Bytes, (u64, Duration)>,
}

impl Leases {
    /// Notes that this node leads in a term. In a new term it knows no renewals, so every host has
    /// a full lease from the first [`plan`] on.
    pub fn lead(&mut self, term: u64) {
        if self.term != term {
            *self = Self {
                term,
                ..Self::default()
            };
        }
    }

    /// Notes a renewal that the host sent before `now`. Returns false if the lease is lost.
    #[must_use]
    pub fn renew(&mut self, host: HostId, run: HostRun, now: Duration) -> bool {
        if self.lost.contains(&run) {
            return false;
        }
        self.renewed.insert(host, (run, now));
        true
    }

    /// Returns whether a host's lease is over, so that its sandboxes are frozen. An expired lease
    /// cannot be renewed.
    fn end_if_expired(&mut self, host: &Host, now: Duration) -> bool {
        let run = host.run.as_ref().try_into().map(HostRun);
        let (Some(id), Ok(run)) = (read_id(&host.id), run) else {
            return true;
        };
        let first_seen = match bugs::is_armed(Bug::NoLeaseGrace) {
            true => Duration::ZERO,
            false => now,
        };
        let (known_run, renewed) = self.renewed.entry(id).or_insert((run, first_seen));
        // A late registration can bring an old run back while the lease of a newer one holds.
        if *known_run != run {
            (*known_run, *renewed) = (run, first_seen);
        }
        let has_expired = now > *renewed + LEASE + CLOCK_DRIFT;
        if has_expired {
            self.lost.insert(run);
        }
        has_expired
    }

    /// Returns whether hosts that refused a sandbox shall try again.
    fn may_retry(&mut self, assignment: &Assignment, now: Duration) -> bool {
        let stranded = self.stranded.entry(assignment.sandbox.clone());
        let (version, since) = stranded.or_insert((assignment.version, now));
        if *version != assignment.version {
            (*version, *since) = (assignment.version, now);
        }
        now >= *since + RETRY_PAUSE
    }

    /// Forgets lost runs that the fleet no longer has, and sandboxes that are no longer displaced.
    fn forget_obsolete(&mut self, fleet: &Fleet) {
        let exists = |run: &HostRun| fleet.hosts.iter().any(|host| host.run == run.0[..]);
        self.lost.retain(exists);
        let displaced: BTreeSet<&Bytes> = fleet.displaced.iter().map(|a| &a.sandbox).collect();
        self.stranded
            .retain(|sandbox, _| displaced.contains(sandbox));
    }
}

/// The part of the meta group's state that [`plan`] needs.
#[derive(Debug, Default)]
pub struct Fleet {
    pub hosts: Vec<Host>,
    /// The number of sandboxes on each host.
    pub load: BTreeMap<HostId, usize>,
    /// Wanted assignments without a holder, and all whose holder or leaving host is not active.
    pub displaced: Vec<Assignment>,
}

/// Returns the commands that the meta group needs now.
pub fn plan(fleet: &Fleet, leases: &mut Leases, now: Duration) -> Vec<Op> {
    leases.forget_obsolete(fleet);
    let mut commands = Vec::new();
    for host in &fleet.hosts {
        if host_state(Some(host)).has_lease() && leases.end_if_expired(host, now) {
            commands.push(declare_lost(host));
        }
    }
    if !commands.is_empty() {
        // A later call reassigns their sandboxes, once the hosts are recorded as lost.
        return commands;
    }
    let mut load = fleet.load.clone();
    for assignment in &fleet.displaced {
        commands.extend(release_from_lost(fleet, assignment));
        if let Some((command, host)) = reassign_sandbox(fleet, &load, assignment, leases, now) {
            *load.entry(host).or_default() += 1;
            commands.push(command);
        }
    }
    commands
}

fn declare_lost(host: &Host) -> Op {
    Op::SetHostState(op::SetHostState {
        host: host.id.clone(),
        state: HostState::Lost.code(),
        run: host.run.clone(),
        empty_list: None,
    })
}

fn find_host<'a>(fleet: &'a Fleet, id: &[u8]) -> Option<&'a Host> {
    fleet.hosts.iter().find(|host| host.id == id)
}

/// Ends the wait for a leaving host that is lost: it has frozen its copy.
fn release_from_lost(fleet: &Fleet, assignment: &Assignment) -> Option<Op> {
    let leaving = find_host(fleet, &assignment.leaving)?;
    let is_lost = !host_state(Some(leaving)).has_lease();
    is_lost.then(|| {
        Op::LeaveSandbox(LeaveSandbox {
            sandbox: assignment.sandbox.clone(),
            host: assignment.leaving.clone(),
            version: assignment.version,
            // This only clears `leaving`. False would also stop the sandbox on its new holder.
            wanted: true,
            reason: assignment.reason.clone(),
            ..LeaveSandbox::default()
        })
    })
}

/// Gives a wanted sandbox to another host, unless its holder is active.
fn reassign_sandbox(
    fleet: &Fleet,
    load: &BTreeMap<HostId, usize>,
    assignment: &Assignment,
    leases: &mut Leases,
    now: Duration,
) -> Option<(Op, HostId)> {
    let holder = find_host(fleet, &assignment.holder);
    let reason = match holder.map(|host| (host_state(Some(host)), &host.name)) {
        Some((HostState::Active, _)) => return None,
        Some((state, name)) => format!("host {name} is {}", state.name()),
        None => assignment.reason.clone(),
    };
    if !assignment.wanted || bugs::is_armed(Bug::NoFailover) {
        return None;
    }
    let candidates = list_candidates(fleet, assignment);
    let target = choose_emptiest(&candidates, load, assignment).or_else(|| {
        let may_retry = leases.may_retry(assignment, now);
        may_retry.then(|| find_first_refusal(&candidates, assignment))?
    })?;
    let command = Op::AssignSandbox(op::AssignSandbox {
        sandbox: assignment.sandbox.clone(),
        host: Bytes::copy_from_slice(&target.0),
        reason,
        only_free: false,
        expected_version: Some(assignment.version),
    });
    Some((command, target))
}

/// A host that may take a sandbox.
struct Candidate {
    id: HostId,
    /// It differs from the last holder, so it can take only some checkpoints.
    is_unlike: bool,
}

/// Lists the hosts that can take a sandbox, whether they refused it or not.
fn list_candidates(fleet: &Fleet, assignment: &Assignment) -> Vec<Candidate> {
    let origin = match assignment.holder.is_empty() {
        true => &assignment.origin,
        false => &assignment.holder,
    };
    let origin = find_host(fleet, origin);
    let fits =
        |host: &&Host| host_state(Some(host)) == HostState::Active && assignment.fits(host, origin);
    let describe = |host: &Host| {
        Some(Candidate {
            id: read_id(&host.id)?,
            is_unlike: origin.is_some_and(|origin| !host.can_restore_from(origin)),
        })
    };
    let hosts = fleet.hosts.iter().filter(fits);
    hosts.filter_map(describe).collect()
}

/// Chooses the host with the fewest sandboxes among those that did not refuse this one. Hosts like
/// the last holder come first.
fn choose_emptiest(
    candidates: &[Candidate],
    load: &BTreeMap<HostId, usize>,
    assignment: &Assignment,
) -> Option<HostId> {
    // Refusals count only while the sandbox has no holder.
    let refused = |host: &HostId| {
        assignment.holder.is_empty() && assignment.refusals().any(|id| id == host.0)
    };
    let willing = candidates.iter().filter(|host| !refused(&host.id));
    let rank = |host: &&Candidate| (host.is_unlike, *load.get(&host.id).unwrap_or(&0), host.id);
    willing.min_by_key(rank).map(|host| host.id)
}

/// Finds the host whose refusal is the oldest. The cause of the refusal may be gone by now.
fn find_first_refusal(candidates: &[Candidate], assignment: &Assignment) -> Option<HostId> {
    let mut refusals = assignment.refusals().filter_map(read_id);
    refusals.find(|id| candidates.iter().any(|host| host.id == *id))
}

#[cfg(test)]
mod tests {
    use tidepool_proto::hosts::HostProfile;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn host(id: u8, state: HostState) -> Host {
        Host {
            id: vec![id; 16].into(),
            name: format!("host-{id}"),
            run: vec![id; 16].into(),
            state: state.code(),
            ..Host::default()
        }
    }

    fn assignment(holder: u8) -> Assignment {
        Assignment {
            sandbox: vec![9; 16].into(),
            holder: vec![holder; 16].into(),
            wanted: true,
            version: 1,
            ..Assignment::default()
        }
    }

    fn target_of(commands: &[Op]) -> Option<u8> {
        commands.iter().find_map(|command| match command {
            Op::AssignSandbox(c) => Some(c.host[0]),
            _ => None,
        })
    }

    #[test]
    fn silent_host_is_lost_after_its_lease_and_a_new_leader_waits_for_a_full_one() {
        let fleet = Fleet {
            hosts: vec![host(1, HostState::Active), host(2, HostState::Draining)],
            ..Fleet::default()
        };
        let mut leases = Leases::default();
        leases.lead(1);
        assert!(leases.renew(HostId([1; 16]), HostRun([1; 16]), SECOND * 12));
        // Host 2 may have registered a moment ago.
        assert!(plan(&fleet, &mut leases, SECOND * 13).is_empty());
        let lost = |commands: &[Op]| commands.len();
        assert_eq!(lost(&plan(&fleet, &mut leases, SECOND * 16)), 1);
        assert!(
            !leases.renew(HostId([1; 16]), HostRun([1; 16]), SECOND * 16),
            "it comes too late"
        );
        assert_eq!(lost(&plan(&fleet, &mut leases, SECOND * 17)), 2);
        leases.lead(2);
        assert!(plan(&fleet, &mut leases, SECOND * 18).is_empty());
        assert!(plan(&fleet, &mut leases, SECOND * 21).is_empty());
        assert_eq!(lost(&plan(&fleet, &mut leases, SECOND * 22)), 2);
    }

    #[test]
    fn late_registration_of_an_old_run_does_not_shorten_the_lease_of_a_new_one() {
        let with_old_run = Fleet {
            hosts: vec![host(1, HostState::Active)],
            ..Fleet::default()
        };
        let mut leases = Leases::default();
        assert!(plan(&with_old_run, &mut leases, SECOND).is_empty());
        assert!(leases.renew(HostId([1; 16]), HostRun([2; 16]), SECOND * 4));
        assert!(plan(&with_old_run, &mut leases, SECOND * 6).is_empty());
        assert_eq!(plan(&with_old_run, &mut leases, SECOND * 10).len(), 1);
    }

    #[test]
    fn sandbox_of_a_lost_host_goes_to_the_emptiest_one_that_did_not_refuse_it() {
        let mut fleet = Fleet {
            hosts: vec![
                host(1, HostState::Lost),
                host(2, HostState::Active),
                host(3, HostState::Active),
                host(4, HostState::Draining),
            ],
            load: BTreeMap::from([(HostId([2; 16]), 5)]),
            displaced: vec![assignment(1)],
        };
        let mut leases = Leases::default();
        leases.lead(1);
        let mut choose = |fleet: &Fleet| target_of(&plan(fleet, &mut leases, SECOND));
        assert_eq!(choose(&fleet), Some(3));
        fleet.displaced[0].refused_by = vec![3; 16].into();
        assert_eq!(choose(&fleet), Some(3), "it refused before host 1 ran it");
        (fleet.displaced[0].holder, fleet.displaced[0].origin) = (Bytes::new(), vec![1; 16].into());
        assert_eq!(choose(&fleet), Some(2));
        fleet.hosts[1].profile = Some(HostProfile {
            kernel: "6.18".into(),
            ..HostProfile::default()
        });
        fleet.hosts[0].profile = Some(HostProfile {
            kernel: "6.19".into(),
            ..HostProfile::default()
        });
        assert_eq!(
            choose(&fleet),
            Some(2),
            "the checkpoint may fit all the same"
        );
        fleet.displaced[0].refused_by = Bytes::new();
        fleet.hosts[2].profile = fleet.hosts[0].profile.clone();
        fleet.load.insert(HostId([3; 16]), 9);
        assert_eq!(choose(&fleet), Some(3), "it is like the last holder");
        fleet.hosts[0].profile.as_mut().unwrap().arch = "aarch64".into();
        assert_eq!(choose(&fleet), None);
        fleet.hosts[0].profile = None;
        fleet.displaced[0].wanted = false;
        assert_eq!(choose(&fleet), None);
    }

    #[test]
    fn hosts_that_refused_a_sandbox_try_again_after_a_pause() {
        let fleet = Fleet {
            hosts: vec![host(1, HostState::Active), host(2, HostState::Active)],
            displaced: vec![Assignment {
                holder: Bytes::new(),
                refused_by: [[2; 16], [1; 16]].concat().into(),
                ..assignment(1)
            }],
            ..Fleet::default()
        };
        let mut leases = Leases::default();
        leases.lead(1);
        for run in [HostRun([1; 16]), HostRun([2; 16])] {
            assert!(leases.renew(HostId(run.0), run, SECOND * 31));
        }
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND * 2)), None);
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND * 31)), None);
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND * 32)), Some(2));
    }

    #[test]
    fn sandbox_goes_only_to_hosts_of_its_domain() {
        let in_domain = |host: Host| Host {
            domain: "b".into(),
            ..host
        };
        let mut fleet = Fleet {
            hosts: vec![
                in_domain(host(1, HostState::Lost)),
                host(2, HostState::Active),
            ],
            displaced: vec![Assignment {
                domain: "b".into(),
                ..assignment(1)
            }],
            ..Fleet::default()
        };
        let mut leases = Leases::default();
        leases.lead(1);
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND)), None);
        fleet.hosts.push(in_domain(host(3, HostState::Active)));
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND)), Some(3));
    }
}
