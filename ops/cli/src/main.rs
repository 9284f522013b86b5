//! `tidepool`: the command line of a Tidepool host.
//!
//! A stateless client of the host daemon's API (`tidepool_proto::api`) and, for operators, of the
//! store. The layers from top to bottom:
//!
//! - [`docker`]: the habits of Docker's users; [`cli`]: the top level of the command line
//! - [`commands`] and [`exec`]: arguments and execution of each command; [`help`]: long help texts
//! - [`client`] and [`store`]: connections to the daemon and to the store
//! - [`ui`], [`progress`], [`terminal`], [`signals`], [`human`], [`expiry`]: input and output
//! - [`failure`]: errors and exit codes

mod args;
mod cli;
mod client;
mod commands;
mod docker;
mod exec;
mod expiry;
mod failure;
mod help;
mod human;
mod key;
mod learned_hosts;
mod progress;
mod signals;
mod store;
mod terminal;
mod ui;
mod variables;

use clap::CommandFactory;

use crate::cli::{Cli, Command};
use crate::client::Client;
use crate::commands::retention::RetentionCommand;
use crate::failure::Failure;
use crate::ui::Ui;

fn main() {
    tidepool_startup::manuals::write_if_asked::<Cli>();
    let cli = match docker::parse_command_line(std::env::args_os().collect()) {
        Ok(cli) => cli,
        Err(e) => {
            // A closed pipe is no error here.
            let _ = e.print();
            std::process::exit(e.exit_code());
        }
    };
    terminal::restore_on_panic();
    let ui = cli.global.ui();
    let code = match run_blocking(cli, ui) {
        Ok(code) => code,
        Err(failure) => {
            ui.print_failure(&failure);
            failure.exit_code()
        }
    };
    // Exit explicitly: a thread may still block on stdin.
    std::process::exit(i32::from(code));
}

fn run_blocking(cli: Cli, ui: Ui) -> Result<u8, Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Failure::failed(format!("cannot start the async runtime: {e}")))?;
    let result = runtime.block_on(run(cli, ui));
    runtime.shutdown_background();
    result
}

async fn run(cli: Cli, ui: Ui) -> Result<u8, Failure> {
    let mut client = Client::new(&cli.global.socket, &cli.global.hosts, ui)?;
    // These commands may mean the asked host itself, or its files.
    if !matches!(
        cli.command,
        Command::Host(_) | Command::Image(_) | Command::Backup(_)
    ) {
        client = client.with_learned_hosts().await;
    }
    let team = cli.global.team;
    // These commands name a team, and are an operator's own.
    let names_team = matches!(
        cli.command,
        Command::Token(_) | Command::Retention(RetentionCommand::Set(_))
    );
    if let Some(team) = team.as_ref().filter(|_| !names_team) {
        client = client.for_team(team);
    }
    let (socket, hosts) = (&cli.global.socket, &cli.global.hosts);
    let options = commands::ssh::list_proxy_options(socket, hosts, team.as_deref());
    // `exec` and `run` handle signals themselves, to forward Ctrl-C to their command.
    match cli.command {
        Command::Exec(args) => return exec::run(&client, ui, args).await,
        Command::Run(args) => return commands::run::run(*args, &options, &client, ui).await,
        Command::Running(commands::command::CommandCommand::Follow(args)) => {
            return exec::follow_key(&client, ui, args).await;
        }
        Command::Wait(args) => return commands::wait::run(args, &client, ui).await,
        Command::Ssh(args) => {
            let done = commands::ssh::run(args, &options, &client, ui).await;
            return done.map(|()| 0);
        }
        _ => {}
    }
    let mut signals = signals::Signals::new()?;
    let on_signal = match &cli.command {
        Command::Console(_) | Command::Mcp(_) => Ok(0),
        // A signal is the usual end of these commands, so it needs no message.
        Command::Port(_) | Command::Top(_) => Ok(failure::CANCELLED_CODE),
        Command::Logs(args) if args.follow => Ok(failure::CANCELLED_CODE),
        Command::Events(args) if args.follow => Ok(failure::CANCELLED_CODE),
        _ => Err(Failure::cancelled(
            "cancelled; the daemon may still finish the request",
        )),
    };
    tokio::select! {
        result = dispatch(cli.command, team, &client, ui) => result.map(|()| 0),
        _ = signals.next() => on_signal,
    }
}

async fn dispatch(
    command: Command,
    team: Option<String>,
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    match command {
        Command::Image(command) => commands::image::run(command, client, ui).await,
        Command::Sandbox(command) => commands::sandbox::run(command, client, ui).await,
        Command::Volume(command) => commands::volume::run(command, client, ui).await,
        Command::Service(command) => commands::service::run(command, client, ui).await,
        Command::Running(command) => commands::command::run(command, client, ui).await,
        Command::Turn(command) => commands::turn::run(command, client, ui).await,
        Command::Checkpoint(command) => commands::checkpoint::run(command, client, ui).await,
        Command::Restore(args) => commands::restore::restore(args, client, ui).await,
        Command::Rollback(args) => commands::restore::rollback(args, client, ui).await,
        Command::Fork(args) => commands::restore::fork(args, client, ui).await,
        Command::Egress(command) => commands::egress::run(command, client, ui).await,
        Command::Secret(command) => commands::secret::run(command, client, ui).await,
        Command::Team(command) => commands::team::run(command, client, ui).await,
        Command::Token(command) => commands::token::run(command, team, client, ui).await,
        Command::Write(command) => commands::write::run(command, client, ui).await,
        Command::Transaction(command) => commands::transaction::run(command, client, ui).await,
        Command::Cp(args) => commands::files::copy(args, client, ui).await,
        Command::Ls(args) => commands::files::list(args, client, ui).await,
        Command::Logs(args) => commands::logs::run(args, client, ui).await,
        Command::Port(args) => commands::port::run(args, client, ui).await,
        Command::Console(args) => commands::console::run(args, client, ui).await,
        Command::Mcp(args) => commands::mcp::run(args, team, client, ui).await,
        Command::Top(args) => commands::top::run(args, client, ui).await,
        Command::Status(args) => commands::status::run(args, client, ui).await,
        Command::Events(args) => commands::events::run(args, client, ui).await,
        Command::Host(command) => commands::host::run(command, client, ui).await,
        Command::Certificate(command) => commands::certificate::run(command, client, ui).await,
        Command::Node(args) => commands::node::run(args, client, ui).await,
        Command::Df(args) => commands::df::run(args, client, ui).await,
        Command::Gc(command) => commands::gc::run(command, client, ui).await,
        Command::Retention(command) => commands::retention::run(command, team, client, ui).await,
        Command::Scrub(command) => commands::scrub::run(command, client, ui).await,
        Command::Backup(command) => commands::backup::run(command, client, ui).await,
        Command::Docker(command) => commands::docker::run(command, client, ui).await,
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "tidepool", &mut script);
            ui.print_data(&script)
        }
        Command::Exec(_) | Command::Run(_) | Command::Ssh(_) | Command::Wait(_) => {
            Err(Failure::failed("exec does not run through dispatch"))
        }
    }
}
