//! A session channel: a shell, a command or SFTP. Each is a command in the sandbox, whose exit
//! code reaches the client once its turn is committed.

use std::sync::Arc;

use russh::ChannelMsg;
use tidepool_host_client::generate_key;
use tidepool_proto::api::{ExecRequest, Resize};
use tidepool_proto::turn::ExitStatus;

use crate::channel::{ClientChannel, Output};
use crate::command::{Command, CommandEvent, hang_up};
use crate::login::Login;
use crate::relay::{build_size, pass_input, pass_requests};
use crate::sftp::{self, SFTP};
use crate::terminal::Terminal;
use crate::{Result, fail};

/// Init and the host know a command without a terminal by this start of its key.
const PIPED_PREFIX: &str = "ssh-piped-";
/// The exit code of `ssh` for a failure of its own.
const EXIT_BROKEN: u8 = 255;

enum Program {
    Shell,
    Command(Vec<u8>),
    Sftp,
}

/// The requests of a client up to the one that starts its program.
struct SessionSetup {
    program: Program,
    env: Vec<String>,
    tty: Option<Resize>,
}

/// Returns whether the session has ended with the code of a failure.
pub(crate) async fn serve_session(login: Arc<Login>, mut channel: ClientChannel) -> bool {
    let Some(setup) = read_setup(&mut channel).await else {
        return false;
    };
    let closed = channel.closed.clone();
    // If the client leaves, the response is dropped, and the host hangs up the command.
    let run = run_program(&login, setup, &mut channel);
    let Some(code) = closed.run_until_cancelled(run).await else {
        return false;
    };
    channel.output.send_exit_code(code).await;
    channel.output.send_end().await;
    channel.output.close().await;
    code == EXIT_BROKEN
}

async fn read_setup(channel: &mut ClientChannel) -> Option<SessionSetup> {
    let (mut env, mut tty) = (Vec::new(), None);
    let program = loop {
        match channel.requests.recv().await? {
            ChannelMsg::RequestPty {
                term,
                col_width,
                row_height,
                ..
            } => {
                env.extend((!term.is_empty()).then(|| format!("TERM={term}")));
                tty = Some(build_size(col_width, row_height));
            }
            ChannelMsg::SetEnv {
                variable_name,
                variable_value,
                ..
            } => env.push(format!("{variable_name}={variable_value}")),
            ChannelMsg::RequestShell { .. } => break Program::Shell,
            ChannelMsg::Exec { command, .. } => break Program::Command(command),
            ChannelMsg::RequestSubsystem { name, .. } if name == SFTP => break Program::Sftp,
            _ => {}
        }
    };
    Some(SessionSetup { program, env, tty })
}

fn build_request(login: &Login, setup: &SessionSetup) -> Result<ExecRequest> {
    let mut argv = vec![login.shell.clone()];
    match &setup.program {
        Program::Sftp => return Ok(login.build_tool_request(&[SFTP])),
        Program::Shell => {}
        Program::Command(bytes) => {
            let text = String::from_utf8(bytes.clone());
            let text = text.map_err(|e| fail(format!("a command has to be UTF-8: {e}")))?;
            argv.extend(["-c".to_owned(), text]);
        }
    }
    let mut request = login.build_request(argv);
    request.env.extend_from_slice(&setup.env);
    request.tty = setup.tty;
    if request.tty.is_none() {
        request.key = format!("{PIPED_PREFIX}{}", generate_key());
    }
    Ok(request)
}

/// Returns the exit code. A failure is shown to the client.
async fn run_program(login: &Login, setup: SessionSetup, channel: &mut ClientChannel) -> u8 {
    let mut request = match build_request(login, &setup) {
        Ok(request) => request,
        Err(e) => {
            channel.output.tell(&format!("error: {e}")).await;
            return EXIT_BROKEN;
        }
    };
    let ended = if request.tty.is_some() {
        let is_shell = matches!(setup.program, Program::Shell);
        Terminal::new(login, &request, channel, is_shell)
            .run()
            .await
    } else if matches!(setup.program, Program::Sftp) {
        sftp::run_session(login, &mut request, channel).await
    } else {
        run_on_pipes(login, &request, channel).await
    };
    match ended {
        Ok(status) => status.shell_code(),
        Err(e) => {
            channel.output.tell(&format!("error: {e}")).await;
            hang_up(login, &request).await;
            EXIT_BROKEN
        }
    }
}

/// Runs a command without a terminal. It fails at a restore, which may have lost input.
async fn run_on_pipes(
    login: &Login,
    request: &ExecRequest,
    channel: &mut ClientChannel,
) -> Result<ExitStatus> {
    let command = Command::start(login, request).await?;
    let mut size = None;
    tokio::select! {
        ended = pass_output(command, &channel.output) => ended,
        error = pass_input(login, request, &mut channel.input) => Err(error),
        never = pass_requests(login, request, &mut channel.requests, &mut size) => never,
    }
}

async fn pass_output(mut command: Command, to: &Output) -> Result<ExitStatus> {
    loop {
        match command.next_event_without_gap().await? {
            CommandEvent::Ended(status) => return Ok(status),
            CommandEvent::Output { stream, data, .. } => to.send(stream, data).await?,
        }
    }
}
