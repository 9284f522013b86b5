//! The choice of a host for a sandbox. Creations, forks, wakes, failovers, drains, evictions and
//! rebalancing all end in [`choose_host`]. See `docs/design/87-placement.md`.

use tidepool_proto::HostId;
use tidepool_proto::hosts::{Host, HostProfile};
use tidepool_proto::placement::{Demand, HostLoad, START_BYTES};

/// Each sandbox makes its host look this much fuller, so that idle sandboxes spread too.
const SANDBOX_WEIGHT: u64 = 16 << 20;
/// The fill of a host whose memory is all used.
const FULL: u128 = 1 << 32;
/// A preferred host keeps so many sandboxes whatever the others have, while it is nearly empty.
const FEW_SANDBOXES: u32 = 4;
/// A host that has the image may be this much fuller than others: two idle sandboxes.
const IMAGE_WEIGHT: u64 = 2 * (START_BYTES + SANDBOX_WEIGHT);

/// A host that takes sandboxes.
#[derive(Debug, Clone)]
pub(crate) struct Candidate<'a> {
    pub(crate) id: HostId,
    pub(crate) host: &'a Host,
    /// Its report, with the sandboxes that are on their way to it.
    pub(crate) load: HostLoad,
    /// False if the leader has no recent report of it, so that `load` is empty.
    pub(crate) is_measured: bool,
    /// It has renewed its lease lately, and can begin another start.
    pub(crate) is_ready: bool,
    /// It has the image of the sandbox that is being placed.
    pub(crate) has_image: bool,
}

/// The best of all candidates, by its index.
#[derive(Debug)]
pub(crate) struct Choice {
    pub(crate) index: usize,
    /// Why the sandbox should not go there.
    pub(crate) misfit: Option<String>,
}

impl Candidate<'_> {
    fn total_bytes(&self) -> u64 {
        self.host.profile.as_ref().map_or(0, |p| p.memory_bytes)
    }

    fn weigh(&self) -> u128 {
        weigh_sandboxes(self.load.used_bytes, self.load.sandboxes)
    }

    /// Returns the part of the host's memory that a weight is, where [`FULL`] is all of it.
    fn scale(&self, weight: u128) -> u128 {
        weight * FULL / u128::from(self.total_bytes().max(1))
    }

    fn fill(&self) -> u128 {
        self.scale(self.weigh())
    }

    fn fill_with(&self, demand: &Demand) -> u128 {
        let bytes = self.load.used_bytes.saturating_add(demand.memory_bytes);
        self.scale(weigh_sandboxes(
            bytes,
            self.load.sandboxes.saturating_add(1),
        ))
    }

    /// Returns whether the sandbox could ever run on this host.
    pub(crate) fn is_eligible(&self, demand: &Demand) -> bool {
        let arch = self.host.profile.as_ref().map_or("", |p| &p.arch);
        let takes_new = match self.is_measured {
            true => demand.isolation.is_empty() || demand.isolation == self.load.isolation,
            false => !demand.is_new || self.is_preferred(demand),
        };
        takes_new
            && self.host.meets(&demand.needs)
            && (demand.arch.is_empty() || demand.arch == arch)
    }

    fn is_preferred(&self, demand: &Demand) -> bool {
        demand.preferred == self.id.0[..]
    }

    /// Lists why this host cannot restore the processes of the sandbox.
    fn list_misfits(&self, demand: &Demand) -> Vec<String> {
        let unknown = HostProfile::default();
        let profile = self.host.profile.as_ref().unwrap_or(&unknown);
        let origin = demand.origin.iter();
        let mut misfits: Vec<_> = origin.flat_map(|o| o.list_misfits(profile)).collect();
        let (maker, xsave) = (&self.load.cpu_maker, self.load.xsave_bytes);
        if !maker.is_empty() && !demand.cpu_maker.is_empty() && *maker != demand.cpu_maker {
            misfits.push(format!("the CPU {maker} for microVMs"));
        }
        if xsave != 0 && demand.xsave_bytes != 0 && xsave != demand.xsave_bytes {
            misfits.push(format!("a CPU with {xsave} bytes of registers"));
        }
        misfits
    }

    fn has_memory(&self, demand: &Demand) -> bool {
        !self.is_measured || demand.fits_memory(self.load.used_bytes, self.total_bytes())
    }

    fn has_disk(&self, demand: &Demand) -> bool {
        !self.is_measured || self.load.free_disk_bytes > demand.disk_bytes
    }

    /// Returns whether this host, which the demand prefers, keeps it whatever the others have.
    fn insists(&self, demand: &Demand) -> bool {
        let fill = self.fill();
        !self.is_measured
            || (self.load.sandboxes < FEW_SANDBOXES && fill < FULL / 4)
            || (demand.has_data && fill < FULL / 2)
    }

    /// Returns whether this host is no fuller than `best`, or within a tenth of it afterwards.
    fn is_even_with(&self, best: &Self, demand: &Demand) -> bool {
        self.fill() <= best.fill() || self.fill_with(demand) <= add_tenth(best.fill())
    }

    /// Returns whether the image makes up for the memory that this host uses beyond `best`.
    fn saves_fetch(&self, best: &Self) -> bool {
        self.has_image && self.fill() <= add_tenth(best.fill()) + self.scale(IMAGE_WEIGHT.into())
    }

    /// Counts a sandbox that is on its way to this host.
    pub(crate) fn add_sandbox(&mut self, memory_bytes: u64, disk_bytes: u64) {
        let load = &mut self.load;
        load.used_bytes = load.used_bytes.saturating_add(memory_bytes);
        load.free_disk_bytes = load.free_disk_bytes.saturating_sub(disk_bytes);
        load.sandboxes = load.sandboxes.saturating_add(1);
    }

    pub(crate) fn remove_sandbox(&mut self, memory_bytes: u64) {
        self.load.used_bytes = self.load.used_bytes.saturating_sub(memory_bytes);
        self.load.sandboxes = self.load.sandboxes.saturating_sub(1);
    }
}

