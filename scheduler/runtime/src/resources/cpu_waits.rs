//! Measures how long others keep a sandbox from its CPUs. `processors.rs` samples each active
//! sandbox several times a second. See `docs/design/105-incidents.md`.

use super::cgroup::Cgroups;
use crate::processes::read_lossy;
use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_getaffinity};
use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;
use tidepool_proto::api::Incident;
use tidepool_proto::mask::Disturbance;

/// A late sample counts only for this long: the sandbox may have slept or been frozen before.
const LONGEST_SAMPLE: Duration = Duration::from_millis(500);
/// A sandbox that has not wanted a CPU for this long begins a new count.
const LONGEST_REST: Duration = Duration::from_secs(2);
/// The threads are read only if the kernel has seen them wait for this part of the time.
const LEAST_PRESSURE: f64 = 0.02;

/// The time between two readings of a sandbox.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) elapsed: Duration,
    /// The CPU time of all its threads.
    pub(super) used: Duration,
    /// The CPUs that it wants at the end of that time, and may count on. 0 if no thread can run.
    pub(super) wanted_cpus: f64,
}

impl Sample {
    /// Estimates the time for which the sandbox has wanted CPUs in vain.
    pub(super) fn measure_wait(self) -> Duration {
        if self.wanted_cpus <= 0.0 {
            return Duration::ZERO;
        }
        let served = self.used.div_duration_f64(self.elapsed) / self.wanted_cpus;
        (self.elapsed.min(LONGEST_SAMPLE)).mul_f64(1.0 - served.min(1.0))
    }
}

/// A sandbox's wait for CPUs since the last sample.
#[derive(Debug, Default)]
pub struct CpuWait {
    pub waited: Duration,
    /// Set if the waits mask by their own rule.
    pub incident: Option<Incident>,
}

/// The newest stretch of time in which a sandbox has waited for more than the allowed share.
#[derive(Debug, Default)]
pub(super) struct CpuWaits {
    runnable: Duration,
    ran: Duration,
    rested: Duration,
    /// The kernel's count of the time in which all its threads on a CPU have waited.
    pressure: Option<Duration>,
    last_pressure: Option<Duration>,
}

impl CpuWaits {
    /// Returns whether a stretch has begun, so that the sandbox must be sampled although it rests.
    pub(super) fn is_waiting(&self) -> bool {
        !self.runnable.is_zero()
    }

    /// Returns the kernel's count of waits during the last sample, if it has one.
    pub(super) fn read_last_pressure(&self) -> Option<Duration> {
        self.last_pressure
    }

    /// Reads the CPUs that a cgroup wants now, unless it has hardly waited for the time `elapsed`.
    /// Without a limit, a sandbox may count on one CPU.
    pub(super) fn read_demand(
        &mut self,
        cgroups: &Cgroups,
        cgroup: &str,
        elapsed: Duration,
    ) -> f64 {
        let before = std::mem::replace(&mut self.pressure, cgroups.read_cpu_pressure(cgroup));
        let pressure = (self.pressure.zip(before)).and_then(|(now, then)| now.checked_sub(then));
        self.last_pressure = pressure;
        let is_calm = pressure.is_some_and(|time| time < elapsed.mul_f64(LEAST_PRESSURE));
        if is_calm && !self.is_waiting() {
            return 0.0;
        }
        let limit = cgroups.read_cpu_limit(cgroup).unwrap_or(1.0);
        let pids = cgroups.list_processes(cgroup).unwrap_or_default();
        (count_wanted_cpus(&pids, limit.ceil() as usize) as f64).min(limit)
    }

