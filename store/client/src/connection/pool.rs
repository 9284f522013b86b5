//! [`ConnectionPool`]: one connection for each address, opened on demand and again after a failure.
//!
//! The router sends every request through it.

use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex as StdMutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, Endpoint};
use tidepool_proto::wire::{self, response};
use tidepool_proto::{ErrorKind, NodeId};
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::exchange::{AttemptError, Patience, classify_connection_error, exchange};
use super::tls::tls_config;
use super::transport;
use crate::certificate::identify_node;
use crate::config::ClientConfig;
use crate::error::ClientError;
use crate::identity::ClientIdentity;

/// The connection to one address. Callers that arrive during a handshake wait for its result.
#[derive(Default)]
struct Slot {
    connection: Option<Connection>,
    /// The node at its other end.
    node: Option<NodeId>,
    last_failure: Option<(Instant, ClientError)>,
}

type SharedSlot = Arc<Mutex<Slot>>;

pub(crate) struct ConnectionPool {
    endpoint: Endpoint,
    runtime: Handle,
    tls: StdMutex<quinn::ClientConfig>,
    server_name: String,
    slots: StdMutex<HashMap<SocketAddr, SharedSlot>>,
}

impl ConnectionPool {
    pub(crate) fn new(config: &ClientConfig) -> Result<Self, ClientError> {
        let invalid = |text: String| ClientError::new(ErrorKind::Invalid, text);
        let Some(first) = config.addrs.first() else {
            return Err(invalid(
                "no store address is configured; give at least one".into(),
            ));
        };
        let local: SocketAddr = if first.is_ipv4() {
            (Ipv4Addr::UNSPECIFIED, 0).into()
        } else {
            (Ipv6Addr::UNSPECIFIED, 0).into()
        };
        let socket_error = |e: std::io::Error| {
            ClientError::new(
                ErrorKind::Failed,
                format!("cannot open a UDP socket on {local}: {e}"),
            )
        };
        let endpoint = transport::open_dialer(local.ip()).map_err(socket_error)?;
        Ok(Self {
            endpoint,
            runtime: Handle::current(),
            tls: StdMutex::new(configure_tls(&config.identity, &config.addrs)?),
            server_name: config.server_name.clone(),
            slots: StdMutex::default(),
        })
    }

    /// Shows another certificate from now on. Requests under way end on their old connections.
    pub(crate) fn replace_identity(
        &self,
        identity: &ClientIdentity,
        addrs: &[SocketAddr],
    ) -> Result<(), ClientError> {
        *self.tls.lock().unwrap_or_else(PoisonError::into_inner) = configure_tls(identity, addrs)?;
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.clear();
        Ok(())
    }

    /// Returns the round-trip time to an address that has an open connection.
    pub(crate) fn rtt(&self, addr: SocketAddr) -> Option<Duration> {
        let slot = self.slot(addr);
        let slot = slot.try_lock().ok()?;
        let connection = slot.connection.as_ref();
        connection
            .filter(|c| c.close_reason().is_none())
            .map(Connection::rtt)
    }

    fn slot(&self, addr: SocketAddr) -> SharedSlot {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.entry(addr).or_default().clone()
    }

    /// Fails if another node has the address of `node` by now.
    pub(crate) async fn expect_node(
        &self,
        addr: SocketAddr,
        node: NodeId,
        patience: Patience,
    ) -> Result<(), AttemptError> {
        let slot = self.slot(addr);
        self.connect(&slot, addr, patience).await?;
        match slot.lock().await.node {
            Some(other) if other != node => Err(AttemptError::Unreachable(ClientError::new(
                ErrorKind::Unavailable,
                format!(
                    "store node {other} answers at {addr}, the last known address of node {node}"
                ),
            ))),
            _ => Ok(()),
        }
    }

