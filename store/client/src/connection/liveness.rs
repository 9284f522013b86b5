//! [`SilenceDetector`]: detects a node that sends nothing although it has to acknowledge something.
//!
//! `exchange` polls it while it waits for a reply.
//! Why silence and not the duration of a request: `docs/design/30-silent-nodes.md`.

use std::time::Duration;

use quinn::Connection;

use super::transport::KEEP_ALIVE;

/// The time between two checks.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The longest silence of a node that has something to acknowledge, in addition to the path's
/// delay.
const MAX_SILENCE: Duration = Duration::from_secs(1);

/// Watches the connection of a request in flight.
pub(crate) struct SilenceDetector {
    /// Datagrams received so far.
    received: u64,
    /// Checks since the last datagram.
    silent_checks: u32,
    /// A datagram arrived since the request was sent. The node may then have nothing to acknowledge
    /// until the next keep-alive, so it may be silent for longer.
    has_spoken: bool,
}

impl SilenceDetector {
    pub(crate) fn new(connection: &Connection) -> Self {
        Self {
            received: connection.stats().udp_rx.datagrams,
            silent_checks: 0,
            has_spoken: false,
        }
    }

    /// Returns whether the node counts as silent. The caller checks once every [`CHECK_INTERVAL`].
    pub(crate) fn check(&mut self, connection: &Connection) -> bool {
        self.record(connection.stats().udp_rx.datagrams, connection.rtt())
    }

    fn record(&mut self, received: u64, rtt: Duration) -> bool {
        if received != self.received {
            (self.received, self.silent_checks, self.has_spoken) = (received, 0, true);
            return false;
        }
        self.silent_checks += 1;
        let mut limit = MAX_SILENCE + rtt * 3;
        if self.has_spoken {
            limit += KEEP_ALIVE;
        }
        CHECK_INTERVAL * self.silent_checks >= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checks_until_silent(silence: &mut SilenceDetector, rtt: u64) -> u32 {
        let received = silence.received;
        let rtt = Duration::from_millis(rtt);
        (1..1000)
            .find(|_| silence.record(received, rtt))
            .expect("it is over some time")
    }

    #[test]
    fn silence_restarts_with_each_datagram_and_may_last_longer_on_a_long_path() {
        let new = || SilenceDetector {
            received: 7,
            silent_checks: 0,
            has_spoken: false,
        };
        assert_eq!(checks_until_silent(&mut new(), 0), 10);
        assert_eq!(checks_until_silent(&mut new(), 300), 19);
        let mut detector = new();
        for i in 0..50 {
            // A slow reply may take any time.
            assert!(!detector.record(8 + i, Duration::ZERO));
            assert!((0..9).all(|_| !detector.record(8 + i, Duration::ZERO)));
        }
        assert!(!detector.record(100, Duration::ZERO));
        assert_eq!(checks_until_silent(&mut detector, 0), 15);
    }
}
