//! Release 38169c27 runs the commands of builds in sandboxes, whose annotation is a lease. The
//! daemon removes those whose build has died.

use std::time::UNIX_EPOCH;

use serde::Deserialize;
use tidepool_host_client::{ClientError, HostClient, calls};

#[derive(Deserialize)]
struct Lease {
    build_until_s: u64,
}

/// Removes the sandboxes of builds that have died.
pub async fn remove_abandoned_sandboxes(host: &HostClient) -> Result<(), ClientError> {
    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    for annotation in host.ask(&calls::list_annotations()).await? {
        let lease = serde_json::from_str::<Lease>(&annotation.text);
        if lease.is_ok_and(|lease| lease.build_until_s < now_s) {
            let removal = calls::remove_sandbox(&annotation.sandbox, true);
            host.ask(&removal).await?;
        }
    }
    Ok(())
}
