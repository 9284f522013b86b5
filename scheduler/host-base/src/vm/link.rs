//! One request to a guest's agent. Every reply has a bound on its size and its time. Blocks.

use std::collections::HashSet;
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use serde::de::DeserializeOwned;
use tidepool_fs::ChunkSource;
use tidepool_guest::frames::{Frame, MAX_GUEST_FRAME, receive, send_chunk, send_message};
use tidepool_guest::messages::{MAX_WANTED, Reply, Request, tame_line};
use tidepool_proto::{ChunkName, ErrorKind};
use tidepool_runtime::SandboxError;
use tidepool_runtime::signs_of_life::is_killed;
use tidepool_runtime::vm::Vm;
use tidepool_runtime::vm::inside::AGENT_ADDRESS;

use crate::error::{HostError, Result};
use crate::store::transfer::source_error;

const POLL: Duration = Duration::from_millis(250);
/// A host that has lost its lease needs the lock that the caller holds.
const MAX_FROZEN: Duration = Duration::from_secs(10);
/// A guest that sends at least a byte in this time keeps its request going.
const TIME_PER_BYTE: Duration = Duration::from_micros(4);

/// The chunks that may pass during a request.
pub(super) enum Chunks<'a> {
    None,
    Taken(&'a mut dyn FnMut(ChunkName, &[u8]) -> Result<()>),
    /// The guest gets these, and no others.
    Served(&'a HashSet<ChunkName>, &'a mut dyn ChunkSource),
}

pub(super) struct Link<'a> {
    vm: &'a Vm,
    pub(super) stream: TcpStream,
    limit: Duration,
    deadline: Instant,
}

impl<'a> Link<'a> {
    /// Connects, unless there is an `idle` connection.
    pub(super) fn open(vm: &'a Vm, idle: Option<TcpStream>, limit: Duration) -> Result<Self> {
        let is_new = idle.is_none();
        let stream = idle.map_or_else(|| vm.create_socket(), Ok)?;
        let link = Self {
            vm,
            stream,
            limit,
            deadline: Instant::now() + limit,
        };
        if is_new {
            link.connect().map_err(|e| link.explain(e))?;
        }
        Ok(link)
    }

    fn connect(&self) -> io::Result<()> {
        self.stream.set_nodelay(true)?;
        self.stream.set_read_timeout(Some(POLL))?;
        self.stream.set_write_timeout(Some(POLL))?;
        let agent = SocketAddr::from((AGENT_ADDRESS, tidepool_guest::PORT));
        self.repeat(|stream| match rustix::net::connect(stream, &agent) {
            Err(Errno::INPROGRESS | Errno::ALREADY) => Err(io::ErrorKind::WouldBlock.into()),
            connected => Ok(connected?),
        })
    }

    fn repeat<T>(&self, mut call: impl FnMut(&TcpStream) -> io::Result<T>) -> io::Result<T> {
        let mut last_thawed = Instant::now();
        while Instant::now() < self.deadline {
            match call(&self.stream) {
                Err(e)
                    if matches!(
                        e.kind(),
                        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
                    ) => {}
                result => return result,
            }
            if is_killed(self.vm.pid()) {
                return Err(io::ErrorKind::BrokenPipe.into());
            } else if !self.vm.is_frozen() {
                last_thawed = Instant::now();
            } else if last_thawed.elapsed() > MAX_FROZEN {
                return Err(io::Error::other(
                    "it is frozen, since this host's lease has ended",
                ));
            }
        }
        Err(io::Error::other(format!(
            "no response within {:?}",
            self.limit
        )))
    }

    fn explain(&self, e: io::Error) -> HostError {
        if is_killed(self.vm.pid()) {
            return HostError::failed(format!("the microVM has ended{}", self.vm.quote_log()));
        }
        let is_garbage = e.kind() == io::ErrorKind::InvalidData;
        let kind = if is_garbage {
            ErrorKind::Failed
        } else {
            ErrorKind::Unavailable
        };
        HostError::new(kind, format!("the agent of the microVM: {e}"))
    }

    pub(super) fn call<T: DeserializeOwned>(
        &mut self,
        request: &Request,
        mut chunks: Chunks<'_>,
    ) -> Result<T> {
        send_message(&mut *self, request).map_err(|e| self.explain(e))?;
        loop {
            match (
                receive(&mut *self, MAX_GUEST_FRAME).map_err(|e| self.explain(e))?,
                &mut chunks,
            ) {
                (Frame::Message(Reply::Done(result)), _) => return Ok(result),
                (Frame::Message(Reply::Failed { text, errno }), _) => {
                    let kind = errno.map_or(io::ErrorKind::Other, |n| {
                        io::Error::from_raw_os_error(n).kind()
                    });
                    let (what, source) = (
                        "inside the microVM".into(),
                        io::Error::new(kind, tame_line(&text)),
                    );
                    return Err(SandboxError::Io { what, source }.into());
                }
                (Frame::Chunk(name, plain), Chunks::Taken(take)) => {
                    take(name, &plain)?;
                    let earned = self.deadline + TIME_PER_BYTE * plain.len() as u32;
                    self.deadline = earned.min(Instant::now() + self.limit);
                }
                (Frame::Message(Reply::Wants(names)), Chunks::Served(own, source))
                    if names.len() <= MAX_WANTED && names.iter().all(|name| own.contains(name)) =>
                {
                    for (name, plain) in names
                        .iter()
                        .zip(source.get(&names).map_err(|e| source_error(&e))?)
                    {
                        send_chunk(&mut *self, *name, &plain).map_err(|e| self.explain(e))?;
                    }
                }
                _ => {
                    return Err(HostError::failed(
                        "the microVM sent or asked for a chunk out of turn",
                    ));
                }
            }
        }
    }
}

impl Read for Link<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.repeat(|mut stream| stream.read(buffer))
    }
}

impl Write for Link<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.repeat(|mut stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
