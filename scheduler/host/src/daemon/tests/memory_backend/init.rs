//! The init of a member in memory. It speaks init's protocol on loopback, and has three programs:
//! `touch NAME...` adds files, `ls` prints them, and `serve` leaves a process behind.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tidepool_basics::tasks;
use tidepool_init::auth::{CLIENT_PROOF, Handshake};
use tidepool_init::message::{ErrorKind, Event, ExitStatus, Request, SpawnRequest};
use tidepool_init::wire::Message;
use tidepool_runtime::{InitClient, Key, SandboxError};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::Names;
use crate::backend::describe_missing_step;
use crate::backend::instance::{Interior, ProcessInfo};
use crate::error::{Context, Result};

pub(super) struct MemoryInit {
    key: Key,
    files: Arc<Mutex<Names>>,
    /// The command lines of the living processes, by their pids from 1 on.
    processes: Mutex<Vec<Vec<String>>>,
}

impl MemoryInit {
    pub(super) fn new(key: Key, files: Arc<Mutex<Names>>) -> Self {
        let processes = vec![vec!["init".to_owned()]].into();
        Self {
            key,
            files,
            processes,
        }
    }

    pub(super) async fn serve_until(self: Arc<Self>, end: CancellationToken) -> Result<InitClient> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await;
        let listener = listener.context("listening for the host")?;
        let addr = listener.local_addr().context("listening for the host")?;
        let key = self.key;
        tasks::spawn(async move {
            while let Some(Ok((stream, _))) = end.run_until_cancelled(listener.accept()).await {
                tasks::spawn(self.clone().serve_connection(stream));
            }
        });
        let dial = move || async move {
            (TcpStream::connect(addr).await).map_err(|e| SandboxError::Init(e.to_string()))
        };
        Ok(InitClient::new(dial, key))
    }

    async fn serve_connection(self: Arc<Self>, mut stream: TcpStream) -> anyhow::Result<()> {
        let nonce = rand::random();
        stream.write_all(&Handshake::server_hello(&nonce)).await?;
        let mut proof = [0; CLIENT_PROOF];
        stream.read_exact(&mut proof).await?;
        let (handshake, own_proof) = Handshake::check_client(&self.key, nonce, &proof)?;
        stream.write_all(&own_proof).await?;
        let (mut incoming, mut outgoing) = handshake.seals(&self.key);
        let mut received = Vec::new();
        while stream.read_buf(&mut received).await? > 0 {
            while let Some(frame) = incoming.take_frame(&mut received)? {
                let mut frames = Vec::new();
                for event in self.answer(Request::decode(&frame)?) {
                    outgoing.seal(&event.encode(), &mut frames)?;
                }
                stream.write_all(&frames).await?;
            }
        }
        Ok(())
    }

    fn answer(&self, request: Request) -> Vec<Event> {
        let event = match request {
            Request::Spawn(spawn) => return self.run_program(&spawn),
            Request::Stdin { .. } | Request::StdinClose | Request::Resize { .. } => {
                return Vec::new();
            }
            Request::Ping => Event::Pong {
                version: String::new(),
            },
            Request::List => Event::Jobs(Vec::new()),
            Request::ReadLog { .. } => Event::Log(Vec::new()),
            Request::ReadFreezes { .. }
            | Request::ReadLongestFreeze
            | Request::ReadLongestHold { .. } => Event::Frozen { ms: 0 },
            Request::Forget { .. } | Request::CountPause { .. } | Request::ForgetFreezes => {
                Event::Done
            }
            Request::Attach { .. } | Request::Signal { .. } | Request::Describe { .. } => {
                Event::build_error(ErrorKind::NotFound, "each job has ended at once")
            }
        };
        vec![event]
    }

    fn run_program(&self, spawn: &SpawnRequest) -> Vec<Event> {
        let words = spawn.argv.iter();
        let argv = Vec::from_iter(words.map(|word| String::from_utf8_lossy(word).into_owned()));
        let mut output = String::new();
        match argv.first().map(String::as_str) {
            Some("touch") => self.files.lock().extend(argv[1..].iter().cloned()),
            Some("ls") => output.extend(self.files.lock().iter().map(|name| format!("{name}\n"))),
            Some("serve") => self.processes.lock().push(argv),
            _ => {
                return vec![Event::build_error(
                    ErrorKind::ProgramNotFound,
                    "no such program",
                )];
            }
        }
        let stdout_len = output.len() as u64;
        let mut events = vec![Event::Started {
            pid: 2,
            new: true,
            stdin_received: 0,
        }];
        if !output.is_empty() {
            events.push(Event::Stdout {
                offset: 0,
                data: output.into(),
            });
        }
        let status = ExitStatus::Code(0);
        events.push(Event::Exited {
            status,
            timed_out: false,
            stdout_len,
            stderr_len: 0,
        });
        events
    }
}

#[async_trait]
impl Interior for MemoryInit {
    async fn connect(&self, _: u16) -> Result<TcpStream> {
        Err(describe_missing_step("connect"))
    }

    async fn listen(&self, _: u16) -> Result<TcpListener> {
        Err(describe_missing_step("listen"))
    }

    async fn has_file(&self, path: &str) -> bool {
        self.files.lock().contains(path)
    }

    async fn list_processes(&self) -> Result<Vec<ProcessInfo>> {
        let processes = (1..).zip(self.processes.lock().clone());
        let age = Duration::ZERO;
        Ok(Vec::from_iter(processes.map(|(pid, argv)| ProcessInfo {
            pid,
            argv,
            age,
        })))
    }
}
