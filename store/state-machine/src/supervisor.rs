//! Leases of hosts, and the search for sandboxes that need a new host.
//!
//! The supervisor task of a store node calls [`plan`] and proposes its commands. A *run* is one
//! life of a host's daemon; a lease belongs to one run.
//!
//! The leader of the meta group remembers when each host renewed its lease. Renewals are not in the
//! log. A new leader does not know them, so it counts every lease from the last moment in which an
//! earlier leader could give one: see `docs/design/70-hosts-and-leases.md`.
//!
//! [`plan`] compares the intended with the present state and returns the commands that bring them
//! together. It may be called at any time, also after half of its commands were lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::hosts::{Assignment, Host, HostState, LEASE, LeaveSandbox};
use tidepool_proto::placement::{PlaceSandboxes, Placement, derive_ticket};
use tidepool_proto::{HostId, HostRun};

use crate::bugs::{self, Bug};
use crate::command::op::{self, Op};
use crate::failover::{Failovers, Orphan};
use crate::host_choice::Candidate;
use crate::hosts::{host_state, read_id};
use crate::loads::Loads;

/// Time beyond the end of a lease before its host counts as lost: clocks run at different rates.
const CLOCK_DRIFT: Duration = Duration::from_millis(100);
/// The least time that living hosts get to find a new leader.
const MIN_GRACE: Duration = Duration::from_millis(1500);
/// A host that has not renewed its lease for this long has missed two renewals.
const SILENCE: Duration = Duration::from_millis(1300);
/// Under a new leader, no host counts as silent for this long.
const SILENCE_GRACE: Duration = Duration::from_millis(700);
/// After an outage of the store or of all hosts, each host has this long to come back for its
/// sandboxes.
const RETURN_GRACE: Duration = Duration::from_secs(15);
/// A host that falls silent during a recovery has this much longer: the recovery may be the cause.
const RECOVERY_GRACE: Duration = Duration::from_secs(10);
/// A leader whose passes are further apart than this was held up, and so were the renewals.
const MAX_PASS_GAP: Duration = Duration::from_millis(600);
/// How long a sandbox that every host refused waits until the first of them tries again.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// A pass sees about so many sandboxes of all lost hosts together, however many those have.
const PASS_SANDBOXES: usize = 1024;
/// It sees at least so many of each.
const MIN_PAGE: usize = 8;

/// The leases that a leader of the meta group gave, and the sandboxes that no host takes. Time is
/// any clock that never goes back.
#[derive(Debug, Default)]
pub struct Leases {
    pub loads: Loads,
    pub failovers: Failovers,
    term: u64,
    takeover: Takeover,
    /// The run of each host and its last renewal, or the moment at which [`plan`] saw it begin.
    renewed: BTreeMap<HostId, (HostRun, Duration)>,
    /// The last renewal of each host from before this term was noted. Some may be of this term.
    renewed_before: BTreeMap<HostId, Duration>,
    /// Runs that [`plan`] declared lost. The command may be under way, so they get no lease any
    /// more.
    lost: BTreeSet<HostRun>,
    /// Hosts that were reported as silent since their last renewal.
    silent: BTreeSet<HostId>,
    /// Sandboxes that no host takes: the version of the assignment, and since when.
    stranded: BTreeMap<Bytes, (u64, Duration)>,
    /// The last time at which no host of a domain had a lease.
    outages: BTreeMap<String, Duration>,
    /// The time at which this leader first saw each lost run that is to be forgotten.
    lost_since: BTreeMap<Bytes, Duration>,
    cold_start: Option<Duration>,
    last_pass: Option<Duration>,
}

/// The step from the leases of earlier leaders to those of this one.
#[derive(Debug, Clone, Copy)]
enum Takeover {
    /// The next [`plan`] is the first of its term.
    Due {
        earlier_leaders_end: Option<Duration>,
    },
    Done {
        at: Duration,
    },
}

impl Default for Takeover {
    fn default() -> Self {
        Self::Due {
            earlier_leaders_end: None,
        }
    }
}

