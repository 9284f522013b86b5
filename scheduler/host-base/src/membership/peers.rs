//! Calls of this host to the API of other hosts. `Membership` owns [`Peers`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::HeaderName;
use axum::response::Response;
pub use tidepool_host_client::FORWARDED;
use tidepool_host_client::{Call, ClientError, Connection, Detour, HostClient};
use tidepool_proto::ErrorReason;

use crate::error::{HostError, Result};
use crate::membership::certificate::HostCertificate;
use crate::membership::kept::Kept;
use crate::membership::links::Links;
use crate::progress::Reporter;

/// Marks the request of a read-only token, also on its way to another host.
pub const NO_WAKE: HeaderName = HeaderName::from_static("tidepool-no-wake");

/// A kept connection that stays silent for so long may lead into a broken link.
const KEPT_PATIENCE: Duration = Duration::from_secs(2);

/// Connects to other hosts. They answer each request themselves, and forward none.
pub struct Peers {
    certificate: Arc<HostCertificate>,
    pub links: Links,
    pub kept: Arc<Kept>,
}

impl Peers {
    pub(crate) fn new(certificate: Arc<HostCertificate>) -> Self {
        Self {
            certificate,
            links: Links::default(),
            kept: Kept::start(),
        }
    }

    pub async fn ask<T>(&self, addr: SocketAddr, call: Call<T>) -> Result<T> {
        let response = self.choose_way(addr).ask(&call).await;
        response.map_err(|e| self.note_failure(addr, e))
    }

    /// As [`Self::ask`], with further headers. Passes the progress of a long request on.
    pub async fn follow<T>(
        &self,
        addr: SocketAddr,
        call: Call<T>,
        headers: &[(HeaderName, &str)],
        report: &Reporter,
    ) -> Result<T> {
        let client = self.prepare_client(addr, headers);
        let response = client.follow(&call, |p| report.progress(&p.stage, p.done, p.total));
        response.await.map_err(|e| self.note_failure(addr, e))
    }

    /// As [`Self::ask`], and returns the connection, which the caller may keep. With `may_repeat`,
    /// it first tries a kept connection.
    pub async fn ask_and_keep<T>(
        &self,
        addr: SocketAddr,
        call: &Call<T>,
        headers: &[(HeaderName, &str)],
        may_repeat: bool,
    ) -> Result<(T, Connection)> {
        let client = self.prepare_client(addr, headers);
        if may_repeat && let Some(mut connection) = self.kept.take_connection(addr) {
            match tokio::time::timeout(KEPT_PATIENCE, client.ask_on(&mut connection, call)).await {
                Ok(Ok(response)) => return Ok((response, connection)),
                Ok(Err(refusal @ ClientError::Api { .. })) => return Err(refusal.into()),
                Ok(Err(_)) | Err(_) => self.kept.drop_connections(addr),
            }
        }
        let connected = client.connect().await;
        let mut connection = connected.map_err(|e| self.note_failure(addr, e))?;
        Ok((client.ask_on(&mut connection, call).await?, connection))
    }

    fn prepare_client(&self, addr: SocketAddr, headers: &[(HeaderName, &str)]) -> HostClient {
        let add = |client: HostClient, (name, value): &(HeaderName, &str)| {
            client.with_header(name.clone(), value)
        };
        headers.iter().fold(self.choose_way(addr), add)
    }

    /// Connects to a host, to pass a client's request on.
    pub async fn connect(&self, addr: SocketAddr) -> Result<PeerConnection> {
        let connection = self.choose_way(addr).connect().await.map(PeerConnection);
        connection.map_err(|e| self.note_failure(addr, e))
    }

    /// Returns whether a host takes a connection, directly or by this detour.
    pub async fn probe(&self, addr: SocketAddr, detour: Option<Detour>) -> bool {
        let client = self.choose_host(addr).with_detour(detour);
        client.connect().await.is_ok()
    }

    fn note_failure(&self, addr: SocketAddr, error: ClientError) -> HostError {
        if matches!(error, ClientError::NoHost { .. }) {
            self.links.suspect(addr);
        }
        error.into()
    }

    fn choose_way(&self, addr: SocketAddr) -> HostClient {
        let detour = self.links.find_broken(addr).and_then(|link| link.detour);
        self.choose_host(addr).with_detour(detour)
    }

    fn choose_host(&self, addr: SocketAddr) -> HostClient {
        HostClient::of_peer(addr, self.certificate.get().calling.clone())
    }
}

/// A connection for one request.
pub struct PeerConnection(Connection);

impl PeerConnection {
    pub async fn send(self, request: Request) -> Result<Response> {
        Ok(self.0.relay(request).await?.map(Body::new))
    }
}

impl From<ClientError> for HostError {
    fn from(e: ClientError) -> Self {
        match e {
            ClientError::Api { error, .. } => error.into(),
            // Also a refused certificate: the address of a lost host may have gone to a stranger.
            _ => {
                let text = format!("asking another host: {e}");
                Self::unavailable(ErrorReason::HostUnavailable, text).with_source(e)
            }
        }
    }
}
