//! Execs: one command as one turn, exactly once. The API, `cluster/exec.rs` and `files.rs` call
//! [`run_exec`].
//!
//! The idempotency key is the id of the job inside. A journaled key is answered from the journal. A
//! key that is not journaled, but whose job still exists inside (the daemon died before the commit,
//! or the sandbox was restored while the command ran), is attached to. Only otherwise does anything
//! run. The job is forgotten after the commit, never before. A digest of the request tells a retry
//! from another command with the same key, which is refused.
//!
//! Several commands run side by side. The end of each is a boundary.
//!
//! [`ending`] ends the turn, and [`crate::store::output`] keeps the output. [`following`] serves a
//! request that starts nothing, and [`inherited`] knows the commands from before a fork.

mod ending;
mod following;
mod inherited;
mod request;
pub(crate) mod rerun;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use tidepool_basics::tasks;
use tidepool_proto::api::files::FILE_TOOL;
use tidepool_proto::api::*;
use tidepool_proto::exec_output::OutputOrder;
use tidepool_proto::mask::Disturbance;
use tidepool_proto::turn::{ExecResult, ExitStatus, RequestDigest, TurnRecord};
use tidepool_proto::{ErrorReason, TurnNo};
use tidepool_runtime::{
    ErrorKind as InitErrorKind, InitClient, Job, JobControl, JobEvent, SandboxError, SignalScope,
};
use tokio::sync::{MutexGuard, mpsc, watch};

use self::ending::{EndedCommand, is_file_tool, is_ssh_helper};
use self::following::{Ended, complete_request, describe_unknown_key, find_ended};
use self::inherited::{is_inherited_job, refuse_repetition};
pub(crate) use self::request::check_request;
use self::request::{digest_request, job_request, spawn_job};
use crate::clock::now_ms;
use crate::error::{Context, HostError, Result};
use crate::host::Host;
use crate::operations::background::StartGate;
use crate::operations::deaths::handle_death;
use crate::operations::replays::{judge_replay, log_replay, note_replayed_change};
use crate::operations::sleep::use_sandbox;
use crate::progress::QUEUED_EVENTS;
use crate::sandbox::commands::{
    MAX_COMMAND, MAX_RECORDED_COMMAND, RunningCommand, describe_command, holds_up_moves,
};
use crate::sandbox::copy::SandboxCopy;
use crate::sandbox::members::find_init_of;
use crate::sandbox::sleep::Use;
use crate::sandbox::{Sandbox, TurnState, shorten};
use crate::store::output::{CommandOutput, OutputSpool, output_event, send_journaled};
use crate::store::records::StoredTurn;
use crate::turn::command::exit_status;
use crate::turn::interval::begin_checkpoints;

/// How long a command waits for its host to get a lease again.
const LEASE_TIME: Duration = Duration::from_secs(10);
/// The pause between attempts to attach to a job that another request is starting.
const ATTACH_PAUSE: Duration = Duration::from_millis(50);
/// The exit codes of a shell for a program that it cannot run.
const EXIT_NOT_FOUND: u8 = 127;
const EXIT_NO_EXEC: u8 = 126;

/// Runs a command as one turn and sends its events to `tx`. Commits the turn even if the client
/// is gone.
pub(crate) async fn run_exec(
    host: Arc<Host>,
    sandbox: Arc<Sandbox>,
    mut request: ExecRequest,
    mut tx: mpsc::Sender<ExecEvent>,
) {
    if request.follow {
        request = match complete_request(&host, &sandbox, request).await {
            Ok(request) => request,
            Err(e) => {
                let error = explain_failure(&host, &sandbox, e).await.to_api();
                return drop(tx.send(ExecEvent::Error { error }).await);
            }
        };
    }
    match sandbox.record.name_service(request.service.as_deref()) {
        Ok(service) => request.service = service,
        Err(e) => return drop(tx.send(ExecEvent::Error { error: e.to_api() }).await),
    }
    if request.background {
        let (to_gate, events) = mpsc::channel(QUEUED_EVENTS);
        let gate = StartGate {
            host: host.clone(),
            sandbox: sandbox.clone(),
            events,
            client: std::mem::replace(&mut tx, to_gate),
            is_following: request.follow,
        };
        tasks::spawn(gate.run());
    }
    let exec = Exec {
        digest: digest_request(&host, sandbox.id, &request),
        sandbox: sandbox.clone(),
        host: host.clone(),
        request,
        tx: tx.clone(),
        has_read_along: AtomicBool::new(false),
        client_wait_us: AtomicU64::new(0),
    };
    let done = tasks::spawn(exec.run()).await;
    let last = match done.map_err(HostError::from).and_then(|done| done) {
        Ok(last) => last,
        Err(e) => ExecEvent::Error {
            error: explain_failure(&host, &sandbox, e).await.to_api(),
        },
    };
    let _ = tx.send(last).await;
}

