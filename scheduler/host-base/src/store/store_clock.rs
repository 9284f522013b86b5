//! The time that the store's nodes agree on, as this host last heard it. A retention rule compares
//! that time with the times of checkpoints. See `docs/design/115-agreed-time.md`.

use std::time::Duration;

use parking_lot::Mutex;
use tidepool_proto::api::health::Condition;
use tidepool_store_client::operator::health::{TOLERANCE_MS, describe_wrong_clock};

use crate::clock::now_ms;
use crate::state::lease;

/// The store's time, and this machine's uptime when that time arrived.
#[derive(Default)]
pub struct StoreClock(Mutex<Option<(u64, Duration)>>);

impl StoreClock {
    pub fn note_time(&self, agreed_ms: Option<u64>) {
        if let Some(agreed_ms) = agreed_ms {
            *self.0.lock() = Some((agreed_ms, lease::now()));
        }
    }

    fn read_ms(&self) -> Option<u64> {
        let (agreed_ms, at) = (*self.0.lock())?;
        Some(agreed_ms + lease::now().saturating_sub(at).as_millis() as u64)
    }

    /// Corrects a time of this host's wall clock if that clock is far behind, because a rule would
    /// then take a new checkpoint for an old one.
    pub fn correct_stamp(&self, wall_ms: u64) -> u64 {
        let lag_ms = self.read_ms().map_or(0, |ms| ms.saturating_sub(now_ms()));
        wall_ms + if lag_ms > TOLERANCE_MS { lag_ms } else { 0 }
    }

    pub fn describe_error(&self, host_name: &str) -> Option<Condition> {
        describe_wrong_clock(&format!("host {host_name}"), now_ms(), self.read_ms()?)
    }
}
