//! `tidepool port`: a local port that leads to a server in a sandbox.

use std::net::{Ipv4Addr, SocketAddr};

use clap::Args;
use serde_json::json;
use tidepool_host_client::calls;
use tidepool_startup::address::parse_listen_address;
use tokio::net::TcpListener;

use crate::args::SandboxArg;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

#[derive(Debug, Args)]
pub(crate) struct PortArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// TCP port on which the server listens inside the sandbox
    port: u16,
    /// Local address to listen on; port 0 picks a free port [default: the same port on 127.0.0.1]
    #[arg(short, long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,
}

pub(crate) async fn run(args: PortArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let sandbox = client.ask(&calls::show_sandbox(&args.sandbox.name)).await?;
    let addr = args
        .listen
        .unwrap_or((Ipv4Addr::LOCALHOST, args.port).into());
    let failed = |e| {
        Failure::failed(format!("cannot listen on {addr}: {e}"))
            .hint("choose another address with --listen")
    };
    let listener = TcpListener::bind(addr).await.map_err(failed)?;
    let addr = listener.local_addr().map_err(failed)?;
    ui.print_result(&json!({"listen": addr}), || {
        format!(
            "{addr} leads to port {} of {}",
            args.port,
            human::escape(&sandbox.name)
        )
    })?;
    loop {
        let (mut local, _) = listener.accept().await.map_err(failed)?;
        let (client, call) = (
            client.clone(),
            calls::open_port(&sandbox.id.to_string(), args.port),
        );
        tokio::spawn(async move {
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