/// Tells the entry host whether another host will go on with a command that has failed here.
async fn explain_failure(host: &Host, sandbox: &Sandbox, error: HostError) -> HostError {
    let error = host.locator().explain_error(sandbox, error).await;
    // The sandboxes of a machine that shuts down stay assigned to it until its lease ends.
    let is_leaving = host.membership.is_some() && host.launcher.is_closed();
    if is_leaving && error.reason == Some(ErrorReason::Interrupted) {
        return error.because(ErrorReason::HostUnavailable);
    }
    error
}

/// One exec request under way.
struct Exec {
    sandbox: Arc<Sandbox>,
    host: Arc<Host>,
    request: ExecRequest,
    digest: RequestDigest,
    tx: mpsc::Sender<ExecEvent>,
    /// The client has output of the job from the time when another request followed it.
    has_read_along: AtomicBool,
    /// The time for which the client has not taken the output.
    client_wait_us: AtomicU64,
}

impl Exec {
    /// Answers from the journal, or runs the command and commits its turn. Returns the last event.
    async fn run(self) -> Result<ExecEvent> {
        let (sandbox, host, key) = (&self.sandbox, &self.host, &self.request.key);
        if self.request.follow && self.request.argv.is_empty() {
            return self.follow_ended().await;
        }
        let start = sandbox.begin_client_wait(host);
        let mut using = Some(use_sandbox(host, sandbox).await?);
        let _shown = self.show_command().await?;
        self.catch_up_on_checkpoint().await;
        // Without a lease, another host may have taken the sandbox and run the command.
        let mut may_skip_journal = host.membership.as_ref().is_some_and(|m| m.has_lease());
        let state = loop {
            let (epoch, newest) = (sandbox.info().epoch, sandbox.guess_head().turn);
            let skips_journal = std::mem::take(&mut may_skip_journal)
                && host.store.rules_out_key(sandbox.id, epoch, newest, key);
            let wait = sandbox.begin_store_wait();
            if !skips_journal && let Some(turn) = host.store.find_turn(sandbox.id, key).await? {
                drop((wait, start));
                return self.replay(turn).await;
            }
            drop(wait);
            let state = self.lock_to_start().await?;
            if skips_journal && state.running.is_none() {
                continue;
            }
            // If a restore changed the epoch meanwhile, look in the journal again: the previous
            // holder may have committed this key just before.
            if state.epoch == epoch || state.running.is_none() {
                break state;
            }
        };
        let (started_ms, turn_before) = (now_ms(), state.turn);
        let calls_before = sandbox.sent_calls.count_sent();
        let (copy, job) = self.start_job(state).await?;
        drop(start);
        let is_new = matches!(&job, StartedJob::Runs(job) if job.new);
        let output = match job {
            StartedJob::Runs(job) => tokio::select! {
                output = self.follow_job(&copy, job) => output?,
                never = self.allow_sleep_without_client(&mut using) => never,
            },
            StartedJob::Failed(code, why) => self.fail_as_shell(code, &why).await,
        };
        let (status, truncated) = (output.status, output.truncated());
        self.update_command(|running| running.has_ended = true);
        let ended = EndedCommand {
            host: host.clone(),
            sandbox: sandbox.clone(),
            copy,
            request: self.request.clone(),
            description: self.describe(MAX_RECORDED_COMMAND),
            started_ms,
            began_after: is_new.then_some(turn_before),
            calls_before,
            client: self.tx.downgrade(),
            client_wait: Duration::from_micros(self.client_wait_us.load(Relaxed)),
        };
        let turn = Box::new(ended.end_turn(output).await?);
        if !turn.incidents.is_empty() {
            host.events.flush().await;
        }
        Ok(ExecEvent::Exit {
            status,
            turn,
            truncated,
            output_changed: false,
        })
    }

