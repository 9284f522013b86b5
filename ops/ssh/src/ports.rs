//! Forwarded ports: into the sandbox for `ssh -L` and `-D`, and out of it for `ssh -R`.

use std::io;
use std::sync::Arc;

use russh::server::{ChannelOpenHandle, Handle, Msg};
use russh::{Channel, ChannelOpenFailure};
use tidepool_basics::tasks;
use tidepool_host_client::{Tunnel, calls};
use tidepool_proto::ErrorReason;
use tidepool_proto::api::{ExecRequest, ExecState, OutputStream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::channel::{ClientChannel, Input};
use crate::command::{Command, CommandEvent, explain_old_tool, hang_up};
use crate::flow::Flow;
use crate::login::Login;
use crate::{Result, fail};

const READ_BYTES: usize = 32 << 10;
/// The most bytes of output of the listener that wait for their use.
const MAX_LISTENER_OUTPUT: usize = 1 << 20;

/// Checks that an address of the client is a port of the sandbox's loopback.
pub(crate) fn check_address(host: &str, port: u32) -> Result<u16> {
    if !["localhost", "127.0.0.1", "::1"].contains(&host.to_ascii_lowercase().as_str()) {
        return Err(fail("only ports of the sandbox's localhost are forwarded"));
    }
    u16::try_from(port).map_err(|_| fail("there is no such port"))
}

/// Joins a channel that the client has opened with a port of the sandbox.
pub(crate) async fn forward_inward(
    login: Arc<Login>,
    (host, port): (String, u32),
    (channel, reply): (Channel<Msg>, ChannelOpenHandle),
    flow: Arc<Flow>,
) {
    let open = async { login.open_port(check_address(&host, port)?).await };
    match open.await {
        Ok(tunnel) => {
            reply.accept().await;
            join(ClientChannel::new(channel, flow), tunnel).await;
        }
        Err(e) => {
            (login.to.warn)(&format!("cannot forward to {host}:{port}: {e}"));
            reply.reject(ChannelOpenFailure::ConnectFailed).await;
        }
    }
}

/// Passes bytes in both directions, until both have ended.
async fn join(channel: ClientChannel, tunnel: Tunnel) {
    let (mut from_sandbox, mut to_sandbox) = tokio::io::split(tunnel);
    let (mut input, output) = (channel.input, &channel.output);
    let inward = async move {
        while let Some(Input::Data(data)) = input.recv().await {
            to_sandbox.write_all(&data).await?;
            to_sandbox.flush().await?;
        }
        to_sandbox.shutdown().await
    };
    let outward = async {
        loop {
            let mut data = Vec::with_capacity(READ_BYTES);
            let read: io::Result<usize> = from_sandbox.read_buf(&mut data).await;
            if !matches!(read, Ok(1..)) || output.send(OutputStream::Stdout, data).await.is_err() {
                return output.send_end().await;
            }
        }
    };
    let _ = tokio::join!(inward, channel.closed.run_until_cancelled(outward));
    output.close().await;
}

fn build_listen_request(login: &Login, port: u16) -> ExecRequest {
    ExecRequest {
        // It has no state that is worth a checkpoint.
        checkpoint_every_ms: Some(0),
        ..login.build_tool_request(&["listen", &port.to_string()])
    }
}

/// Frees a port from listeners without a client, which a fork or a restore brings back from a
/// checkpoint. Returns whether there were any.
async fn end_abandoned_listeners(login: &Login, port: u16) -> Result<bool> {
    let (host, sandbox) = (&login.to.host, &login.to.sandbox);
    let argv = build_listen_request(login, port).argv;
    let commands = host.ask(&calls::list_execs(sandbox)).await?;
    let is_detached = |key: &str| {
        (commands.iter()).any(|command| command.key == key && command.state == ExecState::Detached)
    };
    let mut jobs = host.ask(&calls::list_jobs(sandbox)).await?;
    jobs.retain(|job| job.request.argv == argv && is_detached(&job.request.key));
    for job in &jobs {
        hang_up(login, &job.request).await;
    }
    Ok(!jobs.is_empty())
}

/// A port in the sandbox whose connections go to the client. The command that listens there is
/// `scheduler/init/src/ssh/listener.rs`.
pub(crate) struct Listener {
    login: Arc<Login>,
    request: ExecRequest,
    command: Command,
    /// Output that is not used yet, for each stream.
    unread: [Vec<u8>; 2],
    pub(crate) port: u16,
}

impl Listener {
    /// With port 0, the sandbox chooses one.
    pub(crate) async fn open(login: Arc<Login>, port: u16) -> Result<Self> {
        match Self::start(login.clone(), port).await {
            Err(e) if !e.may_pass() => match end_abandoned_listeners(&login, port).await {
                Ok(true) => Self::start(login, port).await,
                _ => Err(e),
            },
            started => started,
        }
    }

    async fn start(login: Arc<Login>, port: u16) -> Result<Self> {
        let request = build_listen_request(&login, port);
        let mut listener = Self {
            command: Command::start(&login, &request).await?,
            login,
            request,
            unread: Default::default(),
            port,
        };
        listener.port = listener.read_port().await?;
        Ok(listener)
    }

    /// Passes connections to the client, which knows the port by `host`. Listens again after a
    /// restore, and returns if that fails.
    pub(crate) async fn serve(mut self, host: String, client: Handle, flow: Arc<Flow>) {
        let (login, port) = (self.login.clone(), self.port);
        let error = loop {
            let Err(error) = self.pass_connections(&host, &client, &flow).await;
            if !error.may_pass() && error.reason() != Some(ErrorReason::RolledBack) {
                break error;
            }
            hang_up(&login, &self.request).await;
            match Self::open(login.clone(), port).await {
                Ok(listener) => self = listener,
                Err(error) => break error,
            }
        };
        (login.to.warn)(&format!("port {port} is no longer forwarded: {error}"));
    }

    async fn pass_connections(
        &mut self,
        host: &str,
        client: &Handle,
        flow: &Arc<Flow>,
    ) -> Result<!> {
        loop {
            let temporary = self.read_port().await?;
            // After either failure, the caller in the sandbox finds its connection closed.
            let Ok(tunnel) = self.login.open_port(temporary).await else {
                continue;
            };
            let port = u32::from(self.port);
            let opened = client.channel_open_forwarded_tcpip(host, port, "127.0.0.1", 0);
            if let Ok(channel) = opened.await {
                tasks::spawn(join(ClientChannel::new(channel, flow.clone()), tunnel));
            }
        }
    }

    /// Reads the next line of the command.
    async fn read_port(&mut self) -> Result<u16> {
        loop {
            let [lines, complaint] = &mut self.unread;
            if let Some(end) = lines.iter().position(|byte| *byte == b'\n') {
                let line = Vec::from_iter(lines.drain(..=end));
                let port = String::from_utf8_lossy(&line).trim().parse::<u16>();
                return port.map_err(|e| fail(format!("the sandbox has named no port: {e}")));
            }
            if lines.len() + complaint.len() > MAX_LISTENER_OUTPUT {
                return Err(fail("the sandbox has named no port"));
            }
            match self.command.next_event().await? {
                CommandEvent::Output { stream, data, .. } => {
                    self.unread[stream as usize].extend(data);
                }
                CommandEvent::Ended(status) => {
                    let said = String::from_utf8_lossy(complaint);
                    let why = explain_old_tool(status).unwrap_or(said.trim());
                    let code = status.shell_code();
                    return Err(fail(format!("the listener ended with code {code}: {why}")));
                }
            }
        }
    }
}
