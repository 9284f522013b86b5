//! Agents inside sandboxes, for `tests/agents.rs` and `bench/turns`: how each is started, its
//! [`Task`], and the [`ScriptedModel`] that dictates the task.

mod model;
mod task;

use std::path::Path;
use std::process::{Child, Stdio};

pub use model::ScriptedModel;
pub use task::Task;

use crate::{TestHost, run_command};

/// The API key of all agents.
pub const API_KEY: &str = "sk-not-to-be-stored";
/// Starts the agent `other`, or lets it go on from its history.
pub const PLAIN_COMMAND: &str = r#"exec python3 -c "$PLAIN_AGENT""#;

const OPENCODE_CONFIG: &str = r#"OPENCODE_CONFIG_CONTENT={
    "model": "scripted/scripted", "permission": "allow",
    "provider": {"scripted": {
        "npm": "@ai-sdk/openai-compatible", "models": {"scripted": {}},
        "options": {"baseURL": "{env:OPENAI_BASE_URL}", "apiKey": "{env:OPENAI_API_KEY}"}}}}"#;

/// An agent, by the name of its profile. `other` is `plain.py`; `ops/agents` installs the rest.
#[derive(Debug, Clone)]
pub struct TestAgent {
    pub profile: String,
    /// The `--mount` options that bring the installed agent into its sandbox.
    pub mounts: Vec<String>,
    /// Options of `tidepool run` or `tidepool exec`, not of the agent's own program.
    pub options: Vec<String>,
    pub command: Vec<String>,
}

impl TestAgent {
    /// Installs the agent if needed, and prepares a command line that asks no questions.
    pub fn install(profile: &str) -> Self {
        let (command, env): (&str, &[&str]) = match profile {
            "claude" => ("claude -p work --dangerously-skip-permissions", &[]),
            "codex" => (
                "codex exec --skip-git-repo-check --dangerously-bypass-approvals-and-sandbox \
                 -m scripted work",
                &[],
            ),
            "gemini" => ("gemini --yolo -m scripted -p work", &[]),
            "opencode" => (
                "opencode run work",
                &[OPENCODE_CONFIG, "OPENCODE_DISABLE_MODELS_FETCH=1"],
            ),
            "mini-swe-agent" => (
                "mini -y --exit-immediately -m openai/scripted -t work",
                &["MSWEA_COST_TRACKING=ignore_errors"],
            ),
            "other" => (
                "sh -c",
                &[concat!("PLAIN_AGENT=", include_str!("plain.py"))],
            ),
            _ => panic!("no test knows how to start the agent {profile}"),
        };
        let mut agent = Self {
            profile: profile.to_owned(),
            mounts: Vec::new(),
            options: env.iter().map(|v| format!("--env={v}")).collect(),
            command: command.split(' ').map(str::to_owned).collect(),
        };
        let keys = ["ANTHROPIC", "GEMINI", "OPENAI"]
            .map(|maker| format!("--env={maker}_API_KEY={API_KEY}"));
        agent.options.extend(keys);
        agent
            .options
            .extend(["--workdir=/workspace".into(), "--key=agent".into()]);
        if profile == "other" {
            agent.command.push(PLAIN_COMMAND.into());
        } else {
            let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../ops/agents");
            let dir = run_command(script, &[profile]);
            agent.mounts = vec![format!("--mount={}:/opt/agent:ro", dir.trim())];
            agent.command[0].insert_str(0, "/opt/agent/bin/");
        }
        agent
    }

    /// Adds an option of `tidepool run` or `tidepool exec`.
    pub fn with_option(mut self, option: impl Into<String>) -> Self {
        self.options.push(option.into());
        self
    }

    /// Starts the agent in a new sandbox with `tidepool run`. A second call repeats `--key`, so it
    /// attaches to the same agent.
    pub fn start(&self, host: &TestHost, sandbox: &str, model: &ScriptedModel) -> Child {
        let mut command = host.command(["run", "--image=small", "--name", sandbox]);
        command
            .args(["--agent", &self.profile])
            .args(model.options());
        command
            .args(&self.mounts)
            .args(&self.options)
            .arg("--")
            .args(&self.command);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().expect("the command line runs")
    }
}
