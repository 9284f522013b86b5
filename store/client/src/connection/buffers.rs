//! Large buffers that are used again. Fresh memory costs a page fault for each 4 KiB, which is a
//! sixth of the cost of a read.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

/// The allocator itself keeps smaller buffers.
const MIN_BYTES: usize = 16 << 10;
/// Limit of the spare buffers of this process.
const MAX_SPARE_BYTES: usize = 64 << 20;
/// Spare buffers are freed after so long without a use.
const IDLE_TIME: Duration = Duration::from_secs(1);

static SPARES: Mutex<Spares> = Mutex::new(Spares::new());

struct Spares {
    /// By their capacity.
    buffers: BTreeMap<usize, Vec<Vec<u8>>>,
    bytes: usize,
    /// A thread waits to free them.
    is_watched: bool,
    /// A buffer was taken since that thread's last look.
    is_used: bool,
}

impl Spares {
    const fn new() -> Self {
        Self {
            buffers: BTreeMap::new(),
            bytes: 0,
            is_watched: false,
            is_used: false,
        }
    }

    fn take(&mut self, capacity: usize) -> Option<Vec<u8>> {
        self.is_used = true;
        let buffer = self.buffers.get_mut(&capacity)?.pop()?;
        self.bytes -= capacity;
        Some(buffer)
    }

    /// Returns the buffer if there is no room for it.
    fn keep(&mut self, mut buffer: Vec<u8>) -> Option<Vec<u8>> {
        if self.bytes + buffer.capacity() > MAX_SPARE_BYTES {
            return Some(buffer);
        }
        buffer.clear();
        self.bytes += buffer.capacity();
        let same = self.buffers.entry(buffer.capacity()).or_default();
        same.push(buffer);
        None
    }
}

/// Rounds a length up by less than a quarter, so that similar lengths share their buffers.
fn choose_capacity(len: usize) -> usize {
    len.next_multiple_of(len.next_power_of_two() / 8)
}

/// Returns an empty buffer with room for at least `len` bytes.
pub fn take(len: usize) -> Vec<u8> {
    if len < MIN_BYTES {
        return Vec::with_capacity(len);
    }
    let capacity = choose_capacity(len);
    let spare = SPARES.lock().take(capacity);
    spare.unwrap_or_else(|| Vec::with_capacity(capacity))
}

/// Shares a buffer from [`take`], which becomes a spare when its last part is dropped.
pub fn share(buffer: Vec<u8>) -> Bytes {
    match buffer.capacity() < MIN_BYTES {
        true => Bytes::from(buffer),
        false => Bytes::from_owner(Shared(buffer)),
    }
}

struct Shared(Vec<u8>);

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let mut spares = SPARES.lock();
        if !spares.is_watched {
            let watcher = std::thread::Builder::new().name("spare-buffers".into());
            spares.is_watched = watcher.spawn(free_when_idle).is_ok();
        }
        if spares.is_watched {
            let surplus = spares.keep(std::mem::take(&mut self.0));
            self.0 = surplus.unwrap_or_default();
        }
    }
}

/// It is a thread, because a buffer may be dropped outside of any runtime.
fn free_when_idle() {
    loop {
        std::thread::sleep(IDLE_TIME);
        let mut spares = SPARES.lock();
        if !std::mem::take(&mut spares.is_used) {
            let unused = std::mem::replace(&mut *spares, Spares::new());
            drop(spares);
            return drop(unused);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_has_room_and_wastes_less_than_a_quarter() {
        for len in [MIN_BYTES, MIN_BYTES + 1, 65_536, 65_600, (4 << 20) + 300] {
            let capacity = choose_capacity(len);
            assert!(len <= capacity && capacity < len + len / 4 + 1, "{len}");
            assert_eq!(choose_capacity(capacity), capacity);
        }
    }

    #[test]
    fn spare_comes_back_empty_and_spares_are_limited() {
        let (mut spares, half) = (Spares::new(), MAX_SPARE_BYTES / 2);
        assert!(spares.keep(vec![7; half]).is_none());
        assert!(spares.keep(Vec::with_capacity(half)).is_none());
        assert!(spares.keep(Vec::with_capacity(MIN_BYTES)).is_some());
        assert_eq!(spares.take(MIN_BYTES), None);
        let taken = [spares.take(half), spares.take(half), spares.take(half)];
        assert_eq!(taken, [Some(Vec::new()), Some(Vec::new()), None]);
        assert_eq!(spares.bytes, 0);
    }
}
