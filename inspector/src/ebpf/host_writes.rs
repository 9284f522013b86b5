//! The maps by which the programs find changes that the host makes to upper directories. The
//! registry adds and removes the upper of each sandbox.
//!
//! `docs/design/03-changes-from-the-host.md` explains how the programs use them.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use aya::maps::{HashMap, MapData, MapError};

use super::mapped_array::{MappedArray, SharedWithKernel};
use super::sandbox_table::CellIndex;

/// `KNOWN` of `bpf/records.h`.
const KNOWN: usize = 1024;
/// `DEVICES` of `bpf/records.h`.
const DEVICES: usize = 1 << 15;

/// `struct outside` of `bpf/records.h`.
#[repr(C)]
struct Outside {
    own: AtomicU32,
    dev: AtomicU32,
    generation: AtomicU64,
    changed: AtomicU64,
    beyond: AtomicU64,
    known: [AtomicU64; KNOWN],
    devices: [AtomicU64; DEVICES / 64],
}

const _: () = assert!(size_of::<Outside>() == 32 + 8 * KNOWN + DEVICES / 8);

// SAFETY: atomics only, in the layout of `struct outside`.
unsafe impl SharedWithKernel for Outside {}

/// The root of an upper directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UpperRoot {
    pub(crate) ino: u64,
    /// Device number in the kernel's own form.
    pub(crate) dev: u32,
}

/// `struct upper` of `bpf/records.h`.
type UpperKey = [u8; 16];

impl UpperRoot {
    /// From an inode number and a device number as in `stat`.
    pub(crate) fn new(ino: u64, st_dev: u64) -> Self {
        let dev = to_kernel_dev(st_dev);
        Self { ino, dev }
    }

    fn to_key(self) -> UpperKey {
        let mut bytes = UpperKey::default();
        bytes[..8].copy_from_slice(&self.ino.to_ne_bytes());
        bytes[8..12].copy_from_slice(&self.dev.to_ne_bytes());
        bytes
    }
}

/// Converts a device number of `stat` to the kernel's own form.
pub(super) fn to_kernel_dev(st_dev: u64) -> u32 {
    (libc::major(st_dev) << 20) | libc::minor(st_dev)
}

/// The maps `OUTSIDE` and `UPPERS`.
pub(crate) struct HostWrites {
    shared: MappedArray<Outside>,
    uppers: HashMap<MapData, UpperKey, u32>,
    /// One device for each `add_upper` not yet undone, also if another sandbox has its upper now.
    devices: Vec<u32>,
}

impl HostWrites {
    /// Maps `OUTSIDE` into memory. The programs ignore changes by this process from now on.
    pub(super) fn map(
        map: BorrowedFd<'_>,
        uppers: HashMap<MapData, UpperKey, u32>,
    ) -> io::Result<Self> {
        let shared: MappedArray<Outside> = MappedArray::map(map, 1)?;
        shared[0].own.store(std::process::id(), Ordering::SeqCst);
        Ok(Self {
            shared,
            uppers,
            devices: Vec::new(),
        })
    }

    /// Reports changes under this upper to a sandbox.
    pub(crate) fn add_upper(&mut self, upper: UpperRoot, cell: CellIndex) -> Result<(), MapError> {
        self.uppers.insert(&upper.to_key(), &cell.to_key(), 0)?;
        self.devices.push(upper.dev);
        self.publish_devices();
        // Last: inodes that are remembered from now on were searched for with this upper known.
        self.forget_known_inodes();
        Ok(())
    }

    /// Stops reporting to this sandbox, unless the upper belongs to another one by now.
    pub(crate) fn remove_upper(&mut self, upper: UpperRoot, cell: CellIndex) {
        let key = upper.to_key();
        if self.uppers.get(&key, 0).ok() == Some(cell.to_key()) {
            // The entry exists, and nobody else removes it.
            let _ = self.uppers.remove(&key);
        }
        if let Some(at) = self.devices.iter().position(|dev| *dev == upper.dev) {
            self.devices.swap_remove(at);
            self.publish_devices();
        }
    }

    /// Has the programs forget which inodes are in no upper.
    pub(crate) fn forget_known_inodes(&self) {
        self.shared[0].generation.fetch_add(1, Ordering::SeqCst);
    }

    /// Counts host writes that may or may not be in an upper. The number only grows.
    pub(crate) fn count_unresolved(&self) -> u64 {
        self.shared[0].beyond.load(Ordering::SeqCst)
    }

    fn publish_devices(&self) {
        let shared = &self.shared[0];
        let mut words = [0u64; DEVICES / 64];
        for dev in &self.devices {
            let bit = device_bit(*dev);
            words[bit / 64] |= 1 << (bit % 64);
        }
        for (published, word) in shared.devices.iter().zip(words) {
            published.store(word, Ordering::SeqCst);
        }
        // Inodes are remembered by number alone, so those of two devices would be mixed up. Device
        // 0 turns the cache off.
        let first = self.devices.first().copied().unwrap_or(0);
        let is_only = self.devices.iter().all(|dev| *dev == first);
        let known = if is_only { first } else { 0 };
        if shared.dev.load(Ordering::SeqCst) != known {
            shared.dev.store(0, Ordering::SeqCst);
            self.forget_known_inodes();
            shared.dev.store(known, Ordering::SeqCst);
        }
    }
}

/// Returns the number of a device's bit, as `device_bit` of `bpf/outside.h` does.
fn device_bit(dev: u32) -> usize {
    ((dev & 0xfff) | ((dev >> 20 & 7) << 12)) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upper_key_has_the_layout_of_the_programs() {
        let upper = UpperRoot {
            ino: 5 << 32 | 7,
            dev: 0x80_0001,
        };
        let key = upper.to_key();
        assert_eq!(key[..8], upper.ino.to_ne_bytes());
        assert_eq!(key[8..12], upper.dev.to_ne_bytes());
        assert_eq!(key[12..], [0; 4]);
    }

    #[test]
    fn loop_devices_and_common_disks_have_bits_of_their_own() {
        let bits = |major: u32| (0..4096).map(move |minor| device_bit(major << 20 | minor));
        let mut all: Vec<usize> = [7, 8, 259, 254, 253].into_iter().flat_map(bits).collect();
        assert!(all.iter().all(|bit| *bit < DEVICES));
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 5 * 4096);
    }

    #[test]
    fn device_number_is_converted_to_kernel_form() {
        assert_eq!(to_kernel_dev(libc::makedev(254, 0)), 254 << 20);
        assert_eq!(to_kernel_dev(libc::makedev(7, 300)), (7 << 20) | 300);
        assert_eq!(to_kernel_dev(libc::makedev(0xfff, 0xf_ffff)), 0xffff_ffff);
    }
}
