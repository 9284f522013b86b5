//! How sandboxes, process images and the rest of the host share memory, processes and disk.
//! `daemon/startup.rs` chooses the [`Limits`] once.
//!
//! Each limit is a fraction of the machine's resources, unless an option sets it.

use std::path::Path;
use std::sync::LazyLock;

use rustix::fs::statvfs;
use tidepool_proto::placement::choose_start_slots;
use tidepool_runtime::{SandboxSpec, TotalLimits};

use crate::config::LimitOptions;
use crate::error::{Context, Result};
use crate::state::pod::is_in_pod;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The default memory limit of a sandbox on a large machine.
const LARGEST_SHARE: u64 = 16 * GIB;
/// By default, a kubelet evicts pods while less of the disk with its images is free.
const KUBELET_PERCENT: u64 = 15;

/// The resources of a machine.
#[derive(Debug, Clone, Copy)]
pub struct Machine {
    pub memory_bytes: u64,
    /// Process numbers, which threads use too.
    pub pids: u32,
    /// The size of the state directory's file system.
    pub disk_bytes: u64,
    pub has_kubelet: bool,
}

impl Machine {
    /// Reads this machine's resources. `root` is the state directory.
    pub fn read(root: &Path) -> Result<Self> {
        let system = rustix::system::sysinfo();
        let disk = statvfs(root).context(format!("reading the size of {}", root.display()))?;
        let pids = std::fs::read_to_string("/proc/sys/kernel/pid_max");
        let pids = pids.context("reading the most process numbers")?;
        Ok(Self {
            memory_bytes: system.totalram as u64 * u64::from(system.mem_unit),
            pids: pids.trim().parse().unwrap_or(1 << 15),
            disk_bytes: disk.f_blocks * disk.f_frsize,
            has_kubelet: is_in_pod(),
        })
    }
}

/// Reads the free space of a directory's file system, as `df` shows it.
pub(crate) fn read_available_bytes(dir: &Path) -> Result<u64> {
    let disk = statvfs(dir).context(format!("reading the free space of {}", dir.display()))?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// The limits of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// This, `pids` and `disk_bytes` are the default limits of one sandbox.
    pub memory_bytes: u64,
    pub pids: u32,
    pub disk_bytes: u64,
    /// The memory of all sandboxes together. Beyond it, the host evicts some.
    pub usable_memory_bytes: u64,
    /// The kernel's limits for all sandboxes. The memory has a margin, in which evictions work.
    pub total: TotalLimits,
    /// Memory for process images.
    pub dump_bytes: u64,
    /// Disk space that sandboxes leave to the store.
    pub kept_disk_bytes: u64,
    /// Free disk space that belongs to other software. Unlike the kept space, it is never lent.
    pub foreign_disk_bytes: u64,
    /// Disk space for the chunk cache. By default 0 with an embedded store, which has most chunks.
    pub chunk_cache_bytes: u64,
}

impl Limits {
    /// Takes each limit from the options, or else as a fraction of the machine's resources.
    pub fn choose(options: &LimitOptions, machine: Machine, has_own_store: bool) -> Self {
        let memory = machine.memory_bytes;
        let disk = machine.disk_bytes;
        let share = (memory / 4).clamp((2 * GIB).min(memory / 2), LARGEST_SHARE);
        // Large dumps get a quarter of the memory, but at most two default limits. Small dumps get
        // a quarter of that again.
        let largest = options.sandbox_memory.unwrap_or(0).max(LARGEST_SHARE);
        let for_large = (memory / 4).min(largest.saturating_mul(2));
        let dump_bytes = options.dump_memory.unwrap_or(for_large / 4 * 5);
        // The rest is for the daemon, the store and the host's own programs.
        let usable = options.total_memory.unwrap_or(
            (memory - memory / 8)
                .saturating_sub(dump_bytes)
                .max(memory / 4),
        );
        let margin = (memory / 16).min((memory / 16 * 15).saturating_sub(usable));
        let foreign_percent = if machine.has_kubelet {
            KUBELET_PERCENT
        } else {
            0
        };
        Self {
            memory_bytes: options
                .sandbox_memory
                .unwrap_or(share.min(options.total_memory.unwrap_or(share))),
            pids: options.sandbox_pids.unwrap_or((machine.pids / 8).min(4096)),
            disk_bytes: options
                .sandbox_disk
                .unwrap_or((disk / 4).clamp(256 * MIB, 20 * GIB)),
            usable_memory_bytes: usable,
            total: TotalLimits {
                memory_bytes: usable + margin,
                pids: machine.pids / 4 * 3,
            },
            dump_bytes,
            kept_disk_bytes: options
                .keep_disk
                .unwrap_or((disk / 20).clamp(GIB.min(disk / 4), 16 * GIB)),
            foreign_disk_bytes: disk.div_ceil(100) * options.leave_disk.unwrap_or(foreign_percent),
            chunk_cache_bytes: options.chunk_cache.unwrap_or(if has_own_store {
                0
            } else {
                disk / 20
            }),
        }
    }