impl Leases {
    /// Notes that this node leads in a term. Earlier leaders gave no lease that was asked for after
    /// `earlier_leaders_end`. If that is unknown, every host has a full lease from the first
    /// [`plan`] on.
    pub fn lead(&mut self, term: u64, earlier_leaders_end: Option<Duration>) {
        if self.term != term {
            let mut renewed_before = std::mem::take(&mut self.renewed_before);
            renewed_before.extend(self.renewed.iter().map(|(id, (_, at))| (*id, *at)));
            *self = Self {
                term,
                takeover: Takeover::Due {
                    earlier_leaders_end,
                },
                renewed_before,
                outages: std::mem::take(&mut self.outages),
                ..Self::default()
            };
        }
    }

    /// Notes when the store began to work after a start of its nodes, if it did. Hosts may have
    /// started with them. Call it after [`Self::lead`].
    pub fn note_cold_start(&mut self, at: Option<Duration>) {
        self.cold_start = at;
    }

    /// Call it before each [`plan`], several times a second. Leases do not run out during a longer
    /// gap: a leader that waits for its disk renews none.
    pub fn excuse_own_stall(&mut self, now: Duration) {
        let last = self.last_pass.replace(now).unwrap_or(now);
        let stall = now.saturating_sub(last + MAX_PASS_GAP);
        for (_, at) in self.renewed.values_mut() {
            *at += stall.min(now.saturating_sub(*at));
        }
    }

    /// Counts all leases from the last moment in which an earlier leader could give one.
    fn take_over(&mut self, fleet: &Fleet, now: Duration) {
        let Takeover::Due {
            earlier_leaders_end,
        } = self.takeover
        else {
            return;
        };
        self.takeover = Takeover::Done { at: now };
        let shortest = (now + MIN_GRACE).saturating_sub(LEASE + CLOCK_DRIFT);
        let begin = match earlier_leaders_end {
            _ if bugs::is_armed(Bug::NoLeaseGrace) => Duration::ZERO,
            _ if bugs::is_armed(Bug::ShortLeaseGrace) => shortest,
            Some(end) if now < end + LEASE => end.max(shortest),
            // After a long time without a leader, hosts are slow to find the new one.
            _ => now,
        };
        let begin = (self.cold_start).map_or(begin, |at| begin.max(at + RETURN_GRACE - LEASE));
        for host in &fleet.hosts {
            if let (Some(id), Ok(run)) = (read_id(&host.id), host.run.as_ref().try_into()) {
                let own = self.renewed_before.remove(&id).unwrap_or(begin);
                let renewal = (HostRun(run), own.max(begin));
                self.renewed.entry(id).or_insert(renewal);
            }
        }
    }

    /// Notes a renewal that the host sent before `now`. Returns false if the lease is lost.
    #[must_use]
    pub fn renew(&mut self, host: HostId, run: HostRun, now: Duration) -> bool {
        if self.lost.contains(&run) {
            return false;
        }
        self.renewed.insert(host, (run, now));
        self.silent.remove(&host);
        true
    }

    /// Returns whether a host's lease is over, so that its sandboxes are frozen. An expired lease
    /// cannot be renewed.
    fn end_if_expired(&mut self, host: &Host, now: Duration) -> bool {
        let run = host.run.as_ref().try_into().map(HostRun);
        let (Some(id), Ok(run)) = (read_id(&host.id), run) else {
            return true;
        };
        let (known_run, renewed) = self.renewed.entry(id).or_insert((run, now));
        // A late registration can bring an old run back while the lease of a newer one holds.
        if *known_run != run {
            (*known_run, *renewed) = (run, now);
        }
        let renewed = *renewed;
        let restart = Duration::from_secs(host.restart_s.into());
        let has_expired = now > self.find_expiry(host, renewed) + restart;
        if has_expired {
            self.lost.insert(run);
        }
        has_expired
    }

    /// Returns the time at which a host counts as lost, if `renewed` stays its last renewal.
    fn find_expiry(&self, host: &Host, renewed: Duration) -> Duration {
        let grace = match self.failovers.find_backlog_start(&host.domain) {
            Some(start) if renewed >= start => RECOVERY_GRACE,
            _ => Duration::ZERO,
        };
        renewed + LEASE + CLOCK_DRIFT + grace
    }

    /// Returns the time at which the first lease of the fleet expires, unless it is renewed.
    pub fn find_next_expiry(&self, fleet: &Fleet) -> Option<Duration> {
        let find = |(id, host)| Some(self.find_expiry(host, self.renewed.get(&id)?.1));
        list_lease_holders(fleet).filter_map(find).min()
    }

