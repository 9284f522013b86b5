//! The client's side of one SSH channel. A task takes all its messages at once, because the whole
//! connection would stand still while one channel's input is not read.

use std::sync::Arc;

use bytes::Bytes;
use russh::server::Msg;
use russh::{Channel, ChannelMsg, ChannelReadHalf, ChannelWriteHalf};
use tidepool_basics::tasks;
use tidepool_proto::api::OutputStream;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::flow::{Flow, Window};
use crate::{Result, fail};

/// The number of the error output among the extended data of SSH.
const STDERR: u32 = 1;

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
    pub(crate) fn new(channel: Channel<Msg>, flow: Arc<Flow>) -> Self {
        let id = channel.id();
        let window = flow.open_window(id);
        let (read_half, write_half) = channel.split();
        let (to_input, input) = unbounded_channel();
        let (to_requests, requests) = unbounded_channel();
        let closed = CancellationToken::new();
        let reader_ends = closed.clone();
        tasks::spawn(async move {
            let sort = sort_messages(read_half, to_input, to_requests, &flow);
            reader_ends.run_until_cancelled(sort).await;
            reader_ends.cancel();
            flow.forget_window(id);
        });
        Self {
            input,
            requests,
            output: Output {
                half: write_half,
                window,
            },
            _ends_reader: closed.clone().drop_guard(),
            closed,
        }
    }
}

async fn sort_messages(
    mut messages: ChannelReadHalf,
    input: UnboundedSender<Input>,
    requests: UnboundedSender<ChannelMsg>,
    flow: &Flow,
) {
    while let Some(message) = messages.wait().await {
        // A send fails if the channel's task needs no more of that kind.
        match message {
            ChannelMsg::Data { data } => drop(input.send(Input::Data(flow.count_input(data)))),
            ChannelMsg::Eof => drop(input.send(Input::End)),
            ChannelMsg::Close => return,
            ChannelMsg::WindowAdjusted { .. } | ChannelMsg::ExtendedData { .. } => {}
            request => drop(requests.send(request)),
        }
    }
}

/// The way to the client.
pub(crate) struct Output {
    half: ChannelWriteHalf<Msg>,
    window: Window,
}

impl Output {
    /// Waits while the client does not read.
    pub(crate) async fn send(&self, stream: OutputStream, data: Vec<u8>) -> Result<()> {
        let mut rest = Bytes::from(data);
        while !rest.is_empty() {
            // A piece of one packet leaves as a whole, which keeps the window's count exact.
            let limit = self.half.writable_packet_size().await.max(1);
            let piece = self.window.take(&mut rest, limit).await;
            let sent = match stream {
                OutputStream::Stdout => self.half.data_bytes(piece).await,
                OutputStream::Stderr => self.half.extended_data_bytes(STDERR, piece).await,
            };
            sent.map_err(|e| fail(format!("cannot send to the SSH client: {e}")))?;
        }
        Ok(())
    }

    /// Shows a message of Tidepool. Its line ends also suit a terminal in raw mode.
    pub(crate) async fn tell(&self, text: &str) {
        let line = format!("tidepool: {text}\r\n");
        let _ = self.send(OutputStream::Stderr, line.into_bytes()).await;
    }

    pub(crate) async fn send_exit_code(&self, code: u8) {
        let _ = self.half.exit_status(code.into()).await;
    }

    pub(crate) async fn send_end(&self) {
        let _ = self.half.eof().await;
    }

    pub(crate) async fn close(&self) {
        let _ = self.half.close().await;
    }
}
