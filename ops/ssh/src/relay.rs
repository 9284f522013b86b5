//! Passes the input, the signals and the terminal sizes of a channel to a running command.

use std::future::pending;
use std::io;
use std::time::Duration;

use russh::{ChannelMsg, Sig};
use tidepool_basics::tasks;
use tidepool_host_client::{ClientError, calls};
use tidepool_proto::api::{ExecRequest, Resize};
use tokio::sync::mpsc::{self, UnboundedReceiver};

use crate::channel::Input;
use crate::command::is_running;
use crate::login::Login;

/// An upload also fails when its command ends. So much later, the command is surely not listed.
const END_TIME: Duration = Duration::from_secs(2);

/// Sends input until it is dropped. Returns only if a command that runs can get no more input.
pub(crate) async fn pass_input(
    login: &Login,
    request: &ExecRequest,
    input: &mut UnboundedReceiver<Input>,
) -> ClientError {
    let has_terminal = request.tty.is_some();
    let (pieces, queue) = mpsc::channel(4);
    let body = futures::stream::unfold(queue, move |mut queue| async move {
        match queue.recv().await {
            Some(Input::Data(data)) => Some((Ok(data), queue)),
            // A broken upload hangs up its command, even a restored one that is to go on.
            None if has_terminal => None,
            None => Some((Err(io::Error::other("the session has ended")), queue)),
            Some(Input::End) => None,
        }
    });
    let host = login.to.host.clone();
    let call = calls::stream_stdin(&login.to.sandbox, &request.key);
    let upload = tasks::spawn(async move { host.upload(&call, body).await });
    let feed = async {
        while let Some(piece) = input.recv().await {
            // As with sshd, the end of the client's input leaves a terminal open.
            if !(has_terminal && matches!(piece, Input::End)) {
                let _ = pieces.send(piece).await;
            }
        }
        pending::<!>().await
    };
    let watch = async {
        if let Ok(Err(e)) = upload.await {
            tokio::time::sleep(END_TIME).await;
            if matches!(is_running(login, request).await, Ok(true)) {
                return e;
            }
        }
        pending().await
    };
    tokio::select! {
        never = feed => never,
        error = watch => error,
    }
}

/// Sends signals and sizes until it is dropped. `size` follows the client's terminal.
pub(crate) async fn pass_requests(
    login: &Login,
    request: &ExecRequest,
    requests: &mut UnboundedReceiver<ChannelMsg>,
    size: &mut Option<Resize>,
) -> ! {
    let (sandbox, key) = (&login.to.sandbox, &request.key);
    while let Some(message) = requests.recv().await {
        let call = match message {
            ChannelMsg::WindowChange {
                col_width,
                row_height,
                ..
            } if size.is_some() => {
                let new = size.insert(build_size(col_width, row_height));
                calls::resize_terminal(sandbox, key, new)
            }
            ChannelMsg::Signal { signal } => match number_signal(&signal) {
                Some(number) => calls::signal_exec(sandbox, key, number),
                None => continue,
            },
            _ => continue,
        };
        // SSH has no reply to either. The command's events report a lost host.
        let _ = login.to.host.ask(&call).await;
    }
    pending().await
}

/// A client without a terminal of its own sends zeros.
pub(crate) fn build_size(cols: u32, rows: u32) -> Resize {
    let choose = |given: u32, default: u16| match given {
        0 => default,
        _ => u16::try_from(given).unwrap_or(u16::MAX),
    };
    Resize {
        cols: choose(cols, 80),
        rows: choose(rows, 24),
    }
}

fn number_signal(signal: &Sig) -> Option<u8> {
    Some(match signal {
        Sig::HUP => 1,
        Sig::INT => 2,
        Sig::QUIT => 3,
        Sig::ILL => 4,
        Sig::ABRT => 6,
        Sig::FPE => 8,
        Sig::KILL => 9,
        Sig::USR1 => 10,
        Sig::SEGV => 11,
        Sig::Custom(name) if name == "USR2" => 12,
        Sig::PIPE => 13,
        Sig::ALRM => 14,
        Sig::TERM => 15,
        Sig::Custom(_) => return None,
    })
}
