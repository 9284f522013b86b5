//! The memory that other software on the machine takes from the share of the sandboxes. `room.rs`
//! counts it as used.

/// The kernel must keep this part of the machine's memory available.
const HEADROOM_PART: u64 = 16;

/// A reading of `/proc/meminfo`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct MachineMemory {
    total_bytes: u64,
    /// The memory that programs can get without swapping, which includes most cached files.
    available_bytes: u64,
}

impl MachineMemory {
    pub(super) fn read() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/meminfo").ok()?)
    }

    fn parse(meminfo: &str) -> Option<Self> {
        let find = |label: &str| {
            let rest = meminfo.lines().find_map(|line| line.strip_prefix(label))?;
            let kib: u64 = rest.split_whitespace().next()?.parse().ok()?;
            Some(kib << 10)
        };
        Some(Self {
            total_bytes: find("MemTotal:")?,
            available_bytes: find("MemAvailable:")?,
        })
    }

    /// Counts the bytes of the sandboxes' `share` that they cannot get, while they use `used`.
    pub(super) fn count_foreign(self, share: u64, used: u64) -> u64 {
        let taken = self.total_bytes.saturating_sub(self.available_bytes);
        let usable = self.total_bytes - self.total_bytes / HEADROOM_PART;
        let left_to_others = usable.saturating_sub(share);
        taken.saturating_sub(used).saturating_sub(left_to_others)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_software_counts_once_it_outgrows_the_rest_of_the_machine() {
        let count = |available_kib: u64, used_kib: u64| {
            let text =
                format!("MemTotal: 1600 kB\nMemFree: 1 kB\nMemAvailable: {available_kib} kB");
            let memory = MachineMemory::parse(&text).unwrap();
            memory.count_foreign(900 << 10, used_kib << 10) >> 10
        };
        assert_eq!(count(1000, 0), 0);
        assert_eq!(count(100, 900), 0, "the sandboxes have taken it");
        assert_eq!(count(400, 0), 600);
        assert_eq!(count(100, 300), 600, "and nothing is left");
        assert_eq!(MachineMemory::parse("MemTotal: 1600 kB"), None);
    }
}
