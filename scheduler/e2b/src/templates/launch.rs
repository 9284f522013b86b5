//! Runs the start and ready commands of a template, and makes sandboxes from its snapshot.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tidepool_host_client::calls;
use tidepool_proto::api::{BuildBase, CreateSandbox, ExecRequest, ForkRequest};

use super::record::{Resources, split_reference};
use super::steps::list_shell_argv;
use super::template::{Template, name_snapshot, provide_image, remove_sandbox};
use crate::agents::AgentSettings;
use crate::command::{Command, CommandEvent};
use crate::error::{Code, Error, Result, allow};
use crate::gateway::Gateway;
use crate::host::generate_id;
use crate::record::Record;
use crate::sandbox::Sandbox;

/// E2B's limit.
pub(super) const READY_TIME: Duration = Duration::from_secs(600);
const READY_PAUSE: Duration = Duration::from_millis(500);
/// The most bytes of output that an error quotes.
const MAX_QUOTED: usize = 1500;
/// Runs its arguments detached: a fork ends the commands of its parent, but not their orphans.
/// Only the start of the output is kept.
const DETACH: &str = r#"d=/tmp/.e2b-start; mkdir -p $d && rm -f $d/status || exit
    { { "$@"; echo $? >$d/status; } 2>&1 | { dd bs=1 count=65536 of=$d/log; cat; }; } \
        </dev/null >/dev/null 2>&1 &"#;
/// Ends with the status of the start command, or with 0 while that runs.
const READ_STATUS: &str = r#"d=/tmp/.e2b-start; tail -c 1500 $d/log 2>/dev/null
    status=$(cat $d/status 2>/dev/null); exit "${status:-0}""#;

/// All that a sandbox gets from its template besides the snapshot. It is the snapshot's annotation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Launch {
    #[serde(rename = "e2b_build_user")]
    pub(super) user: String,
    pub(super) workdir: Option<String>,
    pub(super) start_command: Option<String>,
    pub(super) ready_command: Option<String>,
    pub(super) resources: Resources,
}

/// The result of a build that is ready.
pub(crate) struct BuildSnapshot {
    pub(super) name: String,
    pub(super) launch: Launch,
}

/// Finds the build that `NAME[:TAG]` stands for. `None` if that is no template with such a build.
pub(crate) async fn find_snapshot_of_build(
    gateway: &Arc<Gateway>,
    reference: &str,
) -> Result<Option<BuildSnapshot>> {
    let Ok((name, tag)) = split_reference(reference) else {
        return Ok(None);
    };
    let record = Template::new(gateway, &name).find_record().await?;
    let Some(build) = record.as_ref().and_then(|r| r.resolve_tag(tag.as_deref())) else {
        return Ok(None);
    };
    let name = name_snapshot(&build.id);
    let read = gateway.host.ask(calls::read_annotation(&name)).await;
    let annotation = allow(Code::NotFound, read)?.ok_or_else(|| {
        Code::NotFound.because(format!(
            "the build of template {reference:?} has expired or was removed; build it again"
        ))
    })?;
    let launch = serde_json::from_str(&annotation.text);
    let launch = launch.map_err(|e| Code::Failed.because(format!("{name} is damaged: {e}")))?;
    Ok(Some(BuildSnapshot { name, launch }))
}

impl BuildSnapshot {
    /// Starts a sandbox as a fork. One that needs volumes, other limits, rules or an agent starts
    /// from the files alone, and runs the start command itself.
    pub(crate) async fn start_sandbox(
        &self,
        sandbox: &Sandbox,
        record: Record,
        (cpus, memory_mb): (Option<u32>, Option<u32>),
    ) -> Result<()> {
        let mut launch = self.launch.clone();
        let record = launch.complete_record(record);
        let host = &sandbox.gateway.host;
        if record.has_internet
            && record.network.is_plain()
            && record.volume_mounts.is_empty()
            && AgentSettings::from_metadata(&record.metadata).is_empty()
            && memory_mb.is_none_or(|mb| Some(mb) == launch.resources.memory_mb)
        {
            let fork = ForkRequest {
                name: sandbox.id.clone(),
                cpu_millis: cpus.map(|cpus| cpus.saturating_mul(1000)),
                annotation: record.encode(),
                key: sandbox.id.clone(),
                ..ForkRequest::default()
            };
            let forked = host.ask(calls::fork_sandbox(&self.name, &fork)).await;
            if allow(Code::Conflict, forked)?.is_none_or(|f| f.processes_lost.is_none()) {
                return Ok(());
            }
        } else {
            launch.resources.cpus = cpus.or(launch.resources.cpus);
            launch.resources.memory_mb = memory_mb.or(launch.resources.memory_mb);
            // The snapshot's image may have left the build cache.
            let name = self.name.clone();
            let image = provide_image(&sandbox.gateway, BuildBase::ImageOfSandbox { name }).await?;
            let created = launch.create_sandbox(sandbox, image, &record).await;
            if allow(Code::Conflict, created)?.is_none() {
                return Ok(());
            }
        }
        let started = launch.start_servers(sandbox).await;
        if started.is_err() {
            remove_sandbox(&sandbox.gateway, &sandbox.id).await?;
        }
        started
    }
}

