//! Decides from its counters whether a sandbox has only waited. The host's
//! `daemon/idle_sandboxes.rs` puts such a sandbox to sleep.

use std::time::Duration;

/// An idle sandbox uses less than one part in so many of a CPU.
const CPU_DIVISOR: u32 = 100;
/// A packet of this size has only headers, as an acknowledgement or a keep-alive probe of TCP.
const EMPTY_PACKET_BYTES: u64 = 70;
/// An idle sandbox exchanges less data with the outside. A request to a model has more.
const DATA_BYTES: u64 = 1 << 10;

/// The CPU time of an instance and its traffic with the outside, since its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    pub cpu_us: u64,
    pub packets: u64,
    /// The bytes of the packets, with their headers.
    pub bytes: u64,
}

/// Returns whether an instance has only waited in the `time` between two readings.
pub fn is_idle(before: Counters, after: Counters, time: Duration) -> bool {
    let worked = Duration::from_micros(after.cpu_us.saturating_sub(before.cpu_us));
    let headers = after.packets.saturating_sub(before.packets) * EMPTY_PACKET_BYTES;
    let data = after.bytes.saturating_sub(before.bytes + headers);
    worked < time / CPU_DIVISOR && data < DATA_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_idle_for_ten_minutes(cpu_us: u64, packets: u64, bytes: u64) -> bool {
        let before = Counters {
            cpu_us: 7_000_000,
            packets: 900,
            bytes: 1 << 20,
        };
        let after = Counters {
            cpu_us: before.cpu_us + cpu_us,
            packets: before.packets + packets,
            bytes: before.bytes + bytes,
        };
        is_idle(before, after, Duration::from_secs(600))
    }

    #[test]
    fn server_that_polls_and_keeps_a_connection_alive_is_idle() {
        assert!(is_idle_for_ten_minutes(500_000, 80, 80 * 66));
    }

    #[test]
    fn computation_or_one_request_to_the_outside_is_work() {
        assert!(!is_idle_for_ten_minutes(6_000_000, 0, 0));
        assert!(!is_idle_for_ten_minutes(1000, 90, 90 * 66 + 2000));
    }
}