    /// Lists all hosts that will probably be lost soon, if one of them was not listed before.
    pub fn take_newly_silent(&mut self, fleet: &Fleet, now: Duration) -> Vec<HostId> {
        if !matches!(self.takeover, Takeover::Done { at } if now >= at + SILENCE_GRACE) {
            return Vec::new();
        }
        let is_silent = |id: &HostId| self.renewed.get(id).is_some_and(|r| now > r.1 + SILENCE);
        let holders = list_lease_holders(fleet).map(|(id, _)| id);
        let silent: Vec<HostId> = holders.filter(is_silent).collect();
        if silent.iter().all(|id| self.silent.contains(id)) {
            return Vec::new();
        }
        self.silent.extend(&silent);
        silent
    }

    /// Returns whether a host has renewed its lease lately. During the grace of a cold start, the
    /// time of a host that has not renewed yet lies in the future.
    pub fn is_heard(&self, host: HostId, now: Duration) -> bool {
        let renewed = self.renewed.get(&host);
        renewed.is_some_and(|(_, at)| (*at..=*at + SILENCE).contains(&now))
    }

    fn list_candidates<'a>(
        &self,
        fleet: &'a Fleet,
        domain: &str,
        now: Duration,
    ) -> Vec<Candidate<'a>> {
        let hosts = fleet.hosts.iter().filter(|host| host.domain == domain);
        (self.loads).list_candidates(hosts, &fleet.load, |id| self.is_heard(id, now), now)
    }

    /// Returns whether the leader of a term is new, and may yet hear from a host whose load it does
    /// not know. Placements wait so long, since such a host would get no sandbox of a burst.
    pub fn awaits_reports(&self, fleet: &Fleet, term: u64, now: Duration) -> bool {
        let is_new = match self.takeover {
            Takeover::Due { .. } => true,
            Takeover::Done { at } => now < at + SILENCE,
        };
        let is_unknown = |(id, host): (HostId, &Host)| {
            host.knows_placement() && self.loads.find_report(id, now).is_none()
        };
        self.term != term || (is_new && list_lease_holders(fleet).any(is_unknown))
    }

    /// Answers a host's request for placements, among the hosts of its domain.
    pub fn place(
        &mut self,
        fleet: &Fleet,
        asked: &PlaceSandboxes,
        now: Duration,
    ) -> Vec<Placement> {
        for demand in asked.demands.iter().filter(|_| !asked.is_dry_run) {
            self.loads.cancel_booking(demand.ticket);
        }
        let domain = find_host(fleet, &asked.host).map(|asker| &asker.domain);
        let Some(domain) = domain else {
            return self.loads.place(asked, Vec::new(), 0, now).0;
        };
        let candidates = self.list_candidates(fleet, domain, now);
        let free = self.failovers.count_free(domain, &candidates, now);
        let (placements, must_wait) = self.loads.place(asked, candidates, free, now);
        if must_wait {
            self.failovers.note_wait(domain, now);
        }
        placements
    }

    /// Notes the domains in which no host has a lease, and forgets old outages.
    fn note_outages(&mut self, fleet: &Fleet, now: Duration) {
        self.outages.retain(|_, at| now < *at + RETURN_GRACE);
        let living = (fleet.hosts.iter()).filter(|host| host_state(Some(host)).has_lease());
        let served: BTreeSet<&String> = living.map(|host| &host.domain).collect();
        for host in fleet.hosts.iter().filter(|h| !served.contains(&h.domain)) {
            self.outages.insert(host.domain.clone(), now);
        }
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

    /// Returns whether a host's record shall go: after its time, or when a namesake has joined.
    fn is_due_to_forget(&mut self, fleet: &Fleet, host: &Host, now: Duration) -> bool {
        if host.forget_after_s == 0 || host_state(Some(host)) != HostState::Lost {
            return false;
        }
        let since = *self.lost_since.entry(host.run.clone()).or_insert(now);
        let is_successor = |other: &Host| {
            (&other.name, &other.domain) == (&host.name, &host.domain)
                && host_state(Some(other)).has_lease()
        };
        let is_due = now >= since + Duration::from_secs(host.forget_after_s.into());
        let names_it = |a: &Assignment| a.holder == host.id || a.leaving == host.id;
        (is_due || fleet.hosts.iter().any(is_successor)) && !fleet.displaced.iter().any(names_it)
    }

    /// Forgets lost runs that the fleet no longer has, and sandboxes that are no longer displaced.
    fn forget_obsolete(&mut self, fleet: &Fleet) {
        let exists = |run: &HostRun| fleet.hosts.iter().any(|host| host.run == run.0[..]);
        self.lost.retain(exists);
        self.lost_since
            .retain(|run, _| fleet.hosts.iter().any(|host| host.run == *run));
        let displaced: BTreeSet<&Bytes> = fleet.displaced.iter().map(|a| &a.sandbox).collect();
        self.stranded
            .retain(|sandbox, _| displaced.contains(sandbox));
    }
}

