//! Warns the user whose own certificate is about to expire. `client.rs` calls this.

use std::path::Path;
use std::sync::Once;
use std::time::{SystemTime, UNIX_EPOCH};

use tidepool_store_client::ClientIdentity;
use tidepool_store_client::certificate::CertificateFacts;

use crate::human;
use crate::ui::Ui;

/// Warns at most once. A certificate that cannot be read is left to the connection's error.
pub(crate) fn warn_of_expiry(dir: &Path, ui: Ui) {
    static WARNED: Once = Once::new();
    let identity = ClientIdentity::load(dir).ok();
    let Some(facts) = identity.and_then(|own| CertificateFacts::from_pem(&own.cert).ok()) else {
        return;
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now_ms = now.map_or(0, |now| now.as_millis() as u64);
    if !facts.validity.needs_warning(now_ms) {
        return;
    }
    let end_ms = facts.validity.expires_ms;
    let verb = if end_ms <= now_ms {
        "expired"
    } else {
        "expires"
    };
    WARNED.call_once(|| {
        ui.warn(&format!(
            "the certificate in {} {verb} at {}; get a new one from `tidepool-store issue-client`",
            dir.display(),
            human::time(end_ms)
        ));
    });
}
