//! Requests that another host answers.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::http::{HeaderName, HeaderValue};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt, TryStreamExt};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{ApiError, Event, SandboxInfo, SandboxState};
use tidepool_proto::hosts::HostState;
use tidepool_proto::wire::HOST_SERVER_NAME;
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::host_tls::{client_config, notice_lost_machine};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};
use tokio_util::io::StreamReader;

use crate::cluster::location::Location;
use crate::error::{Context, HostError, Result};
use crate::host::Host;

/// The header that marks a forwarded request. The receiver must not forward it again.
pub(crate) const FORWARDED: HeaderName = HeaderName::from_static("tidepool-forwarded");

const CONNECT_TIME: Duration = Duration::from_secs(2);
/// How long a request waits for a host that does not answer. A lost one has a successor by then.
const WAIT: Duration = Duration::from_secs(10);
const RETRY: Duration = Duration::from_millis(50);
/// The time in which a host has to list its sandboxes.
const LIST_TIME: Duration = Duration::from_secs(2);
/// The most bytes of a list from another host.
const MAX_DOCUMENT: usize = 64 << 20;
/// The longest line that is accepted from another host, in bytes.
const MAX_LINE: usize = 16 << 20;
/// The longest error of another host.
const MAX_REFUSAL: usize = 1 << 20;

/// Connects to other hosts.
pub(crate) struct Peers {
    tls: TlsConnector,
}

impl Peers {
    pub(crate) fn new(identity: &ClientIdentity) -> Result<Self> {
        let tls = client_config(identity)
            .map_err(|e| HostError::failed(format!("the certificate of this host: {e}")))?;
        Ok(Self { tls: tls.into() })
    }

    /// Connects to the API of a host.
    pub(crate) async fn connect(&self, addr: SocketAddr) -> Result<PeerConnection> {
        let connect = async {
            let stream = TcpStream::connect(addr).await?;
            stream.set_nodelay(true)?;
            notice_lost_machine(&stream)?;
            let name = ServerName::try_from(HOST_SERVER_NAME).map_err(std::io::Error::other)?;
            let stream = self.tls.connect(name, stream).await?;
            let (sender, connection) = handshake(TokioIo::new(stream))
                .await
                .map_err(std::io::Error::other)?;
            tokio::spawn(connection);
            Ok(PeerConnection(sender))
        };
        let connected = tokio::time::timeout(CONNECT_TIME, connect).await;
        connected
            .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
            .map_err(|e: std::io::Error| {
                HostError::new(ErrorKind::Unavailable, format!("the host at {addr}: {e}"))
            })
    }

    /// Fetches a JSON document that a host answers itself.
    pub(crate) async fn get<T: DeserializeOwned>(&self, addr: SocketAddr, path: &str) -> Result<T> {
        let request = Request::get(path);
        let request = request.body(Body::empty()).expect("a valid request");
        let response = self.connect(addr).await?.send(request).await?;
        let body = axum::body::to_bytes(response.into_body(), MAX_DOCUMENT);
        let body = body.await.map_err(|e| HostError::failed(e.to_string()))?;
        serde_json::from_slice(&body)
            .map_err(std::io::Error::from)
            .context(format!("reading the answer of the host at {addr}"))
    }

    /// Posts a long request that a host carries out itself. Returns its result.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        addr: SocketAddr,
        path: &str,
        body: &impl Serialize,
    ) -> Result<T> {
        let body = serde_json::to_vec(body).expect("a request has only text keys");
        let request = Request::post(path)
            .header(CONTENT_TYPE, "application/json")
            .body(Body::from(body))
            .expect("a valid request");
        let response = self.connect(addr).await?.send(request).await?;
        let mut lines = read_lines(response).await?;
        while let Some(Ok(line)) = lines.next().await {
            match serde_json::from_str(&line) {
                Ok(Event::Progress(_)) => {}
                Ok(Event::Done { result }) => return Ok(result),
                Ok(Event::Error { error }) => return Err(error.into()),
                Err(_) => break,
            }
        }
        Err(broken_answer())
    }
}

