//! The arguments of `exec`. `run` has its options too.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tidepool_startup::seconds::parse_time;

use crate::args::{SandboxArg, parse_variable};
use crate::key::parse_key;

#[derive(Debug, Args)]
pub(crate) struct ExecArgs {
    #[command(flatten)]
    pub(crate) sandbox: SandboxArg,
    #[command(flatten)]
    pub(crate) options: ExecOptions,
}

#[derive(Debug, Args)]
pub(crate) struct FollowArgs {
    #[command(flatten)]
    pub(super) sandbox: SandboxArg,
    /// Key with which the command was started
    #[arg(value_parser = parse_key)]
    pub(super) key: String,
}

/// A command, and how it runs.
#[derive(Debug, Args)]
pub(crate) struct ExecOptions {
    /// Pass stdin to the command [default: closed stdin]
    #[arg(short = 'i', long, alias = "interactive")]
    pub(crate) stdin: bool,
    /// Run the command in a pseudo-terminal
    #[arg(short = 't', long)]
    pub(crate) tty: bool,
    /// Start the command in the background, and return once a checkpoint holds it
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// Environment variable for the command; KEY alone takes the value from your environment;
    /// repeatable
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = parse_variable)]
    pub(crate) env: Vec<String>,
    /// File with a KEY=VALUE on each line, as for `docker run`; repeatable
    #[arg(long, value_name = "PATH")]
    pub(crate) env_file: Vec<PathBuf>,
    /// Working directory of the command [default: the sandbox's working directory]
    #[arg(short = 'w', long, value_name = "DIR")]
    pub(crate) workdir: Option<String>,
    /// User that runs the command, as uid, uid:gid or name [default: the sandbox's user]
    #[arg(short, long)]
    pub(crate) user: Option<String>,
    /// Service of a group [default: the group's default service]
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// Kill the command after this time, such as 2m, with exit code 124 [default: never]
    #[arg(long, value_name = "TIME", value_parser = parse_timeout)]
    pub(super) timeout: Option<Duration>,
    /// Time between checkpoints while the command runs, or `never` [default: 30s, more for large
    /// sandboxes]
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    pub(super) checkpoint_every: Option<Duration>,
    /// Shell command that restarts the agent from its files after a restore. With this option, the
    /// agent's checkpoints save only files and no processes
    #[arg(long, value_name = "COMMAND")]
    pub(super) resume: Option<String>,
    /// Idempotency key; the same command with the same key runs only once [default: random]
    #[arg(long, value_parser = parse_key)]
    pub(crate) key: Option<String>,
    /// Fail if a rollback has undone the command of the key [default: replay it, with a warning]
    #[arg(long, requires = "key")]
    pub(super) refuse_undone: bool,
    /// Command and its arguments
    #[arg(value_name = "COMMAND", required = true, trailing_var_arg = true)]
    pub(crate) command: Vec<String>,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    if text == "never" {
        // The daemon takes 0 as: no periodic checkpoints.
        return Ok(Duration::ZERO);
    }
    parse_timeout(text)
}

fn parse_timeout(text: &str) -> Result<Duration, String> {
    let time = parse_time(text).map_err(|e| format!("{e}; write it like 500ms, 30s or 2m"))?;
    if time.as_millis() == 0 {
        return Err("the time must be at least 1ms".to_owned());
    }
    if time > Duration::from_secs(366 * 86_400) {
        return Err("the time is over a year".to_owned());
    }
    Ok(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_without_a_unit_or_of_zero_is_refused() {
        assert!(parse_timeout("30s").is_ok());
        assert!(parse_timeout("0s").is_err() && parse_timeout("30").is_err());
    }
}
