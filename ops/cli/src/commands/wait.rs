//! `tidepool wait`: waits for the commands that `run -d` has started.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use tidepool_host_client::calls;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::{DeathReason, SandboxInfo};

use crate::args::parse_not_empty;
use crate::client::Client;
use crate::commands::is_down;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

const POLL: Duration = Duration::from_millis(200);

pub(crate) const AFTER_HELP: &str = "\
It prints one exit code on each line, and ends with the first of them that is not 0. It goes on
through sleep, restores and failovers.

Examples:
  tidepool run -d --name job debian make test
  tidepool wait job";

#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Sandbox names, ids, or id prefixes of at least 4 digits
    #[arg(value_name = "SANDBOX", required = true, value_parser = parse_not_empty)]
    names: Vec<String>,
}

/// Returns the first exit code that is not 0.
pub(crate) async fn run(args: WaitArgs, client: &Client, ui: Ui) -> Result<u8, Failure> {
    // All at once, since `--rm` deletes a sandbox soon after its command.
    let waits = args.names.iter().map(|name| wait_for_exit(name, client));
    let codes = futures::future::try_join_all(waits).await?;
    let describe = |(name, code)| json!({"sandbox": name, "exit_code": code});
    let document = Vec::from_iter(args.names.iter().zip(&codes).map(describe));
    ui.print_result(&document, || {
        codes.iter().map(|code| format!("{code}\n")).collect()
    })?;
    Ok(codes.into_iter().find(|code| *code != 0).unwrap_or(0))
}

async fn wait_for_exit(name: &str, client: &Client) -> Result<u8, Failure> {
    let mut sandbox = client.ask(&calls::show_sandbox(name)).await?;
    let (id, name) = (sandbox.id.to_string(), human::escape(&sandbox.name));
    loop {
        let Some(main) = &sandbox.main_command else {
            let text = format!("{name} has no command of `run -d` to wait for");
            return Err(Failure::usage(text));
        };
        match main.exit_code {
            Some(code) if !main.removes_sandbox || is_down(&sandbox) => return Ok(code),
            None if is_stopped(&sandbox) => {
                let text = format!("{name} is stopped, and its command has not ended");
                let hint = format!("to let the command go on: tidepool start {name}");
                return Err(Failure::new(ErrorKind::Conflict, text).hint(hint));
            }
            // This request wakes it. The next round reports what keeps it from that.
            None if sandbox.asleep_since_ms.is_some() => {
                drop(client.ask(&calls::list_jobs(&id)).await);
            }
            _ => {}
        }
        tokio::time::sleep(POLL).await;
        sandbox = match (client.ask(&calls::show_sandbox(&id)).await, main.exit_code) {
            (Err(f), Some(code)) if f.kind() == Some(ErrorKind::NotFound) => return Ok(code),
            (Err(f), None) if f.kind() == Some(ErrorKind::NotFound) => {
                let text = format!("{name} was removed before its exit code could be read");
                return Err(Failure::new(ErrorKind::NotFound, text));
            }
            (Err(f), _) if f.kind() == Some(ErrorKind::Unavailable) => continue,
            (shown, _) => shown?,
        };
    }
}

/// Tells whether only a user can start a sandbox again.
fn is_stopped(sandbox: &SandboxInfo) -> bool {
    let comes_back = sandbox.last_death.as_ref().is_some_and(|death| {
        death.reason == DeathReason::OutOfMemory && death.not_restored.is_none()
    });
    is_down(sandbox) && sandbox.stranded.is_none() && !comes_back
}
