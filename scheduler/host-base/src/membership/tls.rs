//! The API for other hosts and for users: TCP with TLS. A caller shows a certificate, or
//! later a token.
//! `daemon/startup.rs` starts the listener, and `main.rs` serves it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tidepool_basics::tasks;
use tidepool_proto::{DomainId, ErrorKind};
use tidepool_store_client::certificate::CertificateFacts;
use tidepool_store_node::Role;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::server::TlsStream;

use crate::clock::now_ms;
use crate::error::{Context, HostError, Result};
use crate::membership::admitted::{AdmittedStream, ShownCertificate};
use crate::membership::certificate::HostCertificate;
use crate::membership::pass::Pass;
use crate::membership::revocations::Revocations;

/// Handshakes at a time. Others wait in the kernel's queue.
const MAX_HANDSHAKES: usize = 128;
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// Connections that have shown no credentials yet. Further ones are closed.
pub const MAX_STRANGERS: usize = 2048;
/// A pause after a failed accept, mostly for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

type Connection = (AdmittedStream, SocketAddr);

/// The knowledge that decides which connections are admitted.
pub struct Admission {
    pub certificate: Arc<HostCertificate>,
    pub revocations: Arc<Revocations>,
    pub strangers: Arc<Semaphore>,
    pub domain: DomainId,
}

/// Yields connections that have no certificate, or one that allows to use the API.
pub struct TlsListener {
    accepted: mpsc::Receiver<Connection>,
    addr: SocketAddr,
}

impl TlsListener {
    /// Starts to accept connections of operators, and of a domain's hosts and users.
    pub fn start(listener: std::net::TcpListener, admission: Admission) -> Result<Self> {
        let addr = listener.local_addr().context("reading the API's address")?;
        let listener = TcpListener::from_std(listener).context("listening for hosts")?;
        let (sender, accepted) = mpsc::channel(MAX_HANDSHAKES);
        tasks::spawn(accept_all(listener, Arc::new(admission), sender));
        Ok(Self { accepted, addr })
    }
}

impl axum::serve::Listener for TlsListener {
    type Io = AdmittedStream;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> Connection {
        match self.accepted.recv().await {
            Some(connection) => connection,
            None => std::future::pending().await,
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.addr)
    }
}

async fn accept_all(
    listener: TcpListener,
    admission: Arc<Admission>,
    accepted: mpsc::Sender<Connection>,
) {
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    while let Ok(permit) = handshakes.clone().acquire_owned().await {
        let (stream, addr) = match listener.accept().await {
            Ok(connection) => connection,
            Err(e) => {
                tracing::debug!(error = %e, "cannot accept a connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let (admission, accepted) = (admission.clone(), accepted.clone());
        tasks::spawn(async move {
            // Lines of output are small and wanted at once.
            let _ = stream.set_nodelay(true);
            let admitted = tokio::time::timeout(HANDSHAKE_TIME, admit(&admission, stream, addr));
            match admitted.await {
                Ok(Some(stream)) => {
                    drop(permit);
                    let _ = accepted.send((stream, addr)).await;
                }
                Ok(None) => {}
                Err(_) => tracing::debug!(%addr, "a TLS handshake took too long"),
            }
        });
    }
}

/// Returns the connection if its certificate allows to use the API. Otherwise tells the caller why
/// not: a connection that only closes looks like a lost host, and would be tried again.
async fn admit(
    admission: &Admission,
    stream: TcpStream,
    addr: SocketAddr,
) -> Option<AdmittedStream> {
    let tls = admission.certificate.get().accepting.clone();
    let stream = match tls.accept(stream).into_fallible().await {
        Ok(stream) => stream,
        Err((e, stream)) => {
            tracing::debug!(%addr, error = %e, "a TLS handshake failed");
            close_gently(stream).await;
            return None;
        }
    };
    let Some([shown, ..]) = stream.get_ref().1.peer_certificates() else {
        return Some(AdmittedStream {
            pass: Pass::of_stranger(admission.strangers.clone().try_acquire_owned().ok()?),
            stream,
            certificate: None,
        });
    };
    let role = tidepool_store_node::role_of(shown).ok();
    let CertificateFacts { serial, validity } = CertificateFacts::from_der(shown).ok()?;
    // TLS does not check the certificate of a session that it resumes.
    let ended = if validity.expires_ms <= now_ms() {
        Some("it has expired".to_owned())
    } else {
        let is_of_host = matches!(role, Some(Role::Host(_)));
        (admission.revocations).watch_expiry(serial, validity.expires_ms, is_of_host);
        let is_revoked = admission.revocations.contains(&serial);
        is_revoked.then(|| "it was revoked".to_owned())
    };
    let Some(reason) = ended.or_else(|| judge_role(role.clone(), &admission.domain)) else {
        return Some(AdmittedStream {
            stream,
            pass: Pass::without_end(),
            certificate: Some(ShownCertificate {
                role,
                serial,
                revocations: admission.revocations.clone(),
            }),
        });
    };
    tracing::warn!(%addr, reason, "refused a certificate that is not for the API");
    refuse_request(stream, &reason).await;
    None
}

/// Returns why a role may not use the API of a domain's host, or `None` if it may.
fn judge_role(role: Option<Role>, domain: &DomainId) -> Option<String> {
    Some(match role {
        Some(Role::Operator) => return None,
        Some(Role::Host(of) | Role::User(of)) if of == *domain => return None,
        Some(Role::Host(of) | Role::User(of)) => {
            format!("it is for the domain {of}, and this host serves another")
        }
        Some(role) => format!("it has the role {}", role.name()),
        None => "it names no role".to_owned(),
    })
}

/// Answers one request with status 403. It never reaches the API's routes.
async fn refuse_request(stream: TlsStream<TcpStream>, reason: &str) {
    let text = format!(
        "the host refused the certificate: {reason}; use one of an operator, or of a user of the \
         host's domain"
    );
    let error = HostError::new(ErrorKind::Denied, text).to_api();
    let refuse = service_fn(|_| {
        let response = (StatusCode::FORBIDDEN, Json(&error)).into_response();
        std::future::ready(Ok::<_, !>(response))
    });
    let mut http = hyper::server::conn::http1::Builder::new();
    let connection = http
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), refuse);
    if let Ok(parts) = connection.without_shutdown().await {
        close_gently(parts.io.into_inner()).await;
    }
}

/// Reads until the caller closes. Closing on unread bytes would reset the connection, and the
/// caller could miss the refusal.
async fn close_gently(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let _ = stream.shutdown().await;
    let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
}
