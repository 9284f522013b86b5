//! `tidepool transaction`: begins, commits and aborts the transaction of a sandbox.

use clap::{Subcommand, ValueEnum};
use tidepool_host_client::calls;
use tidepool_proto::api::egress::{BeginTransaction, TransactionState, TransactionWrites};

use crate::args::SandboxArg;
use crate::client::Client;
use crate::commands::write::{build_table, warn_about_lasting_writes};
use crate::failure::Failure;
use crate::human;
use crate::key::KeyArg;
use crate::ui::Ui;

#[derive(Debug, Subcommand)]
pub(crate) enum TransactionCommand {
    /// Begin a transaction, with a checkpoint to which an abort returns
    Begin {
        #[command(flatten)]
        sandbox: SandboxArg,
        /// What to do with the sandbox's writes until the transaction ends
        #[arg(long, value_enum, value_name = "MODE", default_value_t)]
        writes: WritesOption,
        #[command(flatten)]
        key: KeyArg,
    },
    /// Send the deferred writes in order, and keep the sandbox's state
    Commit(SandboxArg),
    /// Roll the sandbox back, drop the deferred writes, and list the writes that were already sent
    Abort(SandboxArg),
    /// Show the newest transaction with its writes
    Show(SandboxArg),
}

#[derive(Debug, Clone, Copy, Default, ValueEnum)]
pub(crate) enum WritesOption {
    /// Send writes at once
    #[default]
    Allow,
    /// Refuse all writes
    Reject,
    /// Answer each write with status 202, and send the writes at the commit
    Defer,
}

pub(crate) async fn run(
    command: TransactionCommand,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    let call = match command {
        TransactionCommand::Begin {
            sandbox,
            writes,
            key,
        } => {
            let writes = match writes {
                WritesOption::Allow => TransactionWrites::Allow,
                WritesOption::Reject => TransactionWrites::Reject,
                WritesOption::Defer => TransactionWrites::Defer,
            };
            let key = key.choose(client);
            calls::begin_transaction(&sandbox.name, &BeginTransaction { writes, key })
        }
        TransactionCommand::Commit(sandbox) => calls::commit_transaction(&sandbox.name),
        TransactionCommand::Abort(sandbox) => calls::abort_transaction(&sandbox.name),
        TransactionCommand::Show(sandbox) => calls::show_transaction(&sandbox.name),
    };
    let info = client.ask_keyed(&call).await?;
    if info.state == TransactionState::Aborted {
        warn_about_lasting_writes(&info.ledger, ui);
    }
    ui.print_result(&info, || {
        let (state, writes) = (human::variant(&info.state), human::variant(&info.writes));
        let mut lines = vec![format!(
            "transaction from turn {}: {state}; writes: {writes}",
            info.turn
        )];
        lines.extend((!info.ledger.is_empty()).then(|| build_table(&info.ledger)));
        lines.join("\n")
    })
}
