//! The tool that runs a command, and follows it through failovers.

use std::time::{Duration, Instant};

use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value, json};
use tidepool_host_client::{Call, Events, Retry, calls};
use tidepool_proto::api::files::FileQuery;
use tidepool_proto::api::{ExecEvent, ExecRequest};
use tidepool_proto::exec_output::{OutputReader, ReadEvent};
use tidepool_proto::turn::ExitStatus;
use tidepool_proto::{ErrorKind, TurnNo};

use crate::excerpt::Excerpt;
use crate::tool::{
    Caller, Effect, Result, Tool, add_warnings, choose_key, list_warnings, name_checkpoint, refuse,
};

const DEFAULT_TIMEOUT_S: u32 = 120;
const MAX_TIMEOUT_S: u32 = 86_400;
const BASH: &str = "/bin/bash";
const SIGKILL: u8 = 9;
/// The time in which a request that was just sent reaches its sandbox.
const KILL_PAUSE: Duration = Duration::from_millis(100);

/// Runs a shell command in a sandbox, and returns its exit code, its output and the checkpoint of
/// the state after it. Each command gets a new shell without input. Processes that it starts in the
/// background, as with `server >log 2>&1 &`, keep running. Long output is cut in the middle.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct RunCommand {
    /// The name of the sandbox.
    sandbox: String,
    /// The command for bash, or for sh if the sandbox has no bash.
    command: String,
    /// The working directory. Default: that of the sandbox.
    cwd: Option<String>,
    /// The user who runs the command. Default: that of the sandbox.
    user: Option<String>,
    /// The command is killed after so many seconds. Default: 120. At most 86400.
    timeout_s: Option<u32>,
    /// The container, if the sandbox has several services.
    service: Option<String>,
    /// A call that repeats this key gets the first result, and runs nothing.
    key: Option<String>,
}

impl Tool for RunCommand {
    const NAME: &'static str = "run_command";
    const EFFECT: Effect = Effect::Runs;

    async fn call(self, caller: &Caller) -> Result<Value> {
        let timeout_s = self.timeout_s.unwrap_or(DEFAULT_TIMEOUT_S);
        if !(1..=MAX_TIMEOUT_S).contains(&timeout_s) {
            let text = format!("timeout_s is {timeout_s}; choose 1 to {MAX_TIMEOUT_S}");
            return Err(refuse(text));
        }
        let shell = choose_shell(caller, &self.sandbox, self.service.clone()).await?;
        // A client with a key of its own can come back for the result.
        let may_return = self.key.is_some();
        let request = ExecRequest {
            argv: vec![shell.into(), "-c".into(), self.command],
            cwd: self.cwd,
            user: self.user,
            service: self.service,
            timeout_ms: Some(u64::from(timeout_s) * 1000),
            key: choose_key(self.key),
            ..ExecRequest::default()
        };
        let call = calls::run_exec(&self.sandbox, &request);
        if caller.cancelled.is_cancelled() {
            return Err(refuse("the call was cancelled"));
        }
        let followed = Follower::default().follow(caller, &self.sandbox, &call);
        if let Some(result) = caller.cancelled.run_until_cancelled(followed).await {
            return result;
        }
        if !may_return {
            kill_command(caller, &self.sandbox, &request.key).await?;
        }
        Err(refuse("the call was cancelled"))
    }
}

/// Kills a command, also one whose request has reached the host, but which has not started yet.
async fn kill_command(caller: &Caller, sandbox: &str, key: &str) -> Result<()> {
    loop {
        tokio::time::sleep(KILL_PAUSE).await;
        let killed = caller.ask(calls::signal_exec(sandbox, key, SIGKILL)).await;
        if !killed
            .as_ref()
            .is_err_and(|e| e.kind() == ErrorKind::NotFound)
        {
            return killed;
        }
        let under_way = caller.ask(calls::list_execs(sandbox)).await?;
        if !under_way.iter().any(|exec| exec.key == key) {
            return Ok(());
        }
    }
}

