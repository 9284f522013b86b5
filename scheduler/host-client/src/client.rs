//! [`HostClient`]: chooses a host, and sends calls to it.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, TryStreamExt};
use http_body_util::{Full, StreamBody};
use hyper::Response;
use hyper::body::{Frame, Incoming};
use hyper::header::{HeaderMap, HeaderName, HeaderValue};
use serde::de::DeserializeOwned;
use tidepool_proto::api::{Event, Progress};
use tidepool_proto::release::{VERSION, VERSION_HEADER};
use tidepool_proto::teams::Token;
use tidepool_startup::address::Address;
use tidepool_thread_safe::ThreadSafe;

use crate::call::{Call, Route};
use crate::calls;
use crate::connection::{Connection, RequestBody, box_body};
use crate::endpoint::{Certificate, Detour, Endpoint, begin_tls};
use crate::error::{ClientError, Result};
use crate::response::{Events, check_status, stream_bytes};
use crate::version::connect_and_check;

/// The header that marks a request of another host. The receiver must not forward it again.
pub const FORWARDED: HeaderName = HeaderName::from_static("tidepool-forwarded");
/// Names the caller of a request that a host or its E2B gateway passes on.
pub const ACTOR: HeaderName = HeaderName::from_static("tidepool-actor");
/// Confines a request to a team.
pub const TEAM: HeaderName = HeaderName::from_static("tidepool-team");
/// Carries a token, and leaves `Authorization` to the key of a model.
pub const TOKEN: HeaderName = HeaderName::from_static("tidepool-token");
/// The id of a token for which a host's E2B gateway acts. The request ends with that token.
pub const TOKEN_ID: HeaderName = HeaderName::from_static("tidepool-token-id");
/// Names the owner of a sandbox that the client knows.
pub const OWNER: HeaderName = HeaderName::from_static("tidepool-owner");
/// In the response to such a client, it says that the sandbox is masked.
pub const MASKED: HeaderName = HeaderName::from_static("tidepool-masked");
/// The milliseconds for which a request has waited for a host that could answer it.
pub const WAITED: HeaderName = HeaderName::from_static("tidepool-waited");
/// Its client counts the time for which the entry host hangs or is cut off, and repeats the request.
pub const COUNTS_WAITS: HeaderName = HeaderName::from_static("tidepool-counts-waits");
/// In a response, it says whether an earlier request with the same key has made the change.
pub const REPLAYED: HeaderName = HeaderName::from_static("tidepool-replayed");
/// A host that does not answer within this time is skipped.
const CONNECT_TIME: Duration = Duration::from_secs(3);
/// The same between hosts. It is shorter than a lease.
const PEER_CONNECT_TIME: Duration = Duration::from_secs(2);

/// Gets the method and the path of a request, the status of its response, and the time between.
type Observer = Arc<dyn Fn(&str, u16, Duration) + Send + Sync>;
/// Gets a spare daemon that takes the place of the named ones.
type SpareObserver = Arc<dyn Fn(&Endpoint) + Send + Sync>;
/// Boxed, so that the transport is compiled here, and not for each result in each calling crate.
type PendingResponse<'a> = BoxFuture<'a, Result<Response<Incoming>>>;

/// A client of one or more daemons, each of which can answer for every sandbox. Clones share the
/// choice among them.
#[derive(Clone, ThreadSafe)]
pub struct HostClient {
    /// The named daemons, and then the spare ones.
    endpoints: Arc<[Endpoint]>,
    named: usize,
    on_spare: Option<SpareObserver>,
    /// The index of the daemon that answered last.
    current: Arc<AtomicUsize>,
    /// The index of the daemon whose version has passed the check last. `None` turns the check off.
    checked: Option<Arc<AtomicUsize>>,
    certificate: Certificate,
    /// Set in each request.
    headers: HeaderMap,
    is_peer: bool,
    detour: Option<Detour>,
    observer: Option<Observer>,
}

impl HostClient {
    /// Makes a client that asks the first of these daemons that answers.
    pub fn new(endpoints: Vec<Endpoint>, certificate: Certificate) -> Self {
        Self {
            named: endpoints.len(),
            on_spare: None,
            endpoints: endpoints.into(),
            current: Arc::default(),
            checked: None,
            certificate,
            headers: HeaderMap::new(),
            is_peer: false,
            detour: None,
            observer: None,
        }
    }

