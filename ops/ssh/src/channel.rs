//! The client's side of one SSH channel.
//!
//! `russh` serves a whole connection in one loop, which stops while a channel's input is not read.
//! A command that writes before it reads on would then wait for ever. So a task takes all input at
//! once, and the connection slows the client down while the [`Backlog`] is large.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;
use russh::server::Msg;
use russh::{Channel, ChannelMsg, ChannelReadHalf, ChannelWriteHalf};
use tidepool_proto::api::OutputStream;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{Result, fail};

const LARGE_BACKLOG_BYTES: usize = 8 << 20;
/// The number of the error output among the extended data of SSH.
const STDERR: u32 = 1;

/// Counts the input of all channels that has not left for the sandbox yet.
#[derive(Clone, Default)]
pub(crate) struct Backlog(Arc<AtomicUsize>);

impl Backlog {
    pub(crate) fn is_large(&self) -> bool {
        self.0.load(Relaxed) > LARGE_BACKLOG_BYTES
    }

    /// Counts the bytes until their last copy is dropped.
    fn count(&self, data: Bytes) -> Bytes {
        self.0.fetch_add(data.len(), Relaxed);
        Bytes::from_owner(CountedBytes(data, self.clone()))
    }
}

struct CountedBytes(Bytes, Backlog);

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for CountedBytes {
    fn drop(&mut self) {
        let Self(data, Backlog(count)) = self;
        count.fetch_sub(data.len(), Relaxed);
    }
}

pub(crate) enum Input {
    Data(Bytes),
    /// The input is whole. A queue that ends without this was cut off.
    End,
}

pub(crate) struct ClientChannel {
    pub(crate) input: UnboundedReceiver<Input>,
    /// All messages beside the input, such as the command and the sizes of the terminal.
    pub(crate) requests: UnboundedReceiver<ChannelMsg>,
    pub(crate) output: Output,
    /// The client has closed the channel, or is gone.
    pub(crate) closed: CancellationToken,
    _ends_reader: DropGuard,
}

impl ClientChannel {
    pub(crate) fn new(channel: Channel<Msg>, backlog: Backlog) -> Self {
        let (read_half, write_half) = channel.split();
        let (to_input, input) = unbounded_channel();
        let (to_requests, requests) = unbounded_channel();
        let closed = CancellationToken::new();
        let reader_ends = closed.clone();
        tokio::spawn(async move {
            let sort = sort_messages(read_half, to_input, to_requests, backlog);
            reader_ends.run_until_cancelled(sort).await;
            reader_ends.cancel();
        });
        Self {
            input,
            requests,
            output: Output(write_half),
            _ends_reader: closed.clone().drop_guard(),
            closed,
        }
    }
}

async fn sort_messages(
    mut messages: ChannelReadHalf,
    input: UnboundedSender<Input>,
    requests: UnboundedSender<ChannelMsg>,
    backlog: Backlog,
) {
    while let Some(message) = messages.wait().await {
        // A send fails if the channel's task needs no more of that kind.
        match message {
            ChannelMsg::Data { data } => drop(input.send(Input::Data(backlog.count(data)))),
            ChannelMsg::Eof => drop(input.send(Input::End)),
            ChannelMsg::Close => return,
            ChannelMsg::WindowAdjusted { .. } | ChannelMsg::ExtendedData { .. } => {}
            request => drop(requests.send(request)),
        }
    }
}

/// The way to the client.
pub(crate) struct Output(ChannelWriteHalf<Msg>);

impl Output {
    /// Waits while the client does not read.
    pub(crate) async fn send(&self, stream: OutputStream, data: Vec<u8>) -> Result<()> {
        let sent = match stream {
            OutputStream::Stdout => self.0.data_bytes(data).await,
            OutputStream::Stderr => self.0.extended_data_bytes(STDERR, data).await,
        };
        sent.map_err(|e| fail(format!("cannot send to the SSH client: {e}")))
    }

    /// Shows a message of Tidepool. Its line ends also suit a terminal in raw mode.
    pub(crate) async fn tell(&self, text: &str) {
        let line = format!("tidepool: {text}\r\n");
        let _ = self.send(OutputStream::Stderr, line.into_bytes()).await;
    }

    pub(crate) async fn send_exit_code(&self, code: u8) {
        let _ = self.0.exit_status(code.into()).await;
    }

    pub(crate) async fn send_end(&self) {
        let _ = self.0.eof().await;
    }

    pub(crate) async fn close(&self) {
        let _ = self.0.close().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_shrinks_when_the_last_copy_of_its_bytes_is_dropped() {
        let backlog = Backlog::default();
        let counted = backlog.count(vec![0; LARGE_BACKLOG_BYTES + 1].into());
        let part = counted.slice(..1);
        drop(counted);
        assert!(backlog.is_large());
        drop(part);
        assert!(!backlog.is_large());
    }
}
