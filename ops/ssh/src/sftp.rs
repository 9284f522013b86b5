//! An SFTP session. Its server in the sandbox runs only while the client uses it, and a reply that
//! confirms a change waits for a checkpoint. See `docs/design/99-ssh-and-mcp.md`.

use std::future::pending;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use tidepool_host_client::calls;
use tidepool_proto::Epoch;
use tidepool_proto::api::{ExecRequest, OutputStream};
use tidepool_proto::turn::ExitStatus;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::channel::{ClientChannel, Input, Output};
use crate::command::{Command, CommandEvent, explain_old_tool, hang_up};
use crate::login::Login;
use crate::relay::pass_input;
use crate::sftp_traffic::{PacketReader, Traffic, is_mark};
use crate::{Result, fail};

pub(crate) const SFTP: &str = "sftp";
/// An idle server ends after this time. Each end is a turn, so the time spans a burst of requests.
const IDLE_TIME: Duration = Duration::from_secs(5);
/// An editor that polls is never idle for so long. So an older server ends at a short pause.
const OLD_AGE: Duration = Duration::from_secs(20);
const SHORT_PAUSE: Duration = Duration::from_millis(300);
const SUCCESS: ExitStatus = ExitStatus::Code(0);

/// Serves a client until its input ends. `request` is always that of the newest server.
pub(crate) async fn run_session(
    login: &Login,
    request: &mut ExecRequest,
    channel: &mut ClientChannel,
) -> Result<ExitStatus> {
    // The first server waits for no request, so that a refusal comes at once.
    let mut first = Bytes::new();
    loop {
        *request = login.build_tool_request(&[SFTP]);
        let server = Server {
            login,
            request,
            traffic: Mutex::default(),
        };
        let mut has_input_ended = false;
        let ended = server.run(first, channel, &mut has_input_ended).await;
        let is_idle = server.traffic.lock().is_idle();
        match ended {
            Ok(SUCCESS) if is_idle => {}
            Ok(status) => return explain_old_tool(status).map_or(Ok(status), |why| Err(fail(why))),
            // Not after a rollback, which may take back the earlier files of a transfer.
            Err(e) if is_idle && e.may_pass() => hang_up(login, request).await,
            Err(e) => return Err(e),
        }
        if has_input_ended {
            return Ok(SUCCESS);
        }
        first = match channel.input.recv().await {
            Some(Input::Data(piece)) => piece,
            Some(Input::End) | None => return Ok(SUCCESS),
        };
    }
}

/// One run of the server. It needs no greeting, so it can take up a session at any request.
struct Server<'a> {
    login: &'a Login,
    request: &'a ExecRequest,
    traffic: Mutex<Traffic>,
}

impl Server<'_> {
    async fn run(
        &self,
        first: Bytes,
        channel: &mut ClientChannel,
        has_input_ended: &mut bool,
    ) -> Result<ExitStatus> {
        let (to_server, mut input) = unbounded_channel();
        if !first.is_empty() {
            self.pass_piece(first, &to_server)?;
        }
        let command = Command::start(self.login, self.request).await?;
        let epoch = self.read_epoch().await?;
        let requests = async {
            *has_input_ended = self.pass_requests(&mut channel.input, &to_server).await?;
            let _ = to_server.send(Input::End);
            pending::<Result<!>>().await
        };
        tokio::select! {
            ended = self.pass_replies(command, epoch, &channel.output) => ended,
            error = pass_input(self.login, self.request, &mut input) => Err(error),
            Err(error) = requests => Err(error),
        }
    }

    /// Returns true at the end of the client's input, and false once the session is idle.
    async fn pass_requests(
        &self,
        from: &mut UnboundedReceiver<Input>,
        to: &UnboundedSender<Input>,
    ) -> Result<bool> {
        let since = Instant::now();
        loop {
            let pause = OLD_AGE.saturating_sub(since.elapsed());
            match tokio::time::timeout(pause.clamp(SHORT_PAUSE, IDLE_TIME), from.recv()).await {
                Ok(Some(Input::Data(piece))) => self.pass_piece(piece, to)?,
                Ok(Some(Input::End) | None) => return Ok(true),
                Err(_) if self.traffic.lock().is_idle() => return Ok(false),
                Err(_) => {}
            }
        }
    }

    fn pass_piece(&self, piece: Bytes, to: &UnboundedSender<Input>) -> Result<()> {
        self.traffic.lock().note_input(&piece)?;
        let _ = to.send(Input::Data(piece));
        Ok(())
    }

    /// `epoch` is that of the instance in which the server runs.
    async fn pass_replies(
        &self,
        mut command: Command,
        epoch: Epoch,
        to: &Output,
    ) -> Result<ExitStatus> {
        let mut reader = PacketReader::default();
        loop {
            let (stream, data) = match command.next_event_without_gap().await? {
                CommandEvent::Ended(status) => return Ok(status),
                CommandEvent::Output { stream, data, .. } => (stream, data),
            };
            if stream == OutputStream::Stderr {
                to.send(stream, data).await?;
                continue;
            }
            let packets = reader.push(&data)?;
            if packets.iter().any(|packet| is_mark(packet)) {
                self.commit_changes(epoch).await?;
            }
            for reply in packets.iter().filter(|packet| !is_mark(packet)) {
                to.send(stream, reply.to_vec()).await?;
                self.traffic.lock().note_reply(reply);
            }
        }
    }

    async fn commit_changes(&self, epoch: Epoch) -> Result<()> {
        // Unlike a checkpoint, a command commits the files even if a process cannot be dumped.
        let request = ExecRequest {
            stdin: false,
            cwd: Some("/".into()),
            ..self.login.build_tool_request(&["stat", "/"])
        };
        let command = Command::start(self.login, &request).await?;
        command.wait_for_end().await?;
        if self.read_epoch().await? != epoch {
            return Err(fail("the sandbox was restored during the transfer"));
        }
        Ok(())
    }

    async fn read_epoch(&self) -> Result<Epoch> {
        let to = &self.login.to;
        let call = calls::show_sandbox(&to.sandbox);
        Ok(to.host.ask_through_failover(&call).await?.epoch)
    }
}
