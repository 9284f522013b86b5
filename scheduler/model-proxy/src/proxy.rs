//! Routes the requests of agents, which may be hostile. The host's `agent/` creates a
//! `ModelProxy` for each sandbox with an agent or a model server.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Response, StatusCode, header, request};
use tidepool_basics::tasks;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::api::{Endpoint, ModelApi, RequestTarget};
use crate::keys::{ApiKey, insert_key};
use crate::permit::{Permit, ServiceUse, UseCheck};
use crate::steps::{Outcome, StepRequest};
use crate::turns::Turns;
use crate::upstream::{Upstream, is_websocket};
use crate::websocket::Relay;
use crate::{
    Body, CallName, Contact, ModelServer, OpenCall, Peer, ProxyError, SentCalls, ServerWatch,
    Services, TurnKeeper, hold_for_body,
};

/// The limits of one sandbox.
#[derive(Debug, Clone, Copy)]
pub struct ProxyLimits {
    /// Further connections get status 503.
    pub connections: usize,
    /// A connection without a request is closed after so long.
    pub idle_time: Duration,
}

impl Default for ProxyLimits {
    fn default() -> Self {
        Self {
            connections: 1024,
            idle_time: Duration::from_secs(120),
        }
    }
}

/// The settings of a [`ModelProxy`].
pub struct ProxySettings {
    pub upstream: Upstream,
    /// The clients of the services whose URLs the sandbox's creator has chosen.
    pub own_upstreams: BTreeMap<String, Upstream>,
    pub services: Services,
    /// The services that the sandbox's own settings name.
    pub named_services: Vec<String>,
    /// Without it, the sandbox may use all services and their keys.
    pub check_use: Option<UseCheck>,
    /// A request whose instructions contain one of these texts is not a turn.
    pub side_tasks: &'static [String],
    /// No byte of an answer passes before the model has finished, so no capture waits for a stream.
    pub holds_answers_whole: bool,
    pub limits: ProxyLimits,
    /// All instances of the sandbox share them.
    pub calls: Arc<SentCalls>,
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
    upstream: Upstream,
    server: ModelServer,
    head: request::Parts,
    target: RequestTarget,
    /// The host's key, if the request carries it.
    key: Option<ApiKey>,
    permit: Permit,
    connection: Option<Connection>,
}

impl RoutedRequest {
    async fn send(self, body: Body, watch: ServerWatch) -> Result<Response<Body>, ProxyError> {
        let request = Request::from_parts(self.head, body);
        send_masked(self.upstream, self.key, request, watch).await
    }
}

/// Returns whether a request can ask a model. The answer to a health check repeats no failed call.
pub fn may_be_call<B>(request: &Request<B>) -> bool {
    !request.method().is_safe() || request.headers().contains_key(http::header::UPGRADE)
}

async fn send_masked(
    upstream: Upstream,
    key: Option<ApiKey>,
    request: Request<Body>,
    watch: ServerWatch,
) -> Result<Response<Body>, ProxyError> {
    let is_call = may_be_call(&request);
    let sent = upstream.send(request).await;
    match &sent {
        Ok(_) if is_call => watch(Contact::Answered),
        Err(e @ ProxyError::Unreachable(_)) => watch(Contact::Unreachable(e.describe())),
        _ => {}
    }
    let response = sent?;
    Ok(match key {
        Some(key) => key.mask_response(response),
        None => response,
    })
}

/// A proxy for the agents of one instance of a sandbox.
pub struct ModelProxy<K> {
    upstream: Upstream,
    own_upstreams: BTreeMap<String, Upstream>,
    services: Services,
    named_services: Vec<String>,
    check_use: Option<UseCheck>,
    pub(crate) limits: ProxyLimits,
    pub(crate) turns: Arc<Turns<K>>,
    /// It is cancelled when new connections have to wait for the next daemon.
    pub(crate) closing: CancellationToken,
}

