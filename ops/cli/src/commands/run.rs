//! `tidepool run`: `sandbox create` and `exec` of an agent in one command.

use clap::Args;
use tidepool_host_client::calls;
use tidepool_scheduler_core::agents::AgentProfile;

use crate::args::SandboxArg;
use crate::client::Client;
use crate::commands::image_pull::create_with_login;
use crate::commands::sandbox::SandboxOptions;
use crate::commands::warn_about_gaps;
use crate::exec::{self, ExecArgs, ExecOptions};
use crate::failure::Failure;
use crate::key::shell_quote;
use crate::ui::Ui;

#[derive(Debug, Args)]
#[command(mut_arg("command", |a| a.required(false).required_unless_present("run_entrypoint")))]
pub(crate) struct RunArgs {
    /// Image to start from. If the cluster lacks the image and its name has a tag, a digest or a /,
    /// the image is pulled
    #[arg(long)]
    image: String,
    /// Name of the new sandbox [default: the agent's name with random digits]
    #[arg(long)]
    name: Option<String>,
    /// Run the image's entrypoint. Its arguments are COMMAND, or the image's command if you give no
    /// COMMAND
    #[arg(long)]
    run_entrypoint: bool,
    #[command(flatten)]
    sandbox: SandboxOptions,
    // Variables of `--env` go to the command alone, so the sandbox's record holds no API key.
    #[command(flatten)]
    exec: ExecOptions,
}

/// Runs the agent and returns its exit code.
pub(crate) async fn run(args: RunArgs, client: &Client, ui: Ui) -> Result<u8, Failure> {
    let (mut options, random) = (args.exec, tidepool_host_client::generate_key());
    // The name is set below, once the agent is known.
    let mut request = args.sandbox.into_request(String::new(), args.image);
    let agent = request.agent.get_or_insert("other".into());
    let profile = AgentProfile::find(agent).map_err(Failure::usage)?;
    profile.complete_command(&mut options.command, &options.env);
    // Six hex digits of the random key tell the default names apart.
    let digits = &random[random.len() - 6..];
    request.name = args.name.unwrap_or_else(|| format!("{agent}-{digits}"));
    request.key = options.key.get_or_insert(random).clone();

    let info = create_with_login(&request, client, ui).await?;
    warn_about_gaps(&info, ui);
    if args.run_entrypoint {
        let image = client.ask(&calls::show_image(&info.image)).await?;
        options.command = image.build_command(&options.command);
        if options.command.is_empty() {
            let text = format!("the image {} has no entrypoint and no command", image.name);
            let hint = format!("run one with `tidepool exec {}`", request.name);
            return Err(Failure::usage(text).hint(hint));
        }
    }
    let (name, key) = (request.name, shell_quote(&request.key));
    ui.note(&format!(
        "created the sandbox {name}; to attach again, add: --name {name} --key {key}"
    ));
    let sandbox = SandboxArg { name };
    exec::run(client, ui, ExecArgs { sandbox, options }).await
}
