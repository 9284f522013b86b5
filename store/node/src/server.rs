//! The QUIC server: admits connections, reads requests and sends answers. [`crate::api`] handles
//! the requests.
//!
//! Memory is bounded by the bytes of requests that are handled at a time, over all connections.
//! A client that sends or reads too slowly loses its request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, Endpoint, Incoming, RecvStream, SendStream};
use tidepool_proto::ErrorKind;
use tidepool_proto::wire::{self, Request, WireError};
use tidepool_store_client::frame::{self, FrameError};
use tidepool_store_client::transport;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::api::{self, Api, ApiResponse, roles};
use crate::context::NodeContext;
use crate::membership::caller::{Caller, Role};
use crate::membership::cluster;
use crate::membership::expiry::{has_expired, wait_for_expiry};
use crate::request_error::RequestError;
use crate::request_memory::{RequestMemory, Reservation, Share};

const MAX_CONNECTIONS: usize = 1024;
/// With this many unfinished handshakes, a new client must first prove that its address is real.
const MAX_UNPROVEN_HANDSHAKES: usize = 64;
/// Limit of concurrent long answers, of a little more than [`wire::ANSWER_BYTES`] each.
const MAX_LONG_ANSWERS: usize = 32;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for receiving a request and for sending an answer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Server {
    api: Arc<Api>,
    context: Arc<NodeContext>,
    request_memory: RequestMemory,
    handshake_permits: Arc<Semaphore>,
    /// Held from building a long answer until it is sent.
    long_answer_permits: Semaphore,
}

impl Server {
    pub(crate) fn new(api: Arc<Api>, context: Arc<NodeContext>) -> Self {
        Self {
            api,
            context,
            request_memory: RequestMemory::new(),
            handshake_permits: Arc::new(Semaphore::new(MAX_UNPROVEN_HANDSHAKES)),
            long_answer_permits: Semaphore::new(MAX_LONG_ANSWERS),
        }
    }

    /// Serves until the endpoint is closed.
    pub(crate) async fn run(self: Arc<Self>, endpoint: Endpoint) {
        let mut connections = JoinSet::new();
        while let Some(incoming) = endpoint.accept().await {
            while connections.try_join_next().is_some() {}
            let handshake = self.handshake_permits.clone().try_acquire_owned().ok();
            if handshake.is_none() && !incoming.remote_address_validated() {
                // A real client comes back with the retry token. A spoofed address never does.
                let _ = incoming.retry();
                continue;
            }
            if connections.len() >= MAX_CONNECTIONS {
                self.context.counters.add_refused();
                incoming.refuse();
                continue;
            }
            connections.spawn(self.clone().serve_connection(incoming, handshake));
        }
    }

