//! The API for other hosts and for users: TCP with TLS, certificates on both sides.
//! `daemon/startup.rs` starts the listener, and `main.rs` serves it.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tidepool_proto::DomainId;
use tidepool_store_client::ClientIdentity;
use tidepool_store_client::host_tls::server_config;
use tidepool_store_node::Role;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use crate::error::{Context, HostError, Result};

/// Handshakes at a time. Others wait in the kernel's queue.
const MAX_HANDSHAKES: usize = 128;
const HANDSHAKE_TIME: Duration = Duration::from_secs(5);
/// A pause after a failed accept, mostly for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

type Connection = (TlsStream<TcpStream>, SocketAddr);

/// Yields connections whose certificate allows to use the API.
pub struct TlsListener {
    accepted: mpsc::Receiver<Connection>,
    addr: SocketAddr,
}

impl TlsListener {
    /// Starts to accept connections of hosts and users of a domain.
    pub fn start(
        listener: std::net::TcpListener,
        identity: &ClientIdentity,
        domain: DomainId,
    ) -> Result<Self> {
        let addr = listener.local_addr().context("reading the API's address")?;
        let listener = TcpListener::from_std(listener).context("listening for hosts")?;
        let config = server_config(identity)
            .map_err(|e| HostError::failed(format!("the certificate of this host: {e}")))?;
        let (sender, accepted) = mpsc::channel(MAX_HANDSHAKES);
        tokio::spawn(accept_all(
            listener,
            TlsAcceptor::from(config),
            Arc::new(domain),
            sender,
        ));
        Ok(Self { accepted, addr })
    }
}

impl axum::serve::Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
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
    tls: TlsAcceptor,
    domain: Arc<DomainId>,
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
        let (tls, domain, accepted) = (tls.clone(), domain.clone(), accepted.clone());
        tokio::spawn(async move {
            // Lines of output are small and wanted at once.
            let _ = stream.set_nodelay(true);
            let handshake = tokio::time::timeout(HANDSHAKE_TIME, tls.accept(stream));
            match handshake.await {
                Ok(Ok(stream)) if may_use_api(&stream, &domain) => {
                    drop(permit);
                    let _ = accepted.send((stream, addr)).await;
                }
                Ok(Ok(_)) => tracing::warn!(%addr, "refused a certificate that is not for the API"),
                Ok(Err(e)) => tracing::debug!(%addr, error = %e, "a TLS handshake failed"),
                Err(_) => tracing::debug!(%addr, "a TLS handshake took too long"),
            }
        });
    }
}

/// Returns whether a certificate is that of a host or a user of the domain. TLS has verified it.
fn may_use_api(stream: &TlsStream<TcpStream>, domain: &DomainId) -> bool {
    let (_, connection) = stream.get_ref();
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    let role = certificate.and_then(|der| tidepool_store_node::role_of(der).ok());
    matches!(role, Some(Role::Host(of) | Role::User(of)) if of == *domain)
}