/// Reads the lines of an answer, or the error with which a host refused a request.
pub(crate) async fn read_lines(
    response: Response,
) -> Result<impl Stream<Item = Result<String, LinesCodecError>> + Unpin + use<>> {
    if !response.status().is_success() {
        let body = axum::body::to_bytes(response.into_body(), MAX_REFUSAL).await;
        let refusal = serde_json::from_slice::<ApiError>(&body.unwrap_or_default());
        return Err(refusal.map_or_else(|_| broken_answer(), HostError::from));
    }
    let bytes = response.into_body().into_data_stream();
    let bytes = StreamReader::new(bytes.map_err(std::io::Error::other));
    let codec = LinesCodec::new_with_max_length(MAX_LINE);
    Ok(FramedRead::new(bytes, codec))
}

fn broken_answer() -> HostError {
    let text = "another host sent half an answer";
    HostError::new(ErrorKind::Unavailable, text)
}

/// A connection for one request.
pub(crate) struct PeerConnection(SendRequest<Body>);

impl PeerConnection {
    /// Sends a request that its receiver does not forward again.
    pub(crate) async fn send(mut self, mut request: Request) -> Result<Response> {
        let mark = HeaderValue::from_static("1");
        let headers = request.headers_mut();
        headers.insert(FORWARDED, mark);
        // HTTP/1.1 requires a Host header. Its value does not matter here.
        let host = headers.entry(HOST);
        host.or_insert(HeaderValue::from_static("tidepool"));
        let response = self.0.send_request(request).await.map_err(|e| {
            let text = format!("the connection to the sandbox's host broke: {e}");
            HostError::new(ErrorKind::Unavailable, text)
        })?;
        Ok(response.map(Body::new))
    }
}

/// Sends a request for a sandbox to the host that has it, or lets this one answer.
pub(crate) async fn forward(
    State(host): State<Arc<Host>>,
    Path(parameters): Path<HashMap<String, String>>,
    request: Request,
    next: Next,
) -> Response {
    let is_final = request.headers().contains_key(FORWARDED);
    let (Some(cluster), false) = (&host.cluster, is_final) else {
        return next.run(request).await;
    };
    let which = parameters.get("sandbox").map_or("", String::as_str);
    let until = Instant::now() + WAIT;
    loop {
        let remote = match host.locate(which).await {
            Ok(Location::At(remote)) => remote,
            Ok(_) => return next.run(request).await,
            Err(e) => return e.into_response(),
        };
        match cluster.peers.connect(remote.addr).await {
            Ok(connection) => {
                let response = connection.send(request).await;
                return response.unwrap_or_else(IntoResponse::into_response);
            }
            Err(e) if Instant::now() > until => return e.into_response(),
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }
}

impl Host {
    /// Lists the sandboxes that this host knows, oldest first.
    pub(crate) fn list_here(&self) -> Vec<SandboxInfo> {
        self.all().iter().map(|s| self.describe(s)).collect()
    }

    /// Lists the sandboxes of all hosts, oldest first.
    pub(crate) async fn list_everywhere(&self) -> Result<Vec<SandboxInfo>> {
        let Some(cluster) = &self.cluster else {
            return Ok(self.list_here());
        };
        self.learn_sandboxes().await?;
        let mut sandboxes = self.list_here();
        let hosts = self.transfer.client.hosts().await?;
        let others = hosts.iter().filter(|host| {
            host.id != cluster.id.0[..] && HostState::of(host.state).is_some_and(|s| s.has_lease())
        });
        let lists = others
            .filter_map(|host| host.addr.parse().ok())
            .map(|addr| {
                let list = cluster.peers.get::<Vec<SandboxInfo>>(addr, "/v1/sandboxes");
                tokio::time::timeout(LIST_TIME, list)
            });
        let lists = futures::future::join_all(lists).await;
        // Skip hosts that do not answer. Their sandboxes stay listed as dead.
        for running in lists.into_iter().flatten().flatten().flatten() {
            let is_here = running.state != SandboxState::Dead;
            let known = sandboxes.iter_mut().find(|s| s.id == running.id);
            if let Some(known) = known.filter(|_| is_here) {
                *known = running;
            }
        }
        Ok(sandboxes)
    }
}