/// The part of the meta group's state that [`plan`] needs.
#[derive(Debug, Default)]
pub struct Fleet {
    pub hosts: Vec<Host>,
    /// The number of sandboxes on each host that sends no reports.
    pub load: BTreeMap<HostId, usize>,
    /// Wanted assignments without a holder, and those whose holder or leaving host is not active.
    /// Of a host with many, a part is enough, if each pass has another one.
    pub displaced: Vec<Assignment>,
}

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

/// Lists the hosts that are expected to renew a lease.
fn list_lease_holders(fleet: &Fleet) -> impl Iterator<Item = (HostId, &Host)> {
    let holders = (fleet.hosts.iter()).filter(|host| host_state(Some(host)).has_lease());
    holders
        .filter(|host| !host.is_restarting())
        .filter_map(|host| Some((read_id(&host.id)?, host)))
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

/// Returns how many sandboxes a pass needs to see of each of so many hosts that displace theirs.
pub fn choose_page_size(hosts: usize) -> usize {
    (PASS_SANDBOXES / hosts.max(1)).max(MIN_PAGE)
}

/// Returns whether the supervisor has to find other holders for the sandboxes of a host.
pub fn displaces_sandboxes(host: &Host) -> bool {
    match host_state(Some(host)) {
        HostState::Active => false,
        // Only the host knows the size and the processes of its sandboxes.
        HostState::Draining => !host.knows_placement(),
        HostState::Lost | HostState::Removed => true,
    }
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
        let has_had_outage = leases.outages.contains_key(&assignment.domain);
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
        assert!(matches!(&lost[..], [Op::SetHostState(c)] if c.host[0] == 2));
    }

    #[test]
    fn silent_host_is_reported_once_and_its_successor_is_foreseen() {
        let (mut fleet, mut leases) = (fleet_of_two(), Leases::default());
        plan(&fleet, &mut leases, SECOND);
        assert!(leases.renew(HostId([2; 16]), HostRun([2; 16]), SECOND * 2));
        assert_eq!(leases.take_newly_silent(&fleet, SECOND * 2), []);
        let silent = leases.take_newly_silent(&fleet, SECOND * 3);
        assert_eq!(silent, [HostId([1; 16])]);
        assert_eq!(leases.take_newly_silent(&fleet, SECOND * 3), []);
        fleet.hosts[0] = host(1, HostState::Lost);
        fleet.displaced = vec![assignment(1)];
        let foreseen = foresee_successors(&fleet, &mut leases, SECOND * 3);
        assert_eq!(foreseen, [(HostId([2; 16]), assignment(1).sandbox)]);
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND * 4)), None);
        assert!(leases.renew(HostId([2; 16]), HostRun([2; 16]), SECOND * 4));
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
            load: BTreeMap::from([(HostId([2; 16]), 5)]),
            displaced: vec![assignment(1)],
        };
        let mut leases = Leases::default();
        leases.lead(1, None);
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
        leases.lead(1, None);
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
        leases.lead(1, None);
        assert_eq!(target_of(&plan(&fleet, &mut leases, SECOND)), None);
        fleet.hosts.push(in_domain(host(3, HostState::Active)));
        let later = SECOND + RETURN_GRACE;
        assert!(leases.renew(HostId([2; 16]), HostRun([2; 16]), later));
        assert_eq!(target_of(&plan(&fleet, &mut leases, later)), Some(3));
    }
}
