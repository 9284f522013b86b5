//! Giving freed memory back to the system. `daemon/chores.rs` starts the loop.
//!
//! The C library keeps what it frees in pools of its own, one for a few threads each. Captures of
//! large sandboxes fill them one after the other, and the daemon would hold gigabytes that it does
//! not use.

use std::time::Duration;

/// The time between two looks at this process's memory.
const INTERVAL: Duration = Duration::from_secs(2);
/// The heap is trimmed once resident memory has grown by this much.
const SLACK: u64 = 64 << 20;

/// Returns freed memory as long as the daemon lives.
pub async fn return_freed_memory() {
    let mut needed = read_resident_bytes();
    loop {
        tokio::time::sleep(INTERVAL).await;
        needed = needed.min(read_resident_bytes());
        if read_resident_bytes() > needed + SLACK {
            // SAFETY: it takes no pointers, and may run beside any other use of the heap.
            let trim = || unsafe { libc::malloc_trim(0) };
            let _ = tidepool_basics::tasks::spawn_blocking(trim).await;
            needed = read_resident_bytes();
        }
    }
}

/// Reads how much memory this process takes. 0 if that is unknown.
fn read_resident_bytes() -> u64 {
    let sizes = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = sizes.split(' ').nth(1).and_then(|pages| pages.parse().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_in_use_counts() {
        let used = std::hint::black_box(vec![1u8; 32 << 20]);
        assert!(read_resident_bytes() >= used.len() as u64);
    }
}