async fn choose_shell(
    caller: &Caller,
    sandbox: &str,
    service: Option<String>,
) -> Result<&'static str> {
    let query = FileQuery {
        path: BASH.into(),
        service,
        ..FileQuery::default()
    };
    match caller.ask(calls::describe_path(sandbox, &query)).await {
        Err(e) if e.is_of_file() => Ok("/bin/sh"),
        found => found.map(|_| BASH),
    }
}

/// Joins the responses to all repetitions of one request.
#[derive(Default)]
struct Follower {
    reader: OutputReader,
    output: [Excerpt; 2],
    /// The first response has come from the journal, so an earlier call has run the command.
    is_repetition: Option<bool>,
}

impl Follower {
    async fn follow(
        mut self,
        caller: &Caller,
        sandbox: &str,
        call: &Call<Events<ExecEvent>>,
    ) -> Result<Value> {
        let mut retry = Retry::until_available();
        loop {
            let since = Instant::now();
            let error = match self.read_response(caller, sandbox, call).await {
                Err(error) if error.ends_with_failover() => error,
                ended => return ended,
            };
            retry.renew_after_success(since);
            if !retry.wait_for_next().await {
                return Err(error);
            }
        }
    }

    async fn read_response(
        &mut self,
        caller: &Caller,
        sandbox: &str,
        call: &Call<Events<ExecEvent>>,
    ) -> Result<Value> {
        let mut events = caller.host.ask(call).await?;
        loop {
            let news = self.reader.read(events.next_event().await?);
            for new in news.map_err(|e| refuse(format!("the output is not base64: {e}")))? {
                let mut newest = None;
                if matches!(new, ReadEvent::Exit { .. }) && self.is_repetition == Some(true) {
                    newest = Some(caller.ask(calls::show_sandbox(sandbox)).await?.turn);
                }
                if let Some(result) = self.take_event(new, newest)? {
                    return Ok(result);
                }
            }
        }
    }

    /// Returns the tool's result at the last event. `newest` is the sandbox's turn at a repetition.
    fn take_event(&mut self, event: ReadEvent, newest: Option<TurnNo>) -> Result<Option<Value>> {
        let (status, turn, truncated) = match event {
            ReadEvent::Exit {
                status,
                turn,
                truncated,
                ..
            } => (status, turn, truncated),
            ReadEvent::Error(error) => return Err(error.into()),
            ReadEvent::Output(stream, bytes) => {
                self.output[stream as usize].push(&bytes);
                return Ok(None);
            }
            ReadEvent::Changed { stream, .. } => {
                self.output[stream as usize] = Excerpt::default();
                return Ok(None);
            }
            ReadEvent::Started { replayed, .. } => {
                self.is_repetition.get_or_insert(replayed);
                return Ok(None);
            }
            ReadEvent::Gap => return Ok(None),
        };
        let mut warnings = list_warnings(&turn);
        if status == ExitStatus::TimedOut {
            warnings.push("the command was killed at its time limit; see timeout_s".into());
        }
        if truncated || self.output.iter().any(Excerpt::is_cut) {
            warnings.push("a part of the output is left out; a file would keep all".into());
        }
        if self.output.iter().any(Excerpt::is_binary) {
            warnings.push("bytes that are not UTF-8 are replaced; base64 would keep them".into());
        }
        if let Some(newest) = newest.filter(|newest| newest.0 > turn.turn.0) {
            warnings.push(format!(
                "this is the first result of the key, and nothing ran now; the sandbox has gone on \
                 to {}, and after a rollback it may lack the command's effects",
                name_checkpoint(newest)
            ));
        }
        let [stdout, stderr] = &self.output;
        let result = json!({
            "exit_code": status.shell_code(),
            "stdout": stdout.to_text(),
            "stderr": stderr.to_text(),
            "checkpoint": name_checkpoint(turn.turn),
        });
        Ok(Some(add_warnings(result, warnings)))
    }
}
