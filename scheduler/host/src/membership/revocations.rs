//! The revoked certificates, as far as this host knows them. `tls.rs` refuses their connections,
//! and ends those that are open.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::RwLock;
use tidepool_basics::tasks;
use tidepool_proto::certificates::Serial;
use tidepool_store_client::Client;

use crate::error::Result;

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct Revocations(RwLock<HashSet<Serial>>);

impl Revocations {
    /// Fetches the list, and follows it as long as the daemon lives.
    pub(crate) async fn follow(store: Client) -> Result<Arc<Self>> {
        let revocations = Arc::new(Self::default());
        revocations.fetch_new(&store).await?;
        let followed = revocations.clone();
        tasks::spawn(async move {
            loop {
                tokio::time::sleep(INTERVAL).await;
                if let Err(e) = followed.fetch_new(&store).await {
                    tracing::debug!(error = %e, "cannot fetch the revoked certificates");
                }
            }
        });
        Ok(revocations)
    }

    async fn fetch_new(&self, store: &Client) -> Result<()> {
        let known = self.0.read().len();
        let new = store.revocations(known).await?;
        self.0.write().extend(new);
        Ok(())
    }

    pub(super) fn contains(&self, serial: &Serial) -> bool {
        self.0.read().contains(serial)
    }
}
