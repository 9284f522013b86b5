//! One HTTP/1 connection to a server. A task writes the requests, so that a response can pass while
//! its request is still under way.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt, stream};
use http::{HeaderMap, Method, Request, Response, StatusCode, response};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use hyper::body::Frame;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_model_proxy::Body;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::sleep;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::head::{Framing, encode_request, frame_request, frame_response};
use crate::head::{keeps_alive, parse_response};
use crate::refusal::build_body;
use crate::wire::{Reader, Rest, describe_malformed, write_message};

/// The time for the rest of a request after the end of its response.
pub(crate) const UPLOAD_TIME: Duration = Duration::from_secs(30);

pub(crate) trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
type Stream = Box<dyn Duplex>;

/// An extension of a request that takes its responses with a status of 1xx.
#[derive(Clone)]
pub(crate) struct Interims(pub(crate) mpsc::Sender<response::Parts>);

/// An extension of a request. It is cancelled when the client has closed its sending side.
#[derive(Clone, Default)]
pub(crate) struct ClientEnd(pub(crate) CancellationToken);

/// An extension of a request whose body was read before it is sent.
#[derive(Clone)]
pub(crate) struct Trailers(pub(crate) HeaderMap);

struct Outgoing {
    head: Vec<u8>,
    framing: Framing,
    body: Body,
    client_end: ClientEnd,
}

struct Inbound {
    reader: Reader<ReadHalf<Stream>>,
    _writing: DropGuard,
}

/// It is empty while a response is read, and after the connection's last response.
type Idle = Arc<Mutex<Option<Inbound>>>;

/// Each response has its `Server` as an extension.
#[derive(Clone)]
pub(crate) struct Server {
    idle: Idle,
    outbound: mpsc::UnboundedSender<Outgoing>,
}

impl Server {
    pub(crate) fn new(stream: Stream) -> Self {
        let ((reader, writer), unread) = (tokio::io::split(stream), CancellationToken::new());
        let (outbound, queue) = mpsc::unbounded_channel();
        let inbound = Inbound {
            reader: Reader::new(reader),
            _writing: unread.clone().drop_guard(),
        };
        tasks::spawn(async move {
            tokio::select! {
                () = write_requests(writer, queue) => {}
                () = unread.cancelled().then(|()| sleep(UPLOAD_TIME)) => {}
            }
        });
        Self {
            idle: Arc::new(Some(inbound).into()),
            outbound,
        }
    }

    /// Returns true if no request can be sent any more.
    pub(crate) fn has_hung_up(&self) -> bool {
        let mut idle = self.idle.lock();
        let peek = |inbound: &mut Inbound| inbound.reader.wait_for_message().now_or_never();
        self.outbound.is_closed() || !matches!(idle.as_mut().map(peek), Some(None | Some(Ok(true))))
    }

    /// Waits until the server closes the idle connection, or sends bytes that answer nothing.
    pub(crate) async fn wait_for_hang_up(&self) {
        std::future::poll_fn(|context| match &mut *self.idle.lock() {
            Some(inbound) => {
                let waiting = std::pin::pin!(inbound.reader.wait_for_message());
                waiting.poll(context).map(drop)
            }
            None => std::task::Poll::Ready(()),
        })
        .await;
    }

    /// After the status 101, sends `bytes` unframed and returns the server's bytes.
    pub(crate) fn join(&self, bytes: Body) -> Option<Body> {
        let inbound = self.idle.lock().take()?;
        let _ = self.outbound.send(Outgoing {
            head: Vec::new(),
            framing: Framing::UntilClose,
            body: bytes,
            client_end: ClientEnd::default(),
        });
        Some(stream_body(inbound, Framing::UntilClose, None))
    }

    pub(crate) async fn send_request(&self, request: Request<Body>) -> io::Result<Response<Body>> {
        let (mut head, mut body) = request.into_parts();
        let inbound = self.idle.lock().take();
        let mut inbound = inbound.ok_or(io::ErrorKind::NotConnected)?;
        if let Some(Trailers(trailers)) = head.extensions.remove() {
            let last = stream::iter([Ok(Frame::trailers(trailers))]);
            body = StreamBody::new(BodyStream::new(body).chain(last)).boxed_unsync();
        }
        // A failure to write shows in the response: the server may have refused the upload early.
        let _ = self.outbound.send(Outgoing {
            head: encode_request(&head),
            framing: frame_request(&head).map_err(io::Error::other)?,
            body,
            client_end: head.extensions.remove().unwrap_or_default(),
        });
        let mut response = loop {
            let response = read_response(&mut inbound.reader, &head.method).await?;
            if !matches!(response.status.as_u16(), 100 | 102..200) {
                break response;
            }
            if let Some(Interims(interims)) = head.extensions.get() {
                let _ = interims.try_send(response);
            }
        };
        let framing = frame_response(&head.method, &response);
        let is_switched = response.status == StatusCode::SWITCHING_PROTOCOLS;
        response.extensions.insert(self.clone());
        let is_kept =
            framing != Framing::UntilClose && keeps_alive(response.version, &response.headers);
        let idle = (is_kept || is_switched).then(|| self.idle.clone());
        if framing != Framing::Length(0) {
            return Ok(Response::from_parts(
                response,
                stream_body(inbound, framing, idle),
            ));
        }
        if let Some(idle) = idle {
            *idle.lock() = Some(inbound);
        }
        Ok(Response::from_parts(response, build_body("")))
    }
}

async fn read_response(
    reader: &mut Reader<ReadHalf<Stream>>,
    method: &Method,
) -> io::Result<response::Parts> {
    let head = if reader.has_head().await? {
        parse_response(&reader.read_head().await?)
    } else {
        // HTTP/0.9 has no other method.
        parse_response(&[]).filter(|_| method == Method::GET)
    };
    head.ok_or_else(|| describe_malformed("no status line"))
}

/// With its last frame, the body leaves the connection in `idle`.
fn stream_body(inbound: Inbound, framing: Framing, idle: Option<Idle>) -> Body {
    let start = Some((inbound, Rest::from(framing), idle));
    let frames = stream::try_unfold(start, |state| async move {
        let Some((mut inbound, mut rest, idle)) = state else {
            return io::Result::Ok(None);
        };
        let frame = inbound.reader.read_frame(&mut rest).await?;
        if !matches!(rest, Rest::Bytes(0)) {
            return Ok(frame.map(|frame| (frame, Some((inbound, rest, idle)))));
        }
        if let Some(idle) = idle {
            *idle.lock() = Some(inbound);
        }
        Ok(frame.map(|frame| (frame, None)))
    });
    StreamBody::new(frames).boxed_unsync()
}

async fn write_requests(
    mut writer: WriteHalf<Stream>,
    mut queue: mpsc::UnboundedReceiver<Outgoing>,
) {
    let mut client_end = ClientEnd::default();
    loop {
        let next = tokio::select! {
            biased;
            next = queue.recv() => next,
            () = client_end.0.cancelled() => break,
        };
        // The response may still be under way, and some servers drop it at a half-close.
        let Some(next) = next else { return };
        let written = write_message(&mut writer, next.head, next.framing, next.body).await;
        if written.is_err() || next.framing == Framing::UntilClose {
            break;
        }
        client_end = next.client_end;
    }
    let _ = writer.shutdown().await;
}
