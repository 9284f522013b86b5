//! The search for hosts that are lost, and for sandboxes that need a new host. The supervisor task
//! of a store node calls [`plan`] and proposes its commands.
//!
//! [`plan`] compares the intended with the present state and returns the commands that bring them
//! together. It may be called at any time, also after half of its commands were lost.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::HostId;
use tidepool_proto::hosts::{Assignment, Host, HostState, LeaveSandbox};
use tidepool_proto::placement::derive_ticket;

use crate::bugs::{self, Bug};
use crate::command::op::{self, Op};
use crate::failover::Orphan;
use crate::hosts::host_state;
use crate::leases::{Fleet, Leases, find_host, list_lease_holders};

/// A pass sees about so many sandboxes of all lost hosts together, however many those have.
const PASS_SANDBOXES: usize = 1024;
/// It sees at least so many of each.
const MIN_PAGE: usize = 8;

/// Returns the commands that the meta group needs now.
pub fn plan(fleet: &Fleet, leases: &mut Leases, now: Duration) -> Vec<Op> {
    leases.take_over(fleet, now);
    leases.forget_obsolete(fleet);
    leases.loads.forget_obsolete(&fleet.hosts, now);
    for (id, host) in list_lease_holders(fleet) {
        if !leases.is_heard(id, now) {
            leases.failovers.note_silence(&host.domain, now);
        }
    }
    leases.failovers.forget_obsolete(now);
    leases.note_outages(fleet, now);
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
    let displaced = fleet.displaced.iter();
    commands.extend(displaced.filter_map(|assignment| release_from_lost(fleet, assignment)));
    for (domain, orphans) in list_orphans(fleet, leases, now) {
        for orphan in &orphans {
            // An earlier command for this sandbox was lost or refused.
            (leases.loads).cancel_booking(derive_ticket(&orphan.assignment.sandbox));
        }
        let candidates = leases.list_candidates(fleet, domain, now);
        let assigned = (leases.failovers).assign(orphans, candidates, &mut leases.loads, now);
        commands.extend(assigned.into_iter().map(build_assignment));
    }
    for host in fleet
        .hosts
        .iter()
        .filter(|host| leases.is_due_to_forget(fleet, host, now))
    {
        let (host, run) = (host.id.clone(), host.run.clone());
        commands.push(Op::ForgetHost(op::LoseHost { host, run }));
    }
    commands
}

/// Returns the hosts that [`plan`] would choose for the first displaced sandboxes, with their ids.
pub fn foresee_successors(
    fleet: &Fleet,
    leases: &mut Leases,
    now: Duration,
) -> Vec<(HostId, Bytes)> {
    leases.failovers.forget_expected();
    let mut successors = Vec::new();
    for (domain, mut orphans) in list_orphans(fleet, leases, now) {
        orphans.retain(|o| !o.assignment.holder.is_empty() && o.assignment.leaving.is_empty());
        let candidates = leases.list_candidates(fleet, domain, now);
        successors.extend(leases.failovers.foresee(orphans, candidates, &leases.loads));
    }
    successors
}

fn declare_lost(host: &Host) -> Op {
    let (host, run) = (host.id.clone(), host.run.clone());
    Op::LoseHost(op::LoseHost { host, run })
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

/// Returns how many sandboxes a pass needs to see of each of so many hosts that displace theirs.
pub fn choose_page_size(hosts: usize) -> usize {
    (PASS_SANDBOXES / hosts.max(1)).max(MIN_PAGE)
}

/// Returns whether the supervisor has to find other holders for the sandboxes of a host.
pub fn displaces_sandboxes(host: &Host) -> bool {
    // A draining host moves them itself: only it knows their sizes and their processes.
    !host_state(Some(host)).has_lease()
}

/// Lists the wanted sandboxes that need another holder, by domain.
fn list_orphans<'a>(
    fleet: &'a Fleet,
    leases: &mut Leases,
    now: Duration,
) -> BTreeMap<&'a str, Vec<Orphan<'a>>> {
    let mut by_domain = BTreeMap::<_, Vec<_>>::new();
    let is_wanted = |a: &&Assignment| a.wanted && !bugs::is_armed(Bug::NoFailover);
    for assignment in fleet.displaced.iter().filter(is_wanted) {
        let holder = find_host(fleet, &assignment.holder);
        let has_had_outage = leases.has_had_outage(&assignment.domain);
        let reason = match holder.map(|host| (host, host_state(Some(host)))) {
            Some((host, _)) if !displaces_sandboxes(host) => continue,
            // The first host that is back must not get all sandboxes.
            Some((_, HostState::Lost)) if has_had_outage => continue,
            Some((host, state)) => Assignment::describe_displacement(&host.name, state),
            None => assignment.reason.clone(),
        };
        let is_free = assignment.holder.is_empty();
        let orphan = Orphan {
            assignment,
            origin: match is_free {
                true => find_host(fleet, &assignment.origin),
                false => holder,
            },
            reason,
            may_retry: is_free && leases.may_retry(assignment, now),
        };
        let domain = assignment.domain.as_str();
        by_domain.entry(domain).or_default().push(orphan);
    }
    by_domain
}

