//! The revoked and the expired certificates, as far as this host knows them. `tls.rs` refuses their
//! connections, and ends those that are open.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tidepool_basics::tasks;
use tidepool_proto::certificates::{IssuedCertificate, Serial};
use tidepool_store_client::Client;

use crate::clock::now_ms;
use crate::error::Result;

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Revocations {
    revoked: RwLock<HashSet<Serial>>,
    expired: RwLock<HashSet<Serial>>,
    /// The ends of the certificates that this host has admitted.
    ends: Mutex<HashMap<Serial, End>>,
}

#[derive(Clone, Copy)]
struct End {
    at_ms: u64,
    /// Only a host's certificate is renewed while its connections last.
    is_of_host: bool,
}

impl Revocations {
    /// Fetches the list, and follows it as long as the daemon lives.
    pub async fn follow(store: Client) -> Result<Arc<Self>> {
        let revocations = Arc::new(Self::default());
        revocations.fetch_new(&store).await?;
        let followed = revocations.clone();
        tasks::spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                if let Err(e) = followed.fetch_new(&store).await {
                    tracing::debug!(error = %e, "cannot fetch the revoked certificates");
                }
                followed.note_expired(&store).await;
            }
        });
        Ok(revocations)
    }

    async fn fetch_new(&self, store: &Client) -> Result<()> {
        let known = self.revoked.read().len();
        let new = store.revocations(known).await?;
        self.revoked.write().extend(new);
        Ok(())
    }

    /// Notes the end of a certificate that TLS has just accepted.
    pub(super) fn watch_expiry(&self, serial: Serial, at_ms: u64, is_of_host: bool) {
        let mut ends = self.ends.lock();
        let end = ends.entry(serial).or_insert(End { at_ms, is_of_host });
        end.at_ms = end.at_ms.max(at_ms);
        self.expired.write().remove(&serial);
    }

    async fn note_expired(&self, store: &Client) {
        let now_ms = now_ms();
        let needs_list = (self.ends.lock().values()).any(|e| e.is_of_host && e.at_ms <= now_ms);
        let listed = if needs_list {
            store.certificates().await.ok()
        } else {
            None
        };
        self.settle_ends(listed.as_deref(), now_ms);
    }

    /// The list has the newest renewal of each certificate. An unlisted certificate of a host is
    /// signed by its own holder, whose connections have no end.
    fn settle_ends(&self, listed: Option<&[IssuedCertificate]>, now_ms: u64) {
        self.ends.lock().retain(|serial, end| {
            if end.is_of_host && end.at_ms <= now_ms {
                let Some(listed) = listed else { return true };
                match listed.iter().find(|own| own.serial == serial.0[..]) {
                    Some(newest) => end.at_ms = newest.expires_ms,
                    None => return false,
                }
            }
            if end.at_ms <= now_ms {
                self.expired.write().insert(*serial);
            }
            end.at_ms > now_ms
        });
    }

    pub(super) fn contains(&self, serial: &Serial) -> bool {
        self.revoked.read().contains(serial) || self.expired.read().contains(serial)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_ends_with_the_newest_renewal_of_its_certificate() {
        let known = Revocations::default();
        let all @ [user, token, renewed, self_signed] = [1, 2, 3, 4].map(|n| Serial([n; 20]));
        known.watch_expiry(user, 100, false);
        for serial in [token, renewed, self_signed] {
            known.watch_expiry(serial, 100, true);
        }
        let listed = [(token, 100), (renewed, 200)].map(|(serial, expires_ms)| IssuedCertificate {
            serial: serial.0.to_vec().into(),
            expires_ms,
            ..IssuedCertificate::default()
        });
        let settle = |listed, now_ms| {
            known.settle_ends(listed, now_ms);
            all.map(|serial| known.contains(&serial))
        };
        assert_eq!(settle(Some(&listed[..]), 99), [false; 4]);
        assert_eq!(settle(None, 100), [true, false, false, false]);
        assert_eq!(settle(Some(&listed[..]), 101), [true, true, false, false]);
        assert_eq!(settle(Some(&listed[..]), 200), [true, true, true, false]);
        assert!(known.ends.lock().is_empty());
    }
}
