//! One run of an agent's task, under one strategy of recovery. All modes but the simulation are
//! made of such runs.

use std::ops::RangeInclusive;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Error, Result, ensure};
use serde_json::from_value;
use tidepool_cluster_tests::agents::{
    PLAIN_COMMAND, PLAIN_HISTORY, ScriptedModel, Task, TestAgent,
};
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::{CommandOutput, TestHost, program, wait_until};
use tidepool_proto::api::{Activity, TurnInfo};
use tidepool_scheduler_core::agents::{AgentProfile, PROXY_PORT};

/// Set by SIGINT and SIGTERM. No further run begins then.
pub(crate) static STOP: AtomicBool = AtomicBool::new(false);
/// The latencies of real models.
pub(crate) const REALISTIC: RangeInclusive<Duration> =
    Duration::from_secs(2)..=Duration::from_secs(10);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Strategy {
    /// No proxy and no checkpoint. After a kill, a fresh sandbox gets the agent's history.
    ChatOnly,
    /// Checkpoints of files. After a kill, the agent starts anew from its history.
    FilesOnly,
    /// No proxy. The model begins to think only after a checkpoint of files and processes.
    FullEveryTurn,
    /// The proxy, and checkpoints of files and processes while the model thinks.
    Tidepool,
}

/// The moment of a kill: some time after the request for a step.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Kill {
    pub(crate) step: usize,
    pub(crate) delay: Duration,
}

pub(crate) struct Run<'a> {
    pub(crate) host: &'a TestHost,
    pub(crate) agent: &'a TestAgent,
    pub(crate) strategy: Strategy,
    pub(crate) task: Task,
    pub(crate) latency: RangeInclusive<Duration>,
    /// Chooses the latencies, and names the sandbox.
    pub(crate) seed: u64,
}

pub(crate) struct Outcome {
    pub(crate) is_correct: bool,
    /// From the start of the agent to its result.
    pub(crate) seconds: f64,
    /// How long each answer of the model was held back for its commit.
    pub(crate) exposed_ms: Vec<f64>,
    /// Answers that the agent got although their turn was not committed.
    pub(crate) unprotected_answers: u64,
    pub(crate) captured_bytes: u64,
    pub(crate) sent_bytes: u64,
    /// The bytes of a full checkpoint at every turn.
    pub(crate) full_bytes: u64,
}

impl Run<'_> {
    pub(crate) fn run(&self, kill: Option<Kill>) -> Result<Outcome> {
        ensure!(!STOP.load(Ordering::Relaxed), "interrupted");
        let model = self.start_model();
        let id = self.create_sandbox(&model)?;
        let mut client = self.start_agent(&id, &model)?;
        let since = Instant::now();
        if let Some(kill) = kill {
            wait_until("the agent asks", || model.count_requests(kill.step) > 0);
            std::thread::sleep(kill.delay);
            self.kill_and_recover(&id, client)?;
            client = self.start_agent(&id, &model)?;
        }
        CommandOutput::wait_for(client).json();
        let outcome = self.read_outcome(&id, since.elapsed());
        self.host.cli(["sandbox", "rm", "--forget", &id]).json();
        outcome
    }

    fn sandbox_name(&self) -> String {
        format!("run-{}", self.seed)
    }

    fn has_proxy(&self) -> bool {
        matches!(self.strategy, Strategy::FilesOnly | Strategy::Tidepool)
    }

    fn start_model(&self) -> ScriptedModel {
        let mut behavior = self.task.to_behavior(self.latency.clone());
        behavior.seed = self.seed;
        if self.strategy == Strategy::FullEveryTurn {
            let (socket, name) = (self.host.socket(), self.sandbox_name());
            behavior.before_thinking = Some(Arc::new(move || {
                let mut command = Command::new(program("tidepool"));
                command.env_remove("TIDEPOOL_HOSTS");
                command.args(["checkpoint", "create", &name, "--socket"]);
                // It fails if the kill comes meanwhile.
                let _ = command.arg(&socket).output();
            }));
        }
        ScriptedModel::start(behavior)
    }

    fn find_profile(&self) -> Result<&'static AgentProfile> {
        AgentProfile::find(&self.agent.profile).map_err(Error::msg)
    }

    fn create_sandbox(&self, model: &ScriptedModel) -> Result<String> {
        let mut create = self
            .host
            .command(["sandbox", "create", &self.sandbox_name(), "small"]);
        if self.has_proxy() {
            create
                .args(["--agent", &self.agent.profile])
                .args(model.options());
        } else {
            create.args(
                self.find_profile()?
                    .env
                    .iter()
                    .map(|v| format!("--env={v}")),
            );
        }
        let created = create.args(&self.agent.mounts).output()?;
        Ok(id_of(&CommandOutput::from(created).json()))
    }

    fn start_agent(&self, id: &str, model: &ScriptedModel) -> Result<Child> {
        let mut exec = self.host.command(["exec", id]);
        if !self.has_proxy() {
            // The model itself takes the proxy's port inside the sandbox.
            model.listen_beside(self.host.processes(id)[0], PROXY_PORT);
            exec.arg("--checkpoint-every=never");
        }
        if self.strategy == Strategy::FilesOnly {
            exec.args(["--resume", PLAIN_COMMAND]);
        }
        let mut command = self.agent.command.clone();
        self.find_profile()?.complete_command(&mut command, &[]);
        exec.args(&self.agent.options).arg("--").args(command);
        Ok(exec.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
    }

    fn kill_and_recover(&self, id: &str, client: Child) -> Result<()> {
        self.host.kill_sandbox(id);
        drop(CommandOutput::wait_for(client));
        // `[1..]` drops the leading slash, with which `join` would discard the upper.
        let history = std::fs::read_to_string(self.host.upper_dir(id).join(&PLAIN_HISTORY[1..]))?;
        self.host.cli(["restore", "--force", id]).json();
        if self.strategy == Strategy::ChatOnly {
            self.host.exec(
                id,
                &format!("cat > {PLAIN_HISTORY} <<'END'\n{history}\nEND"),
            );
        }
        Ok(())
    }

    fn read_outcome(&self, id: &str, took: Duration) -> Result<Outcome> {
        let turns: Vec<TurnInfo> = from_value(self.host.cli(["turn", "list", id]).json())?;
        let mut shown = self.host.cli(["sandbox", "show", id]).json();
        let activity: Activity = from_value(shown["activity"].take())?;
        let delays = activity.exposed_us.iter();
        let mut exposed_ms: Vec<f64> = delays.map(|us| *us as f64 / 1e3).collect();
        // The last delay is the commit at the agent's exit, not an answer. `ChatOnly` stands for a
        // run without checkpoints, so its time leaves that delay out.
        let unwanted_ms = exposed_ms
            .pop()
            .filter(|_| self.strategy == Strategy::ChatOnly);
        Ok(Outcome {
            is_correct: Task::read_log(self.host, id) == self.task.expected_log(),
            seconds: took.as_secs_f64() - unwanted_ms.unwrap_or(0.0) / 1e3,
            exposed_ms,
            unprotected_answers: activity.unprotected_answers,
            captured_bytes: turns.iter().map(|t| t.stats.captured_bytes).sum(),
            sent_bytes: turns
                .iter()
                .map(|t| t.stats.sent_bytes + t.record_bytes)
                .sum(),
            full_bytes: turns.iter().map(|t| t.stats.full_bytes).sum(),
        })
    }
}
