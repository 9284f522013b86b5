//! The load of all hosts, in the memory of the meta group's leader: their reports, and the
//! sandboxes that are on their way to them. See `docs/design/87-placement.md`.
//!
//! Nothing here grows with the number of running sandboxes. A new leader has all reports again
//! after one renewal of each host.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tidepool_proto::HostId;
use tidepool_proto::hosts::Host;
use tidepool_proto::image_keys::ImageKeys;
use tidepool_proto::placement::{Demand, HostLoad, MAX_TICKETS, PlaceSandboxes, Placement};

use crate::host_choice::{Candidate, choose_host, evens_out};
use crate::hosts::read_id;

/// An older report no longer describes its host.
const REPORT_LIFETIME: Duration = Duration::from_secs(10);
/// A new sandbox or a failover reaches its host within this time, or has failed.
const START_TIME: Duration = Duration::from_secs(10);
/// The same for a move, which takes a checkpoint first.
const MOVE_TIME: Duration = Duration::from_secs(60);
/// Further sandboxes are placed without a booking.
const MAX_BOOKINGS: usize = 1 << 16;
/// The longest text in a report, in bytes.
const MAX_TEXT: usize = 64;

/// A sandbox that counts against a host, until the host's report has its ticket.
#[derive(Debug)]
struct Booking {
    host: HostId,
    memory_bytes: u64,
    disk_bytes: u64,
    /// It is a restore of a recovery, so it takes one of the host's slots for starts.
    is_paced: bool,
    until: Duration,
}

/// The reports and the images of hosts, and the bookings by their ticket.
#[derive(Debug, Default)]
pub struct Loads {
    reports: BTreeMap<HostId, (Duration, HostLoad)>,
    images: BTreeMap<HostId, ImageKeys>,
    bookings: BTreeMap<u64, Booking>,
}

impl Loads {
    /// Keeps the report of a host. Returns whether the host may have a new free slot for a start.
    pub fn accept_report(&mut self, host: HostId, mut load: HostLoad, now: Duration) -> bool {
        if load.cpu_maker.len().max(load.isolation.len()) > MAX_TEXT {
            return false;
        }
        let mut starts_before = self.reports.get(&host).map_or(0, |(_, old)| old.starts);
        for ticket in std::mem::take(&mut load.tickets).iter().take(MAX_TICKETS) {
            if let Some(booking) = self.bookings.get(ticket).filter(|b| b.host == host) {
                starts_before = starts_before.saturating_add(booking.is_paced.into());
                self.bookings.remove(ticket);
            }
        }
        if let Some(range) = load.images.take() {
            self.images.entry(host).or_default().accept_range(&range);
        }
        let has_freed_slot = load.starts < starts_before;
        load.host = Bytes::copy_from_slice(&host.0);
        self.reports.insert(host, (now, load));
        has_freed_slot
    }

    /// Returns the report of a host, if it is recent.
    pub fn find_report(&self, host: HostId, now: Duration) -> Option<&HostLoad> {
        let (at, load) = self.reports.get(&host)?;
        (now <= *at + REPORT_LIFETIME).then_some(load)
    }

    /// Returns the last report of a host, which may be lost by now.
    pub(crate) fn find_last_report(&self, host: HostId) -> Option<&HostLoad> {
        self.reports.get(&host).map(|(_, load)| load)
    }

    /// Counts the reports and bookings. A decision reads each of them at most once.
    pub fn count_entries(&self) -> usize {
        self.reports.len() + self.bookings.len()
    }

    /// Forgets the reports of hosts that no longer exist, and bookings that have ended.
    pub(crate) fn forget_obsolete(&mut self, hosts: &[Host], now: Duration) {
        self.bookings.retain(|_, booking| now < booking.until);
        if self.reports.len() > hosts.len() {
            (self.reports).retain(|id, _| hosts.iter().any(|host| host.id == id.0[..]));
            self.images.retain(|id, _| self.reports.contains_key(id));
        }
    }

    pub(crate) fn cancel_booking(&mut self, ticket: u64) {
        self.bookings.remove(&ticket);
    }

    pub(crate) fn book(&mut self, demand: &Demand, host: HostId, is_paced: bool, now: Duration) {
        let is_quick = is_paced || demand.is_new;
        let booking = Booking {
            host,
            memory_bytes: demand.memory_bytes,
            disk_bytes: demand.disk_bytes,
            is_paced,
            until: now + if is_quick { START_TIME } else { MOVE_TIME },
        };
        if self.bookings.len() < MAX_BOOKINGS {
            self.bookings.insert(demand.ticket, booking);
        }
        // A host with many images would report this one only many seconds later.
        if let Some(images) = self.images.get_mut(&host) {
            images.insert(demand.image);
        }
    }

