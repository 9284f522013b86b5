//! `tidepool top`: a live table of the sandboxes that run.

use std::cmp::Reverse;
use std::io::IsTerminal;
use std::time::Duration;

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::api::{SandboxInfo, SandboxState};
use tidepool_proto::turn::Verdict;

use crate::client::Client;
use crate::failure::Failure;
use crate::ui::{Ui, flexible, left, right, table};
use crate::{human, terminal};

const REFRESH: Duration = Duration::from_secs(1);
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Print the table once [default with --json, or without a terminal]
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(args: TopArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    loop {
        let mut sandboxes = client.ask(&calls::list_living_sandboxes()).await?;
        sandboxes.retain(|s| s.state != SandboxState::Dead);
        // The sandbox with the longest recent wait for a checkpoint comes first.
        sandboxes.sort_by_key(|s| Reverse(s.activity.exposed_us.iter().max().copied()));
        if args.once || ui.json || !std::io::stdout().is_terminal() {
            return ui.print_result(&sandboxes, || build_table(&sandboxes));
        }
        // Leave room for the header and one spare line.
        sandboxes.truncate(usize::from(terminal::size().rows).saturating_sub(2));
        ui.print_data(format!("{CLEAR_SCREEN}{}", build_table(&sandboxes)).as_bytes())?;
        tokio::time::sleep(REFRESH).await;
    }
}

fn build_table(sandboxes: &[SandboxInfo]) -> String {
    let mut columns = vec![flexible("SANDBOX"), left("HOST")];
    columns.extend(["TURN", "CLEAN", "FILES", "PROCS", "FULL"].map(right));
    columns.extend(["WAITED", "MAX", "SENT", "REPLAYED", "UNPROTECTED"].map(right));
    table(&columns, sandboxes.iter().map(build_row).collect())
}

fn build_row(sandbox: &SandboxInfo) -> Vec<String> {
    let activity = &sandbox.activity;
    let count = |verdict| activity.verdicts.get(&verdict).unwrap_or(&0).to_string();
    // `exposed_us` lists how long recent results were held back. WAITED shows their median.
    let mut delays = activity.exposed_us.clone();
    delays.sort_unstable();
    let delay = |us: Option<&u64>| us.map_or("-".to_owned(), |us| human::micros(*us));
    vec![
        human::escape(&sandbox.name),
        human::escape(sandbox.host.as_deref().unwrap_or("-")),
        sandbox.turn.to_string(),
        count(Verdict::Clean),
        count(Verdict::Files),
        count(Verdict::Processes),
        count(Verdict::Full),
        delay(delays.get(delays.len() / 2)),
        delay(delays.last()),
        human::size(activity.sent_bytes),
        activity.replayed_answers.to_string(),
        activity.unprotected_answers.to_string(),
    ]
}
