//! `tidepool run`: `sandbox create` and `exec` of an agent in one command.

use clap::Args;
use tidepool_host_client::calls;
use tidepool_scheduler_core::agents::AgentProfile;

use crate::args::SandboxArg;
use crate::client::Client;
use crate::commands::sandbox::SandboxOptions;
use crate::commands::warn_about_gaps;
use crate::exec::{self, ExecArgs, ExecOptions};
use crate::failure::Failure;
use crate::key::{generate_key, shell_quote};
use crate::ui::Ui;

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// Image to start from
    #[arg(long)]
    image: String,
    /// Name of the new sandbox [default: that of the agent, with random digits]
    #[arg(long)]
    name: Option<String>,
    #[command(flatten)]
    sandbox: SandboxOptions,
    // Variables of `--env` go to the command alone, so the sandbox's record holds no API key.
    #[command(flatten)]
    exec: ExecOptions,
}

/// Runs the agent and returns its exit code.
pub(crate) async fn run(args: RunArgs, client: &Client, ui: Ui) -> Result<u8, Failure> {
    let (mut options, random) = (args.exec, generate_key()?);
    // The name is set below, once the agent is known.
    let mut request = args.sandbox.into_request(String::new(), args.image);
    let agent = request.agent.get_or_insert("other".into());
    let profile = AgentProfile::find(agent).map_err(Failure::usage)?;
    profile.complete_command(&mut options.command, &options.env);
    // Six hex digits of the random key tell the default names apart.
    let digits = &random[random.len() - 6..];
    request.name = args.name.unwrap_or_else(|| format!("{agent}-{digits}"));
    request.key = options.key.get_or_insert(random).clone();

    let info = client.ask_keyed(&calls::create_sandbox(&request)).await?;
    warn_about_gaps(&info, ui);
    let (name, key) = (request.name, shell_quote(&request.key));
    ui.note(&format!("running with --name {name} --key {key}"));
    let sandbox = SandboxArg { name };
    exec::run(client, ui, ExecArgs { sandbox, options }).await
}
