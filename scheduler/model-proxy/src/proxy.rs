//! Routes the requests of agents, which may be hostile. The host's `agent/` creates a
//! `ModelProxy` for each sandbox with an agent.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderValue, Method, Request, Response, StatusCode, header, request};
use http_body_util::{BodyExt, Full};
use tidepool_basics::tasks;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::api::{Endpoint, ModelApi, RequestTarget, TurnRequest};
use crate::budget::{MemoryBudget, Reservation};
use crate::keys::{ApiKey, insert_key};
use crate::permit::{Permit, ServiceUse, UseCheck};
use crate::turns::{Turns, parse_request};
use crate::upstream::{Upstream, is_websocket};
use crate::websocket::Relay;
use crate::{Body, MAX_BODY, ProxyError, Services, TurnKeeper, box_body};

/// The limits of one sandbox.
#[derive(Debug, Clone, Copy)]
pub struct ProxyLimits {
    /// Further connections get status 503.
    pub connections: usize,
    /// A connection without a request is closed after so long.
    pub idle_time: Duration,
    /// The bytes of all open requests and responses. Further ones get status 429.
    pub memory_bytes: usize,
}

impl Default for ProxyLimits {
    fn default() -> Self {
        Self {
            connections: 1024,
            idle_time: Duration::from_secs(120),
            memory_bytes: 512 << 20,
        }
    }
}

/// The settings of a [`ModelProxy`].
pub struct ProxySettings {
    pub upstream: Upstream,
    pub services: Services,
    /// Without it, the sandbox may use all services and their keys.
    pub check_use: Option<UseCheck>,
    /// A request whose instructions contain one of these texts is not a turn.
    pub side_tasks: &'static [String],
    pub limits: ProxyLimits,
}

/// The connection of a request, as an extension of that request.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) peer: SocketAddr,
    /// Counts it against the limit, also after it has become a WebSocket.
    pub(crate) _slot: Arc<OwnedSemaphorePermit>,
}

/// A request whose URL and key are those of its service.
struct RoutedRequest {
    head: request::Parts,
    target: RequestTarget,
    /// The host's key, if the request carries it.
    key: Option<ApiKey>,
    permit: Permit,
    connection: Option<Connection>,
}

impl RoutedRequest {
    async fn send(self, upstream: Upstream, body: Body) -> Result<Response<Body>, ProxyError> {
        let response = upstream.send(Request::from_parts(self.head, body)).await?;
        Ok(match self.key {
            Some(key) => key.mask_response(response),
            None => response,
        })
    }
}

/// A proxy for the agents of one sandbox.
pub struct ModelProxy<K> {
    upstream: Upstream,
    services: Services,
    check_use: Option<UseCheck>,
    pub(crate) limits: ProxyLimits,
    turns: Arc<Turns<K>>,
    /// Ends the WebSockets when the proxy is dropped.
    stop: DropGuard,
}

impl<K: TurnKeeper> ModelProxy<K> {
    pub fn new(settings: ProxySettings, keeper: K) -> Arc<Self> {
        Arc::new(Self {
            upstream: settings.upstream,
            services: settings.services,
            check_use: settings.check_use,
            limits: settings.limits,
            turns: Arc::new(Turns {
                keeper,
                side_tasks: settings.side_tasks,
                memory: MemoryBudget::new(settings.limits.memory_bytes),
                abandoned: Arc::default(),
            }),
            stop: CancellationToken::new().drop_guard(),
        })
    }

    /// Answers a request whose path begins with the name of a service.
    pub async fn answer(&self, request: Request<Body>) -> Result<Response<Body>, ProxyError> {
        let open = self.turns.keeper.begin_request();
        let answered = self.try_answer(request).await;
        let hold = move |error| {
            let _held = &open;
            error
        };
        let response = answered.or_else(ProxyError::into_response)?;
        Ok(response.map(|body| body.map_err(hold).boxed_unsync()))
    }

    async fn try_answer(&self, request: Request<Body>) -> Result<Response<Body>, ProxyError> {
        let (head, body) = request.into_parts();
        let request = self.route_request(head).await?;
        let head = &request.head;
        if head.method == Method::GET && is_websocket(&head.headers) {
            return self.open_websocket(request, body).await;
        }
        match Endpoint::recognize(&head.method, head.uri.path()) {
            Endpoint::Step(api) => return self.answer_step(api, request, body).await,
            Endpoint::Unrecognized => self.turns.keeper.count_unrecognized(&request.target.path),
            Endpoint::Other => {}
        }
        request.send(self.upstream.clone(), body).await
    }

