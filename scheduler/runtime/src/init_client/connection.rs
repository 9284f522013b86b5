//! An authenticated connection to the init of a sandbox, for `InitClient` and `JobControl`.

use crate::error::{Result, SandboxError};
use std::pin::Pin;
use std::time::Duration;
use tidepool_init::MAX_FRAME;
use tidepool_init::auth::{
    AuthError, CLIENT_PROOF, Handshake, Key, SERVER_HELLO, SERVER_PROOF, Seal,
};
use tidepool_init::message::{Event, Request, SignalScope};
use tidepool_init::wire::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

const HANDSHAKE_TIME: Duration = Duration::from_secs(10);
/// Time limit of an answer.
const ANSWER_TIME: Duration = Duration::from_secs(30);
const MAX_ATTEMPTS: usize = 4;

/// The error of a connection that init closes during the handshake.
const CLOSED: &str = "it closed the connection at the handshake";

type Dialing = Pin<Box<dyn Future<Output = Result<TcpStream>> + Send>>;

/// The way to an init, and its key.
pub(super) struct Address {
    pub(super) dial: Box<dyn Fn() -> Dialing + Send + Sync>,
    pub(super) key: Key,
}

/// Sends one request on a connection of its own and returns the answer.
pub(super) async fn ask(address: &Address, request: &Request) -> Result<Event> {
    Connection::open(address).await?.ask(request).await
}

/// Asks init to send a signal to a running job.
pub(super) async fn send_signal(
    address: &Address,
    job: &str,
    signal: i32,
    scope: SignalScope,
) -> Result<()> {
    let job = job.to_owned();
    let request = Request::Signal { job, signal, scope };
    ask(address, &request).await.map(drop)
}

pub(super) struct Connection {
    pub(super) requests: RequestWriter,
    pub(super) events: EventReader,
}

pub(super) struct RequestWriter {
    stream: OwnedWriteHalf,
    seal: Seal,
}

pub(super) struct EventReader {
    stream: OwnedReadHalf,
    seal: Seal,
}

impl Connection {
    /// Connects to init, and tries again if init closes the connection during the handshake.
    ///
    /// Init does so if too many peers have not proved themselves, for example when a process in the
    /// sandbox floods the port.
    pub(super) async fn open(address: &Address) -> Result<Self> {
        for _ in 0..MAX_ATTEMPTS {
            match Self::open_once(address).await {
                Err(SandboxError::Init(why)) if why == CLOSED => {
                    tokio::time::sleep(Duration::from_millis(rand::random_range(5..50))).await;
                }
                other => return other,
            }
        }
        // Init also closes the connection if the key is wrong, which is now the likely reason.
        Err(init_error(AuthError::Forged))
    }

    async fn open_once(address: &Address) -> Result<Self> {
        let stream = (address.dial)().await?;
        with_time_limit(HANDSHAKE_TIME, Self::authenticate(stream, &address.key)).await
    }

    async fn authenticate(stream: TcpStream, key: &Key) -> Result<Self> {
        let closed = |_| init_error(CLOSED);
        let (mut from, mut to) = stream.into_split();
        let mut hello = [0; SERVER_HELLO];
        from.read_exact(&mut hello).await.map_err(closed)?;
        let (handshake, proof): (_, [u8; CLIENT_PROOF]) =
            Handshake::answer_hello(key, &hello, rand::random()).map_err(init_error)?;
        to.write_all(&proof).await.map_err(closed)?;
        let mut answer = [0; SERVER_PROOF];
        // A server that rejects the proof closes the connection.
        from.read_exact(&mut answer).await.map_err(closed)?;
        handshake.check_server(key, &answer).map_err(init_error)?;
        let (send, receive) = handshake.seals(key);
        Ok(Self {
            requests: RequestWriter {
                stream: to,
                seal: send,
            },
            events: EventReader {
                stream: from,
                seal: receive,
            },
        })
    }

    /// Sends a request and returns its answer.
    pub(super) async fn ask(&mut self, request: &Request) -> Result<Event> {
        with_time_limit(ANSWER_TIME, async {
            self.requests.send(request).await?;
            match self.events.receive().await? {
                Event::Error { kind, text } => Err(SandboxError::Refused { kind, text }),
                event => Ok(event),
            }
        })
        .await
    }
}

impl RequestWriter {
    pub(super) async fn send(&mut self, request: &Request) -> Result<()> {
        let mut frame = Vec::new();
        let sealed = self.seal.seal(&request.encode(), &mut frame);
        sealed.map_err(|e| match e {
            AuthError::TooLong => SandboxError::Invalid(format!(
                "the request is longer than the limit of {MAX_FRAME} bytes"
            )),
            e => init_error(e),
        })?;
        self.stream.write_all(&frame).await.map_err(init_error)
    }

    /// Makes closing send a TCP reset, which init notices even while it reads no requests.
    pub(super) fn reset_on_drop(&self) -> Result<()> {
        self.stream.as_ref().set_zero_linger().map_err(init_error)
    }

    pub(super) async fn shut_down(&mut self) {
        let _ = self.stream.shutdown().await;
    }
}

impl EventReader {
    pub(super) async fn receive(&mut self) -> Result<Event> {
        let mut header = [0; 4];
        let stream = &mut self.stream;
        stream.read_exact(&mut header).await.map_err(init_error)?;
        let payload_len = Seal::payload_len(header).map_err(init_error)?;
        let mut body = vec![0; Seal::body_len(payload_len)];
        stream.read_exact(&mut body).await.map_err(init_error)?;
        let payload = self.seal.open(&body).map_err(init_error)?;
        Event::decode(payload).map_err(init_error)
    }
}

pub(super) fn init_error(e: impl ToString) -> SandboxError {
    SandboxError::Init(e.to_string())
}

async fn with_time_limit<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    match tokio::time::timeout(limit, work).await {
        Ok(result) => result,
        Err(_) => Err(SandboxError::TimedOut {
            what: "an answer of the sandbox's init".into(),
            after: limit,
        }),
    }
}
