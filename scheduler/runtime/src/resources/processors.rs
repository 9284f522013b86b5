//! Lets sandboxes with short commands overtake those that compute all the time, and finds the
//! sandboxes that others keep from their CPUs.
//!
//! The host daemon calls [`ProcessorShares::update`] several times a second. See
//! `docs/design/35-processor-shares.md`.

use super::Resources;
use super::cgroup::Cgroups;
use super::cpu_counter::CpuCounter;
use super::cpu_waits::{CpuWait, CpuWaits, Sample};
use crate::config::SandboxName;
use crate::error::Result;
use crate::own_size::SizeFiles;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::broadcast::{Receiver, error::TryRecvError};

/// A sandbox may use one processor for this part of the time without becoming busy.
const FREE_PART: f64 = 0.2;
/// A sandbox is busy while its `Share::excess` is above this.
const BUSY_EXCESS: Duration = Duration::from_millis(50);
/// Further excess is forgotten, so that five seconds of rest always suffice.
const MAX_EXCESS: Duration = Duration::from_secs(1);
/// Weights for the kernel's scheduler, in percent of its default.
const USUAL_WEIGHT: u32 = 100;
const BUSY_WEIGHT: u32 = 6;
/// A sandbox that has not run for this long rests: it is read only in a survey of all sandboxes.
const REST_TIME: Duration = Duration::from_secs(2);
/// The longest time between two surveys. They also find the sandboxes that are gone.
const SURVEY_INTERVAL: Duration = Duration::from_secs(30);

/// The recent processor use of all sandboxes of a host.
pub struct ProcessorShares {
    resources: Resources,
    claims: Receiver<SandboxName>,
    shares: BTreeMap<SandboxName, Share>,
    /// The parent cgroup of all sandboxes.
    parent: Share,
    /// The time of the last survey, and the parent's processor time that no share had then.
    survey: Option<(Instant, Duration)>,
    updated: Instant,
    /// A sandbox that waits for a larger share of its time is masked.
    max_wait_percent: u8,
}

#[derive(Default)]
struct Share {
    cgroup: String,
    counter: Option<CpuCounter>,
    /// The cgroup's processor time at its last reading.
    used: Duration,
    /// The processor time that it used beyond its `FREE_PART`. Idle time reduces it.
    excess: Duration,
    /// The time since it has last had an excess.
    rested: Duration,
    waits: CpuWaits,
    /// The wait of the last sample, until it is taken.
    wait: Option<CpuWait>,
    /// Set for a sandbox that sees its own size, and so its own use.
    size: Option<SizeFiles>,
}

impl ProcessorShares {
    /// Starts with no sandbox busy.
    pub fn new(resources: Resources, max_wait_percent: u8) -> Self {
        Self {
            claims: resources.claimed.subscribe(),
            shares: BTreeMap::new(),
            parent: Share {
                cgroup: resources.config.cgroup_parent.clone(),
                ..Share::default()
            },
            survey: None,
            updated: Instant::now(),
            max_wait_percent,
            resources,
        }
    }

    /// Gives each sandbox the weight that its recent use has earned. Blocks on files.
    pub fn update(&mut self) -> Result<()> {
        let elapsed = std::mem::replace(&mut self.updated, Instant::now()).elapsed();
        self.add_claimed();
        let total = self.parent.read_use(&self.resources.cgroups);
        for share in self.shares.values_mut().filter(|s| s.rested < REST_TIME) {
            share.update(&self.resources.cgroups, elapsed, self.max_wait_percent);
        }
        // No resting sandbox can be busy while the others explain the time of the parent.
        let unexplained = self.count_unexplained(total);
        let is_valid = |(at, then): (Instant, Duration)| {
            at.elapsed() < SURVEY_INTERVAL && unexplained.abs_diff(then) <= BUSY_EXCESS
        };
        if !self.survey.is_some_and(is_valid) {
            self.survey_all(elapsed)?;
            self.survey = Some((Instant::now(), self.count_unexplained(total)));
        }
        Ok(())
    }

    /// Takes the waits for CPUs that the last update has found.
    pub fn take_waits(&mut self) -> Vec<(SandboxName, CpuWait)> {
        let take = |(name, share): (&SandboxName, &mut Share)| {
            share.wait.take().map(|new| (name.clone(), new))
        };
        self.shares.iter_mut().filter_map(take).collect()
    }

    fn count_unexplained(&self, total: Duration) -> Duration {
        total.saturating_sub(self.shares.values().map(|share| share.used).sum())
    }

