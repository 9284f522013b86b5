//! The proxies of a running sandbox, as the sandbox holds them. `agent/` and `egress/` start them.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::http::{Request, Response};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tidepool_egress::{EgressProxy, name_placeholder};
use tidepool_model_proxy::{Body, Interceptor, ProxyError};
use tokio_util::sync::DropGuard;
use tokio_util::task::AbortOnDropHandle;

use crate::error::Result;
use crate::sandbox::call_watch::CallWatch;
use crate::store::journal::Journal;

type ProxyAnswer = BoxFuture<'static, Result<Response<Body>, ProxyError>>;
/// Answers a model request of an agent that runs outside the sandbox.
pub(crate) type Proxy = Arc<dyn Fn(Request<Body>) -> ProxyAnswer + Send + Sync>;

pub struct RunningProxy {
    pub(crate) proxy: Proxy,
    pub(crate) interceptor: Arc<dyn Interceptor>,
    pub(crate) journal: Arc<Journal>,
    pub calls: Arc<CallWatch>,
    /// Leaves the calls to the next instance when it is dropped.
    pub(crate) _instance: DropGuard,
    /// Serves agents inside the sandbox until it is dropped. `None` without a listener there.
    pub(crate) _serving: Option<AbortOnDropHandle<()>>,
}

pub struct RunningEgress {
    pub proxy: Arc<EgressProxy>,
    /// The epoch under which the proxy commits.
    pub(crate) epoch: Arc<AtomicU64>,
    /// As in the sandbox's record.
    pub(crate) is_late: bool,
    /// The variables of its first rules, if its init began without them.
    pub(crate) late_variables: Vec<String>,
    /// As in the sandbox's record.
    pub later_secrets: Mutex<Vec<String>>,
    pub(crate) _serving: AbortOnDropHandle<()>,
}

impl RunningEgress {
    /// Lists the variables that a command gets beyond those of the sandbox's specification.
    pub fn list_variables(&self) -> Vec<Vec<u8>> {
        let define = |name: &String| format!("{name}={}", name_placeholder(name)).into_bytes();
        let first = self
            .late_variables
            .iter()
            .map(|line| line.clone().into_bytes());
        (first.chain(self.later_secrets.lock().iter().map(define))).collect()
    }
}
