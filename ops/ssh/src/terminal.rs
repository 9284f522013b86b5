//! A command on a terminal. When its sandbox is restored, the terminal attaches to the command as
//! the checkpoint has it.

use std::time::Instant;

use tidepool_host_client::{ClientError, Retry, calls};
use tidepool_proto::ErrorReason;
use tidepool_proto::api::{ExecRequest, OutputStream, Resize};
use tidepool_proto::turn::ExitStatus;

use crate::channel::{ClientChannel, Output};
use crate::command::{Command, CommandEvent};
use crate::login::Login;
use crate::relay::{pass_input, pass_requests};
use crate::{Result, fail};

/// Undoes the modes that a program may have left: the alternate screen, the hidden cursor, mouse
/// reports, bracketed paste, the application keys, and colours.
const RESET_MODES: &str = "\x1b[?1047l\x1b[?25h\x1b[?1000l\x1b[?1002l\x1b[?1003l\x1b[?1006l\
                           \x1b[?2004l\x1b[?1l\x1b>\x1b[0m";

pub(crate) struct Terminal<'a> {
    login: &'a Login,
    request: &'a ExecRequest,
    channel: &'a mut ClientChannel,
    size: Option<Resize>,
    /// The position in the command's output up to which the client has it.
    shown: u64,
    /// A shell does nothing before its user types, so it may start a second time.
    is_shell: bool,
}

impl<'a> Terminal<'a> {
    pub(crate) fn new(
        login: &'a Login,
        request: &'a ExecRequest,
        channel: &'a mut ClientChannel,
        is_shell: bool,
    ) -> Self {
        Self {
            login,
            request,
            channel,
            size: request.tty,
            shown: 0,
            is_shell,
        }
    }

    pub(crate) async fn run(mut self) -> Result<ExitStatus> {
        let command = Command::start(self.login, self.request).await?;
        let ended = self.follow(command).await;
        if !matches!(ended, Ok(ExitStatus::Code(_))) {
            self.reset_modes().await;
        }
        ended
    }

    async fn follow(&mut self, mut command: Command) -> Result<ExitStatus> {
        let mut retry = Retry::until_available();
        loop {
            let since = Instant::now();
            let error = match self.relay(command).await {
                Err(error) if may_go_on(&error, self.is_shell) => error,
                ended => return ended,
            };
            retry.renew_after_success(since);
            if !retry.wait_for_next().await {
                return Err(error);
            }
            self.tell(&format!("{error}; waiting for the sandbox"))
                .await;
            command = self.attach_again().await?;
        }
    }

    async fn relay(&mut self, mut command: Command) -> Result<ExitStatus> {
        let (login, request, channel) = (self.login, self.request, &mut *self.channel);
        let sizes = pass_requests(login, request, &mut channel.requests, &mut self.size);
        tokio::select! {
            ended = show_output(&mut command, &channel.output, &mut self.shown) => ended,
            error = pass_input(login, request, &mut channel.input) => Err(error),
            never = sizes => never,
        }
    }

    async fn attach_again(&mut self) -> Result<Command> {
        let (to, key) = (&self.login.to, &self.request.key);
        // This also waits for a dead sandbox, which its user may be about to restore.
        let list = calls::list_jobs(&to.sandbox);
        let jobs = to.host.ask_patiently(&list).await?;
        match jobs.iter().find(|job| job.request.key == *key) {
            Some(job) => self.shown = self.shown.min(job.stdout_bytes),
            None if self.is_shell => {}
            None => {
                return Err(fail(
                    "the sandbox is back, but the command no longer runs in it",
                ));
            }
        }
        let command = Command::start(self.login, self.request).await?;
        // These keys were meant for a state that may be gone, such as another working directory.
        while self.channel.input.try_recv().is_ok() {}
        if let Some(size) = &self.size {
            let resize = calls::resize_terminal(&to.sandbox, key, size);
            let _ = to.host.ask(&resize).await;
        }
        if command.is_new {
            self.shown = 0;
            self.reset_modes().await;
            self.tell("the session starts anew, because the restored checkpoint is older")
                .await;
        } else {
            self.tell("the session goes on; input after its last checkpoint may be lost")
                .await;
        }
        Ok(command)
    }

    async fn reset_modes(&self) {
        let output = &self.channel.output;
        let _ = output.send(OutputStream::Stdout, RESET_MODES.into()).await;
    }

    /// Shows a message on a line of its own.
    async fn tell(&self, text: &str) {
        let output = &self.channel.output;
        let _ = output.send(OutputStream::Stderr, "\r\n".into()).await;
        output.tell(text).await;
    }
}

/// Shows the output after `shown`. Each response of the host repeats the output before.
async fn show_output(command: &mut Command, to: &Output, shown: &mut u64) -> Result<ExitStatus> {
    loop {
        match command.next_event().await? {
            CommandEvent::Ended(status) => return Ok(status),
            CommandEvent::Output {
                stream,
                offset,
                mut data,
            } => {
                let length = data.len() as u64;
                data.drain(..shown.saturating_sub(offset).min(length) as usize);
                *shown = offset.saturating_add(length).max(*shown);
                to.send(stream, data).await?;
            }
        }
    }
}

/// A rollback is meant to end a command, and a command that went on would run out of memory again.
fn may_go_on(error: &ClientError, is_shell: bool) -> bool {
    match error.reason() {
        Some(ErrorReason::RolledBack | ErrorReason::OutOfMemory) => is_shell,
        _ => error.may_pass(),
    }
}
