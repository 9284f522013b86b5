//! One request and its reply on a connection. `pool` calls it for each attempt of the router.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use quinn::{Connection, ConnectionError, RecvStream, SendStream};
use tidepool_proto::ErrorKind;
use tidepool_proto::wire::{self, Response, response};

use super::frame::{self, FrameError};
use super::liveness::{CHECK_INTERVAL, SilenceDetector};
use super::transport;
use crate::error::ClientError;

/// The longest time from the delivery of a request to its reply, and between two parts of the
/// reply, if other nodes could answer instead.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(6);

/// How long a caller waits for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Patience {
    /// No other node can answer: wait until the connection times out.
    OnlyNode,
    /// Other nodes can answer.
    OneOfMany,
    /// Other nodes can answer, and this one was unreachable a moment ago.
    RecentlyUnreachable,
}

impl Patience {
    pub(super) fn handshake_timeout(self) -> Duration {
        match self {
            Patience::OnlyNode => Duration::from_secs(5),
            Patience::OneOfMany => Duration::from_millis(1500),
            Patience::RecentlyUnreachable => Duration::from_millis(500),
        }
    }
}

/// A failed attempt, by what the caller can do next.
pub(crate) enum AttemptError {
    /// Retry, at any node.
    Retry(ClientError),
    /// The node did not answer: try another one.
    Unreachable(ClientError),
    /// Every further attempt would fail too.
    Final(ClientError),
}

/// Sends a request and waits for the reply.
///
/// If other nodes can answer, it gives up on a node that is silent, or has the whole request and
/// does not reply. It waits for a slow transfer: see `docs/design/30-silent-nodes.md`.
pub(super) async fn exchange(
    connection: &Connection,
    addr: SocketAddr,
    frame: Vec<Bytes>,
    patience: Patience,
) -> Result<response::Op, AttemptError> {
    let (send, recv) = connection
        .open_bi()
        .await
        .map_err(|e| classify_connection_error(addr, &e))?;
    let received_parts = AtomicU32::new(0);
    // `stopped` also completes when the node has acknowledged the whole request.
    let mut request_delivered = pin!(send.stopped());
    let mut transfer = pin!(transfer(addr, send, recv, frame, &received_parts));
    if patience == Patience::OnlyNode {
        return transfer.await;
    }
    let give_up = |reason: String| {
        Err(AttemptError::Unreachable(ClientError::new(
            ErrorKind::Unavailable,
            format!("store node {addr} {reason}"),
        )))
    };
    let mut silence = SilenceDetector::new(connection);
    let (mut is_delivered, mut last_parts, mut idle) = (false, 0, Duration::ZERO);
    loop {
        tokio::select! {
            reply = &mut transfer => return reply,
            _ = &mut request_delivered, if !is_delivered => is_delivered = true,
            () = tokio::time::sleep(CHECK_INTERVAL) => {
                if silence.check(connection) {
                    // Closing fails the other requests on this connection at once.
                    connection.close(0u32.into(), b"silence");
                    return give_up("has fallen silent".into());
                }
                let parts = received_parts.load(Relaxed);
                if !is_delivered || parts != last_parts {
                    (last_parts, idle) = (parts, Duration::ZERO);
                }
                idle += CHECK_INTERVAL;
                if idle > REPLY_TIMEOUT {
                    return give_up(format!("did not reply within {REPLY_TIMEOUT:?}"));
                }
            }
        }
    }
}

/// Writes the request and reads the reply. Counts the parts of the reply in `received_parts`.
async fn transfer(
    addr: SocketAddr,
    mut send: SendStream,
    mut recv: RecvStream,
    mut frame: Vec<Bytes>,
    received_parts: &AtomicU32,
) -> Result<response::Op, AttemptError> {
    let _ = send.set_priority(transport::priority(frame.iter().map(Bytes::len).sum()));
    // A node may reply and stop reading before it has the whole request. Its reply counts then.
    let sent = send.write_all_chunks(&mut frame).await;
    let _ = send.finish();
    let count_part = || {
        received_parts.fetch_add(1, Relaxed);
    };
    let bytes = match frame::read_counting(&mut recv, count_part).await {
        Ok(bytes) => bytes,
        Err(FrameError::Read(quinn::ReadError::ConnectionLost(e))) => {
            return Err(classify_connection_error(addr, &e));
        }
        Err(e) => {
            let reason = match sent {
                Err(sent) => format!("{e}; {sent}"),
                Ok(()) => e.to_string(),
            };
            return Err(AttemptError::Unreachable(ClientError::new(
                ErrorKind::Unavailable,
                format!("the reply of store node {addr} broke off: {reason}"),
            )));
        }
    };
    let response: Response = wire::decode(bytes).map_err(|e| AttemptError::Final(e.into()))?;
    match response.op {
        Some(response::Op::Error(e)) => {
            let error = ClientError::new(wire::kind_from_code(e.kind), e.text)
                .with_upload_again(e.upload_again)
                .with_disk_full(e.disk_full)
                .with_reason(e.reason);
            Err(if e.again {
                AttemptError::Retry(error)
            } else {
                AttemptError::Final(error)
            })
        }
        Some(reply) => Ok(reply),
        None => Err(AttemptError::Final(ClientError::unexpected_reply())),
    }
}

/// Classifies a broken connection: a refused certificate is final, as is another QUIC version.
/// Anything else may be temporary.
pub(super) fn classify_connection_error(addr: SocketAddr, e: &ConnectionError) -> AttemptError {
    let code = match e {
        ConnectionError::TransportError(e) => Some(u64::from(e.code)),
        ConnectionError::ConnectionClosed(c) => Some(u64::from(c.error_code)),
        ConnectionError::ApplicationClosed(c) if c.error_code == transport::DENIED.into() => {
            return AttemptError::Final(ClientError::new(
                ErrorKind::Denied,
                format!(
                    "store node {addr} refuses this client: {}",
                    String::from_utf8_lossy(&c.reason)
                ),
            ));
        }
        ConnectionError::VersionMismatch => {
            return AttemptError::Final(ClientError::new(
                ErrorKind::Failed,
                format!("store node {addr} speaks another version of QUIC"),
            ));
        }
        _ => None,
    };
    // TLS alerts are the transport errors 0x100 to 0x1ff.
    if code.is_some_and(|c| (0x100..0x200).contains(&c)) {
        return AttemptError::Final(ClientError::new(
            ErrorKind::Denied,
            format!(
                "TLS handshake with store node {addr} failed: {e}; \
                 check that the client's certificates are of this cluster"
            ),
        ));
    }
    AttemptError::Unreachable(ClientError::new(
        ErrorKind::Unavailable,
        format!("lost the connection to store node {addr}: {e}"),
    ))
}