    /// Answers a request that follows a key without a job.
    async fn follow_ended(&self) -> Result<ExecEvent> {
        match find_ended(&self.host, &self.sandbox, &self.request.key).await? {
            Ended::Here(turn) => self.replay(turn).await,
            Ended::BeforeFork(turn) => self.send_result(&turn, None, true).await,
        }
    }

    /// Lets the sandbox sleep once no client waits for the command. Its job goes on after the
    /// wake, and a request with its key finds the job there.
    async fn allow_sleep_without_client(&self, using: &mut Option<Use>) -> ! {
        self.tx.closed().await;
        *using = None;
        if !self.request.background && !self.request.is_interactive() {
            // Nobody would send the command again. The task outlives the command's end.
            let (host, sandbox) = (self.host.clone(), self.sandbox.clone());
            let key = self.request.key.clone();
            tasks::spawn(async move { sandbox.note_detached_command(&host, &key).await });
        }
        std::future::pending().await
    }

    /// Locks the sandbox's state, so that the command does not begin within a capture.
    async fn lock_to_start(&self) -> Result<MutexGuard<'_, TurnState>> {
        loop {
            let mut state = self.sandbox.lock_turn_state().await;
            let Some(membership) = self.host.membership.as_ref().filter(|m| !m.has_lease()) else {
                handle_death(&self.host, &self.sandbox, &mut state).await;
                return Ok(state);
            };
            // Init is frozen, and the host may need this lock to get a new lease.
            drop(state);
            let renewed = tokio::time::timeout(LEASE_TIME, membership.wait_for_lease()).await;
            renewed.map_err(|_| {
                let text = "this host cannot reach its cluster";
                HostError::unavailable(ErrorReason::HostUnavailable, text)
            })?;
        }
    }

    /// Takes the checkpoint of an earlier command, if it failed or its daemon ended before.
    async fn catch_up_on_checkpoint(&self) {
        let sandbox = &self.sandbox;
        if sandbox.record.durability.is_default()
            || sandbox.lock_turn_state().await.unsaved.is_none()
        {
            return;
        }
        let mut state = sandbox.begin_turn().await;
        if sandbox.running_here(&mut state).is_ok() {
            // After a failure this command runs all the same, as it may remove the cause. Its own
            // turn then saves the effects of both.
            let _ = sandbox
                .turns(&self.host)
                .take_deferred_checkpoint(&mut state, None)
                .await;
        }
    }

    /// Returns the command line, for people.
    fn describe(&self, max_bytes: usize) -> String {
        let line = describe_command(&self.request.argv, max_bytes);
        match &self.request.service {
            // Idle turns know the file tool by the start of its line.
            Some(service) if self.request.argv[0] != FILE_TOOL[0] => {
                shorten(&format!("[{service}] {line}"), max_bytes)
            }
            _ => line,
        }
    }

    /// Starts the command, or attaches to it if it was started before.
    async fn start_job(
        &self,
        mut state: MutexGuard<'_, TurnState>,
    ) -> Result<(SandboxCopy, StartedJob)> {
        let (sandbox, host, key) = (&self.sandbox, &self.host, &self.request.key);
        if !sandbox.active_here(&mut state)?.jobs.contains(key) && !self.request.follow {
            refuse_repetition(host, sandbox, &state, &self.request).await?;
        }
        let running = sandbox.active_here(&mut state)?;
        let service = self.request.service.as_deref();
        if let Some(other) = running
            .jobs
            .find_service(key)
            .filter(|s| Some(*s) != service)
        {
            return Err(used_key(key, &format!("it runs in the service {other}")));
        }
        let copy = SandboxCopy::of(running).enter(service);
        let is_new = !running.jobs.contains(key);
        if running.jobs.is_inherited(key) && !self.request.background {
            // Its client has waited since before this instance or daemon, and may not say so.
            sandbox.note_wait(host, Duration::MAX);
        }
        self.update_command(|command| command.has_new_job = is_new);
        let variables = Vec::from_iter(running.egress.iter().flat_map(|e| e.list_variables()));
        let resume_key = self.derive_resume_key();
        let began = running.book.lock().place_bookmark();
        let started = match self.request.resume.as_ref().zip(resume_key.as_ref()) {
            _ if self.request.follow => copy.init.attach(key, 0, 0).await,
            Some((script, key)) if host.store.find_turn(sandbox.id, key).await?.is_some() => {
                self.resume_job(&copy.init, script, &variables).await
            }
            _ => spawn_job(&copy.init, job_request(&self.request), &variables).await,
        };
        let job = match started {
            Ok(job) => {
                running.jobs.insert(key.clone(), resume_key);
                if is_new && job.new {
                    running.jobs.set_start(key, began);
                }
                running.jobs.set_service(key, self.request.service.clone());
                StartedJob::Runs(job)
            }
            Err(SandboxError::Refused { kind, text }) => match kind {
                InitErrorKind::NotFound if self.request.follow => {
                    return Err(describe_unknown_key(sandbox, key));
                }
                InitErrorKind::Conflict => {
                    return Err(used_key(key, "its turn is not committed yet"));
                }
                InitErrorKind::ProgramNotFound => StartedJob::Failed(EXIT_NOT_FOUND, text),
                InitErrorKind::ProgramNotExecutable => StartedJob::Failed(EXIT_NO_EXEC, text),
                InitErrorKind::Invalid => return Err(SandboxError::Refused { kind, text }.into()),
                _ => return Err(HostError::failed(text).context("starting the command")),
            },
            Err(e) => {
                let error = HostError::from(e).context("starting the command");
                drop(state);
                return Err(sandbox.blame_end(&copy, error).await);
            }
        };
        Ok((copy, job))
    }

    /// Derives the key of a resumable agent's first turn. Once that is committed, the agent has
    /// begun, and must not start from the beginning again.
    fn derive_resume_key(&self) -> Option<String> {
        self.request.resume.as_ref()?;
        let hash = blake3::keyed_hash(&self.digest.0, self.request.key.as_bytes());
        Some(format!("request-{}", &hash.to_hex()[..24]))
    }

    /// Attaches to an agent that has begun. If a restore ended it, starts its resume command.
    async fn resume_job(
        &self,
        init: &InitClient,
        script: &str,
        variables: &[Vec<u8>],
    ) -> Result<Job, SandboxError> {
        match init.attach(&self.request.key, 0, 0).await {
            Err(SandboxError::Refused {
                kind: InitErrorKind::NotFound,
                ..
            }) => {
                let mut request = job_request(&self.request);
                request.argv = ["sh", "-c", script].map(Vec::from).into();
                spawn_job(init, request, variables).await
            }
            attached => attached,
        }
    }

    /// Answers a journaled key as it was answered first.
    async fn replay(&self, journaled: StoredTurn) -> Result<ExecEvent> {
        let record = &journaled.record;
        let first = require_result(record)?.request;
        if !self.request.follow && first.is_some_and(|first| first != self.digest) {
            let command = shorten(&record.command, MAX_COMMAND);
            let by = format!("turn {} ran {command:?}", record.turn);
            return Err(used_key(&record.key, &by));
        }
        let incident = self.describe_replay(record).await?;
        self.send_result(&journaled, incident, false).await
    }

    /// Sends the output of a journaled command, and returns its end.
    async fn send_result(
        &self,
        journaled: &StoredTurn,
        incident: Option<Incident>,
        inherited: bool,
    ) -> Result<ExecEvent> {
        let (mut info, result) = (journaled.info(), require_result(&journaled.record)?);
        if let Some(incident) = incident {
            info.add_incident(incident);
        }
        let (turn, follows) = (info.turn, self.request.follow);
        // A truncated record has lost its offsets. It would seem to differ from the same output.
        if !(result.truncated && self.has_read_along.load(Relaxed)) {
            let started = ExecEvent::Started {
                key: self.request.key.clone(),
                turn,
                replayed: !follows,
                // The start of a background command was committed, so it has not started anew.
                resumed: self.request.background || follows,
                inherited,
                output_changed: false,
                pid: None,
            };
            let _ = self.tx.send(started).await;
            let order = OutputOrder::read_from(&journaled.record.evidence);
            send_journaled(&self.host.store, result, &order, &self.tx).await?;
            if order.is_cut() && !follows && !self.has_read_along.load(Relaxed) {
                info.add_incident(Disturbance::ReorderedReplay(turn).judge());
            }
        }
        Ok(ExecEvent::Exit {
            status: result.status,
            turn: Box::new(info),
            truncated: result.truncated,
            output_changed: false,
        })
    }

    /// Returns the incident that a replayed result has to tell.
    async fn describe_replay(&self, turn: &TurnRecord) -> Result<Option<Incident>> {
        let (host, sandbox) = (&self.host, &self.sandbox);
        if is_file_tool(&self.request) {
            // `tidepool ssh` repeats a key only to end a restored listener or SFTP server.
            if is_ssh_helper(&self.request) {
                return Ok(None);
            }
            return note_replayed_change(host, sandbox, turn)
                .await
                .map(|()| None);
        }
        let incident = judge_replay(host, sandbox, turn).await?;
        if incident.masked && self.request.refuse_undone {
            let text = format!(
                "key {} belongs to turn {}, which a rollback has undone; choose another key",
                turn.key, turn.turn
            );
            return Err(HostError::conflict(text).because(ErrorReason::RolledBack));
        }
        // Repeating its request is the usual way to wait for a background command.
        if (self.request.background || self.request.follow) && !incident.masked {
            return Ok(None);
        }
        log_replay(host, sandbox, turn, &incident).await;
        Ok(Some(incident))
    }

    /// Tells the client of the start of a command that has no turn yet.
    async fn send_started(&self, resumed: bool, pid: Option<u32>) {
        let key = self.request.key.clone();
        // In doubt, the client takes the command for one of an earlier trainer.
        let inherited = resumed
            && (is_inherited_job(&self.host, &self.sandbox, &key).await).unwrap_or_default();
        let started = ExecEvent::Started {
            key,
            turn: TurnNo(self.sandbox.info().turn.0 + 1),
            replayed: false,
            resumed,
            inherited,
            output_changed: false,
            pid,
        };
        let _ = self.tx.send(started).await;
    }

    /// Ends a command that has no program to run as a shell would: with a message and this code.
    async fn fail_as_shell(&self, code: u8, why: &str) -> CommandOutput {
        self.send_started(false, None).await;
        let message = format!("tidepool: {why}\n");
        let event = output_event(OutputStream::Stderr, 0, message.as_bytes());
        let _ = self.tx.send(event).await;
        let (stdout, mut stderr) = (self.create_spool(), self.create_spool());
        stderr.push(0, message.as_bytes());
        CommandOutput {
            status: ExitStatus::Code(code),
            request: self.digest,
            stdout,
            stderr,
            order: OutputOrder::default(),
        }
    }

    async fn send_output(&self, stream: OutputStream, offset: u64, data: &[u8]) {
        if self.request.background {
            self.update_command(|running| running.printed_ms = now_ms());
        }
        let since = Instant::now();
        let _ = self.tx.send(output_event(stream, offset, data)).await;
        (self.client_wait_us).fetch_add(since.elapsed().as_micros() as u64, Relaxed);
    }

    fn create_spool(&self) -> OutputSpool {
        let (dir, kept) = (
            self.host.state.root(),
            self.host.limits.count_reserved_disk(),
        );
        OutputSpool::new(dir.to_owned(), kept)
    }

    /// Sends and keeps a job's output until the job ends.
    async fn follow_job(&self, copy: &SandboxCopy, mut job: Job) -> Result<CommandOutput> {
        let (since_ms, mut copy) = (now_ms(), copy.clone());
        let every = self.request.checkpoint_every_ms.map(Duration::from_millis);
        let _checkpoints = begin_checkpoints(&self.host, &self.sandbox, every);
        self.set_control(&job);
        self.send_started(!job.new, Some(job.pid)).await;
        let (mut stdout, mut stderr) = (self.create_spool(), self.create_spool());
        let mut order = OutputOrder::default();
        let mut needs_client = self.request.stdin && !self.request.background;
        loop {
            let event = tokio::select! {
                event = job.events.recv() => event,
                () = self.tx.closed(), if needs_client => {
                    needs_client = false;
                    hang_up(&job.control).await;
                    continue;
                }
            };
            match event {
                Some(JobEvent::Stdout { offset, data }) => {
                    stdout.push(offset, &data);
                    order.advance(OutputStream::Stdout, stdout.end());
                    self.send_output(OutputStream::Stdout, offset, &data).await;
                }
                Some(JobEvent::Stderr { offset, data }) => {
                    stderr.push(offset, &data);
                    order.advance(OutputStream::Stderr, stderr.end());
                    self.send_output(OutputStream::Stderr, offset, &data).await;
                }
                Some(JobEvent::Lost {
                    stderr: false, to, ..
                }) => stdout.skip_to(to),
                Some(JobEvent::Lost { to, .. }) => stderr.skip_to(to),
                Some(JobEvent::Refused(why)) => {
                    let sandbox = &self.sandbox.record.name;
                    tracing::debug!(%sandbox, why, "init refused a request of a running job");
                }
                Some(JobEvent::Exited {
                    status, timed_out, ..
                }) => {
                    return Ok(CommandOutput {
                        status: exit_status(status, timed_out),
                        request: self.digest,
                        stdout,
                        stderr,
                        order,
                    });
                }
                // The job goes on whatever becomes of a connection.
                Some(JobEvent::Disconnected(_)) | None => {
                    self.switch_to_successor(&mut copy).await;
                    let attached = self.attach_again(&copy, stdout.end(), stderr.end());
                    job = match attached.await {
                        Err(_) if self.sandbox.has_ended(&copy).await => {
                            return Err(self.sandbox.explain_end(&copy, since_ms));
                        }
                        attached => attached?,
                    };
                }
            }
        }
    }

    /// Follows the job into the instance that a resize has started on a larger disk.
    async fn switch_to_successor(&self, copy: &mut SandboxCopy) {
        if self.sandbox.joined_epochs.may_have_successor(copy) {
            let mut state = self.sandbox.lock_turn_state().await;
            if let Some(next) = self.sandbox.joined_epochs.find_successor(copy, &state)
                && let Some(running) = &mut state.running
            {
                *copy = next;
                (running.jobs).insert(self.request.key.clone(), self.derive_resume_key());
            }
        }
    }

    async fn attach_again(
        &self,
        copy: &SandboxCopy,
        stdout_from: u64,
        stderr_from: u64,
    ) -> Result<Job> {
        let attached = copy
            .init
            .attach(&self.request.key, stdout_from, stderr_from);
        let attached = attached.await.map_err(HostError::from);
        let job = attached.context("attaching to the command again")?;
        // A restored copy answers at the same address.
        if !self.sandbox.runs_as(&*copy.instance) {
            return Err(HostError::conflict("the sandbox was restored meanwhile"));
        }
        self.set_control(&job);
        Ok(job)
    }

    /// Makes the command visible to other requests. First waits for an earlier request with its
    /// key. For a background command, sends the job's output meanwhile.
    async fn show_command(&self) -> Result<ShownCommand<'_>> {
        let key = &self.request.key;
        loop {
            let mut earlier = {
                let mut commands = self.sandbox.running_commands().lock();
                match commands.iter().find(|command| command.key == *key) {
                    Some(other) if other.digest != self.digest && !self.request.follow => {
                        return Err(used_key(key, "it runs now"));
                    }
                    Some(same) => same.on_end.subscribe(),
                    None => {
                        commands.push(self.describe_running());
                        return Ok(ShownCommand(self));
                    }
                }
            };
            tokio::select! {
                // Returns when the earlier request drops its `ShownCommand`.
                _ = earlier.changed() => {}
                never = self.read_along(), if self.request.background => never,
                () = self.tx.closed() => return Err(HostError::failed("the client is gone")),
            }
        }
    }

    /// Sends the output of a job that another request follows. Its end comes from the journal.
    async fn read_along(&self) -> ! {
        let mut job = loop {
            let members = self.sandbox.list_members();
            if let Some(init) = find_init_of(&members, &self.request.key).await
                && let Ok(job) = init.attach(&self.request.key, 0, 0).await
            {
                break job;
            }
            tokio::time::sleep(ATTACH_PAUSE).await;
        };
        self.send_started(true, Some(job.pid)).await;
        while let Some(event) = job.events.recv().await {
            let event = match event {
                JobEvent::Stdout { offset, data } => {
                    output_event(OutputStream::Stdout, offset, &data)
                }
                JobEvent::Stderr { offset, data } => {
                    output_event(OutputStream::Stderr, offset, &data)
                }
                _ => continue,
            };
            let _ = self.tx.send(event).await;
            self.has_read_along.store(true, Relaxed);
        }
        std::future::pending().await
    }

    fn describe_running(&self) -> RunningCommand {
        RunningCommand {
            key: self.request.key.clone(),
            digest: self.digest,
            command: self.describe(MAX_COMMAND),
            started_ms: now_ms(),
            is_interactive: self.request.is_interactive(),
            holds_up_moves: holds_up_moves(&self.request),
            is_background: self.request.background,
            forbids_checkpoints: self.request.checkpoint_every_ms == Some(0),
            has_input: self.request.stdin || self.request.tty.is_some(),
            client: self.tx.downgrade(),
            has_new_job: false,
            control: None,
            printed_ms: 0,
            has_ended: false,
            on_end: watch::Sender::default(),
        }
    }

    fn update_command(&self, update: impl FnOnce(&mut RunningCommand)) {
        let mut commands = self.sandbox.running_commands().lock();
        let own = commands.iter_mut().find(|c| c.key == self.request.key);
        if let Some(running) = own {
            update(running);
        }
    }

    fn set_control(&self, job: &Job) {
        self.update_command(|running| running.control = Some(job.control.clone()));
    }
}

