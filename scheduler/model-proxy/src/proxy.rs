//! Routes the requests of agents, which may be hostile. The host's `agent/` creates a
//! `ModelProxy` for each sandbox with an agent or a model server.

use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode, header, request};
use http_body_util::BodyExt;
use tidepool_basics::tasks;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::api::{Endpoint, ModelApi, RequestTarget};
use crate::budget::MemoryBudget;
use crate::keys::{ApiKey, insert_key};
use crate::permit::{Permit, ServiceUse, UseCheck};
use crate::steps::{Outcome, StepRequest};
use crate::turns::Turns;
use crate::upstream::{Upstream, is_websocket};
use crate::websocket::Relay;
use crate::{Body, Peer, ProxyError, Services, TurnKeeper};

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
    /// No byte of an answer passes before the model has finished, so no capture waits for a stream.
    pub holds_answers_whole: bool,
    pub limits: ProxyLimits,
}

/// The connection of a request, as an extension of that request.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) peer: Peer,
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
        send_masked(upstream, self.key, Request::from_parts(self.head, body)).await
    }
}

async fn send_masked(
    upstream: Upstream,
    key: Option<ApiKey>,
    request: Request<Body>,
) -> Result<Response<Body>, ProxyError> {
    let response = upstream.send(request).await?;
    Ok(match key {
        Some(key) => key.mask_response(response),
        None => response,
    })
}

/// A proxy for the agents of one sandbox.
pub struct ModelProxy<K> {
    upstream: Upstream,
    services: Services,
    check_use: Option<UseCheck>,
    pub(crate) limits: ProxyLimits,
    pub(crate) turns: Arc<Turns<K>>,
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
                holds_answers_whole: settings.holds_answers_whole,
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

    async fn answer_step(
        &self,
        api: ModelApi,
        request: RoutedRequest,
        body: Body,
    ) -> Result<Response<Body>, ProxyError> {
        let upstream = self.upstream.clone();
        let key = request.key;
        let send = move |request| send_masked(upstream, key, request);
        let step = StepRequest {
            api,
            target: request.target,
            request: Request::from_parts(request.head, body),
            peer: request.connection.map(|connection| connection.peer),
        };
        match self.turns.answer_step(step, send.clone()).await? {
            Outcome::Answered(response) => Ok(response),
            Outcome::NoStep(request) => send(request).await,
        }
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
