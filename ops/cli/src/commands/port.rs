//! `tidepool port` and `run -p`: a local port that leads to a server in a sandbox.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use clap::Args;
use serde_json::json;
use tidepool_basics::tasks;
use tidepool_host_client::calls;
use tidepool_proto::{ErrorKind, SandboxId};
use tidepool_startup::address::parse_listen_address;
use tokio::net::TcpListener;

use crate::args::SandboxArg;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

/// A process in the background asks so often whether it is still needed.
const POLL: Duration = Duration::from_millis(500);
/// It ends if no host has answered for so long.
const LONGEST_OUTAGE: Duration = Duration::from_secs(3600);
/// A port in use is tried for so long, since such a process may be about to give it up.
const BIND_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
pub(crate) struct PortArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// TCP port on which the server listens inside the sandbox, or LOCAL_PORT:PORT
    #[arg(value_parser = parse_mapping)]
    port: PortMapping,
    /// Local address to listen on; port 0 picks a free port [default: the same port on 127.0.0.1]
    #[arg(short, long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,
    /// Service of a group [default: the group's default service]
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// For `run -d`: stdin is the listening socket, and the forwarding ends with the main command
    #[arg(long, hide = true)]
    for_main_command: bool,
}

/// A port of a sandbox, and the local address for it if the user has named one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PortMapping {
    pub(crate) listen: Option<SocketAddr>,
    pub(crate) port: u16,
}

/// Parses `[[ADDRESS:]LOCAL_PORT:]PORT[/tcp]`. Without an address, only this machine gets in.
pub(crate) fn parse_mapping(text: &str) -> Result<PortMapping, String> {
    let wrong = || "write one TCP port like 80, 8080:80 or 0.0.0.0:8080:80".to_owned();
    let text = text.strip_suffix("/tcp").unwrap_or(text);
    let (local, port) = match text.rsplit_once(':') {
        Some((local, port)) => (Some(local), port),
        None => (None, text),
    };
    let listen = local.map(|local| match local.parse() {
        Ok(port) => Ok(on_loopback(port)),
        Err(_) => local.parse().map_err(|_| wrong()),
    });
    Ok(PortMapping {
        listen: listen.transpose()?,
        port: port.parse().map_err(|_| wrong())?,
    })
}

pub(crate) fn on_loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// A local socket whose connections are meant for a port of a sandbox.
pub(crate) struct Forward {
    listener: TcpListener,
    addr: SocketAddr,
    port: u16,
}

impl Forward {
    pub(crate) async fn bind(addr: SocketAddr, port: u16) -> Result<Self, Failure> {
        let failed = |e| describe_failure(addr, &e);
        let until = Instant::now() + BIND_TIME;
        let listener = loop {
            match TcpListener::bind(addr).await {
                Err(e) if e.kind() == io::ErrorKind::AddrInUse && Instant::now() < until => {
                    tokio::time::sleep(POLL / 5).await;
                }
                bound => break bound.map_err(failed)?,
            }
        };
        Ok(Self {
            addr: listener.local_addr().map_err(failed)?,
            listener,
            port,
        })
    }

    pub(crate) fn describe(&self, sandbox: &str) -> String {
        let sandbox = human::escape(sandbox);
        format!("{} leads to port {} of {sandbox}", self.addr, self.port)
    }

    /// Hands the socket to a process of its own. `options` are its global options.
    pub(crate) fn serve_in_background(
        self,
        sandbox: SandboxId,
        options: &[String],
    ) -> Result<(), Failure> {
        let start = || {
            let listener = OwnedFd::from(self.listener.into_std()?);
            let mut command = Command::new(std::env::current_exe()?);
            command.args(options).args(["port", "--for-main-command"]);
            command.args([sandbox.to_string(), self.port.to_string()]);
            command
                .stdin(listener)
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            command.spawn().map(drop)
        };
        start().map_err(|e| {
            Failure::failed(format!(
                "cannot forward {} in the background: {e}",
                self.addr
            ))
        })
    }

    /// Takes the socket over from [`Self::serve_in_background`], and leaves the user's terminal.
    fn inherit(port: u16) -> io::Result<Self> {
        rustix::process::setsid()?;
        let listener = TcpListener::from_std(io::stdin().as_fd().try_clone_to_owned()?.into())?;
        Ok(Self {
            addr: listener.local_addr()?,
            listener,
            port,
        })
    }

    pub(crate) async fn serve(
        self,
        sandbox: SandboxId,
        service: Option<String>,
        client: Client,
        ui: Ui,
    ) -> Result<!, Failure> {
        loop {
            let accepted = self.listener.accept().await;
            let (mut local, _) = accepted.map_err(|e| describe_failure(self.addr, &e))?;
            let call = calls::open_port_of(&sandbox.to_string(), service.as_deref(), self.port);
            let client = client.clone();
            tasks::spawn(async move {
                let _ = local.set_nodelay(true);
                match client.ask(&call).await {
                    Ok(mut remote) => {
                        drop(tokio::io::copy_bidirectional(&mut local, &mut remote).await)
                    }
                    Err(e) => ui.warn(&e.message),
                }
            });
        }
    }
}

fn describe_failure(addr: SocketAddr, error: &io::Error) -> Failure {
    Failure::failed(format!("cannot listen on {addr}: {error}"))
        .hint("choose another local port, as in 18080:80")
}

/// Returns once the main command of a sandbox has ended, or the sandbox is out of reach for good.
async fn wait_until_unneeded(sandbox: &str, client: &Client) {
    let mut answered_at = Instant::now();
    while answered_at.elapsed() < LONGEST_OUTAGE {
        tokio::time::sleep(POLL).await;
        match client.ask(&calls::show_sandbox(sandbox)).await {
            Ok(info)
                if info
                    .main_command
                    .as_ref()
                    .is_some_and(|main| main.exit_code.is_some()) =>
            {
                return;
            }
            Ok(_) => answered_at = Instant::now(),
            Err(f) if matches!(f.kind(), Some(ErrorKind::NotFound | ErrorKind::Denied)) => return,
            Err(_) => {}
        }
    }
}

async fn serve_main_command(args: PortArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let forward = Forward::inherit(args.port.port);
    let forward =
        forward.map_err(|e| Failure::failed(format!("stdin is no listening socket: {e}")))?;
    let id = args.sandbox.name.parse();
    let id = id.map_err(|_| Failure::usage("name the sandbox by its whole id"))?;
    tokio::select! {
        served = forward.serve(id, None, client.clone(), ui) => match served? {},
        () = wait_until_unneeded(&args.sandbox.name, client) => Ok(()),
    }
}

pub(crate) async fn run(args: PortArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    if args.for_main_command {
        return serve_main_command(args, client, ui).await;
    }
    let PortMapping { listen, port } = args.port;
    if listen.is_some() && args.listen.is_some() {
        return Err(Failure::usage(
            "name the local port either before the colon or with --listen",
        ));
    }
    let sandbox = client.ask(&calls::show_sandbox(&args.sandbox.name)).await?;
    if let Some(name) = &args.service
        && sandbox.services.iter().all(|service| service.name != *name)
    {
        let text = format!("{} has no service \"{name}\"", sandbox.name);
        return Err(Failure::usage(human::escape(&text)));
    }
    let addr = listen.or(args.listen).unwrap_or(on_loopback(port));
    let forward = Forward::bind(addr, port).await?;
    ui.print_result(&json!({"listen": forward.addr}), || {
        forward.describe(&sandbox.name)
    })?;
    let serving = forward.serve(sandbox.id, args.service, client.clone(), ui);
    match serving.await? {}
}
