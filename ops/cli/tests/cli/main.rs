//! The `tidepool` program against canned answers on a unix socket: its requests, output and exit
//! codes.
//!
//! Some canned answers are checked against the API's types. `cluster-tests` runs the program
//! against a real daemon.

mod commands;
mod docker;
mod errors;
mod exec;
mod next_steps;
mod output;
mod releases;
mod server;
mod terminal;
mod text_files;

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::process::{Command, Output, Stdio};

use serde_json::Value;

/// Prepares a run of the program that does not depend on this process's environment.
fn tidepool<I: AsRef<OsStr>>(
    socket: &std::path::Path,
    args: impl IntoIterator<Item = I>,
) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidepool"));
    command
        .env_remove("TIDEPOOL_SOCKET")
        .env_remove("TIDEPOOL_HOSTS")
        .env_remove("TIDEPOOL_STORE")
        .env_remove("TIDEPOOL_IDENTITY")
        .env("TERM", "xterm-test")
        .arg("--socket")
        .arg(socket)
        .args(args)
        .stdin(Stdio::null());
    // Shells make background jobs ignore signals, and the program would keep ignoring them.
    // SAFETY: signal() is safe between fork and exec, and touches nothing of this process.
    unsafe {
        command.pre_exec(|| {
            for signal in [libc::SIGINT, libc::SIGTERM, libc::SIGHUP] {
                libc::signal(signal, libc::SIG_DFL);
            }
            Ok(())
        });
    }
    command
}

/// The result of a run.
#[derive(Debug)]
struct Run {
    code: i32,
    stdout: String,
    stderr: String,
}

impl Run {
    /// Parses stdout, which must be one line of JSON.
    fn json(&self) -> Value {
        assert_eq!(self.stdout.lines().count(), 1, "not one line: {self:?}");
        serde_json::from_str(&self.stdout).unwrap_or_else(|e| panic!("{e}: {self:?}"))
    }
}

impl From<Output> for Run {
    fn from(out: Output) -> Self {
        Self {
            code: out
                .status
                .code()
                .unwrap_or_else(|| panic!("killed: {out:?}")),
            stdout: String::from_utf8(out.stdout).unwrap(),
            stderr: String::from_utf8(out.stderr).unwrap(),
        }
    }
}
