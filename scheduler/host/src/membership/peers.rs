//! The HTTP client with which this host calls the API of other hosts. `Membership` owns it.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::header::{CONTENT_TYPE, HOST};
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use futures::{Stream, StreamExt, TryStreamExt};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tidepool_proto::ErrorReason;
use tidepool_proto::api::{ApiError, Event};
use tidepool_proto::wire::HOST_SERVER_NAME;
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::host_tls::{client_config, notice_lost_machine};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};
use tokio_util::io::StreamReader;

use crate::error::{Context, HostError, Result};

/// The header that marks a forwarded request. The receiver must not forward it again.
pub(crate) const FORWARDED: HeaderName = HeaderName::from_static("tidepool-forwarded");
const CONNECT_TIME: Duration = Duration::from_secs(2);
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
            tokio::spawn(connection.with_upgrades());
            Ok(PeerConnection(sender))
        };
        let connected = tokio::time::timeout(CONNECT_TIME, connect).await;
        connected
            .unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()))
            .map_err(|e: std::io::Error| {
                HostError::unavailable(
                    ErrorReason::HostUnavailable,
                    format!("the host at {addr}: {e}"),
                )
                .with_source(e)
            })
    }

    /// Fetches a JSON document that a host answers itself.
    pub(crate) async fn get<T: DeserializeOwned>(&self, addr: SocketAddr, path: &str) -> Result<T> {
        let request = Request::get(path);
        let request = request.body(Body::empty()).expect("a valid request");
        let response = self.connect(addr).await?.send(request).await?;
        let response = check_status(response).await?;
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
    let response = check_status(response).await?;
    let bytes = response.into_body().into_data_stream();
    let bytes = StreamReader::new(bytes.map_err(std::io::Error::other));
    let codec = LinesCodec::new_with_max_length(MAX_LINE);
    Ok(FramedRead::new(bytes, codec))
}

/// Turns a refusal into its error.
async fn check_status(response: Response) -> Result<Response> {
    if !response.status().is_success() {
        let body = axum::body::to_bytes(response.into_body(), MAX_REFUSAL).await;
        let refusal = serde_json::from_slice::<ApiError>(&body.unwrap_or_default());
        return Err(refusal.map_or_else(|_| broken_answer(), HostError::from));
    }
    Ok(response)
}

fn broken_answer() -> HostError {
    let text = "another host sent half an answer";
    HostError::unavailable(ErrorReason::HostUnavailable, text)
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
        let client = hyper::upgrade::on(&mut request);
        let mut response = self.0.send_request(request).await.map_err(|e| {
            let text = format!("the connection to the sandbox's host broke: {e}");
            HostError::unavailable(ErrorReason::HostUnavailable, text)
        })?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            tokio::spawn(join_upgrades(client, hyper::upgrade::on(&mut response)));
        }
        Ok(response.map(Body::new))
    }
}

/// Passes bytes between two upgraded connections until they end.
async fn join_upgrades(client: OnUpgrade, peer: OnUpgrade) {
    if let Ok((client, peer)) = tokio::try_join!(client, peer) {
        let _ =
            tokio::io::copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(peer)).await;
    }
}
