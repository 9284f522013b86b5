//! The HTTP requests of one connection. Each of them is judged by itself.

use std::io;
use std::net::SocketAddrV4;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use http::uri::Authority;
use http::{Method, Request, Response, StatusCode, header, request};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::client::conn::http1::SendRequest;
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tidepool_model_proxy::{Body, box_body};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::ledger::Ticket;
use crate::message::{is_known_read, is_plain_post, is_safe};
use crate::proxy::{EgressProxy, MAX_SPOOLED_BYTES};
use crate::refusal::{Refusal, build_body};
use crate::rules::{Dial, Treatment};
use crate::target::{Destination, normalize_name};
use crate::tunnel::admit_tunnel;
use crate::upstream::{Stream, complete_headers, connect_http, mask_response};
use crate::writes::{Write, pass_write};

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
}

impl Client {
    /// Comes before the destination is judged, so that no change of the rules slips between.
    pub(crate) fn note_usage(&self, to: &Destination, is_opaque: bool) {
        *self.usage.lock() = Some(Usage {
            to: to.clone(),
            is_opaque,
        });
    }
}

struct Exchanges {
    client: Arc<Client>,
    /// The server that the client has asked for in TLS.
    tls: Option<Destination>,
    idle: Mutex<Option<IdleServer>>,
    web_socket: Mutex<Option<WebSocket>>,
}

/// The connection of the last request, with the decision that it rests on.
type IdleServer = ((Destination, Dial), SendRequest<Body>);

struct WebSocket {
    client: OnUpgrade,
    server: OnUpgrade,
    _ticket: Option<Ticket>,
}

enum Failure {
    Refused(Refusal),
    /// The server has hung up, and so does the proxy.
    Broken(hyper::Error),
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

pub(crate) async fn serve_http(
    client: Arc<Client>,
    stream: Stream,
    tls: Option<Destination>,
) -> io::Result<()> {
    let exchanges = Arc::new(Exchanges {
        client,
        tls,
        idle: Mutex::default(),
        web_socket: Mutex::default(),
    });
    let shared = exchanges.clone();
    let service = service_fn(move |request| shared.clone().respond(request));
    let mut builder = Builder::new();
    builder
        .preserve_header_case(true)
        .auto_date_header(false)
        .half_close(true);
    let served = builder.serve_connection(TokioIo::new(stream), service);
    served.with_upgrades().await.map_err(io::Error::other)?;
    let Some(socket) = exchanges.web_socket.lock().take() else {
        return Ok(());
    };
    let (client, server) =
        tokio::try_join!(socket.client, socket.server).map_err(io::Error::other)?;
    tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(server))
        .await
        .map(drop)
}

impl Exchanges {
    async fn respond(self: Arc<Self>, request: Request<Incoming>) -> io::Result<Response<Body>> {
        match self.pass_request(request).await {
            Ok(response) => Ok(response),
            Err(Failure::Broken(e)) => Err(io::Error::other(e)),
            Err(Failure::Refused(refusal)) => {
                self.client.proxy.note_refusal(&refusal);
                Ok(refusal.into_response())
            }
        }
    }

    async fn pass_request(&self, request: Request<Incoming>) -> Result<Response<Body>, Failure> {
        let (proxy, (mut head, body)) = (&self.client.proxy, request.into_parts());
        let to = self.find_destination(&head)?;
        self.client.note_usage(&to, false);
        proxy.judge(&to)?;
        head.headers.remove(header::EXPECT);
        if let Some(protocol) = head.headers.get(header::UPGRADE).cloned() {
            if head.method == Method::GET && protocol.as_bytes().eq_ignore_ascii_case(b"websocket")
            {
                head.headers.insert(header::UPGRADE, protocol);
                return self
                    .open_web_socket(to, Request::from_parts(head, box_body(body)))
                    .await;
            }
            // After an upgrade to HTTP/2, requests would pass unseen.
            for name in ["upgrade", "connection", "http2-settings"] {
                head.headers.remove(name);
            }
        }
        let is_post = is_plain_post(&head);
        let is_read = is_safe(&head) || is_post && proxy.rules().names_read(&to, head.uri.path());
        if is_read || proxy.treatment() == Treatment::Pass {
            return self
                .forward(to, Request::from_parts(head, box_body(body)))
                .await;
        }
        let body = spool_body(proxy, body).await?;
        if head.headers.remove(header::TRANSFER_ENCODING).is_some() {
            head.headers
                .insert(header::CONTENT_LENGTH, body.len().into());
        }
        if is_post && is_known_read(&head, &body) {
            return self
                .forward(to, Request::from_parts(head, build_body(body)))
                .await;
        }
        let write = Write {
            to,
            is_tls: self.tls.is_some(),
            head,
            body,
        };
        Ok(pass_write(proxy, write, self.client.port).await?)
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
        &self,
        to: Destination,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        let (proxy, is_tls) = (&self.client.proxy, self.tls.is_some());
        let masks = complete_headers(proxy, &to, is_tls, request.headers_mut()).await?;
        let route = (to.clone(), proxy.judge(&to)?);
        let mut idle = self.idle.lock().take().filter(|(known, _)| *known == route);
        if let Some((_, server)) = &mut idle
            && server.ready().await.is_err()
        {
            idle = None;
        }
        let mut server = match idle {
            Some((_, server)) => server,
            None => connect_http(proxy, &to, is_tls).await?,
        };
        let response = server
            .send_request(request)
            .await
            .map_err(Failure::Broken)?;
        *self.idle.lock() = Some((route, server));
        let status = response.status().as_u16();
        mask_response(response, &masks).ok_or_else(|| {
            let text = format!(
                "{to} sent status {status}, with a compressed body that could hide a secret"
            );
            Refusal::of_write("answered", text).into()
        })
    }

    async fn open_web_socket(
        &self,
        to: Destination,
        mut request: Request<Body>,
    ) -> Result<Response<Body>, Failure> {
        self.client.note_usage(&to, true);
        let _ticket = admit_tunnel(&self.client.proxy, &to).await?;
        let client = hyper::upgrade::on(&mut request);
        let mut response = self.forward(to, request).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let server = hyper::upgrade::on(&mut response);
            *self.web_socket.lock() = Some(WebSocket {
                client,
                server,
                _ticket,
            });
        }
        Ok(response)
    }
}

/// A body, with its shares of the sandbox's and the host's limits.
struct Spooled(Vec<u8>, [OwnedSemaphorePermit; 2]);

impl AsRef<[u8]> for Spooled {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

async fn spool_body(proxy: &EgressProxy, mut body: Incoming) -> Result<Bytes, Failure> {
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
        let data = frame
            .map_err(Failure::Broken)?
            .into_data()
            .unwrap_or_default();
        for share in &mut spooled.1 {
            share.merge(take(share.semaphore(), data.len())?);
        }
        spooled.0.extend_from_slice(&data);
    }
    Ok(Bytes::from_owner(spooled))
}
