//! Runs `ip`, `nft` and `iptables`.

use super::netns;
use crate::command::{ERROR_TAIL_BYTES, spawn, tail, wait};
use crate::error::{Context, Result, SandboxError};
use std::fs;
use std::io::{self, Read, Seek, Write};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;

const TIME_LIMIT: Duration = Duration::from_secs(20);

/// Runs a command whose words have no spaces, and returns its whole output.
pub(super) async fn run_line(line: &str) -> Result<String> {
    let words = Vec::from_iter(line.split(' '));
    run_with_input(line, words[0], &words[1..], "").await
}

/// Runs a program that reads `input`, and returns its whole output. Fails if the program fails.
pub(super) async fn run_with_input(
    what: &str,
    program: &str,
    args: &[&str],
    input: &str,
) -> Result<String> {
    let mut command = Command::new(program);
    command.args(args);
    run_program(None, what, command, input).await
}

/// Gives commands to `ip` in a network namespace. `ip -n` would first copy all mounts of the host.
pub(super) async fn run_ip_inside(namespace: &Path, what: &str, lines: &str) -> Result<()> {
    let mut ip = Command::new("ip");
    ip.args(["-batch", "-"]);
    run_program(Some(namespace), what, ip, lines)
        .await
        .map(drop)
}

/// Gives rules to `nft` in a network namespace.
pub(super) async fn run_nft_inside(namespace: &Path, what: &str, rules: &str) -> Result<()> {
    ask_nft_inside(namespace, what, rules).await.map(drop)
}

/// As [`run_nft_inside`], and returns the output.
pub(super) async fn ask_nft_inside(namespace: &Path, what: &str, lines: &str) -> Result<String> {
    let mut nft = Command::new("nft");
    nft.args(["-f", "-"]);
    run_program(Some(namespace), what, nft, lines).await
}

async fn run_program(
    namespace: Option<&Path>,
    what: &str,
    mut command: Command,
    input: &str,
) -> Result<String> {
    let no_file = || "cannot use a file in memory".to_owned();
    // Of a pipe, `wait` keeps only the end.
    let mut stdout = open_text("").context(no_file)?;
    command
        .stdin(open_text(input).context(no_file)?)
        .stdout(stdout.try_clone().context(no_file)?)
        .stderr(Stdio::piped());
    let child = match namespace {
        Some(path) => netns::spawn_inside(path, what, command).await?,
        None => spawn(what, &mut command)?,
    };
    let output = wait(what, child, TIME_LIMIT).await?;
    if !output.status.success() {
        return Err(SandboxError::Command {
            what: what.to_owned(),
            status: output.status.to_string(),
            stderr: tail(&output.stderr, ERROR_TAIL_BYTES),
        });
    }
    let mut bytes = Vec::new();
    stdout.rewind().context(no_file)?;
    stdout.read_to_end(&mut bytes).context(no_file)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Opens a file in memory with this text.
fn open_text(text: &str) -> io::Result<fs::File> {
    let memory = rustix::fs::memfd_create("tidepool", rustix::fs::MemfdFlags::CLOEXEC)?;
    let mut file = fs::File::from(memory);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}