    async fn route_request(&self, mut head: request::Parts) -> Result<RoutedRequest, ProxyError> {
        let (target, path) = (RequestTarget::new(&head), head.uri.path_and_query());
        let Some((service, route)) = path.and_then(|path| self.services.resolve(path)) else {
            let names: Vec<&str> = self.services.names().collect();
            let reason = format!(
                "the path of a model request begins with its service, one of /{}, and has no \
                 `..`; add a service with --model-url",
                names.join(", /")
            );
            return Err(ProxyError::refuse(StatusCode::NOT_FOUND, reason));
        };
        head.uri = route.url;
        let key = insert_key(&mut head, route.key).await?;
        let permit = Permit {
            check: self.check_use.clone(),
            wanted: ServiceUse {
                service,
                has_host_key: key.is_some(),
            },
        };
        permit.confirm().await?;
        Ok(RoutedRequest {
            key,
            permit,
            connection: head.extensions.remove(),
            head,
            target,
        })
    }

    /// Asks the model for the next step while the sandbox is checkpointed.
    async fn answer_step(
        &self,
        api: ModelApi,
        mut request: RoutedRequest,
        body: Body,
    ) -> Result<Response<Body>, ProxyError> {
        let mut memory = self.turns.memory.begin_reservation();
        let json = read_body(body, &mut memory).await?;
        let (target, side_tasks) = (request.target.clone(), self.turns.side_tasks);
        let encoding = request.head.headers.get(header::CONTENT_ENCODING).cloned();
        let read = move |body: &_| TurnRequest::read(api, &target, body, side_tasks);
        let parsed = parse_request(json.clone(), encoding, read).await?;
        if parsed.is_none() {
            self.turns.keeper.count_unrecognized(&request.target.path);
        }
        let (upstream, body) = (self.upstream.clone(), box_body(Full::new(json)));
        let Some(turn) = parsed.flatten() else {
            return request.send(upstream, body).await;
        };
        let peer = request.connection.take().map(|connection| connection.peer);
        let (response, feed) = self.turns.begin_turn(turn, peer).await?;
        // The proxy cannot read compressed events.
        let (headers, identity) = (
            &mut request.head.headers,
            HeaderValue::from_static("identity"),
        );
        headers.insert(header::ACCEPT_ENCODING, identity);
        let asked = async move {
            let _memory = memory;
            request.send(upstream, body).await
        };
        if let Some(feed) = feed {
            tasks::spawn(feed.copy(asked));
        } else {
            drop(asked);
        }
        response.wait().await
    }

    /// Passes a handshake on, and relays messages if the service accepts it.
    async fn open_websocket(
        &self,
        mut request: RoutedRequest,
        body: Body,
    ) -> Result<Response<Body>, ProxyError> {
        let Some(client) = request
            .head
            .extensions
            .remove::<hyper::upgrade::OnUpgrade>()
        else {
            let reason = "a WebSocket needs HTTP/1.1";
            return Err(ProxyError::refuse(StatusCode::BAD_REQUEST, reason));
        };
        // The relay cannot read compressed messages.
        let headers = &mut request.head.headers;
        headers.remove(header::SEC_WEBSOCKET_EXTENSIONS);
        let connection = request.connection.take();
        let (target, key) = (request.target.clone(), request.key.clone());
        let permit = request.permit.clone();
        let mut response = request.send(self.upstream.clone(), body).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let peer = connection.as_ref().map(|connection| connection.peer);
            let relay = Relay::new(self.turns.clone(), target, key, peer);
            let (service, stop) = (hyper::upgrade::on(&mut response), self.stop.token().clone());
            tasks::spawn(async move {
                let _connection = connection;
                stop.run_until_cancelled(relay.run(client, service, permit))
                    .await;
            });
        }
        Ok(response)
    }
}

async fn read_body(mut body: Body, memory: &mut Reservation) -> Result<Bytes, ProxyError> {
    let (mut whole, mut refusal, mut len) = (BytesMut::new(), None, 0);
    // Read on after a refusal: a client that is cut off while it sends never sees the status.
    while len <= 4 * MAX_BODY
        && let Some(frame) = body.frame().await
    {
        let data = frame.map_err(ProxyError::broken)?.into_data();
        let data = data.unwrap_or_default();
        len += data.len();
        if len > MAX_BODY {
            refusal = Some(ProxyError::too_large("request"));
        }
        refusal = refusal.or_else(|| memory.grow(data.len()).err());
        if refusal.is_none() {
            whole.extend_from_slice(&data);
        }
    }
    refusal.map_or(Ok(whole.freeze()), Err)
}