    pub fn on_socket(socket: impl Into<PathBuf>) -> Self {
        Self::new(vec![Endpoint::Socket(socket.into())], Certificate::None)
    }

    /// Makes the client with which one host asks another. Its requests are marked [`FORWARDED`].
    pub fn of_peer(addr: SocketAddr, certificate: Certificate) -> Self {
        Self {
            is_peer: true,
            ..Self::new(vec![Endpoint::Host(Address::Ip(addr))], certificate)
        }
    }

    /// Refuses a daemon of a release that is too old, before that daemon gets any call.
    pub fn with_version_check(mut self) -> Self {
        self.checked = Some(Arc::new(AtomicUsize::new(usize::MAX)));
        self
    }

    /// Lets the client of a peer connect through a third host.
    pub fn with_detour(self, detour: Option<Detour>) -> Self {
        Self { detour, ..self }
    }

    /// Adds daemons that get a request only if no named daemon takes a connection.
    pub fn with_spares(
        self,
        mut spares: Vec<Endpoint>,
        on_spare: impl Fn(&Endpoint) + Send + Sync + 'static,
    ) -> Self {
        spares.retain(|spare| !self.endpoints.contains(spare));
        Self {
            endpoints: [&self.endpoints[..], &spares].concat().into(),
            on_spare: Some(Arc::new(on_spare)),
            ..self
        }
    }

    pub fn with_certificate(self, certificate: Certificate) -> Self {
        Self {
            certificate,
            ..self
        }
    }

    /// Shows this token in place of a certificate.
    pub fn with_token(mut self, token: &Token) -> Self {
        self.certificate = Certificate::OfToken {
            authority: token.authority,
            trust: Arc::default(),
        };
        self.with_header(TOKEN, &token.reveal())
    }

    /// Sends a header with each request. Characters outside ASCII are escaped.
    pub fn with_header(mut self, name: HeaderName, value: &str) -> Self {
        let value = HeaderValue::try_from(value.escape_default().to_string());
        self.headers
            .insert(name, value.expect("an escaped text is visible ASCII"));
        self
    }

    /// Calls `observe` for each response: with its request, its status and its delay.
    pub fn with_observer(
        self,
        observe: impl Fn(&str, u16, Duration) + Send + Sync + 'static,
    ) -> Self {
        Self {
            observer: Some(Arc::new(observe)),
            ..self
        }
    }

    pub fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    /// Sends a call and returns its result.
    pub async fn ask<T>(&self, call: &Call<T>) -> Result<T> {
        self.follow(call, |_| {}).await
    }

    /// As [`Self::ask`], and passes on the progress of a long request.
    pub async fn follow<T>(
        &self,
        call: &Call<T>,
        mut on_progress: impl FnMut(Progress) + Send,
    ) -> Result<T> {
        let response = self.send_whole(&call.route).await?;
        call.read_result(response, &mut on_progress).await
    }

    /// As [`Self::ask`], on a connection that the caller keeps. Drop that connection after an
    /// error.
    pub async fn ask_on<T>(&self, connection: &mut Connection, call: &Call<T>) -> Result<T> {
        let body = box_body(Full::new(call.route.body.clone()));
        connection.headers = self.list_headers();
        let response = connection.exchange(call.route.build_request(body)?).await?;
        call.read_result(check_status(response).await?, &mut |_| {})
            .await
    }

    /// Starts a long request, for a caller that reads its events at its own pace.
    pub async fn start<T: DeserializeOwned>(&self, call: &Call<T>) -> Result<Events<Event<T>>> {
        Ok(Events::new(stream_bytes(
            self.send_whole(&call.route).await?,
        )))
    }

    /// Sends a call with `content` in place of its bytes. A stream error aborts the request.
    pub async fn upload<T>(
        &self,
        call: &Call<T>,
        content: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Result<T> {
        let body = box_body(StreamBody::new(content.map_ok(Frame::data)));
        let response = self.send(&call.route, body).await?;
        call.read_result(response, &mut |_| {}).await
    }

    /// Tries each daemon once, beginning with the one that answered last.
    ///
    /// # Errors
    /// That of a refused certificate if there is one, or else that of the last named daemon.
    pub fn connect(&self) -> BoxFuture<'_, Result<Connection>> {
        Box::pin(self.try_daemons())
    }

