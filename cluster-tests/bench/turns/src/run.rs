//! One run of an agent's task, with or without checkpoints.

use std::ops::RangeInclusive;
use std::process::{Child, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Error, Result, ensure};
use serde_json::from_value;
use tidepool_cluster_tests::agents::{ScriptedModel, Task, TestAgent};
use tidepool_cluster_tests::output::id_of;
use tidepool_cluster_tests::{CommandOutput, TestHost};
use tidepool_proto::api::{Activity, TurnInfo};
use tidepool_scheduler_core::agents::{AgentProfile, PROXY_PORT};

/// Set by SIGINT and SIGTERM. No further run begins then.
pub(crate) static STOP: AtomicBool = AtomicBool::new(false);
/// The latencies of real models.
pub(crate) const REALISTIC: RangeInclusive<Duration> =
    Duration::from_secs(2)..=Duration::from_secs(10);

pub(crate) struct Run<'a> {
    pub(crate) host: &'a TestHost,
    pub(crate) agent: &'a TestAgent,
    pub(crate) has_checkpoints: bool,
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
    pub(crate) fn run(&self) -> Result<Outcome> {
        ensure!(!STOP.load(Ordering::Relaxed), "interrupted");
        let model = self.start_model();
        let id = self.create_sandbox(&model)?;
        let client = self.start_agent(&id, &model)?;
        let since = Instant::now();
        CommandOutput::wait_for(client).json();
        let outcome = self.read_outcome(&id, since.elapsed());
        self.host.cli(["sandbox", "rm", "--forget", &id]).json();
        outcome
    }

    fn sandbox_name(&self) -> String {
        format!("run-{}", self.seed)
    }

    fn start_model(&self) -> ScriptedModel {
        let mut behavior = self.task.to_behavior(self.latency.clone());
        behavior.seed = self.seed;
        ScriptedModel::start(behavior)
    }

    fn find_profile(&self) -> Result<&'static AgentProfile> {
        AgentProfile::find(&self.agent.profile).map_err(Error::msg)
    }

    fn create_sandbox(&self, model: &ScriptedModel) -> Result<String> {
        let mut create = self
            .host
            .command(["sandbox", "create", &self.sandbox_name(), "small"]);
        if self.has_checkpoints {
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
        if !self.has_checkpoints {
            // The model itself takes the proxy's port inside the sandbox.
            model.listen_beside(self.host.processes(id)[0], PROXY_PORT);
            exec.arg("--checkpoint-every=never");
        }
        let mut command = self.agent.command.clone();
        self.find_profile()?.complete_command(&mut command, &[]);
        exec.args(&self.agent.options).arg("--").args(command);
        Ok(exec.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?)
    }

    fn read_outcome(&self, id: &str, took: Duration) -> Result<Outcome> {
        let turns: Vec<TurnInfo> = from_value(self.host.cli(["turn", "list", id]).json())?;
        let mut shown = self.host.cli(["sandbox", "show", id]).json();
        let activity: Activity = from_value(shown["activity"].take())?;
        let delays = activity.exposed_us.iter();
        let mut exposed_ms: Vec<f64> = delays.map(|us| *us as f64 / 1e3).collect();
        // The last delay is the commit at the agent's exit, not an answer. The time of a run
        // without checkpoints leaves that delay out.
        let unwanted_ms = exposed_ms.pop().filter(|_| !self.has_checkpoints);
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
