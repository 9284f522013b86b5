//! `tidepool mcp`: an MCP server on stdio or on a port. The server itself is the crate
//! `tidepool-mcp`.

use std::net::SocketAddr;

use clap::Args;
use serde_json::json;
use tidepool_mcp::{HTTP_PATH, McpServer, Settings, serve_http};
use tidepool_startup::address::parse_listen_address;
use tokio::net::TcpListener;

use crate::client::Client;
use crate::failure::Failure;
use crate::ui::Ui;

pub(crate) const AFTER_HELP: &str = "\
The tools create sandboxes, run commands, read and write files, and checkpoint, compare, roll back,
fork and merge sandboxes. They act only for a team. On stdio, that is the team of TIDEPOOL_TOKEN or
of --team. With --listen, each request brings its token as `Authorization: Bearer TOKEN`.

Examples:
  claude mcp add tidepool --env TIDEPOOL_TOKEN=$TOKEN -- tidepool mcp
  tidepool mcp --listen 127.0.0.1:7460";

#[derive(Debug, Args)]
pub(crate) struct McpArgs {
    /// Serve HTTP on this loopback address instead of stdio; port 0 picks a free port
    #[arg(short, long, value_name = "HOST:PORT", value_parser = parse_listen_address)]
    listen: Option<SocketAddr>,
    /// Give the sandboxes that the model creates access to public addresses
    #[arg(long)]
    network: bool,
}

pub(crate) async fn run(
    args: McpArgs,
    team: Option<String>,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let (hosts, network) = (client.host.clone(), args.network);
    let Some(addr) = args.listen else {
        let server = McpServer::admit(hosts, Settings { network }).await?;
        let served = server.serve_stdio().await;
        return served.map_err(|e| Failure::failed(format!("the MCP session has failed: {e}")));
    };
    if team.is_some() {
        let text = "--team has no meaning with --listen: the token of each request names its team";
        return Err(Failure::usage(text));
    }
    if !addr.ip().is_loopback() {
        let text = format!("{addr} is no loopback address, and the server does not encrypt tokens");
        return Err(Failure::usage(text).hint(
            "run it beside its client with --hosts, or put a proxy with TLS in front of it",
        ));
    }
    let failed = |e| {
        Failure::failed(format!("cannot listen on {addr}: {e}"))
            .hint("choose another address with --listen")
    };
    let listener = TcpListener::bind(addr).await.map_err(failed)?;
    let addr = listener.local_addr().map_err(failed)?;
    let url = format!("http://{addr}{HTTP_PATH}");
    ui.print_result(&json!({"listen": addr, "url": url}), || url.clone())?;
    serve_http(listener, hosts, Settings { network }).await;
    Ok(())
}