impl<K: TurnKeeper> ModelProxy<K> {
    pub fn new(settings: ProxySettings, keeper: K) -> Arc<Self> {
        Arc::new(Self {
            upstream: settings.upstream,
            own_upstreams: settings.own_upstreams,
            services: settings.services,
            named_services: settings.named_services,
            check_use: settings.check_use,
            limits: settings.limits,
            turns: Arc::new(Turns {
                keeper,
                side_tasks: settings.side_tasks,
                holds_answers_whole: settings.holds_answers_whole,
                holder: settings.calls.add_holder(),
                calls: settings.calls,
                abandoned: Arc::default(),
            }),
            closing: CancellationToken::new(),
        })
    }

    /// Dropping the result tells the proxy that its instance has ended. That ends its WebSockets,
    /// and leaves its calls to the next instance.
    pub fn guard_instance(&self) -> DropGuard {
        self.turns.holder.end.clone().drop_guard()
    }

    /// Answers a request whose path begins with the name of a service.
    pub async fn answer(&self, request: Request<Body>) -> Result<Response<Body>, ProxyError> {
        let open = self.turns.keeper.begin_request();
        let answered = self.try_answer(request).await;
        Ok(hold_for_body(
            answered.or_else(ProxyError::into_response)?,
            open,
        ))
    }

    async fn try_answer(&self, request: Request<Body>) -> Result<Response<Body>, ProxyError> {
        let (head, body) = request.into_parts();
        let is_inside = head.extensions.get::<Connection>().is_some();
        let unread = is_inside.then(|| self.turns.keeper.begin_call(None));
        let request = self.route_request(head).await?;
        let head = &request.head;
        if head.method == Method::GET && is_websocket(&head.headers) {
            return self.open_websocket(request, body).await;
        }
        match Endpoint::recognize(&head.method, head.uri.path()) {
            Endpoint::Step(api) => return self.answer_step(api, request, body, unread).await,
            Endpoint::Unrecognized => self.turns.keeper.count_unrecognized(&request.target.path),
            Endpoint::Other => {}
        }
        let open = unread.map(|_unread| self.begin_other_call(&request.target.path));
        let watch = self.turns.keeper.watch_server(request.server.clone());
        let response = request.send(body, watch).await?;
        Ok(hold_for_body(response, open))
    }

    pub(crate) fn begin_other_call(&self, path: &str) -> OpenCall {
        self.turns.keeper.begin_call(Some(CallName::of_path(path)))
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
        let upstream = self.own_upstreams.get(&service).unwrap_or(&self.upstream);
        let server = ModelServer {
            name: service.clone(),
            is_named_alone: self.named_services.contains(&service),
        };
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
            upstream: upstream.clone(),
            server,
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
        unread: Option<OpenCall>,
    ) -> Result<Response<Body>, ProxyError> {
        let upstream = request.upstream;
        let path = unread.as_ref().map(|_| request.target.path.clone());
        let key = request.key;
        let prepare_sending = || {
            let watch = self.turns.keeper.watch_server(request.server.clone());
            let (upstream, key) = (upstream.clone(), key.clone());
            move |request| send_masked(upstream, key, request, watch)
        };
        let (send_step, send) = (prepare_sending(), prepare_sending());
        let step = StepRequest {
            api,
            target: request.target,
            request: Request::from_parts(request.head, body),
            peer: request.connection.map(|connection| connection.peer),
            unread,
        };
        match self.turns.answer_step(step, send_step).await? {
            Outcome::Answered(response) => Ok(response),
            Outcome::NoStep(request) => {
                let open = path.map(|path| self.begin_other_call(&path));
                Ok(hold_for_body(send(request).await?, open))
            }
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
        let watch = self.turns.keeper.watch_server(request.server.clone());
        let mut response = request.send(body, watch).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let peer = connection.as_ref().map(|connection| connection.peer);
            let relay = Relay::new(self.turns.clone(), target, key, peer);
            let (service, stop) = (
                hyper::upgrade::on(&mut response),
                self.turns.holder.end.clone(),
            );
            tasks::spawn(async move {
                let _connection = connection;
                stop.run_until_cancelled(relay.run(client, service, permit))
                    .await;
            });
        }
        Ok(response)
    }
}
