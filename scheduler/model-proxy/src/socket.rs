//! One end of a WebSocket, within the limits of the proxy. `websocket` relays between two of them.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{BoxStream, SplitSink};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{Join, WriteHalf};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{self, Message};
use tokio_util::io::{ReaderStream, StreamReader};

use crate::budget::Reservation;
use crate::{MAX_BODY, ProxyError};

const READ_BYTES: usize = 32 << 10;

type MeteredReader = StreamReader<BoxStream<'static, io::Result<Bytes>>, Bytes>;
type Socket = WebSocketStream<Join<MeteredReader, WriteHalf<TokioIo<Upgraded>>>>;
pub(crate) type MessageSink = SplitSink<Socket, Message>;
pub(crate) type Messages = BoxStream<'static, tungstenite::Result<Message>>;

/// Opens a socket whose longest message counts against `memory`, also while it arrives.
pub(crate) async fn open_socket(
    stream: Upgraded,
    role: Role,
    mut memory: Reservation,
) -> (MessageSink, Messages) {
    let (reader, writer) = tokio::io::split(TokioIo::new(stream));
    let buffered = Arc::new(AtomicUsize::new(0));
    let (counted, mut reserved) = (buffered.clone(), 0);
    let parts = ReaderStream::with_capacity(reader, READ_BYTES).map(move |part| {
        let part = part?;
        let len = counted.fetch_add(part.len(), Ordering::Relaxed) + part.len();
        let grown = memory.grow(len.saturating_sub(reserved));
        reserved = reserved.max(len);
        grown.map(|()| part).map_err(io::Error::other)
    });
    let stream = tokio::io::join(StreamReader::new(parts.boxed()), writer);
    let config = WebSocketConfig::default()
        .max_message_size(Some(MAX_BODY))
        .max_frame_size(Some(MAX_BODY));
    let (sink, messages) = Socket::from_raw_socket(stream, role, Some(config))
        .await
        .split();
    let messages = messages.inspect(move |message| {
        // A ping may arrive between the parts of a message.
        if matches!(message, Ok(Message::Text(_) | Message::Binary(_))) {
            buffered.store(0, Ordering::Relaxed);
        }
    });
    (sink, messages.boxed())
}

/// Converts the error of a socket on which each message is a "request" or a "response".
pub(crate) fn explain_error(error: tungstenite::Error, what: &str) -> ProxyError {
    match error {
        tungstenite::Error::Capacity(_) => ProxyError::too_large(what),
        tungstenite::Error::Io(e) => e.downcast().unwrap_or_else(ProxyError::broken),
        other => ProxyError::broken(other),
    }
}