    async fn try_daemons(&self) -> Result<Connection> {
        let first = self.current.load(Ordering::Relaxed);
        let limit = if self.is_peer {
            PEER_CONNECT_TIME
        } else {
            CONNECT_TIME
        };
        let mut failure = ClientError::Unsendable("no host is given".into());
        for i in order_daemons(first, self.named, self.endpoints.len()) {
            let is_spare = i >= self.named;
            if is_spare && matches!(failure, ClientError::CertificateRefused(_)) {
                break;
            }
            let connected = match self.detour {
                Some(detour) => self.connect_by_detour(detour, limit).await,
                None => self.connect_directly(i, limit).await,
            };
            match connected {
                Ok(mut connection) => {
                    let is_new = self.current.swap(i, Ordering::Relaxed) != i;
                    if let Some(tell) = self.on_spare.as_ref().filter(|_| is_spare && is_new) {
                        tell(&self.endpoints[i]);
                    }
                    connection.headers = self.list_headers();
                    return Ok(connection);
                }
                Err(e @ ClientError::OldHost(_)) => return Err(e),
                Err(_) if is_spare || matches!(failure, ClientError::CertificateRefused(_)) => {}
                Err(e) => failure = e,
            }
        }
        Err(failure)
    }

    async fn connect_directly(&self, index: usize, limit: Duration) -> Result<Connection> {
        let connect = || self.endpoints[index].connect(&self.certificate, limit);
        match &self.checked {
            Some(checked) if checked.load(Ordering::Relaxed) != index => {
                let connection = connect_and_check(connect, &self.list_headers()).await?;
                checked.store(index, Ordering::Relaxed);
                Ok(connection)
            }
            _ => connect().await,
        }
    }

    fn list_headers(&self) -> HeaderMap {
        let mut headers = self.headers.clone();
        if self.is_peer {
            headers.insert(FORWARDED, HeaderValue::from_static("1"));
        } else {
            headers.insert(VERSION_HEADER, HeaderValue::from_static(VERSION));
        }
        headers
    }

    async fn connect_by_detour(&self, detour: Detour, limit: Duration) -> Result<Connection> {
        let describe = move |source| ClientError::NoHost {
            addr: format!("the end of a detour through {}", detour.through),
            source,
        };
        let tls = self.certificate.load()?;
        let third = Self::of_peer(detour.through, self.certificate.clone());
        let call = calls::open_detour(&detour.to.to_string());
        let connect = async {
            let tunnel = third.ask(&call).await.map_err(io::Error::other)?;
            begin_tls(tunnel, tls).await
        };
        let stream = tokio::time::timeout(limit, connect).await;
        let stream = stream.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        Connection::over(stream.map_err(describe)?).await
    }

    fn send_whole<'a>(&'a self, route: &'a Route) -> PendingResponse<'a> {
        self.send(route, box_body(Full::new(route.body.clone())))
    }

    fn send<'a>(&'a self, route: &'a Route, body: RequestBody) -> PendingResponse<'a> {
        Box::pin(async move {
            let since = Instant::now();
            let request = route.build_request(body)?;
            let response = self.connect().await?.exchange(request).await?;
            if let Some(observe) = &self.observer {
                let status = response.status().as_u16();
                observe(&route.to_string(), status, since.elapsed());
            }
            check_status(response).await
        })
    }
}

/// Lists the daemons to try: the last one that answered, the other named ones, and then the spares.
fn order_daemons(last: usize, named: usize, count: usize) -> Vec<usize> {
    let mut order = Vec::from_iter(0..count);
    if last < named {
        order[..named].rotate_left(last);
    } else if last < count {
        order[..=last].rotate_right(1);
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spares_come_after_the_named_daemons_unless_one_has_answered_last() {
        assert_eq!(order_daemons(1, 2, 4), [1, 0, 2, 3]);
        assert_eq!(order_daemons(3, 2, 4), [3, 0, 1, 2]);
        assert_eq!(order_daemons(0, 0, 0), [0; 0]);
    }
}
