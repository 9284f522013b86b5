//! `tidepool ssh`: runs OpenSSH's client, prints its configuration, or serves as its
//! `ProxyCommand`. The server itself is the crate `tidepool-ssh`.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::Arc;

use clap::Args;
use serde_json::json;
use tidepool_host_client::Endpoint;
use tidepool_ssh::{DEFAULT_USER, Destination, SshError};

use crate::client::Client;
use crate::failure::Failure;
use crate::human;
use crate::key::shell_quote;
use crate::ui::Ui;

/// Ends the names under which `ssh` knows sandboxes.
const SUFFIX: &str = ".tidepool";
const READ_BYTES: usize = 256 << 10;

pub(crate) const AFTER_HELP: &str = "\
The sandbox needs no SSH server and no key: your token or certificate is the only credential. Add
the output of --config to the top of ~/.ssh/config, and ssh, scp, sftp and rsync know each sandbox
as NAME.tidepool.

Examples:
  tidepool ssh web
  tidepool ssh www-data@web id
  tidepool ssh -N -L 8080:localhost:80 web
  tidepool ssh --config
  rsync -a -e 'tidepool ssh' src/ web:/code/";

#[derive(Debug, Args)]
pub(crate) struct SshArgs {
    /// Print the block for ~/.ssh/config
    #[arg(long, conflicts_with_all = ["destination", "stdio"])]
    config: bool,
    /// Speak SSH on stdin and stdout, as the ProxyCommand of ssh
    #[arg(long, conflicts_with = "command")]
    stdio: bool,
    /// User to log in as [default: the sandbox's user]
    #[arg(short = 'l', long, value_name = "USER")]
    login: Option<String>,
    /// Run the command in a pseudo-terminal; twice also if stdin is no terminal
    #[arg(short = 't', long, action = clap::ArgAction::Count)]
    tty: u8,
    /// Run no command, and only forward ports
    #[arg(short = 'N', long)]
    no_command: bool,
    /// Forward a local port into the sandbox; repeatable
    #[arg(short = 'L', long, value_name = "PORT:localhost:PORT")]
    local: Vec<String>,
    /// Forward a port of the sandbox to this machine; repeatable
    #[arg(short = 'R', long, value_name = "PORT:HOST:PORT")]
    remote: Vec<String>,
    /// Further option of ssh, as in ssh_config; repeatable
    #[arg(short = 'o', long, value_name = "KEY=VALUE")]
    option: Vec<String>,
    // No doc comment, in which rustdoc would take the brackets for links.
    #[arg(help = "Sandbox name or id, as [USER@]SANDBOX[+SERVICE]")]
    #[arg(value_name = "SANDBOX", required_unless_present = "config")]
    destination: Option<String>,
    /// Command for the user's shell [default: an interactive shell]
    #[arg(value_name = "COMMAND", trailing_var_arg = true)]
    command: Vec<String>,
}

/// The global options with which a further process reaches the same sandboxes as this command.
pub(crate) fn list_proxy_options(
    socket: &Path,
    hosts: &[Endpoint],
    team: Option<&str>,
) -> Vec<String> {
    let name_socket = |path: &Path| {
        let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        absolute.display().to_string()
    };
    let mut options = Vec::from_iter(hosts.iter().map(|host| match host {
        Endpoint::Socket(path) => format!("--hosts={}", name_socket(path)),
        Endpoint::Host(address) => format!("--hosts={address}"),
    }));
    if hosts.is_empty() {
        options.push(format!("--socket={}", name_socket(socket)));
    }
    options.extend(team.map(|team| format!("--team={team}")));
    options
}

pub(crate) async fn run(
    args: SshArgs,
    proxy_options: &[String],
    client: &Client,
    ui: Ui,
) -> Result<(), Failure> {
    if let (true, Some(destination)) = (args.stdio, &args.destination) {
        return serve(destination, client, ui).await;
    }
    let program = std::env::current_exe()
        .map_err(|e| Failure::failed(format!("cannot find the path of this program: {e}")))?;
    let settings = list_settings(&program.to_string_lossy(), proxy_options);
    let Some(destination) = &args.destination else {
        let lines = settings.map(|(key, value)| format!("    {key} {value}\n"));
        let block = format!("Host *{SUFFIX}\n{}", lines.concat());
        return ui.print_result(&json!({"config": block}), || block.clone());
    };
    let arguments = build_arguments(&args, destination, &settings)?;
    let e = std::process::Command::new("ssh").args(arguments).exec();
    Err(Failure::failed(format!("cannot run ssh: {e}"))
        .hint("install OpenSSH's client, or open a shell with `tidepool exec -it SANDBOX sh`"))
}

