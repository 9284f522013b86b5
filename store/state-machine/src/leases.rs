//! The leases of hosts, in the memory of the meta group's leader. The requests of hosts renew them,
//! and `supervisor.rs` ends them. A *run* is one life of a host's daemon, and has one lease.
//!
//! Renewals are not in the log. A new leader does not know them, so it counts every lease from the
//! last moment in which an earlier leader could give one: see `docs/design/70-hosts-and-leases.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::hosts::{Assignment, Host, HostState, LEASE};
use tidepool_proto::placement::{PlaceSandboxes, Placement};
use tidepool_proto::{HostId, HostRun};

use crate::bugs::{self, Bug};
use crate::failover::Failovers;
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
pub(crate) const RETURN_GRACE: Duration = Duration::from_secs(15);
/// A host that falls silent during a recovery has this much longer: the recovery may be the cause.
const RECOVERY_GRACE: Duration = Duration::from_secs(10);
/// A leader whose passes are further apart than this was held up, and so were the renewals.
const MAX_PASS_GAP: Duration = Duration::from_millis(600);
/// How long a sandbox that every host refused waits until the first of them tries again.
const RETRY_PAUSE: Duration = Duration::from_secs(30);

/// The leases that a leader of the meta group gave, and the sandboxes that no host takes. Time is
/// any clock that never goes back.
#[derive(Debug, Default)]
pub struct Leases {
    pub loads: Loads,
    pub failovers: Failovers,
    term: u64,
    takeover: Takeover,
    /// The run of each host and its last renewal, or the moment at which `plan` saw it begin.
    renewed: BTreeMap<HostId, (HostRun, Duration)>,
    /// The last sign of life of each host, without the graces that `renewed` gets.
    heard: BTreeMap<HostId, Duration>,
    /// The last renewal of each host from before this term was noted. Some may be of this term.
    renewed_before: BTreeMap<HostId, Duration>,
    /// Runs that `plan` declared lost. The command may be under way, so they get no lease any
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
    /// The next `plan` is the first of its term.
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
    /// `plan` on.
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

    /// Call it before each `plan`, several times a second. Leases do not run out during a longer
    /// gap: a leader that waits for its disk renews none.
    pub fn excuse_own_stall(&mut self, now: Duration) {
        let last = self.last_pass.replace(now).unwrap_or(now);
        let stall = now.saturating_sub(last + MAX_PASS_GAP);
        for (_, at) in self.renewed.values_mut() {
            *at += stall.min(now.saturating_sub(*at));
        }
    }

    /// Counts all leases from the last moment in which an earlier leader could give one.
    pub(crate) fn take_over(&mut self, fleet: &Fleet, now: Duration) {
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
                (self.heard.entry(id)).or_insert(earlier_leaders_end.unwrap_or(now));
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
        self.heard.insert(host, now);
        self.silent.remove(&host);
        true
    }

    /// Returns whether a host's lease is over, so that its sandboxes are frozen. An expired lease
    /// cannot be renewed.
    pub(crate) fn end_if_expired(&mut self, host: &Host, now: Duration) -> bool {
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

    /// Returns the time since a host's last renewal, or since the end of the last leader that may
    /// have got one.
    pub fn measure_silence(&self, host: &Host, now: Duration) -> Duration {
        let heard = read_id(&host.id).and_then(|id| self.heard.get(&id));
        heard.map_or(LEASE, |at| now.saturating_sub(*at).max(LEASE))
    }

    /// Returns whether a host has renewed its lease lately. During the grace of a cold start, the
    /// time of a host that has not renewed yet lies in the future.
    pub fn is_heard(&self, host: HostId, now: Duration) -> bool {
        let renewed = self.renewed.get(&host);
        renewed.is_some_and(|(_, at)| (*at..=*at + SILENCE).contains(&now))
    }

    pub(crate) fn list_candidates<'a>(
        &self,
        fleet: &'a Fleet,
        domain: &str,
        now: Duration,
    ) -> Vec<Candidate<'a>> {
        let hosts = fleet.hosts.iter().filter(|host| host.domain == domain);
        (self.loads).list_candidates(hosts, |id| self.is_heard(id, now), now)
    }

    /// Returns whether the leader of a term is new, and may yet hear from a host whose load it does
    /// not know. Placements wait so long, since such a host would get no sandbox of a burst.
    pub fn awaits_reports(&self, fleet: &Fleet, term: u64, now: Duration) -> bool {
        let is_new = match self.takeover {
            Takeover::Due { .. } => true,
            Takeover::Done { at } => now < at + SILENCE,
        };
        let is_unknown = |(id, _): (HostId, &Host)| self.loads.find_report(id, now).is_none();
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
    pub(crate) fn note_outages(&mut self, fleet: &Fleet, now: Duration) {
        self.outages.retain(|_, at| now < *at + RETURN_GRACE);
        let living = (fleet.hosts.iter()).filter(|host| host_state(Some(host)).has_lease());
        let served: BTreeSet<&String> = living.map(|host| &host.domain).collect();
        for host in fleet.hosts.iter().filter(|h| !served.contains(&h.domain)) {
            self.outages.insert(host.domain.clone(), now);
        }
    }

    pub(crate) fn has_had_outage(&self, domain: &str) -> bool {
        self.outages.contains_key(domain)
    }

    /// Returns whether hosts that refused a sandbox shall try again.
    pub(crate) fn may_retry(&mut self, assignment: &Assignment, now: Duration) -> bool {
        let stranded = self.stranded.entry(assignment.sandbox.clone());
        let (version, since) = stranded.or_insert((assignment.version, now));
        if *version != assignment.version {
            (*version, *since) = (assignment.version, now);
        }
        now >= *since + RETRY_PAUSE
    }

    /// Returns whether a host's record shall go: after its time, or when a namesake has joined.
    pub(crate) fn is_due_to_forget(&mut self, fleet: &Fleet, host: &Host, now: Duration) -> bool {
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
    pub(crate) fn forget_obsolete(&mut self, fleet: &Fleet) {
        let exists = |run: &HostRun| fleet.hosts.iter().any(|host| host.run == run.0[..]);
        self.lost.retain(exists);
        self.lost_since
            .retain(|run, _| fleet.hosts.iter().any(|host| host.run == *run));
        let displaced: BTreeSet<&Bytes> = fleet.displaced.iter().map(|a| &a.sandbox).collect();
        self.stranded
            .retain(|sandbox, _| displaced.contains(sandbox));
    }
}

/// The part of the meta group's state that `plan` needs.
#[derive(Debug, Default)]
pub struct Fleet {
    pub hosts: Vec<Host>,
    /// Wanted assignments without a holder, and those whose holder or leaving host has no lease.
    /// Of a host with many, a part is enough, if each pass has another one.
    pub displaced: Vec<Assignment>,
}

/// Lists the hosts that are expected to renew a lease.
pub(crate) fn list_lease_holders(fleet: &Fleet) -> impl Iterator<Item = (HostId, &Host)> {
    let holders = (fleet.hosts.iter()).filter(|host| host_state(Some(host)).has_lease());
    holders
        .filter(|host| !host.is_restarting())
        .filter_map(|host| Some((read_id(&host.id)?, host)))
}

pub(crate) fn find_host<'a>(fleet: &'a Fleet, id: &[u8]) -> Option<&'a Host> {
    fleet.hosts.iter().find(|host| host.id == id)
}
