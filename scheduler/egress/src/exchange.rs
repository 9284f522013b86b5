//! The HTTP requests of one connection. Each of them is judged by itself.

use std::io;
use std::net::SocketAddrV4;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http::uri::Authority;
use http::{HeaderMap, Method, Request, Response, StatusCode, header, request, response};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tidepool_model_proxy::{Body, Interceptor, Outcome, hold_for_body};
use tidepool_model_proxy::{OpenCall, is_unrecognized, may_be_step};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::head::{DroppedLength, list_tokens};
use crate::ledger::Ticket;
use crate::message::{is_known_read, is_plain_post, is_safe};
use crate::proxy::{EgressProxy, MAX_SPOOLED_BYTES};
use crate::refusal::{Refusal, build_body};
use crate::rules::Treatment;
use crate::secrets::Lookout;
use crate::server::{ClientEnd, Interims, Server, Trailers};
use crate::steps::{note_unrecognized, pass_step};
use crate::target::{Destination, normalize_name};
use crate::tunnel::admit_tunnel;
use crate::upstream::{Failure, IdleServer, Sender, Spare, complete_headers, mask_response};
use crate::writes::{Write, is_repeatable, pass_write, run_after_delivery};

/// The bytes of all sandboxes' writes that a host holds at a time.
static HOST_SPOOL: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Semaphore::new(1 << 30).into());

/// The present use of a connection, which a change of the rules may forbid.
#[derive(Clone)]
pub(crate) struct Usage {
    pub(crate) to: Destination,
    pub(crate) is_opaque: bool,
}

/// A connection of a sandbox.
pub(crate) struct Client {
    pub(crate) proxy: Arc<EgressProxy>,
    /// The address that it was meant for.
    pub(crate) address: SocketAddrV4,
    pub(crate) port: u16,
    pub(crate) usage: Mutex<Option<Usage>>,
    pub(crate) spare: Spare,
    /// A new connection to a model server counts as a call until its first request is read.
    pub(crate) first_call: Mutex<Option<OpenCall>>,
}

impl Client {
    /// Comes before the destination is judged, so that no change of the rules slips between.
    pub(crate) fn note_usage(&self, to: &Destination, is_opaque: bool) {
        *self.usage.lock() = Some(Usage {
            to: to.clone(),
            is_opaque,
        });
    }

    /// Lets a tunnel to a model server count as one call, which the next tunnel repeats.
    pub(crate) fn name_tunnel(&self) {
        let mut call = self.first_call.lock();
        let models = self.proxy.interceptor.as_ref().filter(|_| call.is_some());
        *call = models.map(|models| models.begin_call_to("a tunnel"));
    }

    /// Hides secrets in a response with a status of 1xx.
    pub(crate) async fn mask_interim(
        &self,
        tls: Option<&Destination>,
        head: response::Parts,
    ) -> Result<response::Parts, Refusal> {
        let Some(to) = tls else { return Ok(head) };
        let masks = complete_headers(&self.proxy, to, true, &mut HeaderMap::new()).await?;
        let masked = mask_response(Response::from_parts(head, build_body("")), &masks);
        Ok(masked.expect("it has no body").into_parts().0)
    }
}

pub(crate) struct Exchanges<'a> {
    pub(crate) client: &'a Client,
    /// The server that the client has asked for in TLS.
    pub(crate) tls: Option<Destination>,
    idle: Option<IdleServer>,
    /// The ledger's entry for the protocol that the last request has switched to.
    _tunnel: Option<Ticket>,
}

impl<'a> Exchanges<'a> {
    pub(crate) fn new(client: &'a Client, tls: Option<Destination>) -> Self {
        Self {
            client,
            tls,
            idle: None,
            _tunnel: None,
        }
    }

    /// Waits until the server of the last request closes its idle connection.
    pub(crate) async fn wait_for_hang_up(&self) {
        match &self.idle {
            Some((_, server)) => server.wait_for_hang_up().await,
            None => std::future::pending().await,
        }
    }

    pub(crate) async fn pass_request(
        &mut self,
        request: Request<Body>,
    ) -> io::Result<Response<Body>> {
        let passed = self.judge_request(request).await;
        // An unused connection would keep a server with one thread from its other clients.
        self.client.spare.take();
        match passed {
            Ok(response) => Ok(response),
            Err(Failure::Broken(e)) => Err(e),
            Err(Failure::Refused(refusal)) => {
                self.client.proxy.note_refusal(&refusal);
                Ok(refusal.into_response())
            }
        }
    }

