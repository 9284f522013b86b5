//! A command in the sandbox, as one response of the host reports it.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_host_client::{ClientError, Events, calls, outlast_failover};
use tidepool_proto::api::{ExecEvent, ExecRequest, OutputStream};
use tidepool_proto::turn::ExitStatus;

use crate::login::Login;
use crate::{Result, fail};

const SIGHUP: u8 = 1;
/// How long the end of a broken command may take, with the failover before it.
const HANG_UP_TIME: Duration = Duration::from_secs(30);

pub(crate) enum CommandEvent {
    Output {
        stream: OutputStream,
        /// The position of the first byte in the whole stream.
        offset: u64,
        data: Vec<u8>,
    },
    /// The last event. The command's turn is committed.
    Ended(ExitStatus),
}

pub(crate) struct Command {
    events: Events<ExecEvent>,
    /// The end of the output so far, for each stream.
    positions: [u64; 2],
    /// The request has started the command, and has not found it in the sandbox or the journal.
    pub(crate) is_new: bool,
}

impl Command {
    /// Starts the command, or finds it by its key. It has got no input yet, so a retry is safe.
    pub(crate) async fn start(login: &Login, request: &ExecRequest) -> Result<Self> {
        let call = &calls::run_exec(&login.to.sandbox, request);
        outlast_failover(|| async move {
            let mut events = login.to.host.ask(call).await?;
            match events.next_event().await? {
                ExecEvent::Started {
                    replayed, resumed, ..
                } => Ok(Self {
                    events,
                    positions: [0; 2],
                    is_new: !replayed && !resumed,
                }),
                ExecEvent::Error { error } => Err(ClientError::from(error)),
                _ => Err(fail("the host has reported no start of the command")),
            }
        })
        .await
    }

    pub(crate) async fn next_event(&mut self) -> Result<CommandEvent> {
        let (stream, offset, data) = match self.events.next_event().await? {
            ExecEvent::Stdout { data, offset } => (OutputStream::Stdout, offset, data),
            ExecEvent::Stderr { data, offset } => (OutputStream::Stderr, offset, data),
            ExecEvent::Exit { status, .. } => return Ok(CommandEvent::Ended(status)),
            ExecEvent::Error { error } => return Err(error.into()),
            ExecEvent::Started { .. } => {
                let why = "the command has started again".to_owned();
                return Err(ClientError::Lost(why));
            }
        };
        let data = STANDARD.decode(data);
        let data = data.map_err(|e| fail(format!("the host's output is not base64: {e}")))?;
        let position = &mut self.positions[stream as usize];
        let offset = offset.unwrap_or(*position);
        *position = offset.saturating_add(data.len() as u64);
        Ok(CommandEvent::Output {
            stream,
            offset,
            data,
        })
    }

    /// Like [`Self::next_event`], but fails if the host has skipped or repeated output.
    pub(crate) async fn next_event_without_gap(&mut self) -> Result<CommandEvent> {
        let expected = self.positions;
        match self.next_event().await? {
            CommandEvent::Output { stream, offset, .. } if offset != expected[stream as usize] => {
                Err(fail("a part of the command's output is lost"))
            }
            event => Ok(event),
        }
    }

    pub(crate) async fn wait_for_end(mut self) -> Result<ExitStatus> {
        loop {
            if let CommandEvent::Ended(status) = self.next_event().await? {
                return Ok(status);
            }
        }
    }
}

/// Returns whether the command runs. Waits for the end of a failover first.
pub(crate) async fn is_running(login: &Login, request: &ExecRequest) -> Result<bool> {
    let call = calls::list_jobs(&login.to.sandbox);
    let jobs = login.to.host.ask_through_failover(&call).await?;
    Ok(jobs.iter().any(|job| job.request.key == request.key))
}

/// Ends a command whose response has broken off. A restore may have brought it back, and then it
/// would wait for its input for ever.
pub(crate) async fn hang_up(login: &Login, request: &ExecRequest) {
    let end = async {
        if is_running(login, request).await? {
            let call = calls::signal_exec(&login.to.sandbox, &request.key, SIGHUP);
            login.to.host.ask(&call).await?;
            // The sandbox keeps an ended command until a request has fetched its result.
            Command::start(login, request).await?.wait_for_end().await?;
        }
        Ok::<(), ClientError>(())
    };
    // After a failure, `tidepool command list` shows the command.
    let _ = tokio::time::timeout(HANG_UP_TIME, end).await;
}

/// Explains a failure of Tidepool's tool in a sandbox that an older release has started.
pub(crate) fn explain_old_tool(status: ExitStatus) -> Option<&'static str> {
    const UNKNOWN_OPERATION: ExitStatus = ExitStatus::Code(22);
    (status == UNKNOWN_OPERATION).then_some(
        "a release before 0.5 has started this sandbox, so it has no SFTP and no `ssh -R`; \
         copy files with `tidepool cp` or rsync",
    )
}