fn build_assignment((orphan, target): (Orphan<'_>, HostId)) -> Op {
    Op::AssignSandbox(op::AssignSandbox {
        sandbox: orphan.assignment.sandbox.clone(),
        host: Bytes::copy_from_slice(&target.0),
        reason: orphan.reason,
        only_free: false,
        expected_version: Some(orphan.assignment.version),
        needs: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use tidepool_proto::HostRun;
    use tidepool_proto::hosts::HostProfile;
    use tidepool_proto::placement::HostLoad;

    use super::*;
    use crate::leases::RETURN_GRACE;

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

    /// Renews the lease of a host, with a report.
    fn report(leases: &mut Leases, id: u8, sandboxes: u32, now: Duration) {
        assert!(leases.renew(HostId([id; 16]), HostRun([id; 16]), now));
        let load = HostLoad {
            sandboxes,
            ..HostLoad::default()
        };
        leases.loads.accept_report(HostId([id; 16]), load, now);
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
        leases.lead(1, None);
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
        leases.lead(2, None);
        assert!(plan(&fleet, &mut leases, SECOND * 18).is_empty());
        assert!(plan(&fleet, &mut leases, SECOND * 21).is_empty());
        assert_eq!(lost(&plan(&fleet, &mut leases, SECOND * 22)), 2);
    }

    fn fleet_of_two() -> Fleet {
        Fleet {
            hosts: vec![host(1, HostState::Active), host(2, HostState::Active)],
            ..Fleet::default()
        }
    }

    #[test]
    fn new_leader_counts_leases_from_the_end_of_the_old_one_but_leaves_time_to_find_it() {
        let fleet = fleet_of_two();
        let find_expiry_ms = |first_plan_ms| {
            let mut leases = Leases::default();
            leases.lead(1, Some(SECOND * 10));
            assert!(plan(&fleet, &mut leases, Duration::from_millis(first_plan_ms)).is_empty());
            let expiry = leases.find_next_expiry(&fleet).unwrap();
            assert!(plan(&fleet, &mut leases, expiry).is_empty());
            let later = expiry + Duration::from_millis(1);
            assert_eq!(plan(&fleet, &mut leases, later).len(), 2);
            expiry.as_millis()
        };
        assert_eq!(find_expiry_ms(11_200), 13_100);
        assert_eq!(find_expiry_ms(12_500), 14_000, "a slow election");
        assert_eq!(find_expiry_ms(20_000), 23_100, "a long time without one");
    }

    #[test]
    fn renewal_before_the_first_plan_of_a_term_counts() {
        let (fleet, mut leases) = (fleet_of_two(), Leases::default());
        assert!(leases.renew(HostId([1; 16]), HostRun([1; 16]), SECOND * 11));
        leases.lead(1, Some(SECOND * 10));
        assert!(plan(&fleet, &mut leases, SECOND * 11).is_empty());
        let lost = plan(&fleet, &mut leases, SECOND * 14);
        assert!(matches!(&lost[..], [Op::LoseHost(c)] if c.host[0] == 2));
    }

    #[test]
    fn silent_host_is_reported_once_and_its_successor_is_foreseen() {
        let (mut fleet, mut leases) = (fleet_of_two(), Leases::default());
        plan(&fleet, &mut leases, SECOND);
        report(&mut leases, 2, 0, SECOND * 2);
        assert_eq!(leases.take_newly_silent(&fleet, SECOND * 2), []);
        let silent = leases.take_newly_silent(&fleet, SECOND * 3);
        assert_eq!(silent, [HostId([1; 16])]);
        assert_eq!(leases.take_newly_silent(&fleet, SECOND * 3), []);
        fleet.hosts[0] = host(1, HostState::Lost);
        fleet.displaced = vec![assignment(1)];
        let foreseen = foresee_successors(&fleet, &mut leases, SECOND * 3);
        assert_eq!(foreseen, [(HostId([2; 16]), assignment(1).sandbox)]);
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND * 4)), None);
        report(&mut leases, 2, 0, SECOND * 4);
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND * 4)), Some(2));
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
            displaced: vec![assignment(1)],
        };
        let mut leases = Leases::default();
        leases.lead(1, None);
        report(&mut leases, 2, 5, SECOND);
        report(&mut leases, 3, 0, SECOND);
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
        report(&mut leases, 3, 9, SECOND);
        let mut choose = |fleet: &Fleet| target_of(&plan(fleet, &mut leases, SECOND));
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
        };
        let mut leases = Leases::default();
        leases.lead(1, None);
        for id in [1, 2] {
            report(&mut leases, id, 0, SECOND * 31);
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
        };
        let mut leases = Leases::default();
        leases.lead(1, None);
        report(&mut leases, 2, 0, SECOND);
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND)), None);
        fleet.hosts.push(in_domain(host(3, HostState::Active)));
        let later = SECOND + RETURN_GRACE;
        for id in [2, 3] {
            report(&mut leases, id, 0, later);
        }
        assert_eq!(target_of(&plan(&fleet, &mut leases, later)), Some(3));
    }
}