    /// `handshake` is a permit that the connection holds until it is established.
    async fn serve_connection(
        self: Arc<Self>,
        incoming: Incoming,
        handshake: Option<OwnedSemaphorePermit>,
    ) {
        let peer = incoming.remote_address();
        let connection = match timeout(HANDSHAKE_TIMEOUT, incoming).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(e)) => return self.log_refused_connection(peer, &e.to_string()),
            Err(_) => return self.log_refused_connection(peer, "the handshake timed out"),
        };
        drop(handshake);
        let refuse = |why: &str| {
            self.log_refused_connection(peer, why);
            connection.close(transport::DENIED.into(), why.as_bytes());
        };
        let caller = match Caller::of(&connection) {
            Ok(caller) => Arc::new(caller),
            Err(e) => return refuse(&e.to_string()),
        };
        if negotiated_protocol(&connection).as_deref() == Some(wire::PEER_ALPN) {
            return match cluster::admit_node(&self.context, &caller) {
                Ok(node) => self.context.peers.run(node, connection).await,
                Err(why) => refuse(&why),
            };
        }
        // A removed node may not connect as a client either.
        if caller.role == Role::Store
            && let Err(why) = cluster::admit_node(&self.context, &caller)
        {
            return refuse(&why);
        }
        let expired = format!("certificate {} has expired", caller.serial.short());
        if caller.role != Role::Store && has_expired(&connection) {
            return refuse(&expired);
        }
        let share = self.request_memory.share_of(&caller);
        // Dropping the set aborts the requests of a closed connection. Clients repeat them.
        let mut requests = JoinSet::new();
        let mut expiry = std::pin::pin!(wait_for_expiry(&self.context, &connection));
        loop {
            let accepted = tokio::select! {
                accepted = connection.accept_bi() => accepted,
                () = &mut expiry => return refuse(&expired),
            };
            match accepted {
                Ok(_) if self.context.revocations.contains(&caller.serial) => {
                    return refuse(&format!(
                        "certificate {} was revoked",
                        caller.serial.short()
                    ));
                }
                Ok((send, recv)) => {
                    while requests.try_join_next().is_some() {}
                    let (server, caller) = (self.clone(), caller.clone());
                    let (connection, share) = (connection.clone(), share.clone());
                    requests.spawn(async move {
                        let peer = connection.remote_address();
                        server
                            .serve_request(peer, &caller, &share, send, recv)
                            .await;
                    });
                }
                Err(e) => {
                    tracing::debug!(%peer, reason = %e, "connection ended");
                    return;
                }
            }
        }
    }

    fn log_refused_connection(&self, peer: SocketAddr, why: &str) {
        self.context.counters.add_refused();
        tracing::warn!(%peer, %why, "refused a connection");
    }

    async fn serve_request(
        &self,
        peer: SocketAddr,
        caller: &Caller,
        share: &Share,
        mut send: SendStream,
        mut recv: RecvStream,
    ) {
        let answer = self.answer_next(peer, caller, share, &mut recv).await;
        let Some((answer, _long_answer_permit)) = answer else {
            return;
        };
        self.context.counters.add_request();
        let _ = recv.stop(0u32.into());
        let frame = answer.into_frame().or_else(|e| {
            tracing::error!(%peer, error = %e, "cannot encode an answer");
            let error = RequestError::new(ErrorKind::Failed, e.to_string());
            ApiResponse::from(error.into_response()).into_frame()
        });
        let Ok(mut frame) = frame else { return };
        let len = frame.iter().map(Bytes::len).sum();
        let _ = send.set_priority(transport::priority(len));
        if let Ok(Err(e)) = timeout(TRANSFER_TIMEOUT, send.write_all_chunks(&mut frame)).await {
            tracing::debug!(%peer, error = %e, "cannot send an answer");
        }
        let _ = send.finish();
    }

    /// Reads a request and answers it. Returns `None` if no complete request arrives, or if the
    /// client has to ask another node.
    async fn answer_next(
        &self,
        peer: SocketAddr,
        caller: &Caller,
        share: &Share,
        recv: &mut RecvStream,
    ) -> Option<(ApiResponse, Option<SemaphorePermit<'_>>)> {
        let frame = self.read_frame(caller, share, recv);
        let (bytes, _reservation) = match timeout(TRANSFER_TIMEOUT, frame).await {
            Ok(Ok(frame)) => frame,
            Ok(Err(FrameError::Wire(e))) => return Some((self.refuse_invalid(peer, &e), None)),
            Ok(Err(FrameError::Read(e))) => {
                tracing::debug!(%peer, error = %e, "request ended early");
                return None;
            }
            Err(_) => {
                self.context.counters.add_refused();
                tracing::warn!(%peer, "request timed out");
                return None;
            }
        };
        let request = match wire::decode::<Request>(bytes) {
            Ok(request) => request,
            Err(e) => return Some((self.refuse_invalid(peer, &e), None)),
        };
        if let Some(op) = &request.op
            && !roles::is_allowed(&caller.role, op)
        {
            return Some((self.refuse_role(peer, caller), None));
        }
        // A stuck node would name itself as leader and look healthy. Only its chunks stay valid.
        let is_for_chunks = matches!(request.op, Some(wire::request::Op::Get(_)));
        if !is_for_chunks && self.context.driver.is_stuck() {
            return None;
        }
        let permit = if api::has_long_answer(&request) {
            self.long_answer_permits.acquire().await.ok()
        } else {
            None
        };
        Some((self.api.answer(caller, request).await, permit))
    }

    /// Reads a frame, with memory reserved for it.
    async fn read_frame(
        &self,
        caller: &Caller,
        share: &Share,
        recv: &mut RecvStream,
    ) -> Result<(Bytes, Reservation<'_>), FrameError> {
        let len = frame::read_len(recv).await?;
        // The holder of a join token needs only short requests.
        if caller.role == Role::Join && len > frame::HEAD {
            return Err(WireError::TooMany {
                items: "bytes in a request to join",
                len,
                limit: frame::HEAD,
            }
            .into());
        }
        frame::read_reserved_body(recv, len, self.request_memory.reserve(share, len)).await
    }

    fn refuse_invalid(&self, peer: SocketAddr, e: &WireError) -> ApiResponse {
        self.context.counters.add_refused();
        tracing::warn!(%peer, error = %e, "refused an invalid request");
        RequestError::invalid(e.to_string()).into_response().into()
    }

    fn refuse_role(&self, peer: SocketAddr, caller: &Caller) -> ApiResponse {
        self.context.counters.add_refused();
        let role = caller.role.name();
        tracing::warn!(%peer, role, name = %caller.name, "refused a request of this role");
        let text = format!("a certificate of role {role} does not allow this request");
        RequestError::new(ErrorKind::Denied, text)
            .into_response()
            .into()
    }
}

fn negotiated_protocol(connection: &Connection) -> Option<Vec<u8>> {
    let data = connection.handshake_data()?;
    let data = data
        .downcast::<quinn::crypto::rustls::HandshakeData>()
        .ok()?;
    data.protocol
}
