//! A sandbox's right to use a model service, which can end at any time. `proxy` asks for it at each
//! request, and the host's `agent/` answers from the grants of the sandbox's team.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use http::StatusCode;

use crate::ProxyError;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The way in which a request uses a service.
#[derive(Debug, Clone)]
pub struct ServiceUse {
    pub service: String,
    pub has_host_key: bool,
}

/// Fails with the reason if the sandbox may not use a service in this way now.
pub type UseCheck = Arc<dyn Fn(ServiceUse) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The right of one request.
#[derive(Clone)]
pub(crate) struct Permit {
    pub(crate) check: Option<UseCheck>,
    pub(crate) wanted: ServiceUse,
}

impl Permit {
    pub(crate) async fn confirm(&self) -> Result<(), ProxyError> {
        let Some(check) = &self.check else {
            return Ok(());
        };
        let checked = check(self.wanted.clone()).await;
        checked.map_err(|reason| ProxyError::refuse(StatusCode::FORBIDDEN, reason))
    }

    /// Returns the refusal once the right has ended.
    pub(crate) async fn wait_for_end(&self) -> ProxyError {
        loop {
            tokio::time::sleep(WATCH_INTERVAL).await;
            if let Err(refusal) = self.confirm().await {
                return refusal;
            }
        }
    }
}
