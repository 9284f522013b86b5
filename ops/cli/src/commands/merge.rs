//! `tidepool checkpoint merge`: brings the file changes of a fork into another sandbox.

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::api::changes::NEWER_CHANGES;
use tidepool_proto::api::{MergeConflict, MergeInfo, MergeRequest, MergeSide};
use tidepool_proto::error::ErrorKind;

use crate::args::parse_not_empty;
use crate::client::Client;
use crate::commands::changes::{change_name, diff_table};
use crate::failure::Failure;
use crate::human;
use crate::ui::{Ui, flexible, left, table};

#[derive(Debug, Args)]
pub(crate) struct MergeArgs {
    /// Sandbox that made the changes
    #[arg(value_name = "FORK", value_parser = parse_not_empty)]
    fork: String,
    /// Sandbox that receives the changes
    #[arg(long, value_name = "SANDBOX", value_parser = parse_not_empty)]
    into: String,
    /// Show the changes and conflicts without applying anything
    #[arg(long)]
    dry_run: bool,
    /// In a conflict, keep the version of the receiving sandbox
    #[arg(long, conflicts_with = "theirs")]
    ours: bool,
    /// In a conflict, take the version of the fork
    #[arg(long)]
    theirs: bool,
    /// Idempotency key: a retry with the same key changes nothing
    #[arg(long, default_value = "", hide_default_value = true)]
    key: String,
}

pub(crate) async fn merge(args: MergeArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let request = MergeRequest {
        from: args.fork,
        apply: !args.dry_run,
        prefer: match (args.ours, args.theirs) {
            (true, _) => Some(MergeSide::Ours),
            (_, true) => Some(MergeSide::Theirs),
            _ => None,
        },
        key: args.key,
    };
    let call = calls::merge_sandbox(&args.into, &request);
    let info = client.ask(&call).await?;
    ui.print_result(&info, || describe(&info, &request, &args.into))?;
    if info.has_newer_changes {
        ui.warn(NEWER_CHANGES);
    }
    if let Some(turn) = &info.turn {
        ui.tell_incidents(&turn.incidents);
    }
    if info.truncated {
        ui.warn("the list is incomplete: more paths differ");
    }
    if info.conflicts.is_empty() || request.prefer.is_some() {
        return Ok(());
    }
    let conflicts = human::count(info.conflicts.len() as u64, "conflict", "conflicts");
    // The document on stdout lists the conflicts.
    Err(Failure::new(
        ErrorKind::Conflict,
        format!("{conflicts}, so nothing was merged"),
    )
    .hint("choose a side with --ours or --theirs, or change one of the sandboxes")
    .already_reported())
}

fn describe(info: &MergeInfo, request: &MergeRequest, into: &str) -> String {
    let (from, into) = (human::escape(&request.from), human::escape(into));
    let mut out = String::new();
    if !info.conflicts.is_empty() {
        out += &format!("changed in {into} (ours) and in {from} (theirs):\n");
        out += &conflict_table(&info.conflicts);
        out += "\n\n";
    }
    if !info.paths.is_empty() {
        let verb = if info.turn.is_some() {
            "changed"
        } else {
            "would change"
        };
        out += &format!("{verb} in {into}:\n{}\n\n", diff_table(&info.paths));
    }
    out += &match &info.turn {
        Some(turn) => format!(
            "merged {from} into {into} at turn {}, checkpoint {}",
            turn.turn,
            turn.checkpoint.short()
        ),
        None if info.paths.is_empty() && info.conflicts.is_empty() => {
            format!("{into} has all changes of {from}")
        }
        None => format!("{into} is unchanged"),
    };
    out
}

fn conflict_table(conflicts: &[MergeConflict]) -> String {
    let columns = [left("OURS"), left("THEIRS"), flexible("PATH")];
    let row = |c: &MergeConflict| {
        vec![
            change_name(c.ours).to_owned(),
            change_name(c.theirs).to_owned(),
            human::escape(&c.path),
        ]
    };
    table(&columns, conflicts.iter().map(row).collect())
}
