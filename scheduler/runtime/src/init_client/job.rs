//! An attached job: its events, its input and its end.
//!
//! `InitClient::spawn` and `InitClient::attach` return a [`Job`].

use super::connection::{Address, EventReader, RequestWriter, init_error, send_signal};
use crate::error::Result;
use bytes::Bytes;
use std::sync::Arc;
use tidepool_basics::tasks;
use tidepool_init::MAX_DATA;
use tidepool_init::message::{Event, ExitStatus, Request, SignalScope};
use tokio::sync::{Mutex, mpsc};

/// Events that are read ahead of their receiver.
const EVENTS_AHEAD: usize = 16;

/// An event of a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JobEvent {
    /// Output.
    Stdout {
        /// The offset of the first byte in the whole output.
        offset: u64,
        /// The bytes.
        data: Bytes,
    },
    /// Error output.
    Stderr {
        /// The offset of the first byte in the whole error output.
        offset: u64,
        /// The bytes.
        data: Bytes,
    },
    /// Lost output: nobody read it before init ran out of space for it.
    Lost {
        /// Whether it was error output.
        stderr: bool,
        /// The offset of the first lost byte.
        from: u64,
        /// The offset of the next byte that is not lost.
        to: u64,
    },
    /// The job ended. This is the last event.
    Exited {
        /// The exit status.
        status: ExitStatus,
        /// Whether the job ran out of time.
        timed_out: bool,
        /// The length of its output in bytes.
        stdout_len: u64,
        /// The length of its error output in bytes.
        stderr_len: u64,
    },
    /// Init refused a request for the job, which goes on. Also sent if an ended job was forgotten;
    /// nothing follows then.
    Refused(String),
    /// The connection ended before the job's exit was seen. Attach again to learn its state. This
    /// is the last event.
    Disconnected(String),
}

/// A job that this client is attached to.
pub struct Job {
    /// Its process id inside the sandbox.
    pub pid: u32,
    /// False if a job with this id already existed.
    pub new: bool,
    /// The number of input bytes that init has received.
    pub stdin_received: u64,
    /// Its events in order. Dropping this detaches from the job, which goes on.
    pub events: mpsc::Receiver<JobEvent>,
    /// Sends input and signals.
    pub control: JobControl,
}

/// Sends input and signals to one job. Cheap to clone.
#[derive(Clone)]
pub struct JobControl {
    address: Arc<Address>,
    id: Arc<str>,
    input: Arc<Mutex<JobInput>>,
}

struct JobInput {
    requests: RequestWriter,
    /// The offset of the next input byte.
    offset: u64,
}

/// The end of a job and its collected output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finished {
    /// The exit status.
    pub status: ExitStatus,
    /// Whether the job ran out of time.
    pub timed_out: bool,
    /// The start of its output, up to the requested limit.
    pub stdout: Vec<u8>,
    /// The start of its error output, up to the same limit.
    pub stderr: Vec<u8>,
    /// Whether output is missing, because of the limit or because init lost it.
    pub truncated: bool,
}

impl Job {
    /// Waits for the end of the job and collects up to `limit` bytes of each stream.
    pub async fn wait(mut self, limit: usize) -> Result<Finished> {
        let (mut stdout, mut stderr, mut truncated) = (Vec::new(), Vec::new(), false);
        while let Some(event) = self.events.recv().await {
            let (kept, data) = match event {
                JobEvent::Stdout { data, .. } => (&mut stdout, data),
                JobEvent::Stderr { data, .. } => (&mut stderr, data),
                JobEvent::Lost { .. } => {
                    truncated = true;
                    continue;
                }
                JobEvent::Refused(text) => return Err(init_error(text)),
                JobEvent::Exited {
                    status, timed_out, ..
                } => {
                    return Ok(Finished {
                        status,
                        timed_out,
                        stdout,
                        stderr,
                        truncated,
                    });
                }
                JobEvent::Disconnected(why) => return Err(init_error(why)),
            };
            let room = limit.saturating_sub(kept.len()).min(data.len());
            kept.extend_from_slice(&data[..room]);
            truncated |= room < data.len();
        }
        Err(init_error("the connection ended"))
    }
}

impl JobControl {
    pub(super) fn new(
        address: Arc<Address>,
        id: Arc<str>,
        requests: RequestWriter,
        stdin_received: u64,
    ) -> Self {
        let input = JobInput {
            requests,
            offset: stdin_received,
        };
        Self {
            address,
            id,
            input: Arc::new(Mutex::new(input)),
        }
    }

    /// Sends input. Waits while the job does not read.
    ///
    /// Not cancel safe: a dropped call breaks the connection for all clones.
    pub async fn stdin(&self, data: &[u8]) -> Result<()> {
        let mut input = self.input.lock().await;
        for piece in data.chunks(MAX_DATA) {
            let request = Request::Stdin {
                offset: input.offset,
                data: piece.to_vec(),
            };
            input.requests.send(&request).await?;
            input.offset += piece.len() as u64;
        }
        Ok(())
    }

    /// Ends the input. On a terminal this types the end-of-file character.
    pub async fn close_stdin(&self) -> Result<()> {
        self.send(Request::StdinClose).await
    }

    /// Changes the size of the job's terminal.
    pub async fn resize(&self, cols: u16, rows: u16) -> Result<()> {
        self.send(Request::Resize { cols, rows }).await
    }

    /// Sends a signal, which overtakes all waiting input.
    pub async fn signal(&self, signal: i32, scope: SignalScope) -> Result<()> {
        send_signal(&self.address, &self.id, signal, scope).await
    }

    async fn send(&self, request: Request) -> Result<()> {
        self.input.lock().await.requests.send(&request).await
    }
}

/// Forwards the events of a job until it ends or its receiver is dropped.
pub(super) fn follow_events(
    mut events: EventReader,
    control: &JobControl,
) -> mpsc::Receiver<JobEvent> {
    let (sender, receiver) = mpsc::channel(EVENTS_AHEAD);
    let input = control.input.clone();
    tasks::spawn(async move {
        loop {
            let received = tokio::select! {
                received = events.receive() => received,
                () = sender.closed() => break,
            };
            let Some(event) = convert_event(received) else {
                continue;
            };
            let is_last = matches!(event, JobEvent::Exited { .. } | JobEvent::Disconnected(_));
            match sender.send(event).await {
                _ if is_last => return,
                Ok(()) => {}
                Err(_) => break,
            }
        }
        // Init holds output back for attached clients, so tell it that this one left. This waits
        // for a `stdin` call under way.
        input.lock().await.requests.shut_down().await;
    });
    receiver
}

/// Returns nothing for events that do not belong to a job.
fn convert_event(received: Result<Event>) -> Option<JobEvent> {
    Some(match received {
        Ok(Event::Stdout { offset, data }) => JobEvent::Stdout {
            offset,
            data: data.into(),
        },
        Ok(Event::Stderr { offset, data }) => JobEvent::Stderr {
            offset,
            data: data.into(),
        },
        Ok(Event::Lost { stderr, from, to }) => JobEvent::Lost { stderr, from, to },
        Ok(Event::Exited {
            status,
            timed_out,
            stdout_len,
            stderr_len,
        }) => JobEvent::Exited {
            status,
            timed_out,
            stdout_len,
            stderr_len,
        },
        Ok(Event::Error { text, .. }) => JobEvent::Refused(text),
        Ok(_) => return None,
        Err(e) => JobEvent::Disconnected(e.to_string()),
    })
}