    /// Begins to follow new sandboxes. A survey finds those that this misses.
    fn add_claimed(&mut self) {
        loop {
            match self.claims.try_recv() {
                Ok(name) => match self.shares.get_mut(&name) {
                    Some(restored) => restored.rested = Duration::ZERO,
                    None => {
                        let share = self.load_share(&name);
                        self.shares.extend(share.map(|share| (name, share)));
                    }
                },
                Err(TryRecvError::Lagged(_)) => {}
                Err(_) => return,
            }
        }
    }

    /// Reads the sandboxes that rest or are unknown, and forgets those that are gone.
    fn survey_all(&mut self, elapsed: Duration) -> Result<()> {
        let names = self.resources.names()?;
        let mut known = std::mem::take(&mut self.shares);
        for name in names {
            let is_read = known.get(&name).is_some_and(|s| s.rested < REST_TIME);
            let Some(mut share) = known.remove(&name).or_else(|| self.load_share(&name)) else {
                continue;
            };
            if !is_read {
                share.update(&self.resources.cgroups, elapsed, self.max_wait_percent);
            }
            self.shares.insert(name, share);
        }
        Ok(())
    }

    /// Returns nothing for a sandbox that is just being created or destroyed.
    fn load_share(&self, name: &SandboxName) -> Option<Share> {
        let record = self.resources.records.get(name).ok()?;
        Some(Share {
            size: SizeFiles::of(&record),
            cgroup: record.cgroup,
            ..Share::default()
        })
    }
}

impl Share {
    fn update(&mut self, cgroups: &Cgroups, elapsed: Duration, max_wait_percent: u8) {
        let used = self.read_use(cgroups);
        let new = used.checked_sub(self.used).unwrap_or(used);
        if let Some(size) = &self.size
            && (self.rested < REST_TIME || !new.is_zero())
        {
            size.try_refresh(cgroups);
        }
        if max_wait_percent < 100 && (self.rested < REST_TIME || !new.is_zero()) {
            let sample = Sample {
                elapsed,
                used: new,
                wanted_cpus: self.waits.read_demand(cgroups, &self.cgroup, elapsed),
            };
            // A thread that has just woken has not waited for the whole sample.
            let most = self.waits.read_last_pressure().unwrap_or(Duration::MAX);
            let waited = sample.measure_wait().min(most);
            let incident = self.waits.add_sample(sample, max_wait_percent);
            let has_waited = !waited.is_zero() || incident.is_some();
            self.wait = has_waited.then_some(CpuWait { waited, incident });
        }
        let Some(weight) = self.count_use(used, elapsed) else {
            if !self.waits.is_waiting() {
                self.rested += elapsed;
            }
            return;
        };
        self.rested = Duration::ZERO;
        if let Err(e) = cgroups.set_weight(&self.cgroup, weight) {
            tracing::debug!(cgroup = self.cgroup, error = %e, "cannot set a processor weight");
        }
    }

    /// Reads the cgroup's total processor time. A restore replaces the cgroup and its counter.
    fn read_use(&mut self, cgroups: &Cgroups) -> Duration {
        let used = self.counter.as_ref().and_then(CpuCounter::read);
        let reopen = || {
            self.counter = cgroups.open_cpu_counter(&self.cgroup);
            self.counter.as_ref()?.read()
        };
        used.or_else(reopen).unwrap_or_default()
    }

    /// Takes the cgroup's total processor time and returns the weight to set.
    /// `None` keeps the weight: the sandbox had no excess and has not run since.
    fn count_use(&mut self, used: Duration, elapsed: Duration) -> Option<u32> {
        // After a restore the cgroup is new, and counts from zero.
        let new = used.checked_sub(self.used).unwrap_or(used);
        let excess = self.excess + new;
        self.used = used;
        self.excess = excess
            .saturating_sub(elapsed.mul_f64(FREE_PART))
            .min(MAX_EXCESS);
        let is_busy = self.excess > BUSY_EXCESS;
        // This tests the excess before its reduction, so that a drop to zero resets the weight.
        (!excess.is_zero()).then_some(if is_busy { BUSY_WEIGHT } else { USUAL_WEIGHT })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandbox_that_computes_yields_until_it_has_rested() {
        let (mut share, seconds) = (Share::default(), Duration::from_secs);
        let mut count = |used, elapsed| share.count_use(seconds(used), seconds(elapsed));
        assert_eq!(count(1, 10), Some(USUAL_WEIGHT));
        assert_eq!(count(100, 100), Some(BUSY_WEIGHT));
        assert_eq!(count(100, 4), Some(BUSY_WEIGHT));
        assert_eq!(count(100, 2), Some(USUAL_WEIGHT));
        assert_eq!(count(100, 1), None);
        assert_eq!(count(1, 1), Some(BUSY_WEIGHT), "it was restored");
    }
}
