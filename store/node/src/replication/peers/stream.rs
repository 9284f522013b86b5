//! The streams between nodes. Their first byte is their kind: control messages (one way, until the
//! connection ends), one request with its answer, or one push ([`super::push`]).
//!
//! A frame is its length (u32, little endian) and that many bytes. Lengths are checked against
//! limits before anything is read.
//!
//! `connections` runs these functions on each connection.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use quinn::{Connection, RecvStream, SendStream};
use tidepool_proto::NodeId;
use tidepool_proto::wire::{MAX_FRAME, WireError};
use tidepool_store_client::frame::{self, FrameError};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::push::{BULK_PRIORITY, IncomingPush, PUSH};

// Kinds of streams, besides `PUSH`.
const CONTROL: u8 = 1;
const REQUEST: u8 = 2;
const CONTROL_PRIORITY: i32 = 1;
/// Size at which the sender begins a new control frame, in bytes. A single message may exceed it.
const MAX_CONTROL_FRAME: usize = 4 << 20;
const MAX_FRAME_MESSAGES: usize = 4096;
/// Memory that a queued message takes besides its content, in bytes.
pub(super) const MESSAGE_OVERHEAD: u64 = 64;
/// Size above which a request has the low priority of bodies, in bytes.
const MAX_SMALL_REQUEST: usize = 64 << 10;
// The first byte of an answer.
const OK: u8 = 0;
const REFUSED: u8 = 1;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// Handles everything that arrives from other nodes.
pub(crate) trait Inbox: Send + Sync + 'static {
    /// Decides whether this node exchanges control messages with a peer of this version.
    fn admit(&self, peer: NodeId, version: &str) -> Result<(), String>;
    /// Handles control messages of a peer, in order.
    fn deliver(&self, from: NodeId, messages: Vec<Bytes>);
    /// Answers a request.
    fn answer(
        &self,
        from: NodeId,
        request: Bytes,
    ) -> Pin<Box<dyn Future<Output = Result<Bytes, String>> + Send + '_>>;
    /// Accepts a push, or returns `None` if it is not wanted now. An error ends the connection.
    fn accept_push(&self, from: NodeId, head: Bytes) -> Result<Option<IncomingPush>, String>;
    /// Stores the bodies of a push that this node needs. Stores none if one of those is damaged.
    fn store_push(
        &self,
        from: NodeId,
        push: IncomingPush,
        bodies: Bytes,
    ) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
    /// Counts input that violates the protocol.
    fn count_refused(&self);
}

/// Sends queued messages until the connection ends, as many as fit in each frame. Returns why it
/// ended.
pub(super) async fn send_control(
    connection: Connection,
    mut queue: UnboundedReceiver<Bytes>,
    waiting_bytes: Arc<AtomicU64>,
) -> String {
    let (mut send, _recv) = match connection.open_bi().await {
        Ok(stream) => stream,
        Err(e) => return e.to_string(),
    };
    let _ = send.set_priority(CONTROL_PRIORITY);
    if let Err(e) = send.write_all(&[CONTROL]).await {
        return e.to_string();
    }
    let mut messages = Vec::new();
    loop {
        if queue.recv_many(&mut messages, MAX_FRAME_MESSAGES).await == 0 {
            return "replaced".into();
        }
        let bytes: u64 = messages
            .iter()
            .map(|m| m.len() as u64 + MESSAGE_OVERHEAD)
            .sum();
        let mut left = messages.drain(..).peekable();
        while left.peek().is_some() {
            let mut buf = BytesMut::new();
            // Room for the frame's length. The first message is always taken, whatever its size.
            buf.put_u32_le(0);
            while let Some(next) = left.peek()
                && (buf.len() == 4 || buf.len() + next.len() < MAX_CONTROL_FRAME)
            {
                buf.put_u32_le(next.len() as u32);
                buf.put_slice(next);
                left.next();
            }
            let len = (buf.len() - 4) as u32;
            buf[..4].copy_from_slice(&len.to_le_bytes());
            if let Err(e) = send.write_chunk(buf.freeze()).await {
                return e.to_string();
            }
        }
        drop(left);
        waiting_bytes.fetch_sub(bytes, Relaxed);
    }
}

/// Receives streams until the connection ends or violates the protocol. Returns why it ended.
/// Control messages wait until the peer is `admitted`.
pub(super) async fn receive_streams(
    connection: &Connection,
    from: NodeId,
    inbox: &Arc<dyn Inbox>,
    admitted: watch::Receiver<bool>,
) -> String {
    let mut streams: JoinSet<Result<(), String>> = JoinSet::new();
    loop {
        tokio::select! {
            stream = connection.accept_bi() => match stream {
                Ok((send, recv)) => {
                    streams.spawn(receive_stream(send, recv, from, inbox.clone(), admitted.clone()));
                }
                Err(e) => return e.to_string(),
            },
            Some(done) = streams.join_next() => {
                if let Ok(Err(why)) = done {
                    inbox.count_refused();
                    tracing::warn!(peer = from.0, %why, "peer violated the protocol");
                    return why;
                }
            }
        }
    }
}

