//! Finds new holders for the sandboxes of lost hosts, as fast as the other hosts can restore them.
//! `supervisor.rs` calls this in each pass. See `docs/design/87-placement.md`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::hosts::{Assignment, Host};
use tidepool_proto::placement::{Demand, START_BYTES, derive_ticket};
use tidepool_proto::{HostId, needs};

use crate::host_choice::{Candidate, choose_host};
use crate::hosts::read_id;
use crate::loads::Loads;
use crate::pace::{FIRST_WINDOW, Pace, count_starts, has_free_slot};

/// A request that waits for a sandbox asks for it again within this time.
const AWAITED_TIME: Duration = Duration::from_secs(5);
/// Requests for further sandboxes do not hasten them.
const MAX_AWAITED: usize = 1024;

/// A sandbox that needs another holder.
pub(crate) struct Orphan<'a> {
    pub(crate) assignment: &'a Assignment,
    /// The host that ran it last, if that is still known.
    pub(crate) origin: Option<&'a Host>,
    /// The reason of its next assignment.
    pub(crate) reason: String,
    /// Hosts that have refused it may try again.
    pub(crate) may_retry: bool,
}

/// The order and the pace of failovers.
#[derive(Debug, Default)]
pub struct Failovers {
    /// The sandboxes for which a request waits, with the time of its last try.
    awaited: BTreeMap<Bytes, Duration>,
    /// The hosts that were told to fetch a sandbox ahead.
    expected: BTreeMap<Bytes, HostId>,
    /// The recoveries under way, by domain.
    paces: BTreeMap<String, Pace>,
}

impl Failovers {
    /// Notes that a request waits for a sandbox whose host is silent or lost.
    pub fn note_awaited(&mut self, sandbox: &[u8], now: Duration) {
        if self.awaited.len() < MAX_AWAITED || self.awaited.contains_key(sandbox) {
            self.awaited.insert(Bytes::copy_from_slice(sandbox), now);
        }
    }

    /// Lists the sandboxes that a pass should see, even if it sees only a part of the others.
    pub fn list_urgent(&self) -> Vec<Bytes> {
        (self.awaited.keys().chain(self.expected.keys()).cloned()).collect()
    }

    /// Returns whether sandboxes of any domain wait for a free slot.
    pub fn has_backlog(&self) -> bool {
        !self.paces.is_empty()
    }

    /// Returns since when sandboxes of a domain have had to wait for a free slot.
    pub(crate) fn find_backlog_start(&self, domain: &str) -> Option<Duration> {
        self.paces.get(domain).map(|pace| pace.began)
    }

    /// Returns how many further restores may begin on these hosts of a domain.
    pub(crate) fn count_free(
        &mut self,
        domain: &str,
        candidates: &[Candidate<'_>],
        now: Duration,
    ) -> u32 {
        let pace = self.paces.get_mut(domain);
        let window = pace.map_or(FIRST_WINDOW, |pace| pace.adjust_window(candidates, now));
        window.saturating_sub(count_starts(candidates))
    }

    /// Notes that a sandbox has to wait for its restore, which begins a recovery.
    pub(crate) fn note_wait(&mut self, domain: &str, now: Duration) {
        let pace = self.paces.entry(domain.to_owned());
        pace.or_insert_with(|| Pace::begin(now)).prolong(now);
    }

    /// Notes that a host is silent. A recovery may be the cause, so it does not end now.
    pub(crate) fn note_silence(&mut self, domain: &str, now: Duration) {
        if let Some(pace) = self.paces.get_mut(domain) {
            pace.prolong(now);
        }
    }

    pub(crate) fn forget_obsolete(&mut self, now: Duration) {
        self.awaited.retain(|_, at| now < *at + AWAITED_TIME);
        self.paces.retain(|_, pace| !pace.has_ended(now));
    }

    /// Chooses holders for as many orphans of one domain as its hosts can begin to restore.
    pub(crate) fn assign<'a>(
        &mut self,
        mut orphans: Vec<Orphan<'a>>,
        mut candidates: Vec<Candidate<'_>>,
        loads: &mut Loads,
        now: Duration,
    ) -> Vec<(Orphan<'a>, HostId)> {
        let Some(domain) = orphans.first().map(|o| o.assignment.domain.clone()) else {
            return Vec::new();
        };
        let mut free = self.count_free(&domain, &candidates, now);
        let (mut assigned, mut must_wait) = (Vec::new(), false);
        // A silent host may be lost next. An assignment to it would end an intact instance in vain.
        let heard: Vec<bool> = candidates.iter().map(|c| c.is_ready).collect();
        for candidate in &mut candidates {
            candidate.is_ready &= has_free_slot(candidate);
        }
        self.sort_by_urgency(&mut orphans);
        for orphan in orphans {
            let mut demand = describe_demand(&orphan, loads);
            if let Some(host) = self.expected.get(&orphan.assignment.sandbox) {
                (demand.preferred, demand.has_data) = (Bytes::copy_from_slice(&host.0), true);
            }
            let Some(index) = choose_successor(&orphan, &demand, &candidates) else {
                continue;
            };
            let target = &mut candidates[index];
            if free == 0 || !target.is_ready {
                must_wait |= heard[index];
                if free == 0 && must_wait {
                    break;
                }
                continue;
            }
            free -= 1;
            target.add_sandbox(demand.memory_bytes, 0);
            target.load.starts = target.load.starts.saturating_add(1);
            target.is_ready = has_free_slot(target);
            loads.book(&demand, target.id, true, now);
            self.awaited.remove(&orphan.assignment.sandbox);
            self.expected.remove(&orphan.assignment.sandbox);
            assigned.push((orphan, target.id));
        }
        if must_wait {
            self.note_wait(&domain, now);
        }
        assigned
    }

