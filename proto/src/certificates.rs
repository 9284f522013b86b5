//! Messages about certificates, and the times at which a certificate is renewed or reported.
//!
//! `proto/wire/certificates.proto` defines the messages.

use std::time::Duration;

pub use crate::ids::Serial;
pub use crate::messages::{
    Certificates, IssuedCertificate, ListCertificates, ListRevocations, RenewCertificate,
    RevokeCertificate,
};

/// The most revoked certificates of a cluster.
pub const MAX_REVOKED: usize = 10_000;
/// The longest common name, in bytes.
pub const MAX_NAME: usize = 64;
/// The common name of the certificate in a token for spot hosts.
pub const SPOT_TOKEN_NAME: &str = "spot-token";
/// A certificate is valid from this long before its issue, for clocks that differ.
pub const CLOCK_SKEW: Duration = Duration::from_secs(3600);
const LONGEST_WARNING_MS: u64 = 30 * 24 * 3600 * 1000;

/// The life of a certificate. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    pub issued_ms: u64,
    pub expires_ms: u64,
    /// Its holder renews it.
    pub renews: bool,
}

impl Validity {
    pub fn lifetime(&self) -> Duration {
        Duration::from_millis(self.lifetime_ms())
    }

    fn lifetime_ms(&self) -> u64 {
        self.expires_ms.saturating_sub(self.issued_ms)
    }

    fn left_ms(&self, now_ms: u64) -> u64 {
        self.expires_ms.saturating_sub(now_ms)
    }

    /// Whether at most a third of the lifetime is left.
    pub fn is_due(&self, now_ms: u64) -> bool {
        self.left_ms(now_ms) <= self.lifetime_ms() / 3
    }

    /// Whether somebody has to act: the end is near, and no renewal is still to be expected.
    pub fn needs_warning(&self, now_ms: u64) -> bool {
        let share = if self.renews { 6 } else { 3 };
        self.left_ms(now_ms) <= (self.lifetime_ms() / share).min(LONGEST_WARNING_MS)
    }

    /// Returns how often a holder looks whether a renewal is due.
    pub fn check_interval(&self) -> Duration {
        (self.lifetime() / 30).clamp(Duration::from_millis(100), Duration::from_secs(10))
    }
}

impl IssuedCertificate {
    pub fn validity(&self) -> Validity {
        Validity {
            issued_ms: self.issued_ms,
            expires_ms: self.expires_ms,
            renews: self.renews,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_comes_a_month_before_the_end_and_after_a_missed_renewal() {
        const DAY: u64 = 24 * 3600 * 1000;
        let days = |n: u64, renews| Validity {
            issued_ms: 0,
            expires_ms: n * DAY,
            renews,
        };
        let first = |test: &dyn Fn(u64) -> bool| (0..).find(|day| test(day * DAY));
        assert_eq!(first(&|now| days(360, false).needs_warning(now)), Some(330));
        assert_eq!(first(&|now| days(360, true).is_due(now)), Some(240));
        assert_eq!(first(&|now| days(6, false).needs_warning(now)), Some(4));
        assert_eq!(first(&|now| days(6, true).needs_warning(now)), Some(5));
    }
}