    async fn judge_request(&mut self, request: Request<Body>) -> Result<Response<Body>, Failure> {
        let (proxy, (mut head, body)) = (&self.client.proxy, request.into_parts());
        let to = self.find_destination(&head)?;
        self.client.note_usage(&to, false);
        proxy.judge(&to)?;
        let may_switch = check_upgrade(proxy, &to, &mut head);
        if may_switch || !is_safe(&head) {
            proxy.check_address(&to).await?;
        }
        if head.extensions.get::<DroppedLength>().is_some() {
            let text = format!(
                "a chunked request to {to} has left without its Content-Length, by which a server \
                 could find another request in its body"
            );
            proxy.note("altered", &text);
        }
        let mut ticket = None;
        if may_switch {
            self.client.note_usage(&to, true);
            ticket = admit_tunnel(proxy, &to).await?;
        }
        let body = watch_placeholders(proxy, &to, &head, body);
        let path = head.uri.path();
        if may_switch || head.method == Method::POST && is_unrecognized(path) {
            note_unrecognized(proxy, &to, path).await;
        }
        let is_step = is_plain_post(&head) && may_be_step(path) && !may_switch;
        let is_model = proxy.is_model_server(&to).await;
        self.client.first_call.lock().take();
        let response = match proxy.interceptor.as_deref().filter(|_| is_model) {
            Some(models) => {
                self.call_model(models, is_step, to.clone(), Request::from_parts(head, body))
                    .await?
            }
            None => self.choose_way(to.clone(), head, body).await?,
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            if !may_switch || response.extensions().get::<Server>().is_none() {
                let text = format!("{to} has switched to a protocol that the host cannot pass on");
                return Err(Failure::Broken(Refusal::failed(text).into()));
            }
            self._tunnel = ticket;
        }
        Ok(response)
    }

    /// Passes a request to a model server. A step ends a turn, and other requests go the usual way.
    async fn call_model(
        &mut self,
        models: &dyn Interceptor,
        may_be_step: bool,
        to: Destination,
        request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        let (head, body) = request.into_parts();
        let outcome = if may_be_step {
            ask_for_body(&head);
            let (sender, request) = (
                self.prepare_sender(to.clone()),
                Request::from_parts(head, body),
            );
            let passed = pass_step(models, sender, self.client.port, request);
            passed.await.map_err(Failure::Broken)?
        } else {
            Outcome::NoStep(Request::from_parts(head, body))
        };
        match outcome {
            Outcome::Answered(response) => Ok(response),
            Outcome::NoStep(request) => {
                let (head, body) = request.into_parts();
                let call = models.begin_call_to(head.uri.path());
                Ok(hold_for_body(self.choose_way(to, head, body).await?, call))
            }
        }
    }

    /// Sends a read at once, and a write through the ledger.
    async fn choose_way(
        &mut self,
        to: Destination,
        mut head: request::Parts,
        body: Body,
    ) -> Result<Response<Body>, Failure> {
        let proxy = &self.client.proxy;
        let is_post = is_plain_post(&head);
        let is_read = is_safe(&head) || is_post && proxy.rules().names_read(&to, head.uri.path());
        if is_read || proxy.treatment() == Treatment::Pass {
            return self.forward(to, Request::from_parts(head, body)).await;
        }
        if is_repeatable(proxy, &to, &head) {
            let (proxy, ports) = (proxy.clone(), (to.address.port(), self.client.port));
            let under_way = proxy.ledger.begin_repeatable().await;
            let response = self.forward(to, Request::from_parts(head, body)).await?;
            return Ok(run_after_delivery(proxy, response, ports, async {
                drop(under_way)
            }));
        }
        let body = spool_body(proxy, &mut head, body).await?;
        if is_post && is_known_read(&head, &body) {
            return self
                .forward(to, Request::from_parts(head, build_body(body)))
                .await;
        }
        // The ledger needs the response even if the client has gone.
        head.extensions.remove::<ClientEnd>();
        head.extensions.insert(self.client.spare.clone());
        self.idle = None;
        let route = (to.clone(), proxy.judge(&to)?);
        let write = Write {
            to,
            is_tls: self.tls.is_some(),
            head,
            body,
        };
        let response = pass_write(proxy, write, self.client.port).await?;
        self.idle = (response.extensions().get().cloned()).map(|server| (route, server));
        Ok(response)
    }