enum StartedJob {
    Runs(Job),
    /// There is no program to run: the exit code of a shell, and why.
    Failed(u8, String),
}

/// Ends a command whose client is gone, as a terminal that hangs up does. Otherwise the command
/// would wait for input for ever.
async fn hang_up(control: &JobControl) {
    for done in [
        control.signal(libc::SIGHUP, SignalScope::Session).await,
        control.close_stdin().await,
    ] {
        done.unwrap_or_else(|e| tracing::debug!(error = %e, "a command could not be hung up"));
    }
}

fn require_result(record: &TurnRecord) -> Result<&ExecResult> {
    record.result.as_ref().ok_or_else(|| {
        let (key, turn) = (&record.key, record.turn);
        HostError::conflict(format!(
            "key {key} is that of turn {turn}, which ran no command"
        ))
    })
}

/// The error for a key that belongs to another command.
fn used_key(key: &str, by: &str) -> HostError {
    HostError::conflict(format!(
        "key {key} belongs to another command: {by}; \
         choose another key, or repeat that command unchanged"
    ))
}

/// A command that other requests see. Dropping this hides it, also when its turn fails.
struct ShownCommand<'a>(&'a Exec);

impl Drop for ShownCommand<'_> {
    fn drop(&mut self) {
        let (sandbox, key) = (&self.0.sandbox, &self.0.request.key);
        (sandbox.running_commands().lock()).retain(|command| command.key != *key);
        if (sandbox.record.main_command.as_ref()).is_some_and(|main| main.key == *key) {
            sandbox.main_ended.notify_one();
        }
    }
}
