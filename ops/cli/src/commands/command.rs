//! `tidepool command`: the commands under way in sandboxes.

use clap::{Args, Subcommand, ValueEnum};
use serde::Serialize;
use tidepool_host_client::calls;
use tidepool_proto::api::files::name_command;
use tidepool_proto::api::{ExecInfo, ExecState, SandboxInfo, SandboxState};
use tidepool_proto::error::ErrorKind;

use crate::args::{SandboxArg, parse_not_empty};
use crate::client::Client;
use crate::exec::FollowArgs;
use crate::failure::Failure;
use crate::help;
use crate::human;
use crate::ui::{Ui, flexible, left, table};

#[derive(Debug, Subcommand)]
pub(crate) enum CommandCommand {
    /// List the commands that run in a sandbox, or in all sandboxes
    #[command(long_about = help::COMMAND_LIST, after_help = help::COMMAND_LIST_AFTER)]
    List {
        /// Sandbox name, id, or an id prefix of at least 4 digits [default: all sandboxes]
        #[arg(value_parser = parse_not_empty)]
        sandbox: Option<String>,
    },
    /// Print the output of a command until it ends, and start nothing
    #[command(long_about = help::COMMAND_FOLLOW, after_help = help::COMMAND_FOLLOW_AFTER)]
    Follow(FollowArgs),
    /// End a running command with a signal
    #[command(long_about = help::COMMAND_KILL, after_help = help::COMMAND_KILL_AFTER)]
    Kill(KillArgs),
}

#[derive(Debug, Args)]
pub(crate) struct KillArgs {
    #[command(flatten)]
    sandbox: SandboxArg,
    /// Key of the command, from `tidepool command list`
    #[arg(value_parser = parse_not_empty)]
    key: String,
    /// Signal to send; a command cannot ignore KILL
    #[arg(short, long, value_enum, ignore_case = true, default_value_t = KillSignal::Term)]
    signal: KillSignal,
}

/// The signals that usually end a command, with their numbers on Linux.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[value(rename_all = "UPPER")]
#[serde(rename_all = "UPPERCASE")]
enum KillSignal {
    #[value(aliases = ["SIGHUP", "1"])]
    Hup = 1,
    #[value(aliases = ["SIGINT", "2"])]
    Int = 2,
    #[value(aliases = ["SIGQUIT", "3"])]
    Quit = 3,
    #[value(aliases = ["SIGKILL", "9"])]
    Kill = 9,
    #[value(aliases = ["SIGTERM", "15"])]
    Term = 15,
}

/// The output of `command kill` with `--json`.
#[derive(Serialize)]
struct SentSignal<'a> {
    sandbox: &'a str,
    key: &'a str,
    signal: KillSignal,
}

pub(crate) async fn run(command: CommandCommand, client: &Client, ui: Ui) -> Result<(), Failure> {
    match command {
        CommandCommand::List { sandbox } => {
            let commands = match sandbox {
                Some(sandbox) => list_in_sandbox(&sandbox, client).await?,
                None => list_in_all_sandboxes(client).await?,
            };
            ui.print_result(&commands, || command_table(&commands))
        }
        CommandCommand::Follow(_) => unreachable!("`main` runs it, for its exit code"),
        CommandCommand::Kill(args) => kill_command(args, client, ui).await,
    }
}

pub(crate) async fn list_in_sandbox(
    sandbox: &str,
    client: &Client,
) -> Result<Vec<ExecInfo>, Failure> {
    client.ask(&calls::list_execs(sandbox)).await
}

async fn list_in_all_sandboxes(client: &Client) -> Result<Vec<ExecInfo>, Failure> {
    let sandboxes = client.ask(&calls::list_sandboxes()).await?;
    let mut all = Vec::new();
    let may_have_commands =
        |s: &&SandboxInfo| s.state != SandboxState::Dead || s.asleep_since_ms.is_some();
    for sandbox in sandboxes.iter().filter(may_have_commands) {
        match list_in_sandbox(&sandbox.id.to_string(), client).await {
            Ok(commands) => all.extend(commands),
            // It was removed meanwhile.
            Err(e) if e.kind() == Some(ErrorKind::NotFound) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(all)
}

async fn kill_command(args: KillArgs, client: &Client, ui: Ui) -> Result<(), Failure> {
    let (sandbox, key) = (args.sandbox.name.as_str(), args.key.as_str());
    let signal = args.signal;
    let call = calls::signal_exec(sandbox, key, signal as u8);
    client.ask(&call).await?;
    let sent = SentSignal {
        sandbox,
        key,
        signal,
    };
    ui.print_result(&sent, || {
        let name = format!("{signal:?}").to_uppercase();
        format!(
            "sent {name} to {} in {}",
            human::escape(key),
            human::escape(sandbox)
        )
    })
}

fn command_table(commands: &[ExecInfo]) -> String {
    let columns = [
        flexible("SANDBOX"),
        left("KEY"),
        left("STATE"),
        left("STARTED"),
        flexible("COMMAND"),
    ];
    let row = |c: &ExecInfo| {
        vec![
            human::escape(&c.sandbox),
            human::escape(&c.key),
            state_name(c.state).to_owned(),
            human::time(c.started_ms),
            human::escape(&name_command(&c.command, &c.key)),
        ]
    };
    table(&columns, commands.iter().map(row).collect())
}

fn state_name(state: ExecState) -> &'static str {
    match state {
        ExecState::Running => "running",
        ExecState::Detached => "detached",
        ExecState::Committing => "committing",
    }
}