    /// Forgets which hosts were told to fetch ahead.
    pub(crate) fn forget_expected(&mut self) {
        self.expected.clear();
    }

    /// Chooses the hosts that will get the first orphans of one domain, so that they can fetch
    /// ahead. During a recovery it chooses none: the fetches would silence further hosts.
    pub(crate) fn foresee(
        &mut self,
        mut orphans: Vec<Orphan<'_>>,
        mut candidates: Vec<Candidate<'_>>,
        loads: &Loads,
    ) -> Vec<(HostId, Bytes)> {
        orphans.retain(|orphan| !self.paces.contains_key(&orphan.assignment.domain));
        self.sort_by_urgency(&mut orphans);
        let choose = |orphan: &Orphan<'_>| {
            let demand = describe_demand(orphan, loads);
            let index = choose_host(&demand, &candidates)?.index;
            let (target, sandbox) = (&mut candidates[index], &orphan.assignment.sandbox);
            target.add_sandbox(demand.memory_bytes, 0);
            self.expected.insert(sandbox.clone(), target.id);
            Some((target.id, sandbox.clone()))
        };
        let first = orphans.iter().take(FIRST_WINDOW as usize);
        first.filter_map(choose).collect()
    }

    fn sort_by_urgency(&self, orphans: &mut [Orphan<'_>]) {
        orphans.sort_by_cached_key(|orphan| {
            let sandbox = &orphan.assignment.sandbox;
            let is_awaited = self.awaited.contains_key(sandbox);
            Reverse((is_awaited, self.expected.contains_key(sandbox)))
        });
    }
}

/// The leader does not know the size of a sandbox. Its next holder reads that from the checkpoint,
/// and passes the sandbox on if it does not fit.
fn describe_demand(orphan: &Orphan<'_>, loads: &Loads) -> Demand {
    let assignment = orphan.assignment;
    let profile = orphan.origin.and_then(|origin| origin.profile.clone());
    let report = (orphan.origin).and_then(|origin| loads.find_last_report(read_id(&origin.id)?));
    let is_under_kvm = assignment.needs.iter().any(|need| need == needs::VM_KVM);
    let maker = report.filter(|_| is_under_kvm).map(|r| r.cpu_maker.clone());
    // Refusals count only while the sandbox has no holder.
    let refusals = (assignment.refusals()).filter(|_| assignment.holder.is_empty());
    Demand {
        ticket: derive_ticket(&assignment.sandbox),
        memory_bytes: START_BYTES,
        needs: assignment.needs.clone(),
        arch: profile.as_ref().map(|p| p.arch.clone()).unwrap_or_default(),
        origin: profile,
        cpu_maker: maker.unwrap_or_default(),
        xsave_bytes: report.map_or(0, |report| report.xsave_bytes),
        excluded: refusals.map(Bytes::copy_from_slice).collect(),
        ..Demand::default()
    }
}

/// If all hosts have refused the sandbox, takes the oldest refusal: its cause may be gone by now.
fn choose_successor(
    orphan: &Orphan<'_>,
    demand: &Demand,
    candidates: &[Candidate<'_>],
) -> Option<usize> {
    if let Some(choice) = choose_host(demand, candidates) {
        return Some(choice.index);
    }
    let find = |id: &[u8]| (candidates.iter()).position(|c| c.id.0 == id && c.is_eligible(demand));
    let mut refusals = orphan.assignment.refusals().filter(|_| orphan.may_retry);
    refusals.find_map(find)
}