async fn serve(destination: &str, client: &Client, ui: Ui) -> Result<(), Failure> {
    let name = destination.strip_suffix(SUFFIX).unwrap_or(destination);
    let (sandbox, service) = match name.split_once('+') {
        Some((sandbox, service)) => (sandbox, Some(service.to_owned())),
        None => (name, None),
    };
    let to = Destination {
        host: client.host.clone(),
        sandbox: sandbox.to_owned(),
        service,
        warn: Arc::new(move |text: &str| ui.warn(&human::escape(text))),
    };
    let input = tokio::io::BufReader::with_capacity(READ_BYTES, tokio::io::stdin());
    let served = tidepool_ssh::serve(to, tokio::io::join(input, tokio::io::stdout())).await;
    served.map_err(|e| match e {
        SshError::Login(e) => Failure::from(e),
        other => Failure::failed(other.to_string()),
    })
}

/// The server's key is new for each connection. A check of it is needless, since `ssh` itself
/// starts the server.
fn list_settings(program: &str, proxy_options: &[String]) -> [(&'static str, String); 5] {
    let words = std::iter::once(program).chain(proxy_options.iter().map(String::as_str));
    let proxy = Vec::from_iter(words.map(shell_quote)).join(" ");
    // Unlike `%h`, `%n` keeps the capital letters of a name.
    let proxy = format!("{} ssh --stdio '%n'", proxy.replace('%', "%%"));
    [
        ("ProxyCommand", proxy),
        ("User", DEFAULT_USER.into()),
        ("StrictHostKeyChecking", "no".into()),
        ("UserKnownHostsFile", "/dev/null".into()),
        ("LogLevel", "ERROR".into()),
    ]
}

/// The user's own settings come first, because `ssh` takes the first value of a setting.
fn build_arguments(
    args: &SshArgs,
    destination: &str,
    settings: &[(&str, String)],
) -> Result<Vec<String>, Failure> {
    let (user, name) = match destination.rsplit_once('@') {
        Some((user, name)) => (Some(user), name),
        None => (None, destination),
    };
    // The name becomes a part of the ProxyCommand, which a shell runs.
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-~+".contains(c);
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !name.chars().all(is_plain) {
        return Err(Failure::usage(format!("{name:?} cannot name a sandbox")));
    }
    let mut arguments = vec!["-t".to_owned(); args.tty.into()];
    arguments.extend(args.no_command.then(|| "-N".to_owned()));
    let user = args.login.as_deref().or(user);
    arguments.extend(user.map(|user| format!("-l{user}")));
    for (flag, values) in [
        ("-L", &args.local),
        ("-R", &args.remote),
        ("-o", &args.option),
    ] {
        arguments.extend(
            values
                .iter()
                .flat_map(|value| [flag.to_owned(), value.clone()]),
        );
    }
    let format_setting = |(key, value): &(&str, String)| format!("-o{key}={value}");
    arguments.extend(settings.iter().map(format_setting));
    let name = name.strip_suffix(SUFFIX).unwrap_or(name);
    arguments.extend(["--".to_owned(), format!("{name}{SUFFIX}")]);
    arguments.extend_from_slice(&args.command);
    Ok(arguments)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_command_keeps_spaces_and_percent_signs_of_its_words() {
        let options = list_proxy_options(Path::new("/run/100%.sock"), &[], Some("lab"));
        let [(_, proxy), ..] = list_settings("/my programs/tidepool", &options);
        let expected =
            "'/my programs/tidepool' --socket=/run/100%%.sock --team=lab ssh --stdio '%n'";
        assert_eq!(proxy, expected);
    }
}
