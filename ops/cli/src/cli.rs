//! The top level of the command line, parsed by `main`. Each command's arguments are in its module.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use tidepool_host_client::Endpoint;

use crate::commands::backup::BackupCommand;
use crate::commands::certificate::CertificateCommand;
use crate::commands::checkpoint::CheckpointCommand;
use crate::commands::command::CommandCommand;
use crate::commands::console::{self, ConsoleArgs};
use crate::commands::df::{self, DfArgs};
use crate::commands::docker::DockerCommand;
use crate::commands::egress::EgressCommand;
use crate::commands::events::EventsArgs;
use crate::commands::files::{CopyArgs, ListArgs};
use crate::commands::gc::GcCommand;
use crate::commands::host::HostCommand;
use crate::commands::image::ImageCommand;
use crate::commands::logs::{self, LogsArgs};
use crate::commands::mcp::{self, McpArgs};
use crate::commands::node::NodeArgs;
use crate::commands::port::PortArgs;
use crate::commands::restore::{ForkArgs, RestoreArgs, RollbackArgs};
use crate::commands::retention::RetentionCommand;
use crate::commands::run::RunArgs;
use crate::commands::sandbox::SandboxCommand;
use crate::commands::scrub::ScrubCommand;
use crate::commands::secret::SecretCommand;
use crate::commands::service::{self, ServiceCommand};
use crate::commands::ssh::{self, SshArgs};
use crate::commands::status::StatusArgs;
use crate::commands::team::{self, TeamCommand};
use crate::commands::token::{self, TokenCommand};
use crate::commands::top::TopArgs;
use crate::commands::transaction::TransactionCommand;
use crate::commands::turn::TurnCommand;
use crate::commands::volume::{self, VolumeCommand};
use crate::commands::wait::{self, WaitArgs};
use crate::commands::write::WriteCommand;
use crate::exec::ExecArgs;
use crate::help;
use crate::ui::Ui;

const DEFAULT_SOCKET: &str = "/run/tidepool/host.sock";

#[derive(Debug, Parser)]
#[command(
    name = "tidepool",
    version = tidepool_version::version!(),
    about = "Durable agent sandboxes: every turn is checkpointed, every checkpoint can be restored",
    long_about = help::LONG_ABOUT,
    after_help = help::AFTER,
    after_long_help = help::AFTER_LONG,
    disable_help_subcommand = false,
    max_term_width = 100
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) global: Global,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub(crate) struct Global {
    /// Socket of the host daemon
    #[arg(
        long,
        global = true,
        env = "TIDEPOOL_SOCKET",
        value_name = "PATH",
        default_value = DEFAULT_SOCKET,
        hide_env_values = true
    )]
    pub(crate) socket: PathBuf,
    /// Hosts to ask instead of the socket, each as HOST:PORT or as the path of a socket. The first
    /// host that responds gets the request
    #[arg(
        long,
        global = true,
        env = "TIDEPOOL_HOSTS",
        value_name = "HOST",
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub(crate) hosts: Vec<Endpoint>,
    /// Act for this team, as an operator. A member of a team sets TIDEPOOL_TOKEN instead
    #[arg(long, global = true, value_name = "NAME")]
    pub(crate) team: Option<String>,
    /// Print the result, or the error, as one line of JSON on stdout
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// Print only warnings and errors on stderr, no notes and no progress
    #[arg(short, long, global = true)]
    pub(crate) quiet: bool,
    /// Print each request to the daemon and its duration on stderr
    #[arg(short, long, global = true, conflicts_with = "quiet")]
    pub(crate) verbose: bool,
}

