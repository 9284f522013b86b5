//! A patient user: asks the hosts in turn, and retries under the same key while a fault may be the
//! cause. Any other failure is a violation.

use std::cell::Cell;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use serde_json::Value;
use tidepool_cluster_tests::CommandOutput;
use tidepool_cluster_tests::api::Api;
use tidepool_cluster_tests::network::spawn_in;
use tidepool_cluster_tests::output::{
    EXIT_CONFLICT, EXIT_CORRUPTION, EXIT_NOT_FOUND, EXIT_UNAVAILABLE,
};
use tidepool_host_client::{Call, ClientError};
use tidepool_proto::api::ApiError;

use crate::violation::{Checked, Kind};

/// Set by a signal. It ends all retries.
pub(crate) static STOP: AtomicBool = AtomicBool::new(false);

/// Far longer than a fault and the recovery from it.
const PATIENCE: Duration = Duration::from_secs(100);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The exit code of `timeout`.
pub(super) const EXIT_HANG: i32 = 124;

/// A failed try, with the exit code that the command line has for it.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: i32,
    pub(crate) message: String,
}

pub(crate) type Tried<T> = Result<T, Failure>;

impl Failure {
    pub(crate) fn not_yet(message: impl Into<String>) -> Self {
        Self {
            code: EXIT_UNAVAILABLE,
            message: message.into(),
        }
    }
}

impl From<anyhow::Error> for Failure {
    fn from(e: anyhow::Error) -> Self {
        let code = match (
            e.downcast_ref::<ClientError>(),
            e.downcast_ref::<ApiError>(),
        ) {
            (Some(ClientError::Api { error, .. }), _) | (_, Some(error)) => {
                error.kind.exit_code().into()
            }
            (Some(_), None) => EXIT_UNAVAILABLE,
            (None, None) => EXIT_HANG,
        };
        Self {
            code,
            message: format!("{e:#}"),
        }
    }
}

/// Accepts that a rule, or an earlier try, has removed the subject of a request.
pub(crate) fn unless_gone<T>(tried: Result<T, impl Into<Failure>>) -> Tried<Option<T>> {
    match tried.map_err(Into::into) {
        Err(failure) if failure.code == EXIT_NOT_FOUND => Ok(None),
        other => other.map(Some),
    }
}

/// A host as its users reach it.
pub(crate) struct Entrance {
    pub(crate) name: String,
    /// The number of its machine.
    pub(crate) number: u64,
    pub(crate) api: Api,
    /// Its value of `TIDEPOOL_HOSTS`: an address in a cluster, otherwise its socket.
    pub(crate) address: String,
}

pub(crate) struct Client {
    pub(crate) entrances: Vec<Entrance>,
    /// Selects the entrance of the next try.
    pub(crate) choice: Cell<usize>,
    /// A fault is under way, or the cluster has not been seen to recover from one.
    pub(crate) is_disturbed: bool,
    pub(crate) is_verbose: bool,
    pub(crate) cli: PathBuf,
    pub(crate) netns: File,
    pub(crate) operator_identity: Option<PathBuf>,
}

impl Client {
    pub(crate) fn retry<T>(&self, mut attempt: impl FnMut(&Entrance) -> Tried<T>) -> Checked<T> {
        let since = Instant::now();
        loop {
            let entrance = &self.entrances[self.choice.get() % self.entrances.len()];
            let Failure { code, message } = match attempt(entrance) {
                Ok(result) => return Ok(result),
                Err(failure) => failure,
            };
            if self.is_verbose {
                eprintln!("    {} ({code}): {message}", entrance.name);
            }
            let may_pass = match code {
                EXIT_HANG => return Err(Kind::Hang.with(message)),
                EXIT_CORRUPTION => false,
                // A busy machine loses leases without any fault.
                EXIT_UNAVAILABLE | EXIT_CONFLICT => true,
                _ => self.is_disturbed,
            };
            if !may_pass || since.elapsed() > PATIENCE || STOP.load(Ordering::Relaxed) {
                return Err(Kind::Refused.with(message));
            }
            self.choice.set(self.choice.get() + 1);
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    pub(crate) fn ask<T>(&self, call: impl Fn() -> Call<T>) -> Checked<T> {
        self.retry(|entrance| Ok(entrance.api.ask(call())?))
    }

    /// Runs `tidepool LINE`, split at spaces, as an operator on another machine.
    pub(crate) fn run_cli(&self, line: &str) -> Checked<Value> {
        self.retry(|entrance| self.try_cli(entrance, line))
    }

    pub(crate) fn try_cli(&self, entrance: &Entrance, line: &str) -> Tried<Value> {
        self.try_cli_as(None, entrance, line)
    }

    /// With a token, it runs as the member of a team.
    pub(crate) fn try_cli_as(
        &self,
        token: Option<&str>,
        entrance: &Entrance,
        line: &str,
    ) -> Tried<Value> {
        let mut command = Command::new("timeout");
        command
            .args(["--kill-after=5", "180"])
            .arg(&self.cli)
            .arg("--json");
        command.args(line.split_whitespace()).env_clear();
        command.env("TIDEPOOL_HOSTS", &entrance.address);
        command.envs(token.map(|token| ("TIDEPOOL_TOKEN", token)));
        command.envs(
            self.operator_identity
                .iter()
                .filter(|_| token.is_none())
                .map(|dir| ("TIDEPOOL_IDENTITY", dir)),
        );
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = spawn_in(&self.netns, &mut command).expect("the command line starts");
        let CommandOutput {
            code,
            stdout,
            stderr,
        } = CommandOutput::wait_for(child);
        if code == 0 {
            return Ok(serde_json::from_str(&stdout).unwrap_or_default());
        }
        let message = format!("tidepool {line}: {} {}", stderr.trim(), stdout.trim());
        Err(Failure { code, message })
    }
}