fn add_tenth(fill: u128) -> u128 {
    fill + fill / 10
}

/// A sandbox that has started weighs no less than one on its way. Otherwise the host that starts
/// a burst fastest would look the emptiest.
fn weigh_sandboxes(used_bytes: u64, count: u32) -> u128 {
    let bytes = used_bytes.max(u64::from(count) * START_BYTES);
    u128::from(bytes) + u128::from(count) * u128::from(SANDBOX_WEIGHT)
}

fn weigh_demand(demand: &Demand) -> u128 {
    u128::from(demand.memory_bytes) + u128::from(SANDBOX_WEIGHT)
}

/// Chooses the host for a sandbox. Returns `None` if no candidate is eligible. If the sandbox fits
/// none of the others, the choice is the least bad one, and says why it is bad.
pub(crate) fn choose_host(demand: &Demand, candidates: &[Candidate<'_>]) -> Option<Choice> {
    let is_allowed = |(_, c): &(usize, &Candidate<'_>)| {
        c.is_eligible(demand) && !demand.excluded.iter().any(|id| *id == c.id.0[..])
    };
    let mut left: Vec<_> = candidates.iter().enumerate().filter(is_allowed).collect();
    let (_, first) = *left.first()?;
    let mut narrow = |passes: &dyn Fn(&Candidate<'_>) -> bool| {
        let has_any = left.iter().any(|(_, candidate)| passes(candidate));
        left.retain(|(_, candidate)| !has_any || passes(candidate));
        has_any
    };
    // In this order: a sandbox rather waits for memory or for a slot than lose its processes.
    let has_like_host = narrow(&|c| c.list_misfits(demand).is_empty());
    let has_working_host = narrow(&|c| !c.load.is_failing);
    let has_memory = narrow(&|c| c.has_memory(demand));
    let has_disk = narrow(&|c| c.has_disk(demand));
    let is_ready = narrow(&|c| c.is_ready);
    let misfit = if !has_like_host {
        let (name, misfits) = (&first.host.name, first.list_misfits(demand).join("; "));
        Some(format!(
            "no other host can restore its processes: {name} has {misfits}"
        ))
    } else if !has_working_host {
        Some("starts fail on every other host that fits it".to_owned())
    } else if !has_memory {
        let mib = demand.memory_bytes.div_ceil(1 << 20);
        Some(format!("no other host has {mib} MiB of memory free for it"))
    } else if !has_disk {
        Some("no other host has the disk space for it".to_owned())
    } else {
        (!is_ready).then(|| "no host that fits it responds".to_owned())
    };
    let index = choose_among_fitting(demand, &left)?;
    Some(Choice { index, misfit })
}

/// Weighs the preferred host, the hosts that have the image, and the emptiest host.
fn choose_among_fitting(demand: &Demand, fitting: &[(usize, &Candidate<'_>)]) -> Option<usize> {
    let rank = |(_, c): &(usize, &Candidate<'_>)| (c.fill_with(demand), c.id);
    let all = || fitting.iter().copied();
    let best = all().min_by_key(rank)?;
    let with_image = all()
        .filter(|(_, c)| c.saves_fetch(best.1))
        .min_by_key(rank);
    let kept = all()
        .find(|(_, c)| c.is_preferred(demand))
        .filter(|(_, c)| {
            c.insists(demand)
                || (c.is_even_with(best.1, demand) && (c.has_image || with_image.is_none()))
        });
    Some(kept.or(with_image).unwrap_or(best).0)
}

/// Returns whether a move from `source` to `target` brings all hosts nearer to the same fill.
pub(crate) fn evens_out(
    demand: &Demand,
    source: &Candidate<'_>,
    target: &Candidate<'_>,
    all: &[Candidate<'_>],
) -> bool {
    let measured = || all.iter().filter(|c| c.is_measured);
    let total: u128 = measured().map(|c| u128::from(c.total_bytes())).sum();
    let mean = measured().map(Candidate::weigh).sum::<u128>() * FULL / total.max(1);
    // With half of the sandbox as a margin, the opposite move cannot even out the hosts too.
    let halfway = source.scale(source.weigh().saturating_sub(weigh_demand(demand) / 2));
    halfway >= mean && target.fill_with(demand) < halfway
}
