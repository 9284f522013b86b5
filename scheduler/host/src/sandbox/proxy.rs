//! The proxies of a running sandbox, as the sandbox holds them. `agent/` and `egress/` start them.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::http::{Request, Response};
use futures::future::BoxFuture;
use tidepool_egress::EgressProxy;
use tidepool_model_proxy::{Body, ProxyError};
use tokio_util::task::AbortOnDropHandle;

use crate::error::Result;
use crate::store::journal::Journal;

type ProxyAnswer = BoxFuture<'static, Result<Response<Body>, ProxyError>>;
/// Answers a model request of an agent that runs outside the sandbox.
pub(crate) type Proxy = Arc<dyn Fn(Request<Body>) -> ProxyAnswer + Send + Sync>;

pub(crate) struct RunningProxy {
    pub(crate) proxy: Proxy,
    pub(crate) journal: Arc<Journal>,
    /// Serves agents inside the sandbox until it is dropped. `None` if listening there failed.
    pub(crate) _serving: Option<AbortOnDropHandle<()>>,
}

pub(crate) struct RunningEgress {
    pub(crate) proxy: Arc<EgressProxy>,
    /// The epoch under which the proxy commits.
    pub(crate) epoch: Arc<AtomicU64>,
    pub(crate) _serving: AbortOnDropHandle<()>,
}
