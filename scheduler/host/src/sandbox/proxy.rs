//! The model proxy of a running sandbox, as the sandbox holds it. `agent/` starts it.

use std::sync::Arc;

use axum::http::{Request, Response};
use futures::future::BoxFuture;
use tidepool_model_proxy::{Body, ProxyError};
use tokio_util::task::AbortOnDropHandle;

use crate::error::Result;
use crate::store::journal::Journal;

type ProxyAnswer = BoxFuture<'static, Result<Response<Body>, ProxyError>>;
/// Answers the request of an agent outside.
pub(crate) type Proxy = Arc<dyn Fn(Request<Body>) -> ProxyAnswer + Send + Sync>;

pub(crate) struct RunningProxy {
    pub(crate) proxy: Proxy,
    pub(crate) journal: Arc<Journal>,
    /// Dropping it ends the connections of agents inside.
    pub(crate) _serving: Option<AbortOnDropHandle<()>>,
}