    /// Returns the free space of the file system at which sandboxes see a full disk.
    pub fn count_reserved_disk(&self) -> u64 {
        self.kept_disk_bytes + self.foreign_disk_bytes
    }

    /// Fills in the limits that `spec` lacks. A default disk limit is raised to `stored`, the size
    /// of the files that must fit.
    pub fn complete(&self, spec: SandboxSpec, stored: u64) -> SandboxSpec {
        SandboxSpec {
            memory_bytes: spec.memory_bytes.or(Some(self.memory_bytes)),
            pids: spec.pids.or(Some(self.pids)),
            disk_bytes: spec.disk_bytes.or(Some(self.disk_bytes.max(stored))),
            ..spec
        }
    }
}

/// Returns the forks, restores or removals that this host runs at a time. More would only slow each
/// other down.
pub fn count_start_slots() -> usize {
    static SLOTS: LazyLock<u32> = LazyLock::new(|| {
        let cpus = std::thread::available_parallelism().map_or(1, |cpus| cpus.get());
        choose_start_slots(u32::try_from(cpus).unwrap_or(u32::MAX))
    });
    *SLOTS as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: Machine = Machine {
        memory_bytes: 2 * GIB,
        pids: 1 << 15,
        disk_bytes: 10 * GIB,
        has_kubelet: false,
    };
    const LARGE: Machine = Machine {
        memory_bytes: 512 * GIB,
        pids: 1 << 22,
        disk_bytes: 4096 * GIB,
        has_kubelet: false,
    };

    #[test]
    fn limits_leave_something_to_the_host_on_machines_of_any_size() {
        for machine in [SMALL, LARGE] {
            let limits = Limits::choose(&LimitOptions::default(), machine, true);
            let memory = limits.usable_memory_bytes + limits.dump_bytes;
            assert!(memory <= machine.memory_bytes / 8 * 7, "{limits:?}");
            let margin = limits.total.memory_bytes - limits.usable_memory_bytes;
            assert_eq!(margin, machine.memory_bytes / 16);
            assert!(
                limits.memory_bytes <= limits.usable_memory_bytes,
                "{limits:?}"
            );
            assert!(limits.total.pids < machine.pids, "{limits:?}");
            let disk = limits.disk_bytes + limits.kept_disk_bytes;
            assert!(disk <= machine.disk_bytes / 2, "{limits:?}");
        }
    }

    #[test]
    fn reserve_for_dumps_stops_growing_at_two_dumps_of_the_default_limit() {
        let choose = |gib: u64, sandbox_memory| {
            let options = LimitOptions {
                sandbox_memory,
                ..LimitOptions::default()
            };
            let machine = Machine {
                memory_bytes: gib * GIB,
                ..LARGE
            };
            let limits = Limits::choose(&options, machine, false);
            [limits.dump_bytes / GIB, limits.usable_memory_bytes / GIB]
        };
        assert_eq!(choose(64, None), [20, 36]);
        assert_eq!(choose(256, None), [40, 184]);
        assert_eq!(choose(1024, None), [40, 856]);
        assert_eq!(choose(1024, Some(GIB)), [40, 856]);
        assert_eq!(choose(1024, Some(64 * GIB)), [160, 736]);
    }

    #[test]
    fn kubelet_gets_its_part_of_a_disk_unless_an_option_says_otherwise() {
        let percent = |has_kubelet, leave_disk| {
            let options = LimitOptions {
                leave_disk,
                ..LimitOptions::default()
            };
            let limits = Limits::choose(
                &options,
                Machine {
                    has_kubelet,
                    ..LARGE
                },
                false,
            );
            limits.foreign_disk_bytes * 100 / LARGE.disk_bytes
        };
        assert_eq!([percent(true, None), percent(false, None)], [15, 0]);
        assert_eq!([percent(true, Some(0)), percent(false, Some(30))], [0, 30]);
    }

    #[test]
    fn option_replaces_a_part_and_a_specification_replaces_both() {
        let options = LimitOptions {
            sandbox_pids: Some(100),
            sandbox_disk: Some(GIB),
            ..LimitOptions::default()
        };
        let limits = Limits::choose(&options, LARGE, false);
        let own = SandboxSpec {
            pids: Some(7),
            ..SandboxSpec::default()
        };
        let complete = limits.complete(own, 5 * GIB);
        assert_eq!(complete.pids, Some(7));
        assert_eq!(complete.disk_bytes, Some(5 * GIB), "its files must fit");
        assert_eq!(complete.memory_bytes, Some(16 * GIB));
        let other = limits.complete(SandboxSpec::default(), 0);
        assert_eq!((other.pids, other.disk_bytes), (Some(100), Some(GIB)));
    }
}
