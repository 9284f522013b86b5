//! Decides when a sandbox has outlived its time to live. One host of a domain drives an
//! [`ExpiryWatch`] with its listings of the store. See `docs/design/89-lifetimes.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use tidepool_proto::api::{Lifetime, OnExpiry, RenewSandbox};
use tidepool_proto::{Epoch, SandboxId};

/// After an outage, an owner has its time to live for a renewal, but at most this long.
pub const LONGEST_GRACE: Duration = Duration::from_secs(15 * 60);
/// The pause after a failed expiry doubles from this up to [`LONGEST_GRACE`].
const FIRST_PAUSE: Duration = Duration::from_secs(2);

/// Returns the lifetime after a creation or a renewal, or why the request is invalid.
pub fn renew_lifetime(
    old: Option<Lifetime>,
    request: RenewSandbox,
    now_ms: u64,
) -> Result<Option<Lifetime>, &'static str> {
    let ttl_s = request.ttl_s.or(old.map(|old| old.ttl_s)).unwrap_or(0);
    if ttl_s == 0 {
        return match request.on_expiry {
            Some(_) => Err("an action at expiry needs a time to live of at least 1 s"),
            None => Ok(None),
        };
    }
    let on_expiry = request.on_expiry.or(old.map(|old| old.on_expiry));
    Ok(Some(Lifetime {
        ttl_s,
        on_expiry: on_expiry.unwrap_or(OnExpiry::Sleep),
        renewed_ms: old.map_or(now_ms, |old| old.renew(now_ms).renewed_ms),
    }))
}

/// A sandbox that can expire, as one listing shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sighting {
    pub id: SandboxId,
    pub epoch: Epoch,
    pub lifetime: Lifetime,
}

/// The sandboxes that can expire, each with the time for which it has not changed.
#[derive(Debug, Default)]
pub struct ExpiryWatch {
    entries: BTreeMap<SandboxId, Entry>,
}

#[derive(Debug)]
struct Entry {
    sighting: Sighting,
    /// The time since the last outage in which the owner could have renewed, and has not.
    watched: Duration,
    /// The least `watched` before the next try. Zero unless a try has failed.
    pause: Duration,
    is_reported: bool,
}

impl Entry {
    /// Returns the time for which the sandbox has to be watched.
    fn grace(&self) -> Duration {
        let ttl = Duration::from_secs(self.sighting.lifetime.ttl_s.into());
        ttl.min(LONGEST_GRACE).max(self.pause)
    }

    fn is_due(&self, now_ms: u64) -> bool {
        let has_ended = now_ms >= self.sighting.lifetime.end_ms();
        has_ended && self.watched >= self.grace() && !self.is_reported
    }
}

impl ExpiryWatch {
    /// Takes a listing that follows the last one by `passed`. Returns each expired sandbox once.
    pub fn observe(&mut self, all: &[Sighting], passed: Duration, now_ms: u64) -> Vec<Sighting> {
        let (mut earlier, mut expired) = (std::mem::take(&mut self.entries), Vec::new());
        for &sighting in all {
            let mut entry = match earlier.remove(&sighting.id) {
                Some(entry) if entry.sighting == sighting => Entry {
                    // An outage may lie between two listings, so one pause is never enough.
                    watched: entry.watched + passed.min(entry.grace() / 2),
                    ..entry
                },
                _ => Entry {
                    sighting,
                    watched: Duration::ZERO,
                    pause: Duration::ZERO,
                    is_reported: false,
                },
            };
            if entry.is_due(now_ms) {
                entry.is_reported = true;
                expired.push(sighting);
            }
            self.entries.insert(sighting.id, entry);
        }
        expired
    }

    /// Notes that owners may have been unable to renew.
    pub fn note_outage(&mut self) {
        for entry in self.entries.values_mut() {
            entry.watched = Duration::ZERO;
        }
    }

    /// Notes that an expired sandbox is still there. It is reported again after a pause.
    pub fn note_failure(&mut self, sighting: &Sighting) {
        let entry = self.entries.get_mut(&sighting.id);
        if let Some(entry) = entry.filter(|entry| entry.sighting == *sighting) {
            entry.pause = (entry.pause * 2).clamp(FIRST_PAUSE, LONGEST_GRACE);
            (entry.watched, entry.is_reported) = (Duration::ZERO, false);
        }
    }
}
