//! `tidepool checkpoint diff --patch`: the changes between two checkpoints, for `git apply`.

use std::io::IsTerminal;

use clap::Args;
use tidepool_host_client::calls;
use tidepool_proto::api::changes::{LeftOutReason, NEWER_CHANGES, Patch, PatchQuery};

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::ui::Ui;

/// The most paths that get a warning of their own.
const MAX_WARNINGS: usize = 20;

#[derive(Debug, Args)]
pub(crate) struct PatchOptions {
    /// Print the changed lines as a patch that `git apply` takes, without `.git`
    #[arg(long)]
    pub(crate) patch: bool,
    /// Take only the files below this directory, with paths relative to it [default: /]
    #[arg(long, value_name = "DIR", requires = "patch")]
    dir: Option<String>,
    /// Leave out the paths that match this gitignore pattern; repeatable
    #[arg(long, value_name = "PATTERN", requires = "patch")]
    exclude: Vec<String>,
}

impl PatchOptions {
    pub(crate) fn into_query(self, from: String, to: Option<String>) -> PatchQuery {
        PatchQuery {
            from,
            to,
            dir: self.dir,
            exclude: (!self.exclude.is_empty()).then(|| self.exclude.join("\n")),
            ..PatchQuery::default()
        }
    }
}

pub(crate) async fn print_patch(
    sandbox: &str,
    query: &PatchQuery,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let patch = client.ask(&calls::make_patch(sandbox, query)).await?;
    ui.print_result(&patch, || {
        if std::io::stdout().is_terminal() {
            return escape_lines(&patch.text);
        }
        patch.text.clone()
    })?;
    if patch.has_newer_changes {
        ui.warn(NEWER_CHANGES);
    }
    warn_about_left_out(&patch, ui);
    if !patch.is_complete {
        let hint = "narrow the patch with --dir or --exclude, and copy the rest with `tidepool cp`";
        let failure = Failure::partial("the patch lacks changed files").hint(hint);
        return Err(failure.already_reported());
    }
    if patch.files == 0 {
        ui.note("no file differs");
    }
    Ok(())
}

/// Keeps the files of a sandbox from controlling the user's terminal.
fn escape_lines(text: &str) -> String {
    let escape = |line: &str| Vec::from_iter(line.split('\t').map(human::escape)).join("\t");
    Vec::from_iter(text.split('\n').map(escape)).join("\n")
}

fn warn_about_left_out(patch: &Patch, ui: Ui) {
    let mut paths = Vec::from_iter(&patch.left_out);
    // Files come first, since they make the patch incomplete.
    paths.sort_by_key(|p| {
        matches!(
            p.reason,
            LeftOutReason::EmptyDirectory | LeftOutReason::Special
        )
    });
    for left_out in paths.iter().take(MAX_WARNINGS) {
        let (path, why) = (&left_out.path, left_out.reason.describe());
        ui.warn(&human::escape(&format!("left out {path}: {why}")));
    }
    if paths.len() > MAX_WARNINGS {
        ui.warn("more paths are left out; --json lists up to 1000");
    }
}
