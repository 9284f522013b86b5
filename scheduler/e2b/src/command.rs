//! One command, followed through restores and failovers by repeating its request under the same
//! key. `envd/` runs processes and watchers with it.

use std::collections::VecDeque;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_host_client::{Events, Retry, calls};
use tidepool_proto::api::{ExecEvent, ExecRequest, JobInfo, OutputStream, SendInput};
use tidepool_proto::api::{Incident, IncidentKind};
use tidepool_proto::exec_output::{OutputReader, ReadEvent};
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::ExitStatus;

use crate::error::{Code, Result};
use crate::sandbox::Sandbox;

/// The most bytes of input in one request to the host.
const INPUT_PIECE: usize = 1 << 20;

pub(crate) enum CommandEvent {
    /// The process id; 0 if the command could not start or its result is replayed.
    Started(u32),
    Output(OutputStream, Vec<u8>),
    /// After a restore, the command prints other output than before. The stream begins again.
    Changed {
        stream: OutputStream,
        has_open_line: bool,
    },
    /// The last event. The command's turn is committed.
    Ended {
        status: ExitStatus,
        output_changed: bool,
        /// Output is missing, at least in the journal.
        truncated: bool,
    },
}

pub(crate) struct Command {
    sandbox: Sandbox,
    request: ExecRequest,
    reader: OutputReader,
    /// Events that the reader has returned, and the caller has not got yet.
    unread: VecDeque<ReadEvent>,
    events: Option<Events<ExecEvent>>,
    /// The reader has joined late and got nothing yet, so missing output is no loss.
    is_joining: bool,
}

impl Command {
    /// Prepares a command. Reading its first event starts it.
    pub(crate) fn new(sandbox: &Sandbox, request: ExecRequest) -> Self {
        Self {
            sandbox: sandbox.clone(),
            request,
            reader: OutputReader::default(),
            unread: VecDeque::new(),
            events: None,
            is_joining: false,
        }
    }

    /// Follows a running command from now on. Skips its `Started` event and its earlier output.
    pub(crate) fn follow(sandbox: &Sandbox, job: &JobInfo) -> Self {
        Self {
            reader: OutputReader::after(job),
            is_joining: true,
            ..Self::new(sandbox, job.request.clone())
        }
    }

    pub(crate) fn has_terminal(&self) -> bool {
        self.request.tty.is_some()
    }

    pub(crate) async fn next_event(&mut self) -> Result<CommandEvent> {
        let mut retry = Retry::until_available();
        loop {
            match self.read_event().await {
                Ok(Some(event)) => return Ok(event),
                // A repeated event shows that the connection works. Reset the retries, since a
                // command without output may see many failovers.
                Ok(None) => retry = Retry::until_available(),
                Err(e) => {
                    self.events = None;
                    self.sandbox.recover(&mut retry, e).await?;
                }
            }
        }
    }

    /// Reads one event. Returns `None` if it repeats an earlier event.
    async fn read_event(&mut self) -> Result<Option<CommandEvent>> {
        if self.unread.is_empty() {
            let events = match &mut self.events {
                Some(events) => events,
                none => {
                    let call = calls::run_exec(&self.sandbox.id, &self.request);
                    none.insert(self.sandbox.ask(call).await?)
                }
            };
            let news = self.reader.read(events.next_event().await?);
            self.unread = news.map_err(|e| Code::Failed.because(e))?.into();
        }
        let event = match self.unread.pop_front() {
            None => return Ok(None),
            Some(ReadEvent::Gap) if self.is_joining => return Ok(None),
            Some(ReadEvent::Gap) => {
                // The error below tells the program in any case.
                let _ = self.add_to_mask(&Disturbance::LostOutput.judge()).await;
                let text =
                    "output was lost while a connection was broken; connect to the process again";
                return Err(Code::Failed.because(text));
            }
            Some(ReadEvent::Error(error)) => return Err(error.into()),
            Some(ReadEvent::Started { pid, .. }) => CommandEvent::Started(pid.unwrap_or(0)),
            Some(ReadEvent::Output(stream, data)) => CommandEvent::Output(stream, data),
            Some(ReadEvent::Changed {
                stream,
                has_open_line,
            }) => CommandEvent::Changed {
                stream,
                has_open_line,
            },
            Some(ReadEvent::Exit {
                status,
                output_changed,
                truncated,
                turn,
            }) => {
                let second_run = turn.incidents.find(IncidentKind::SecondRun);
                let is_new = |own: &&Incident| own.masked && turn.mask.find(own.kind).is_none();
                if let Some(incident) = second_run.filter(is_new) {
                    // After a failure, the command's request is repeated, and ends here again.
                    self.add_to_mask(incident).await?;
                }
                CommandEvent::Ended {
                    status,
                    output_changed,
                    truncated,
                }
            }
        };
        self.is_joining = false;
        Ok(Some(event))
    }

    /// Masks the sandbox for an incident that only this gateway has seen.
    async fn add_to_mask(&mut self, incident: &Incident) -> Result<()> {
        let call = calls::add_to_mask(&self.sandbox.id, incident);
        self.sandbox.ask(call).await.map(drop)
    }

    pub(crate) async fn wait_for_end(&mut self) -> Result<ExitStatus> {
        loop {
            if let CommandEvent::Ended { status, .. } = self.next_event().await? {
                return Ok(status);
            }
        }
    }
}

/// Appends to the input of a command. The options of `last` apply after the last byte.
pub(crate) async fn send_input(
    sandbox: &Sandbox,
    job: &JobInfo,
    data: &[u8],
    last: SendInput,
) -> Result<()> {
    let send = |piece| sandbox.ask(calls::send_input(&sandbox.id, &job.request.key, &piece));
    let (mut offset, mut rest) = (job.stdin_bytes, data);
    while rest.len() > INPUT_PIECE {
        let data = STANDARD.encode(&rest[..INPUT_PIECE]);
        let piece = SendInput {
            offset,
            data,
            ..SendInput::default()
        };
        send(piece).await?;
        (offset, rest) = (offset + INPUT_PIECE as u64, &rest[INPUT_PIECE..]);
    }
    let data = STANDARD.encode(rest);
    let piece = SendInput {
        offset,
        data,
        ..last
    };
    send(piece).await
}
