//! The contents of the files of a size, in the kernel's formats.

use crate::resources::cgroup::Usage;
use std::ops::Range;

/// The device number comes first in the file that the preloaded library maps.
pub(super) const DEVICE_BYTES: u64 = 8;
/// Linux has at most 8192 CPUs.
pub(super) const MASK_WORDS: usize = 128;
/// The unit of `/proc/stat`.
const TICK_US: u64 = 10_000;
/// The fields of `/proc/meminfo` that are always zero here.
const ZERO_FIELDS: &str = "Inactive(anon) Active(file) Unevictable Mlocked SwapTotal SwapFree \
    Dirty Writeback Mapped KReclaimable Slab SReclaimable SUnreclaim KernelStack PageTables \
    VmallocTotal VmallocUsed VmallocChunk AnonHugePages";

pub(super) type CpuMask = [u64; MASK_WORDS];

/// The memory of a sandbox in bytes. Its parts add up to `total`.
pub(super) struct Memory {
    total: u64,
    free: u64,
    /// Of processes, and of the kernel on their behalf.
    private: u64,
    shared: u64,
    /// The cache of files on disks.
    reclaimable: u64,
}

impl Memory {
    /// The figures of a cgroup are not of one moment, and a restore may exceed the limit.
    pub(super) fn new(total: u64, usage: Usage) -> Self {
        let cached = usage.cache_bytes.min(usage.memory_bytes);
        let private = (usage.memory_bytes - cached).min(total);
        let shared = usage.shared_bytes.min(cached);
        let reclaimable = cached - shared;
        let shared = shared.min(total - private);
        let reclaimable = reclaimable.min(total - private - shared);
        Self {
            total,
            free: total - private - shared - reclaimable,
            private,
            shared,
            reclaimable,
        }
    }

    /// Each line keeps its length, so a reader that meets a refresh still finds whole lines.
    pub(super) fn format_meminfo(&self, huge_page_bytes: u64) -> String {
        let width = (self.total >> 10).to_string().len().max(8);
        let format_line = |(name, bytes): (&str, u64)| {
            format!("{:15} {:width$} kB\n", format!("{name}:"), bytes >> 10)
        };
        let held = self.private + self.shared;
        let figures = [
            ("MemTotal", self.total),
            ("MemFree", self.free),
            ("MemAvailable", self.free + self.reclaimable),
            ("Buffers", 0),
            ("Cached", self.shared + self.reclaimable),
            ("SwapCached", 0),
            ("Active", held),
            ("Inactive", self.reclaimable),
            ("Active(anon)", held),
            ("Inactive(file)", self.reclaimable),
            ("AnonPages", self.private),
            ("Shmem", self.shared),
            ("CommitLimit", self.total),
            ("Committed_AS", held),
        ];
        let zeros = ZERO_FIELDS.split_whitespace().map(|name| (name, 0));
        let mut text = String::from_iter(figures.into_iter().chain(zeros).map(format_line));
        for name in ["Total:", "Free:", "Rsvd:", "Surp:"] {
            text += &format!("HugePages_{name:6} {:7}\n", 0);
        }
        text + &format_line(("Hugepagesize", huge_page_bytes))
    }
}

pub(super) struct CpuTimes {
    pub(super) cpus: usize,
    pub(super) used_us: u64,
    pub(super) uptime_us: u64,
}

impl CpuTimes {
    /// All CPUs share the used time evenly, as time in user mode.
    pub(super) fn format_stat(&self, boot_time_s: i64) -> String {
        let cpus = self.cpus as u64;
        let used = self.used_us / TICK_US;
        let idle = (self.uptime_us / TICK_US * cpus).saturating_sub(used);
        let mut text = format!("cpu  {used} 0 0 {idle} 0 0 0 0 0 0\n");
        for cpu in 0..cpus {
            let (used, idle) = (used / cpus, idle / cpus);
            text += &format!("cpu{cpu} {used} 0 0 {idle} 0 0 0 0 0 0\n");
        }
        text + &format!(
            "intr 0\nctxt 0\nbtime {boot_time_s}\nprocesses 0\nprocs_running 1\nprocs_blocked 0\n\
             softirq 0 0 0 0 0 0 0 0 0 0 0\n"
        )
    }
}

/// Repeats the lines of one of the host's CPUs for each shown CPU.
pub(super) fn format_cpuinfo(lines: &[String], cpus: usize) -> String {
    let mut text = String::new();
    for cpu in 0..cpus {
        for line in lines {
            let name = line.split(':').next().unwrap_or_default();
            let value = match name.trim() {
                "processor" | "core id" => Some(cpu),
                "siblings" | "cpu cores" => Some(cpus),
                "physical id" => Some(0),
                // Where cores have two threads, neighbouring ids would mean one core.
                "apicid" | "initial apicid" => Some(2 * cpu),
                _ => None,
            };
            text += &value.map_or_else(|| format!("{line}\n"), |own| format!("{name}: {own}\n"));
        }
        text.push('\n');
    }
    text
}

pub(super) fn format_list(cpus: Range<usize>) -> String {
    match cpus.len() {
        0 => "\n".into(),
        1 => format!("{}\n", cpus.start),
        _ => format!("{}-{}\n", cpus.start, cpus.end - 1),
    }
}

/// Writes a bit for each possible CPU in hexadecimal, with a comma before each lower 32 bits.
pub(super) fn format_mask(cpus: Range<usize>, possible: usize) -> String {
    let mut text = String::new();
    for digit in (0..possible.div_ceil(4)).rev() {
        let bits = (0..4).filter(|bit| cpus.contains(&(digit * 4 + bit)));
        text += &format!("{:x}", bits.map(|bit| 1_u8 << bit).sum::<u8>());
        if digit % 8 == 0 {
            text.push(if digit == 0 { '\n' } else { ',' });
        }
    }
    text
}

/// Encodes the words after the device number, as `own-size.rs` and init read them.
pub(super) fn encode_for_library(cpus: usize, memory: &Memory, allowed: &CpuMask) -> Vec<u8> {
    let figures = [cpus as u64, memory.total, memory.free, memory.shared];
    Vec::from_iter(figures.iter().chain(allowed).flat_map(|w| w.to_ne_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_adds_up_and_keeps_its_length_whatever_the_cgroup_reports() {
        let total = 200 << 30;
        let amounts = [0, 4096, total / 2, total, 2 * total];
        let mut lengths = std::collections::BTreeSet::new();
        for at in 0..amounts.len().pow(3) {
            let usage = Usage {
                cpu_us: 0,
                memory_bytes: amounts[at % 5],
                cache_bytes: amounts[at / 5 % 5],
                shared_bytes: amounts[at / 25],
            };
            let memory = Memory::new(total, usage);
            assert_eq!(memory.free, total.saturating_sub(usage.memory_bytes));
            lengths.insert(memory.format_meminfo(2 << 20).len());
        }
        assert_eq!(lengths.len(), 1);
    }

    #[test]
    fn mask_has_the_groups_of_the_kernel() {
        assert_eq!(format_mask(1..2, 2), "2\n");
        assert_eq!(format_mask(0..32, 32), "ffffffff\n");
        assert_eq!(format_mask(31..34, 40), "03,80000000\n");
    }
}