    /// Describes those of these hosts that take sandboxes, with their bookings.
    pub(crate) fn list_candidates<'a>(
        &self,
        hosts: impl Iterator<Item = &'a Host>,
        is_heard: impl Fn(HostId) -> bool,
        now: Duration,
    ) -> Vec<Candidate<'a>> {
        let describe = |host: &'a Host| {
            let id = read_id(&host.id).filter(|_| host.takes_sandboxes())?;
            let report = self.find_report(id, now);
            let candidate = Candidate {
                id,
                host,
                load: report.cloned().unwrap_or_default(),
                is_measured: report.is_some(),
                is_ready: is_heard(id) && report.is_some(),
                has_image: false,
            };
            Some((id, candidate))
        };
        let mut by_id: BTreeMap<_, _> = hosts.filter_map(describe).collect();
        for booking in self.bookings.values() {
            if let Some(candidate) = by_id.get_mut(&booking.host).filter(|c| c.is_measured) {
                candidate.add_sandbox(booking.memory_bytes, booking.disk_bytes);
                let starts = &mut candidate.load.starts;
                *starts = starts.saturating_add(booking.is_paced.into());
            }
        }
        by_id.into_values().collect()
    }

    /// Chooses a host for each demand of a request, and counts the demand against that host. Of
    /// the sandboxes that a full host passes on, only `free` get a host. Returns whether any waits.
    pub(crate) fn place(
        &mut self,
        request: &PlaceSandboxes,
        mut candidates: Vec<Candidate<'_>>,
        mut free: u32,
        now: Duration,
    ) -> (Vec<Placement>, bool) {
        let asker = candidates.iter().position(|c| request.host == c.id.0[..]);
        if let Some(asker) = asker {
            candidates[asker].is_ready = true;
        }
        let (mut must_wait, mut coming) = (false, BTreeSet::new());
        let place_one = |demand: &Demand| {
            // The other moves are paced by their host, which takes few checkpoints at a time.
            let is_paced = asker.is_some() && !request.is_dry_run && is_passed_on(demand);
            if is_paced && free == 0 {
                must_wait = true;
                return describe_misfit("other restores go first".into());
            }
            self.mark_images(demand, &mut candidates, &coming);
            let Some(mut choice) = choose_host(demand, &candidates) else {
                return describe_lack_of_hosts(demand);
            };
            if demand.is_for_balance && choice.misfit.is_none() {
                let target = &candidates[choice.index];
                let helps = |i: &usize| evens_out(demand, &candidates[*i], target, &candidates);
                match asker.filter(helps) {
                    Some(source) => candidates[source].remove_sandbox(demand.memory_bytes),
                    None => choice.misfit = Some("its move would not even out the hosts".into()),
                }
            }
            let chosen = &mut candidates[choice.index];
            if choice.misfit.is_none() || demand.must_go {
                chosen.add_sandbox(demand.memory_bytes, demand.disk_bytes);
                coming.insert((chosen.id, demand.image));
                free -= u32::from(is_paced);
                if !request.is_dry_run {
                    self.book(demand, chosen.id, is_paced, now);
                }
            }
            Placement {
                host: chosen.host.id.clone(),
                name: chosen.host.name.clone(),
                addr: chosen.host.addr.clone(),
                misfit: choice.misfit.unwrap_or_default(),
            }
        };
        (request.demands.iter().map(place_one).collect(), must_wait)
    }

    /// Marks the candidates that have the image of a demand, or to which it is `coming`.
    fn mark_images(
        &self,
        demand: &Demand,
        candidates: &mut [Candidate<'_>],
        coming: &BTreeSet<(HostId, u32)>,
    ) {
        // A rebalancing is about memory alone.
        let counts = demand.image != 0 && !demand.is_for_balance;
        for candidate in candidates {
            let known = self.images.get(&candidate.id);
            let has_image = known.is_some_and(|images| images.contains(demand.image))
                || coming.contains(&(candidate.id, demand.image));
            candidate.has_image = counts && has_image;
        }
    }
}

/// Returns whether a demand of an active host is for a stored sandbox that does not fit there.
fn is_passed_on(demand: &Demand) -> bool {
    !demand.is_new && !demand.is_for_balance && !demand.must_go && demand.preferred.is_empty()
}

fn describe_lack_of_hosts(demand: &Demand) -> Placement {
    describe_misfit(match demand.needs.as_slice() {
        [] => "no other host of its architecture is active".to_owned(),
        needs => format!(
            "no other active host of its architecture has the features {:.200}",
            needs.join(", ")
        ),
    })
}

fn describe_misfit(misfit: String) -> Placement {
    Placement {
        misfit,
        ..Placement::default()
    }
}
