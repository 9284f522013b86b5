//! Tells the server when a connection has outlived its certificate. See
//! `docs/design/28-certificates.md`.

use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use tidepool_store_client::certificate::{CertificateFacts, find_peer_certificate};
use tidepool_store_state_machine::certificates::load_certificate;

use crate::context::NodeContext;
use crate::replication::driver::now_ms;

/// The clock may jump, so no sleep is longer.
const LONGEST_SLEEP_MS: u64 = 60_000;
const RETRY: Duration = Duration::from_secs(1);

fn read_facts(connection: &Connection) -> Option<CertificateFacts> {
    CertificateFacts::from_der(&find_peer_certificate(connection)?).ok()
}

/// TLS does not check the certificate of a session that it resumes.
pub(crate) fn has_expired(connection: &Connection) -> bool {
    read_facts(connection).is_some_and(|facts| facts.validity.expires_ms <= now_ms())
}

/// Returns once the newest renewal of a listed certificate has expired. The holder of an unlisted
/// certificate has the authority's key, so its connections have no end.
pub(crate) async fn wait_for_expiry(context: &Arc<NodeContext>, connection: &Connection) {
    let Some(facts) = read_facts(connection) else {
        return std::future::pending().await;
    };
    let mut end_ms = facts.validity.expires_ms;
    loop {
        while let left_ms @ 1.. = end_ms.saturating_sub(now_ms()) {
            tokio::time::sleep(Duration::from_millis(left_ms.min(LONGEST_SLEEP_MS))).await;
        }
        let load =
            move |context: &NodeContext| Ok(load_certificate(&context.meta(), &facts.serial)?);
        match context.run_blocking(load).await {
            Ok(Some(newest)) if newest.expires_ms > now_ms() => end_ms = newest.expires_ms,
            Ok(Some(_)) => return,
            Ok(None) => return std::future::pending().await,
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
}