/// Handles one stream. An error is a protocol violation and ends the connection.
async fn receive_stream(
    send: SendStream,
    mut recv: RecvStream,
    from: NodeId,
    inbox: Arc<dyn Inbox>,
    mut admitted: watch::Receiver<bool>,
) -> Result<(), String> {
    let mut kind = [0];
    if recv.read_exact(&mut kind).await.is_err() {
        return Ok(());
    }
    match kind[0] {
        CONTROL => loop {
            let frame = match frame::read(&mut recv).await {
                Ok(frame) => frame,
                Err(FrameError::Read(_)) => return Ok(()),
                Err(FrameError::Wire(WireError::Truncated)) => return Ok(()),
                Err(FrameError::Wire(e)) => return Err(e.to_string()),
            };
            let messages = split_messages(frame)?;
            if admitted.wait_for(|is_admitted| *is_admitted).await.is_err() {
                return Ok(());
            }
            inbox.deliver(from, messages);
        },
        REQUEST => {
            let request = match timeout(TRANSFER_TIMEOUT, frame::read(&mut recv)).await {
                Ok(Ok(request)) => request,
                Ok(Err(FrameError::Read(_))) | Err(_) => return Ok(()),
                Ok(Err(FrameError::Wire(e))) => return Err(e.to_string()),
            };
            send_answer(send, inbox.answer(from, request).await).await;
            Ok(())
        }
        PUSH => match timeout(TRANSFER_TIMEOUT, receive_push(&mut recv, from, &inbox)).await {
            Ok(Ok(())) | Ok(Err(FrameError::Read(_))) | Err(_) => Ok(()),
            Ok(Err(FrameError::Wire(e))) => Err(e.to_string()),
        },
        other => Err(format!("unknown kind of stream: {other}")),
    }
}

/// Receives and stores one push. The timeout covers storing too; a late body is fetched instead.
async fn receive_push(
    recv: &mut RecvStream,
    from: NodeId,
    inbox: &Arc<dyn Inbox>,
) -> Result<(), FrameError> {
    let head = frame::read(recv).await?;
    match inbox.accept_push(from, head).map_err(WireError::Message)? {
        Some(push) => {
            let bodies = frame::read_body(recv, push.bytes).await?;
            inbox.store_push(from, push, bodies).await;
        }
        None => {
            let _ = recv.stop(0u32.into());
        }
    }
    Ok(())
}

fn split_messages(mut frame: Bytes) -> Result<Vec<Bytes>, String> {
    let mut out = Vec::new();
    while !frame.is_empty() {
        let Some(head) = frame.first_chunk::<4>() else {
            return Err("a control frame ends inside a length".into());
        };
        let len = u32::from_le_bytes(*head) as usize;
        let _ = frame.split_to(4);
        if len > frame.len() || out.len() >= MAX_FRAME_MESSAGES {
            return Err("a control frame does not match its lengths".into());
        }
        out.push(frame.split_to(len));
    }
    Ok(out)
}

async fn send_answer(mut send: SendStream, answer: Result<Bytes, String>) {
    let (kind, body) = match answer {
        Ok(body) if body.len() < MAX_FRAME => (OK, body),
        Ok(_) => {
            let why = format!("the answer reaches the limit of {MAX_FRAME} bytes");
            (REFUSED, Bytes::from(why))
        }
        Err(why) => (REFUSED, Bytes::from(why)),
    };
    let mut head = [0; 5];
    head[..4].copy_from_slice(&(body.len() as u32 + 1).to_le_bytes());
    head[4] = kind;
    let _ = send.set_priority(BULK_PRIORITY);
    let written = async {
        send.write_all(&head).await?;
        send.write_chunk(body).await
    };
    let _ = timeout(TRANSFER_TIMEOUT, written).await;
    let _ = send.finish();
}

/// Sends a request and reads the answer. The outer error is the connection's, the inner one the
/// peer's refusal.
pub(super) async fn request(
    connection: &Connection,
    request: Bytes,
) -> Result<Result<Bytes, String>, String> {
    let (mut send, mut recv) = connection.open_bi().await.map_err(|e| e.to_string())?;
    let is_large = request.len() > MAX_SMALL_REQUEST;
    let _ = send.set_priority(if is_large { BULK_PRIORITY } else { 0 });
    let mut head = [REQUEST, 0, 0, 0, 0];
    if request.len() > MAX_FRAME {
        return Err(format!("the request exceeds {MAX_FRAME} bytes"));
    }
    head[1..].copy_from_slice(&(request.len() as u32).to_le_bytes());
    send.write_all(&head).await.map_err(|e| e.to_string())?;
    send.write_chunk(request).await.map_err(|e| e.to_string())?;
    let _ = send.finish();
    let mut answer = frame::read(&mut recv).await.map_err(|e| e.to_string())?;
    if answer.is_empty() {
        return Err("the answer is empty".into());
    }
    match answer.split_to(1)[0] {
        OK => Ok(Ok(answer)),
        _ => {
            let why: String = String::from_utf8_lossy(&answer).chars().take(300).collect();
            Ok(Err(why))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_frame_is_split_and_truncated_one_is_refused() {
        let mut frame = BytesMut::new();
        for message in [&b"ab"[..], b"", b"c"] {
            frame.put_u32_le(message.len() as u32);
            frame.put_slice(message);
        }
        let frame = frame.freeze();
        let messages = split_messages(frame.clone()).unwrap();
        assert_eq!(messages, [&b"ab"[..], b"", b"c"]);
        for len in [1, 3, 5, frame.len() - 1] {
            assert!(split_messages(frame.slice(..len)).is_err(), "{len}");
        }
        let long = Bytes::from(vec![0; 4 * (MAX_FRAME_MESSAGES + 1)]);
        assert!(split_messages(long).is_err());
    }
}