    /// Returns an incident once the stretch masks, and then begins a new count.
    pub(super) fn add_sample(&mut self, sample: Sample, max_percent: u8) -> Option<Incident> {
        let elapsed = sample.elapsed.min(LONGEST_SAMPLE);
        let is_runnable = sample.wanted_cpus > 0.0;
        let cpus = if is_runnable { sample.wanted_cpus } else { 1.0 };
        let served = sample.used.div_duration_f64(sample.elapsed) / cpus;
        self.ran += elapsed.mul_f64(served.min(1.0));
        if is_runnable {
            (self.runnable, self.rested) = (self.runnable + elapsed, Duration::ZERO);
        } else {
            self.rested += sample.elapsed;
        }
        let (runnable, waited) = (self.runnable, self.runnable.saturating_sub(self.ran));
        let wait = Disturbance::CpuWait {
            waited,
            runnable,
            max_percent,
        };
        let is_over = waited * 100 <= runnable * max_percent.into() || self.rested >= LONGEST_REST;
        let incident = (!is_over).then(|| wait.judge()).filter(|own| own.masked);
        if is_over || incident.is_some() {
            (self.runnable, self.ran) = (Duration::ZERO, Duration::ZERO);
        }
        incident
    }
}

/// Counts the threads that run or wait for a CPU, up to `most`. Threads that have bound themselves
/// to the same CPU count once.
fn count_wanted_cpus(pids: &[i32], most: usize) -> usize {
    let (mut threads, mut cpus) = (0, BTreeSet::new());
    let lists = pids.iter().map(|pid| format!("/proc/{pid}/task"));
    for thread in lists.flat_map(fs::read_dir).flatten().flatten() {
        let stat = read_lossy(thread.path().join("stat")).unwrap_or_default();
        if !(stat.rsplit_once(") ")).is_some_and(|(_, fields)| fields.starts_with('R')) {
            continue;
        }
        let id = thread.file_name().to_str().and_then(|id| id.parse().ok());
        if let Ok(allowed) = sched_getaffinity(id.and_then(Pid::from_raw)) {
            threads += 1;
            cpus.extend((0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)));
        }
        if threads.min(cpus.len()) >= most {
            break;
        }
    }
    threads.min(cpus.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the first sample of a quarter second that masks. Each is the CPUs got and wanted.
    fn find_mask(samples: impl IntoIterator<Item = (f64, f64)>) -> Option<usize> {
        let (mut waits, elapsed) = (CpuWaits::default(), Duration::from_millis(250));
        samples.into_iter().position(|(got, wanted_cpus)| {
            let sample = Sample {
                elapsed,
                used: elapsed.mul_f64(got),
                wanted_cpus,
            };
            waits.add_sample(sample, 60).is_some()
        })
    }

    #[test]
    fn starved_sandbox_is_masked_also_after_a_long_calm_time() {
        assert_eq!(find_mask([(0.2, 1.0); 20]), Some(7));
        assert_eq!(find_mask([(0.8, 4.0); 20]), Some(7));
        let late = [[(1.0, 1.0); 1000], [(0.2, 1.0); 1000]].concat();
        assert_eq!(find_mask(late), Some(1007));
    }

    #[test]
    fn own_limit_a_well_used_host_and_short_waits_do_not_mask() {
        assert_eq!(find_mask([(0.1, 0.1); 1000]), None);
        assert_eq!(find_mask([(0.5, 1.0); 1000]), None);
        let short = [[(0.0, 1.0); 4], [(0.0, 0.0); 4], [(0.0, 0.0); 4]].concat();
        assert_eq!(find_mask(short.repeat(100)), None);
    }

    #[test]
    fn late_sample_alone_does_not_mask() {
        let sample = Sample {
            elapsed: Duration::from_secs(60),
            used: Duration::ZERO,
            wanted_cpus: 1.0,
        };
        assert_eq!(CpuWaits::default().add_sample(sample, 60), None);
    }

    #[test]
    fn running_thread_wants_a_cpu() {
        assert_eq!(count_wanted_cpus(&[std::process::id() as i32], 1), 1);
        assert_eq!(count_wanted_cpus(&[], 1), 0);
    }
}
