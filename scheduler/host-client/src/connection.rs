//! One HTTP/1.1 connection, which carries one request at a time.

use std::error::Error;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::BodyExt;
use http_body_util::combinators::UnsyncBoxBody;
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::header::{HOST, HeaderMap, HeaderValue};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;
use tokio_rustls::rustls::{self, AlertDescription};

use crate::error::{ClientError, Result};

/// How long a failed request waits for its connection to tell the cause.
const CAUSE_TIME: Duration = Duration::from_secs(1);

type BoxError = Box<dyn Error + Send + Sync>;
pub(crate) type RequestBody = UnsyncBoxBody<Bytes, BoxError>;

/// A TCP stream to a port of a sandbox.
pub type Tunnel = TokioIo<Upgraded>;

/// Hyper's client is large. Behind this trait it is compiled once, for all kinds of stream.
trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for S {}

/// A connection to an HTTP server, on which no request is under way.
pub struct Connection {
    sender: SendRequest<RequestBody>,
    driver: JoinHandle<hyper::Result<()>>,
    /// Set in the next request.
    pub(crate) headers: HeaderMap,
}

impl Connection {
    /// Begins to speak HTTP on a stream.
    pub async fn over(
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    ) -> Result<Self> {
        Self::begin(Box::new(stream), Builder::new()).await
    }

    /// Begins to speak HTTP to a server in a sandbox. Some servers know the names of headers only
    /// in their usual case, such as `Content-Type`.
    pub async fn over_port(tunnel: Tunnel) -> Result<Self> {
        let mut builder = Builder::new();
        builder.title_case_headers(true);
        Self::begin(Box::new(tunnel), builder).await
    }

    fn begin(stream: Box<dyn ByteStream>, builder: Builder) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let shaken = builder.handshake(TokioIo::new(stream)).await;
            let (sender, connection) = shaken.map_err(|e| describe_break(&e))?;
            Ok(Self {
                sender,
                // This task ends with the last response.
                driver: tokio::spawn(connection.with_upgrades()),
                headers: HeaderMap::new(),
            })
        })
    }

    /// Passes on a request that a server has received, and returns the response with any status.
    /// After a protocol upgrade, bytes flow between the two connections until they end.
    pub async fn relay<B>(mut self, mut request: Request<B>) -> Result<Response<Incoming>>
    where
        B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
    {
        let caller = hyper::upgrade::on(&mut request);
        let mut response = self.exchange(request.map(box_body)).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            tokio::spawn(join_upgrades(caller, hyper::upgrade::on(&mut response)));
        }
        Ok(response)
    }

    /// Waits until the last response has been read. Returns false if the connection has closed.
    pub async fn wait_until_free(&mut self) -> bool {
        self.sender.ready().await.is_ok()
    }

    pub fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }

    pub(crate) async fn exchange(
        &mut self,
        mut request: Request<RequestBody>,
    ) -> Result<Response<Incoming>> {
        let headers = request.headers_mut();
        headers.extend(std::mem::take(&mut self.headers));
        // HTTP/1.1 requires a Host header. Its value does not matter to a daemon.
        let host = headers.entry(HOST);
        host.or_insert(HeaderValue::from_static("tidepool"));
        let error = match self.sender.send_request(request).await {
            Ok(response) => return Ok(response),
            Err(e) => e,
        };
        // In TLS 1.3 a server refuses a certificate after the client's handshake has ended. If that
        // comes before the request is written, only the driver gets the reason.
        if (error.is_canceled() || error.is_closed())
            && let Ok(Ok(Err(cause))) = tokio::time::timeout(CAUSE_TIME, &mut self.driver).await
        {
            return Err(describe_break(&cause));
        }
        Err(describe_break(&error))
    }
}

pub(crate) fn box_body<B>(body: B) -> RequestBody
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static,
{
    body.map_err(Into::into).boxed_unsync()
}

async fn join_upgrades(caller: OnUpgrade, server: OnUpgrade) {
    if let Ok((caller, server)) = tokio::try_join!(caller, server) {
        let (mut caller, mut server) = (TokioIo::new(caller), TokioIo::new(server));
        let _ = tokio::io::copy_bidirectional(&mut caller, &mut server).await;
    }
}

pub(crate) fn describe_break(e: &hyper::Error) -> ClientError {
    match e.source() {
        // `is_user` means that our own side failed, such as the stream of an upload.
        Some(cause) if e.is_user() => ClientError::Upload(cause.to_string()),
        Some(cause) => match cause.downcast_ref().and_then(find_refusal) {
            Some(refusal) => ClientError::CertificateRefused(format!("the host {refusal}")),
            None => ClientError::Lost(format!("{e}: {cause}")),
        },
        None => ClientError::Lost(e.to_string()),
    }
}

/// Describes an error of TLS that concerns a certificate, as a sentence about the host without its
/// subject. Returns `None` for any other error.
pub(crate) fn find_refusal(e: &io::Error) -> Option<String> {
    use AlertDescription::*;
    match e.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(why) => Some(format!(
            "has a certificate that this client's ca.pem does not vouch for ({why}); it may belong \
             to another cluster"
        )),
        rustls::Error::AlertReceived(CertificateExpired) => {
            Some("refused the certificate: it has expired, or the clocks differ".into())
        }
        rustls::Error::AlertReceived(
            alert @ (BadCertificate
            | UnsupportedCertificate
            | CertificateRevoked
            | CertificateUnknown
            | CertificateRequired
            | UnknownCA
            | DecryptError
            | AccessDenied),
        ) => Some(format!(
            "refused the certificate ({alert:?}); it may belong to another cluster"
        )),
        _ => None,
    }
}