impl Launch {
    pub(super) fn complete_record(&self, record: Record) -> Record {
        Record {
            user: Some(self.user.clone()),
            workdir: self.workdir.clone(),
            ..record
        }
    }

    pub(super) async fn create_sandbox(
        &self,
        sandbox: &Sandbox,
        image: String,
        record: &Record,
    ) -> Result<()> {
        let AgentSettings { agent, model_at } = AgentSettings::from_metadata(&record.metadata);
        let create = CreateSandbox {
            agent,
            model_at,
            name: sandbox.id.clone(),
            image,
            // Requests without a user are the gateway's own.
            user: Some("0".into()),
            memory_bytes: self.resources.memory_mb.map(|mb| u64::from(mb) << 20),
            disk_bytes: self.resources.disk_mb.map(|mb| u64::from(mb) << 20),
            cpu_millis: self.resources.cpus.map(|cpus| cpus.saturating_mul(1000)),
            network: record.has_internet,
            volumes: record.list_volumes()?,
            egress: record.network.build_policy(record.has_internet)?,
            annotation: record.encode(),
            key: sandbox.id.clone(),
            ..CreateSandbox::default()
        };
        let created = sandbox.gateway.host.ask(calls::create_sandbox(&create));
        created.await.map(drop)
    }

    /// Runs the start command, and repeats the ready command until it succeeds.
    pub(super) async fn start_servers(&self, sandbox: &Sandbox) -> Result<()> {
        let list_argv = |script: &str| ["/bin/sh", "-c", script, "sh"].map(String::from).to_vec();
        let fail = |text: String| Err(Error::invalid(text));
        if let Some(command) = &self.start_command {
            let argv = [list_argv(DETACH), list_shell_argv(command)].concat();
            if let (1.., output) = self.run_command(sandbox, argv).await? {
                return fail(format!("cannot run the start command: {output}"));
            }
        }
        let ready = match (&self.ready_command, &self.start_command) {
            (Some(ready), _) => ready.as_str(),
            // E2B's default.
            (None, Some(_)) => "sleep 20",
            (None, None) => return Ok(()),
        };
        let until = Instant::now() + READY_TIME;
        loop {
            let (status, output) = self.run_command(sandbox, list_shell_argv(ready)).await?;
            if self.start_command.is_some()
                && let (code @ 1.., log) = self.run_command(sandbox, list_argv(READ_STATUS)).await?
            {
                return fail(format!("start command failed: exit status {code}: {log}"));
            }
            if status == 0 {
                return Ok(());
            }
            if Instant::now() > until {
                return fail(format!(
                    "ready command timed out: exit status {status}: {output}"
                ));
            }
            tokio::time::sleep(READY_PAUSE).await;
        }
    }

    /// Returns the status of a command, and the end of its output.
    async fn run_command(&self, sandbox: &Sandbox, argv: Vec<String>) -> Result<(u8, String)> {
        let request = ExecRequest {
            argv,
            user: Some(self.user.clone()),
            cwd: Some(self.workdir.clone().unwrap_or_else(|| "~".into())),
            timeout_ms: Some(READY_TIME.as_millis() as u64),
            key: generate_id(),
            ..ExecRequest::default()
        };
        let (mut command, mut output) = (Command::new(sandbox, request), Vec::new());
        loop {
            match command.next_event().await? {
                CommandEvent::Started(_) => {}
                CommandEvent::Output(_, data) => output.extend(data),
                CommandEvent::Changed { .. } => output.clear(),
                CommandEvent::Ended { status, .. } => {
                    let output = String::from_utf8_lossy(&output).trim().to_owned();
                    return Ok((status.shell_code(), output));
                }
            }
            output.drain(..output.len().saturating_sub(MAX_QUOTED));
        }
    }
}