    /// Refuses a request that names two servers: the rules would see one, the server the other.
    fn find_destination(&self, head: &request::Parts) -> Result<Destination, Refusal> {
        let refuse = || {
            Refusal::by_rule(
                "a request must name the same server in its TLS, its target and its Host".into(),
            )
        };
        let mut names = Vec::from_iter(self.tls.iter().map(|to| to.name.clone()));
        names.extend(head.uri.host().map(normalize_name));
        for value in head.headers.get_all(header::HOST) {
            let host = Authority::try_from(value.as_bytes()).ok();
            let host = host.filter(|host| !host.as_str().contains('@'));
            names.push(normalize_name(host.ok_or_else(refuse)?.host()));
        }
        names.dedup();
        if names.len() > 1 || head.method == Method::CONNECT {
            return Err(refuse());
        }
        Ok(Destination {
            name: names.pop().flatten(),
            address: self.client.address,
        })
    }

    async fn forward(
        &mut self,
        to: Destination,
        request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        let route = (to.clone(), self.client.proxy.judge(&to)?);
        let response = self.prepare_sender(to).send(request).await?;
        self.idle = (response.extensions().get().cloned()).map(|server| (route, server));
        Ok(response)
    }

    fn prepare_sender(&mut self, to: Destination) -> Sender {
        Sender {
            proxy: self.client.proxy.clone(),
            to,
            is_tls: self.tls.is_some(),
            idle: self.idle.take(),
            spare: self.client.spare.clone(),
        }
    }
}

/// Returns whether a request may switch its connection to another protocol. Removes an offer that
/// the rules cannot allow, so that the server answers in HTTP/1.
fn check_upgrade(proxy: &EgressProxy, to: &Destination, head: &mut request::Parts) -> bool {
    let offers = list_tokens(&head.headers, header::UPGRADE);
    if offers.is_empty() {
        return false;
    }
    let is_http = |offer: &String| ["h2", "http", "tls"].iter().any(|s| offer.starts_with(s));
    let allows_tunnels = matches!(proxy.treatment(), Treatment::Pass | Treatment::Record);
    if offers == ["websocket"] || allows_tunnels && !offers.iter().any(is_http) {
        return true;
    }
    for name in ["upgrade", "connection", "http2-settings"] {
        head.headers.remove(name);
    }
    let text = format!(
        "a request to {to} has left without its offer to upgrade to {:.40}, in which the rules \
         could not judge requests",
        offers.join(", ")
    );
    proxy.note("altered", &text);
    false
}

/// Notes each placeholder in the target and the body of a request, where no value replaces it.
fn watch_placeholders(
    proxy: &Arc<EgressProxy>,
    to: &Destination,
    head: &request::Parts,
    body: Body,
) -> Body {
    let mut lookout = Lookout::new(&proxy.rules().policy.secrets);
    let (proxy, to) = (proxy.clone(), to.clone());
    let note = move |names: Vec<String>, place: &str| {
        for name in names {
            proxy.note_placeholder(&name, &format!("the {place} of a request to {to}"));
        }
    };
    note(lookout.find(head.uri.to_string().as_bytes()), "URL");
    let watched = body.map_frame(move |frame| {
        if let Some(data) = frame.data_ref() {
            note(lookout.find_in_next_part(data), "body");
        }
        frame
    });
    watched.boxed_unsync()
}

/// A body, with its shares of the sandbox's and the host's limits.
struct Spooled(Vec<u8>, [OwnedSemaphorePermit; 2]);

impl AsRef<[u8]> for Spooled {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Lets a client go on that waits for the status 100.
fn ask_for_body(head: &request::Parts) {
    if let Some(Interims(interims)) = head.extensions.get()
        && list_tokens(&head.headers, header::EXPECT) == ["100-continue"]
    {
        let mut go_on = Response::new(()).into_parts().0;
        go_on.status = StatusCode::CONTINUE;
        let _ = interims.try_send(go_on);
    }
}

async fn spool_body(
    proxy: &EgressProxy,
    head: &mut request::Parts,
    mut body: Body,
) -> Result<Bytes, Failure> {
    ask_for_body(head);
    let take = |limit: &Arc<Semaphore>, bytes: usize| {
        limit
            .clone()
            .try_acquire_many_owned(bytes as u32)
            .map_err(|_| {
                let text = format!(
                    "not sent: the host holds at most {} MiB of a sandbox's writes at a time",
                    MAX_SPOOLED_BYTES >> 20
                );
                Refusal::of_write("limit", text)
            })
    };
    let mut spooled = Spooled(Vec::new(), [take(&proxy.spool, 0)?, take(&HOST_SPOOL, 0)?]);
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(Failure::Broken)?;
        if let Some(trailers) = frame.trailers_ref() {
            head.extensions.insert(Trailers(trailers.clone()));
        }
        let data = frame.into_data().unwrap_or_default();
        for share in &mut spooled.1 {
            share.merge(take(share.semaphore(), data.len())?);
        }
        spooled.0.extend_from_slice(&data);
    }
    Ok(Bytes::from_owner(spooled))
}
