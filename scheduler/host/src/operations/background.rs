//! Background commands: commands that outlive their caller and their host. `exec/` passes their
//! events through a [`StartGate`]; the API sends their input and lists them.
//!
//! A caller acts on the start of such a command as on the result of a turn. So the start is
//! reported only after a checkpoint. Input with `checkpoint` set is confirmed in the same way.

use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tidepool_basics::tasks;
use tidepool_proto::ErrorKind;
use tidepool_proto::api::*;
use tidepool_proto::exec_output::OutputRelay;
use tidepool_runtime::{ErrorKind as InitErrorKind, JobDetails, SandboxError};
use tokio::sync::mpsc::{Receiver, Sender};

use crate::error::{HostError, Result};
use crate::host::Host;
use crate::host::sandbox_ref::SandboxRef;
use crate::key::generate_key;
use crate::operations::checkpoint::take_checkpoint;
use crate::sandbox::Sandbox;
use crate::sandbox::commands::describe_request;
use crate::sandbox::copy::SandboxCopy;
use crate::sandbox::members::list_running;
use crate::turn::command::FinishedCommand;

/// A command that ends within this time needs no checkpoint of its start.
const SHORT_COMMAND: Duration = Duration::from_millis(200);
/// The most events that are held back during this time.
const MAX_HELD_EVENTS: usize = 256;
/// The most bytes of arguments and variables in one list of jobs.
const MAX_LISTED_BYTES: usize = 32 << 20;

/// Passes on the events of a background command, once its start or its end is committed.
pub(crate) struct StartGate {
    pub(crate) host: Arc<Host>,
    pub(crate) sandbox: Arc<Sandbox>,
    pub(crate) events: Receiver<ExecEvent>,
    pub(crate) client: Sender<ExecEvent>,
    /// The client only follows the command, and so does not act on its start.
    pub(crate) is_following: bool,
}

impl StartGate {
    pub(crate) async fn run(mut self) {
        let held = self.hold_start().await;
        let start = held.first().cloned();
        let has_read = self.pass_events(held).await;
        if let Some(ExecEvent::Started { key, .. }) = start
            && has_read
            && self.client.is_closed()
        {
            // The command must not wait for room in the channel meanwhile.
            drop(self.events);
            self.sandbox.note_seen_output(&self.host, &key).await;
        }
    }

    /// Returns whether the client has read output. One that only starts a command leaves at once.
    async fn pass_events(&mut self, held: Vec<ExecEvent>) -> bool {
        let is_reader = matches!(held[..], [ExecEvent::Started { resumed: true, .. }, ..]);
        let (mut held, since) = (held.into_iter(), Instant::now());
        let (mut output, mut has_read) = (OutputRelay::default(), false);
        loop {
            let event = match held.next() {
                Some(event) => Some(event),
                None => tokio::select! {
                    event = self.events.recv() => event,
                    () = self.client.closed() => None,
                },
            };
            let Some(event) = event else { return has_read };
            let is_output = matches!(event, ExecEvent::Stdout { .. } | ExecEvent::Stderr { .. });
            has_read |= is_output && (is_reader || since.elapsed() > SHORT_COMMAND);
            let is_last = matches!(event, ExecEvent::Error { .. });
            for new in output.pass(event) {
                if self.client.send(new).await.is_err() || is_last {
                    return has_read;
                }
            }
        }
    }

    /// Collects the first events, until the client may know of the start.
    async fn hold_start(&mut self) -> Vec<ExecEvent> {
        let mut held = Vec::from_iter(self.events.recv().await);
        if self.is_following {
            return held;
        }
        let Some(ExecEvent::Started {
            key,
            resumed,
            replayed: false,
            ..
        }) = held.first().cloned()
        else {
            return held;
        };
        if !resumed {
            let collected = self.collect_events(&mut held);
            let _ = tokio::time::timeout(SHORT_COMMAND, collected).await;
        }
        // A closed channel means that the exec is over, so its start needs no checkpoint.
        if !self.events.is_closed()
            && let Err(e) = save_job(&self.host, &self.sandbox, &key).await
        {
            let is_dead = self.sandbox.state() == SandboxState::Dead;
            if is_dead || matches!(e.kind, ErrorKind::Unavailable | ErrorKind::Fenced) {
                // The client repeats its request, and finds the command by its key.
                let mut error = e;
                error.kind = ErrorKind::Unavailable;
                let locator = self.host.locator();
                let error = locator.explain_error(&self.sandbox, error).await.to_api();
                return vec![ExecEvent::Error { error }];
            }
            // A sandbox that cannot be dumped still runs commands. Its `capture_error` tells.
            tracing::warn!(key, error = %e, "no checkpoint holds the start of a command");
        }
        // If the exec failed, its start may be in no checkpoint. Send only the error.
        match held.last() {
            Some(error @ ExecEvent::Error { .. }) => vec![error.clone()],
            _ => held,
        }
    }