    /// Sends a request to an address and waits for the reply.
    pub(crate) async fn exchange(
        &self,
        addr: SocketAddr,
        frame: Vec<Bytes>,
        patience: Patience,
    ) -> Result<response::Op, AttemptError> {
        let slot = self.slot(addr);
        let connection = self.connect(&slot, addr, patience).await?;
        let reply = exchange(&connection, addr, frame, patience).await;
        if let Err(AttemptError::Unreachable(_)) = &reply
            && connection.close_reason().is_some()
        {
            let mut slot = slot.lock().await;
            let is_same = |c: &Connection| c.stable_id() == connection.stable_id();
            if slot.connection.as_ref().is_some_and(is_same) {
                slot.connection = None;
            }
        }
        reply
    }

    /// Returns the open connection to an address, or opens one.
    async fn connect(
        &self,
        slot: &SharedSlot,
        addr: SocketAddr,
        patience: Patience,
    ) -> Result<Connection, AttemptError> {
        let arrived = Instant::now();
        let mut slot = slot.lock().await;
        if let Some(connection) = &slot.connection
            && connection.close_reason().is_none()
        {
            return Ok(connection.clone());
        }
        // Callers that waited for a failed handshake share its error. Otherwise each of them would
        // wait for a time-out of its own, one after the other.
        if let Some((at, error)) = &slot.last_failure
            && *at >= arrived
        {
            return Err(AttemptError::Unreachable(error.clone()));
        }
        let fresh = match slot.last_failure {
            Some(_) => self.open_fresh_endpoint().await,
            None => None,
        };
        let endpoint = fresh.as_ref().unwrap_or(&self.endpoint);
        let result = self
            .handshake(endpoint, addr, patience.handshake_timeout())
            .await;
        match &result {
            Ok(connection) => {
                slot.connection = Some(connection.clone());
                slot.node = identify_node(connection);
            }
            Err(AttemptError::Unreachable(error)) => {
                slot.last_failure = Some((Instant::now(), error.clone()));
            }
            Err(_) => {}
        }
        result
    }

    /// It belongs to the runtime of the first one, and so to its network namespace.
    async fn open_fresh_endpoint(&self) -> Option<Endpoint> {
        let ip = self.endpoint.local_addr().ok()?.ip();
        self.runtime
            .spawn(async move { transport::open_dialer(ip) })
            .await
            .ok()?
            .ok()
    }

    async fn handshake(
        &self,
        endpoint: &Endpoint,
        addr: SocketAddr,
        limit: Duration,
    ) -> Result<Connection, AttemptError> {
        let tls = (self.tls.lock().unwrap_or_else(PoisonError::into_inner)).clone();
        let connecting = endpoint
            .connect_with(tls, addr, &self.server_name)
            .map_err(|e| {
                let kind = match e {
                    // This program is ending. Its caller may repeat the request on another host.
                    quinn::ConnectError::EndpointStopping => ErrorKind::Unavailable,
                    _ => ErrorKind::Invalid,
                };
                AttemptError::Final(ClientError::new(
                    kind,
                    format!("cannot connect to store node {addr}: {e}"),
                ))
            })?;
        match timeout(limit, connecting).await {
            Ok(connected) => connected.map_err(|e| classify_connection_error(addr, &e)),
            Err(_) => Err(AttemptError::Unreachable(ClientError::new(
                ErrorKind::Unavailable,
                format!("store node {addr} did not complete a handshake within {limit:?}"),
            ))),
        }
    }
}

fn configure_tls(
    identity: &ClientIdentity,
    addrs: &[SocketAddr],
) -> Result<quinn::ClientConfig, ClientError> {
    let tls = tls_config(identity, wire::ALPN);
    let mut tls = tls.map_err(|text| ClientError::new(ErrorKind::Invalid, text))?;
    tls.transport_config(transport::client_connection(transport::all_loopback(addrs)));
    Ok(tls)
}

impl Drop for ConnectionPool {
    fn drop(&mut self) {
        self.endpoint.close(0u32.into(), b"done");
    }
}
