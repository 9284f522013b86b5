//! The host's API with the gateway's errors. The gateway reaches sandboxes and the store only
//! through that API.

use tidepool_host_client::{Call, HostClient, generate_key};

use crate::error::Result;

/// The host of this gateway.
pub(crate) struct Host(pub(crate) HostClient);

impl Host {
    /// Returns the result of a call that is safe to repeat. Repeats it while the cluster is
    /// unavailable.
    pub(crate) async fn ask<T>(&self, call: Call<T>) -> Result<T> {
        Ok(self.0.ask_patiently(&call).await?)
    }

    pub(crate) async fn ask_once<T>(&self, call: &Call<T>) -> Result<T> {
        Ok(self.0.ask(call).await?)
    }
}

/// Makes up the id of a sandbox, or an idempotency key.
pub(crate) fn generate_id() -> String {
    format!("e2b{}", &generate_key()[..20])
}
