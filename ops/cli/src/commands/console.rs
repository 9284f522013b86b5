//! `tidepool console`: the web console in a browser, with the rights of this command.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use tidepool_console::{PAGE_PATH, Relay};
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::overview::OverviewRange;
use tidepool_startup::address::parse_listen_address;
use tokio::net::TcpListener;

use crate::client::Client;
use crate::failure::Failure;
use crate::ui::Ui;

/// How long the first request may wait for a store without a majority.
const CHECK_TIME: Duration = Duration::from_secs(5);
/// How long the page that leads a new browser to the link exists.
const OPEN_TIME: Duration = Duration::from_secs(60);

pub(crate) const AFTER_HELP: &str = "\
The command prints a link, and serves the console until Ctrl-C. The link contains a secret: anyone
who has the link and can reach the port has your rights. If you name several --hosts, the console
keeps working when a host is lost.

Examples:
  tidepool console
  tidepool console --hosts host-1:7440,host-2:7440,host-3:7440
  ssh -t -L 7450:127.0.0.1:7450 root@host-1 tidepool console --listen 127.0.0.1:7450";

#[derive(Debug, Args)]
pub(crate) struct ConsoleArgs {
    /// Loopback address to listen on; port 0 picks a free port
    #[arg(short, long, value_name = "HOST:PORT", default_value = "127.0.0.1:0")]
    #[arg(value_parser = parse_listen_address)]
    listen: SocketAddr,
    /// Only print the link, and do not start a browser
    #[arg(long)]
    no_open: bool,
    /// Serve the page's files from this directory, for developing the console
    #[arg(long, value_name = "DIR")]
    files: Option<PathBuf>,
}

pub(crate) async fn run(args: ConsoleArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let addr = args.listen;
    if !addr.ip().is_loopback() {
        let text = format!("{addr} is no loopback address, and the console does not encrypt");
        return Err(Failure::usage(text)
            .hint("run it on your own machine with --hosts, or forward its port with ssh -L"));
    }
    check_access(client).await?;
    let failed = |e| {
        Failure::failed(format!("cannot listen on {addr}: {e}"))
            .hint("choose another address with --listen")
    };
    let listener = TcpListener::bind(addr).await.map_err(failed)?;
    let addr = listener.local_addr().map_err(failed)?;
    let token = tidepool_host_client::generate_key();
    // Browsers send a fragment to no server.
    let url = format!("http://{addr}{PAGE_PATH}#token={token}");
    ui.print_result(&json!({"listen": addr, "url": url}), || url.clone())?;
    ui.note("the console is at this link until Ctrl-C; keep the link to yourself");
    let relay = Relay {
        hosts: client.host.clone(),
        token,
        files: args.files,
    };
    let open = async {
        if let Some(browser) = choose_browser().filter(|_| !args.no_open)
            && let Err(e) = open_link(&browser, &url).await
        {
            ui.warn(&format!(
                "cannot start {browser}: {e}; open the link yourself"
            ));
        }
    };
    let (served, ()) = tokio::join!(relay.serve(listener), open);
    served.map_err(failed)
}

/// Fails if no host admits the caller. A store in trouble is no failure: the console shows it.
async fn check_access(client: &Client) -> Result<(), Failure> {
    client.host.connect().await?;
    let call = calls::read_overview(&OverviewRange::default());
    match tokio::time::timeout(CHECK_TIME, client.ask(&call)).await {
        Ok(Err(e)) if e.kind() == Some(ErrorKind::Denied) => Err(e),
        _ => Ok(()),
    }
}

/// Returns the program that opens pages, unless this session has no screen.
fn choose_browser() -> Option<String> {
    let read = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    if cfg!(target_os = "macos") && read("SSH_CONNECTION").is_none() {
        return read("BROWSER").or_else(|| Some("open".to_owned()));
    }
    let screen = read("DISPLAY").or_else(|| read("WAYLAND_DISPLAY"));
    read("BROWSER").or_else(|| screen.map(|_| "xdg-open".to_owned()))
}

/// Every user can read a program's arguments, so the browser gets the link in a private file.
async fn open_link(browser: &str, url: &str) -> std::io::Result<()> {
    let mut page = tempfile::Builder::new()
        .prefix("tidepool-console-")
        .suffix(".html")
        .tempfile()?;
    write!(page, r#"<meta http-equiv="refresh" content="0;url={url}">"#)?;
    tokio::process::Command::new(browser)
        .arg(page.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        // Ctrl-C must not end the user's browser.
        .process_group(0)
        .spawn()?;
    tokio::time::sleep(OPEN_TIME).await;
    Ok(())
}
