//! `tidepool write`: the ledger of a sandbox.

use clap::{Subcommand, ValueEnum};
use tidepool_host_client::calls;
use tidepool_proto::api::egress::{Resolution, ResolveWrites, WriteInfo, WriteState};

use crate::args::SandboxArg;
use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, flexible, left, right, table};

const MAX_WARNINGS: usize = 20;

#[derive(Debug, Subcommand)]
pub(crate) enum WriteCommand {
    /// List the recorded writes of a sandbox
    List(SandboxArg),
    /// Decide what happens to a write that blocks later writes, for example because it is unknown
    /// whether the write arrived
    Resolve {
        #[command(flatten)]
        sandbox: SandboxArg,
        /// Numbers of the writes
        #[arg(value_name = "N", required_unless_present = "all")]
        numbers: Vec<u64>,
        /// Decide about all writes in the states waiting, unknown and unseen
        #[arg(long, conflicts_with = "numbers")]
        all: bool,
        /// What has become of the writes
        #[arg(long = "as", value_enum, value_name = "DECISION")]
        decision: Decision,
    },
}

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Decision {
    /// The write may be sent again
    Repeat,
    /// The service got the write, so a repeat of the write stays blocked
    Done,
}

pub(crate) async fn run(command: WriteCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    let is_decision = matches!(command, WriteCommand::Resolve { .. });
    let call = match command {
        WriteCommand::List(sandbox) => calls::list_writes(&sandbox.name),
        WriteCommand::Resolve {
            sandbox,
            numbers,
            all,
            decision,
        } => {
            let resolution = match decision {
                Decision::Repeat => Resolution::Repeat,
                Decision::Done => Resolution::Done,
            };
            let numbers = if all { Vec::new() } else { numbers };
            calls::resolve_writes(
                &sandbox.name,
                &ResolveWrites {
                    numbers,
                    resolution,
                },
            )
        }
    };
    let writes = client.ask(&call).await?;
    if is_decision && writes.is_empty() {
        ui.note("no write needs a decision");
    }
    ui.print_result(&writes, || build_table(&writes))
}

pub(super) fn build_table(writes: &[WriteInfo]) -> String {
    let columns = [
        right("WRITE"),
        left("TIME"),
        flexible("REQUEST"),
        left("STATE"),
    ];
    let row = |w: &WriteInfo| {
        let mut state = vec![human::variant(&w.state)];
        state.extend(w.status.map(|status| status.to_string()));
        state.extend(w.resolution.as_ref().map(human::variant));
        state.extend(w.unseen.then(|| "unseen".into()));
        state.extend(w.waiting.is_some().then(|| "waiting".into()));
        let request = format!("{} {}:{}{} {}", w.method, w.host, w.port, w.path, w.summary);
        vec![
            w.number.to_string(),
            human::time(w.time_ms),
            human::escape(request.trim_end()),
            state.join(", "),
        ]
    };
    table(&columns, writes.iter().map(row).collect())
}

/// Describes a write that waits for a decision.
pub(super) fn describe_wait(write: &WriteInfo) -> String {
    let named = format!("{write} {}", write.summary);
    let reason = write.waiting.as_deref().unwrap_or_default();
    human::escape(&format!("{}: {reason}", named.trim_end()))
}

/// Warns of the writes that have left, although their sandbox went back.
pub(super) fn warn_about_lasting_writes(writes: &[WriteInfo], ui: Ui) {
    let mut left = writes
        .iter()
        .filter(|write| !matches!(write.state, WriteState::NotSent | WriteState::Deferred));
    for write in left.by_ref().take(MAX_WARNINGS) {
        ui.warn(&human::escape(&format!("not undone: {write}")));
    }
    if let more @ 1.. = left.count() {
        ui.warn(&format!(
            "not undone: {more} more; see `tidepool write list`"
        ));
    }
    if writes.iter().any(|write| write.unseen) {
        ui.note(
            "writes that may repeat these with other content are refused until \
             `tidepool write resolve` decides",
        );
    }
}