impl Global {
    pub(crate) fn ui(&self) -> Ui {
        Ui {
            json: self.json,
            quiet: self.quiet,
            verbose: self.verbose,
        }
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Pull, import and name images, the file systems that sandboxes start from
    #[command(subcommand, arg_required_else_help = true)]
    Image(ImageCommand),
    /// Create, list, show, pause, stop, resize, move and remove sandboxes, or let them sleep
    #[command(subcommand, arg_required_else_help = true)]
    Sandbox(SandboxCommand),
    /// Create, list and remove volumes, the directories that outlive sandboxes
    #[command(subcommand, arg_required_else_help = true, after_help = volume::AFTER_HELP)]
    Volume(VolumeCommand),
    /// List, stop and start the services of a group
    #[command(subcommand, arg_required_else_help = true, after_help = service::AFTER_HELP)]
    Service(ServiceCommand),
    /// Run a command in a sandbox as one turn
    #[command(long_about = help::EXEC, after_help = help::EXEC_AFTER)]
    Exec(ExecArgs),
    /// Create a sandbox, and run a command or an agent in it
    #[command(after_help = help::RUN_AFTER)]
    Run(Box<RunArgs>),
    /// Copy a file or a directory into or out of a sandbox
    #[command(after_help = help::CP_AFTER)]
    Cp(CopyArgs),
    /// List files of a sandbox
    #[command(after_help = help::LS_AFTER)]
    Ls(ListArgs),
    /// Show the output of a sandbox's commands and background servers
    #[command(after_help = logs::AFTER_HELP)]
    Logs(LogsArgs),
    /// Wait for the command of `run -d`, and print its exit code
    #[command(after_help = wait::AFTER_HELP)]
    Wait(WaitArgs),
    /// Forward a local port to a server in a sandbox
    #[command(after_help = help::PORT_AFTER)]
    Port(PortArgs),
    /// Log in to a sandbox with SSH, or set up ssh, scp, sftp and rsync for all sandboxes
    #[command(after_help = ssh::AFTER_HELP)]
    Ssh(SshArgs),
    /// Serve a team's sandboxes to a model, as tools of the Model Context Protocol
    #[command(after_help = mcp::AFTER_HELP)]
    Mcp(McpArgs),
    /// Show a live table of the running sandboxes with their turns and delays
    #[command(after_help = help::TOP_AFTER)]
    Top(TopArgs),
    /// Open the web console: hosts, sandboxes, turns, diffs and retention
    #[command(after_help = console::AFTER_HELP)]
    Console(ConsoleArgs),
    /// List and end the commands that run in sandboxes
    #[command(subcommand, name = "command", arg_required_else_help = true)]
    Running(CommandCommand),
    /// List the turns of a sandbox with their changes and costs
    #[command(subcommand, arg_required_else_help = true)]
    Turn(TurnCommand),
    /// Create, list, show, compare and merge checkpoints
    #[command(subcommand, arg_required_else_help = true)]
    Checkpoint(CheckpointCommand),
    /// Restore a sandbox from its newest checkpoint, or from a given checkpoint
    #[command(long_about = help::RESTORE, after_help = help::RESTORE_AFTER)]
    Restore(RestoreArgs),
    /// Return a sandbox to an earlier checkpoint
    #[command(long_about = help::ROLLBACK, after_help = help::ROLLBACK_AFTER)]
    Rollback(RollbackArgs),
    /// Create a new sandbox from a checkpoint of another sandbox
    #[command(long_about = help::FORK, after_help = help::FORK_AFTER)]
    Fork(ForkArgs),
    /// Show and change the destinations that a sandbox may reach
    #[command(subcommand, arg_required_else_help = true, after_help = help::EGRESS_AFTER)]
    Egress(EgressCommand),
    /// Store secrets, which sandboxes use without seeing them
    #[command(subcommand, arg_required_else_help = true, after_help = help::SECRET_AFTER)]
    Secret(SecretCommand),
    /// List a sandbox's writes to the outside, and decide about the writes that are in doubt
    #[command(subcommand, arg_required_else_help = true, after_help = help::WRITE_AFTER)]
    Write(WriteCommand),
    /// Begin, commit and abort transactions of a sandbox
    #[command(subcommand, arg_required_else_help = true, after_help = help::TRANSACTION_AFTER)]
    Transaction(TransactionCommand),
    /// Create teams, and set their quotas and grants
    #[command(subcommand, arg_required_else_help = true, after_help = team::AFTER_HELP)]
    Team(TeamCommand),
    /// Make, list and revoke the tokens of teams
    #[command(subcommand, arg_required_else_help = true, after_help = token::AFTER_HELP)]
    Token(TokenCommand),
    /// List, add, drain and remove the nodes of the store cluster
    #[command(arg_required_else_help = true, after_help = help::NODE_AFTER)]
    Node(NodeArgs),
    /// List and revoke issued certificates
    #[command(subcommand, arg_required_else_help = true)]
    Certificate(CertificateCommand),
    /// Show the state of the host daemon and its store, and the conditions of the cluster
    #[command(after_help = help::STATUS_AFTER)]
    Status(StatusArgs),
    /// List or follow the cluster's events, such as users' actions, failovers and expiries
    #[command(after_help = help::EVENTS_AFTER)]
    Events(EventsArgs),
    /// List, show, add, drain and remove the hosts of the cluster
    #[command(subcommand, arg_required_else_help = true)]
    Host(HostCommand),
    /// Show the stored bytes by kind and by team, and the images on each host
    #[command(after_help = df::AFTER_HELP)]
    Df(DfArgs),
    /// Delete store chunks that no checkpoint and no image needs
    #[command(subcommand, arg_required_else_help = true)]
    Gc(GcCommand),
    /// Set and apply rules for how long checkpoints are kept
    #[command(subcommand, arg_required_else_help = true)]
    Retention(RetentionCommand),
    /// Verify all stored data and repair damage
    #[command(subcommand, arg_required_else_help = true, after_help = help::SCRUB_AFTER)]
    Scrub(ScrubCommand),
    /// Back up all sandboxes to a directory or an S3 bucket, and restore them
    #[command(subcommand, arg_required_else_help = true)]
    Backup(BackupCommand),
    #[command(flatten)]
    Docker(DockerCommand),
    /// Print a shell completion script
    #[command(after_help = help::COMPLETIONS_AFTER)]
    Completions {
        /// Shell that the script is for
        shell: clap_complete::Shell,
    },
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn command_line_definition_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn exec_options_after_the_command_belong_to_the_command() {
        for line in [
            "tidepool exec web -i -t -e A=1 -- ls -la -i --json",
            "tidepool exec -it web -e A=1 ls -la -i --json",
        ] {
            let cli = Cli::try_parse_from(line.split(' ')).unwrap();
            let Command::Exec(exec) = cli.command else {
                panic!("{line}");
            };
            assert!(
                exec.options.stdin && exec.options.tty && !cli.global.json,
                "{line}"
            );
            assert_eq!(exec.sandbox.name, "web");
            assert_eq!(exec.options.command, ["ls", "-la", "-i", "--json"]);
        }
    }
}