    async fn collect_events(&mut self, held: &mut Vec<ExecEvent>) {
        while held.len() < MAX_HELD_EVENTS
            && let Some(event) = self.events.recv().await
        {
            held.push(event);
        }
    }
}

/// Takes a checkpoint, unless the last one holds this job or the job's turn has ended.
async fn save_job(host: &Host, sandbox: &Sandbox, key: &str) -> Result<()> {
    let mut state = sandbox.begin_turn().await;
    if sandbox.running_here(&mut state)?.jobs.needs_dump(key) {
        take_checkpoint(host, sandbox, &mut state).await?;
    }
    Ok(())
}

/// Sends input to a background command.
pub(crate) async fn send_input(
    host: Arc<Host>,
    which: &SandboxRef,
    key: &str,
    input: SendInput,
) -> Result<()> {
    let data = STANDARD.decode(&input.data);
    let data = data.map_err(|e| HostError::invalid(format!("input is not base64: {e}")))?;
    let sandbox = host.sandboxes.find(which)?;
    let copy = sandbox.find_copy().await?.follow_job(key).await;
    let request = sandbox
        .ask_init(&copy, copy.init.describe(key))
        .await?
        .request;
    if !request.stdin {
        let text = format!("the command {key} was started without stdin");
        return Err(HostError::invalid(text));
    }
    let sent = copy.init.send_input(key, input.offset, &data, input.close);
    match sandbox.ask_init(&copy, sent).await {
        // The input has ended the command, and its turn is committed.
        Err(e) if e.kind == ErrorKind::NotFound => return Ok(()),
        sent => sent?,
    }
    if input.checkpoint {
        // In a task: a client that leaves must not cut the checkpoint short.
        tasks::spawn(save_input(host, sandbox, copy, key.to_owned())).await??;
    }
    Ok(())
}

/// Takes a checkpoint with a job's input, unless the job's turn has ended.
async fn save_input(
    host: Arc<Host>,
    sandbox: Arc<Sandbox>,
    copy: SandboxCopy,
    key: String,
) -> Result<()> {
    let mut state = sandbox.begin_turn().await;
    let running = sandbox.running_as(&copy, &mut state)?;
    // The input may lie in init alone, whose memory the inspector ignores.
    if running.jobs.mark_changed(&key) {
        // The input has arrived, so a failed dump must not fail the call. A retry would double it.
        let turn = FinishedCommand {
            is_whole: true,
            ..FinishedCommand::of_work(generate_key("checkpoint"), "(checkpoint)".into())
        };
        sandbox
            .turns(&host)
            .end_turn(&mut state, turn, None)
            .await?;
    }
    Ok(())
}

/// Describes the running commands of a sandbox.
pub(crate) async fn list_jobs(host: &Host, which: &SandboxRef) -> Result<Vec<JobInfo>> {
    let sandbox = host.sandboxes.find(which)?;
    let copy = sandbox.find_copy().await?;
    let list = async {
        let (mut listed, mut bytes) = (Vec::new(), 0);
        for (member, job) in list_running(copy.list_members()).await? {
            let details = match member.init.describe(&job.job).await {
                Err(SandboxError::Refused {
                    kind: InitErrorKind::NotFound,
                    ..
                }) => continue,
                details => details?,
            };
            let texts = details.request.argv.iter().chain(&details.request.env);
            bytes += texts.map(Vec::len).sum::<usize>();
            if bytes > MAX_LISTED_BYTES {
                return Err(SandboxError::Invalid(format!(
                    "the commands are too long to list: they exceed {} MiB",
                    MAX_LISTED_BYTES >> 20
                )));
            }
            listed.push(describe_job(member.service, job.pid, details));
        }
        Ok(listed)
    };
    sandbox.ask_init(&copy, list).await
}

fn describe_job(service: Option<String>, pid: u32, details: JobDetails) -> JobInfo {
    JobInfo {
        request: describe_request(service, details.request),
        pid,
        stdin_bytes: details.stdin_len,
        stdout_bytes: details.stdout_len,
        stderr_bytes: details.stderr_len,
    }
}
