//! `tidepool exec`: runs a command in a sandbox as one turn.
//!
//! The client chooses the idempotency key, so that it can address the running command (stdin,
//! signals, terminal size) and the user can repeat the request after a broken connection. One task
//! follows the daemon's events and alone decides the result; the others only send further requests.

mod args;
mod detach;
mod reattach;
mod screen;
mod sink;
mod stdin;
mod wait_notes;

use std::io::IsTerminal;
use std::pin::pin;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::Serialize;
use tidepool_basics::tasks;
use tidepool_host_client::{Call, ClientError, Events, Retry, calls, generate_key};
use tidepool_proto::ErrorReason;
use tidepool_proto::api::{ApiError, ExecEvent, ExecRequest, TurnInfo};
use tidepool_proto::exec_output::{OutputReader, ReadEvent};
use tidepool_proto::turn::ExitStatus;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, oneshot, watch};

use crate::client::Client;
use crate::failure::{Cause, Failure};
use crate::human;
use crate::key::shell_quote;
use crate::signals::{self, Caught, Signals};
use crate::terminal::{self, RawMode};
use crate::ui::Ui;
use crate::variables::collect_variables;
pub(crate) use args::{ExecArgs, ExecOptions, FollowArgs};
use screen::Screen;
use sink::{CollectedOutput, OutputSink, WriterState};
use stdin::Input;
use wait_notes::WaitNotes;

const SIGINT: u8 = 2;
const SIGPIPE: u8 = 13;
/// A second Ctrl-C within this time stops waiting for the command.
const SECOND_INTERRUPT: Duration = Duration::from_secs(2);
/// How long the client tries to send SIGPIPE to the command before it exits.
const LAST_SIGNAL_TIMEOUT: Duration = Duration::from_secs(2);

/// A change of the connection to the command.
enum Link {
    /// The daemon accepted the command. If `replayed`, it only sends the key's recorded result.
    Started { replayed: bool },
    /// The connection is lost, and the terminal waits to attach again.
    Lost,
}

type Links = mpsc::UnboundedSender<Link>;

/// The committed result of the command.
struct FinishedCommand {
    status: ExitStatus,
    turn: Box<TurnInfo>,
    replayed: bool,
    /// The recorded output is incomplete.
    truncated: bool,
    output_changed: bool,
}

/// The output with `--json`.
#[derive(Serialize)]
struct Document<'a> {
    status: ExitStatus,
    turn: &'a TurnInfo,
    replayed: bool,
    /// The recorded output is incomplete.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    truncated: bool,
    /// The command ran again, and printed other output than before. The document has the new one.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    output_changed: bool,
    stdout_base64: String,
    stderr_base64: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stdout_truncated: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    stderr_truncated: bool,
}

/// Runs the command and returns the exit code for this process.
pub(crate) async fn run(client: &Client, ui: Ui, args: ExecArgs) -> Result<u8, Failure> {
    let exec = Exec::new(client, ui, args)?;
    if exec.request.background {
        let code = detach::start_in_background(&exec).await?;
        let document = serde_json::json!({"key": exec.request.key, "started": code == 0});
        return ui.print_result(&document, String::new).map(|()| code);
    }
    wait_for_result(exec).await
}

/// Follows the command of a key, and returns the exit code for this process.
pub(crate) async fn follow_key(client: &Client, ui: Ui, args: FollowArgs) -> Result<u8, Failure> {
    let exec = Exec {
        client: client.clone(),
        ui,
        sandbox: args.sandbox.name,
        request: ExecRequest::to_follow(&args.key),
    };
    wait_for_result(exec).await
}

async fn wait_for_result(exec: Exec) -> Result<u8, Failure> {
    let (sink, writer) = if exec.ui.json {
        OutputSink::collect()
    } else {
        OutputSink::stream(exec.request.tty.is_some() && std::io::stdout().is_terminal())?
    };
    let result = exec.follow(sink, writer).await;
    if let Err(failure) = &result
        && matches!(failure.cause, Cause::BrokenPipe(_))
    {
        // The command gets SIGPIPE as in a shell pipeline. Otherwise it could write for ever.
        let _ = tokio::time::timeout(LAST_SIGNAL_TIMEOUT, exec.post_signal(SIGPIPE)).await;
    }
    result
}

struct Exec {
    client: Client,
    ui: Ui,
    sandbox: String,
    request: ExecRequest,
}

impl Exec {
    fn new(client: &Client, ui: Ui, args: ExecArgs) -> Result<Self, Failure> {
        let (sandbox, args) = (args.sandbox.name, args.options);
        let key = match args.key {
            Some(key) => key,
            None => generate_key(),
        };
        let mut env = collect_variables(&args.env_file, args.env)?;
        if args.tty
            && !env.iter().any(|v| v.starts_with("TERM="))
            && let Ok(term) = std::env::var("TERM")
        {
            env.push(format!("TERM={term}"));
        }
        let request = ExecRequest {
            service: args.service,
            argv: args.command,
            env,
            cwd: args.workdir,
            user: args.user,
            tty: args.tty.then(terminal::size),
            stdin: args.stdin,
            background: args.detach,
            timeout_ms: args
                .timeout
                .map(|t| u64::try_from(t.as_millis()).unwrap_or(u64::MAX)),
            checkpoint_every_ms: args.checkpoint_every.map(|t| t.as_millis() as u64),
            resume: args.resume,
            refuse_undone: args.refuse_undone,
            follow: false,
            key,
        };
        Ok(Self {
            client: client.clone(),
            ui,
            sandbox,
            request,
        })
    }

    /// Starts the command, handles signals meanwhile, and prints the result.
    async fn follow(&self, mut sink: OutputSink, mut writer: WriterState) -> Result<u8, Failure> {
        let mut signals = match self.request.tty {
            Some(_) => Signals::for_terminal()?,
            None => Signals::new()?,
        };
        let mut resized = match self.request.tty {
            Some(_) => signal(SignalKind::window_change()).ok(),
            None => None,
        };
        let (size_tx, size_rx) = watch::channel(self.request.tty);
        let mut size_rx = Some(size_rx);
        let (links_tx, mut links) = mpsc::unbounded_channel();
        let (escape_tx, mut escape_rx) = oneshot::channel();
        let mut escape_tx = Some(escape_tx);
        let (mut raw, mut input) = (None, Input::default());
        let key = &self.request.key;
        let mut wait_notes = Some(WaitNotes::start(&self.client, self.ui, &self.sandbox, key));
        let mut started = false;
        let mut last_interrupt: Option<Instant> = None;

        let ended = {
            let mut events = pin!(self.wait_for_end(&mut sink, links_tx));
            loop {
                tokio::select! {
                    // Events come last, so that much output cannot delay Ctrl-C.
                    biased;
                    Some(link) = links.recv() => {
                        started = true;
                        // Dropping `WaitNotes` ends its notes.
                        wait_notes = None;
                        if !matches!(link, Link::Started { replayed: false }) {
                            input.disconnect();
                            continue;
                        }
                        if self.request.stdin {
                            let call = calls::stream_stdin(&self.sandbox, key);
                            input.connect(self.client.host.clone(), call, self.ui);
                        }
                        if let Some(sizes) = size_rx.take() {
                            self.forward_sizes(sizes);
                            raw = self.start_input(&input, escape_tx.take())?;
                        } else {
                            // The size may have changed while the terminal was not attached.
                            let _ = size_tx.send(Some(terminal::size()));
                        }
                    }
                    caught = signals.next() => {
                        let second = last_interrupt.is_some_and(|t| t.elapsed() < SECOND_INTERRUPT);
                        if caught == Caught::Terminate || second || !started {
                            break Err(self.cancelled());
                        }
                        last_interrupt = Some(Instant::now());
                        self.signal_in_background(SIGINT);
                        self.ui.note("sent SIGINT to the command; press Ctrl-C again to stop waiting for it");
                    }
                    Ok(()) = &mut escape_rx, if !escape_rx.is_terminated() => {
                        break Err(self.cancelled());
                    }
                    () = signals::next(&mut resized) => {
                        let _ = size_tx.send(Some(terminal::size()));
                    }
                    failure = writer.wait_for_failure() => break Err(self.output_failed(failure)),
                    ended = &mut events => break ended,
                }
            }
        };
        drop(wait_notes);
        // Print all output before the result, unless the user gave up or the reader is gone.
        let given_up = matches!(&ended, Err(f) if !matches!(f.cause, Cause::Kind(_)));
        let written = if given_up && sink.screen().is_none() {
            Ok(None)
        } else {
            let finished = async move {
                sink.reset_screen().await;
                writer.finish(sink).await
            };
            tokio::select! {
                written = finished => written.map_err(|f| self.output_failed(f)),
                _ = signals.next() => Err(self.cancelled()),
            }
        };
        drop(raw);
        let (ended, collected) = (ended?, written?);
        if let Some(killed) = ended.turn.evidence.oom_kills() {
            self.note_oom_kills(killed).await;
        }
        self.print_outcome(&ended, collected)
    }

    async fn note_oom_kills(&self, killed: &str) {
        let call = calls::show_sandbox(&self.sandbox);
        let advice = match self.client.ask(&call).await {
            Ok(sandbox) => human::advise_more_memory(&sandbox),
            Err(_) => "see `tidepool sandbox resize --help`".into(),
        };
        let killed = human::escape(killed);
        self.ui.note(&format!("{killed}; {advice}"));
    }

    /// Follows the command until its turn is committed. Only a person can do without lost input, so
    /// only a terminal attaches again.
    async fn wait_for_end(
        &self,
        sink: &mut OutputSink,
        links: Links,
    ) -> Result<FinishedCommand, Failure> {
        if self.request.stdin && sink.screen().is_some() && std::io::stdin().is_terminal() {
            return reattach::follow_terminal(self, sink, links).await;
        }
        self.handle_events(&self.sandbox, sink, &mut Some(links))
            .await
    }

    /// Follows the command until its turn is committed. If its daemon is lost, another one is
    /// asked, which answers for the same key. The start takes the sender out of `started`.
    async fn handle_events(
        &self,
        sandbox: &str,
        sink: &mut OutputSink,
        started: &mut Option<Links>,
    ) -> Result<FinishedCommand, Failure> {
        // Input that was sent is not kept, so an interactive command is not repeated.
        let may_repeat = !self.request.stdin && self.request.tty.is_none();
        let mut reader = OutputReader::default();
        let mut retry = Retry::with_other_hosts(&self.client.host);
        let first = calls::run_exec(sandbox, &self.request);
        let repetition = match may_repeat {
            true => self.client.host.prepare_repetition(&first).await,
            false => None,
        };
        let mut call = &first;
        loop {
            match self.handle_answer(call, sink, started, &mut reader).await {
                Err(f) if f.outcome_unknown && may_repeat && retry.wait_for_next().await => {
                    self.ui.note(&format!("{}; asking another host", f.message));
                    call = repetition.as_ref().unwrap_or(call);
                }
                Err(mut f) if f.outcome_unknown => {
                    if let Some(refusal) = self.client.find_token_refusal().await {
                        f.message = format!(
                            "the host closed the connection: {refusal}; the command may have run"
                        );
                    }
                    return Err(f);
                }
                ended => return ended,
            }
        }
    }

    /// Sends the request and handles the events of one daemon.
    async fn handle_answer(
        &self,
        call: &Call<Events<ExecEvent>>,
        sink: &mut OutputSink,
        started: &mut Option<Links>,
        reader: &mut OutputReader,
    ) -> Result<FinishedCommand, Failure> {
        let mut events = match self.client.host.ask(call).await {
            Ok(events) => events,
            Err(ClientError::Lost(why)) => return Err(self.connection_lost(&why)),
            Err(e) => return Err(e.into()),
        };
        let mut replayed = false;
        loop {
            let news = self.read_events(&mut events, reader, sink.screen()).await?;
            for event in news {
                match event {
                    ReadEvent::Started { replayed: r, .. } => {
                        replayed = r;
                        if let Some(started) = started.take() {
                            let _ = started.send(Link::Started { replayed });
                            // The input is connected before any output invites the user to type.
                            tokio::task::yield_now().await;
                        }
                        if let Some(screen) = sink.screen().filter(|_| replayed) {
                            screen.expect_replay(u64::MAX);
                        }
                    }
                    ReadEvent::Output(stream, bytes) => sink.write(stream, bytes).await,
                    ReadEvent::Gap => self.ui.warn("a part of the output is missing here"),
                    ReadEvent::Changed {
                        stream,
                        has_open_line,
                    } => {
                        sink.restart(stream, has_open_line).await;
                        self.ui.warn(&format!(
                            "the command ran again after a restore and prints other output; its \
                             {} so far is void and begins again",
                            stream.name()
                        ));
                    }
                    ReadEvent::Exit {
                        status,
                        turn,
                        truncated,
                        output_changed,
                    } => {
                        return Ok(FinishedCommand {
                            status,
                            turn,
                            replayed,
                            truncated,
                            output_changed,
                        });
                    }
                    // The sender `started` is `Some` only before the start. A replay runs nothing.
                    ReadEvent::Error(error) if started.is_some() || replayed => {
                        return Err(self.explain_refusal(error));
                    }
                    ReadEvent::Error(error) => {
                        let failure = Failure::from(error)
                            .hint("the command may have run, but its turn is not committed");
                        return Err(self.with_repeat_hint(failure));
                    }
                }
            }
        }
    }

    /// Reads one event of the daemon, and returns the news in it.
    async fn read_events(
        &self,
        events: &mut Events<ExecEvent>,
        reader: &mut OutputReader,
        screen: Option<&mut Screen>,
    ) -> Result<Vec<ReadEvent>, Failure> {
        let event = events.next_event().await.map_err(|e| match e {
            ClientError::Lost(why) => self.connection_lost(&why),
            e => self.with_repeat_hint(e.into()),
        })?;
        if let (
            Some(screen),
            ExecEvent::Stdout {
                offset: Some(offset),
                ..
            },
        ) = (screen, &event)
        {
            screen.set_position(*offset);
        }
        reader.read(event).map_err(|e| {
            self.with_repeat_hint(Failure::failed(format!(
                "unexpected answer from the host daemon: the output is not base64: {e}"
            )))
        })
    }

    /// Describes the error of a command that has not started.
    fn explain_refusal(&self, error: ApiError) -> Failure {
        let failure = Failure::from(error);
        match (&self.request.cwd, failure.reason) {
            (Some(dir), Some(ErrorReason::MissingCwd)) => failure.hint(human::escape(&format!(
                "to create {dir}: tidepool exec {} -- mkdir -p {}",
                shell_quote(&self.sandbox),
                shell_quote(dir)
            ))),
            _ => failure,
        }
    }

    /// Adds the hint to repeat the command: the recorded result still has the unwritten output.
    fn output_failed(&self, failure: Failure) -> Failure {
        if failure.is_silent() {
            return failure;
        }
        self.with_repeat_hint(failure)
    }

    /// Prints notes, or the JSON document, and returns the exit code.
    fn print_outcome(
        &self,
        ended: &FinishedCommand,
        collected: Option<CollectedOutput>,
    ) -> Result<u8, Failure> {
        let turn = &ended.turn;
        if ended.replayed {
            self.ui.note(&format!(
                "printed the recorded result of turn {} (key {}); the command did not run again",
                turn.turn,
                human::escape(&turn.key)
            ));
        }
        if ended.output_changed {
            // The first warning may lie far back, between two outputs.
            self.ui.warn(&format!(
                "the output changed when the command ran again; repeat the command with `--key {}` \
                 to print only its recorded output",
                shell_quote(&self.request.key)
            ));
        }
        if ended.truncated && ended.output_changed {
            self.ui.warn("a part of the new output is missing");
        } else if ended.truncated {
            self.ui.warn(&format!(
                "the recorded output of turn {} is incomplete: it was over 512 MiB, the disk was \
                 full, or the daemon was down",
                turn.turn
            ));
        }
        if let Some(why) = turn.evidence.lacks_processes() {
            self.ui.warn(&format!(
                "turn {} saved the files, but not the processes: {}",
                turn.turn,
                human::escape(why)
            ));
        }
        if let Some(calls) = turn.evidence.cut_calls() {
            self.ui.warn(&human::escape(calls));
        }
        for what in turn.diverged.iter().chain(&turn.egress) {
            self.ui.warn(&human::escape(what));
        }
        self.ui.tell_incidents(&turn.incidents);
        self.ui.tell_mask(&turn.mask, &turn.incidents);
        if ended.status == ExitStatus::TimedOut {
            let after = self.request.timeout_ms.map_or(String::new(), |ms| {
                format!(
                    " after {}",
                    humantime::format_duration(Duration::from_millis(ms))
                )
            });
            self.ui
                .note(&format!("the command was killed{after} by --timeout"));
        }
        self.ui.detail(&format!(
            "turn {}: {}; {}; captured {}, sent {}, frozen {}, waited {}",
            turn.turn,
            human::verdict(turn.verdict),
            human::evidence(&turn.evidence),
            human::size(turn.stats.captured_bytes),
            human::size(turn.stats.sent_bytes),
            human::micros(turn.stats.frozen_us),
            human::micros(turn.stats.exposed_us),
        ));
        if let Some(out) = collected {
            let document = Document {
                status: ended.status,
                turn,
                replayed: ended.replayed,
                truncated: ended.truncated,
                output_changed: ended.output_changed,
                stdout_base64: BASE64.encode(&out.stdout.bytes),
                stderr_base64: BASE64.encode(&out.stderr.bytes),
                stdout_truncated: out.stdout.truncated,
                stderr_truncated: out.stderr.truncated,
            };
            self.ui.print_result(&document, String::new)?;
        }
        Ok(ended.status.shell_code())
    }

    /// Starts to read stdin, if the command takes it. Returns the raw mode of a terminal.
    fn start_input(
        &self,
        input: &Input,
        escape: Option<oneshot::Sender<()>>,
    ) -> Result<Option<RawMode>, Failure> {
        if !self.request.stdin {
            return Ok(None);
        }
        let raw = match self.request.tty {
            Some(_) => RawMode::enter()?,
            None => None,
        };
        input.start(escape.filter(|_| raw.is_some()))?;
        Ok(raw)
    }

    /// Forwards new sizes of the terminal in the background, only the newest of several.
    fn forward_sizes(&self, mut sizes: watch::Receiver<Option<tidepool_proto::api::Resize>>) {
        let (client, ui) = (self.client.clone(), self.ui);
        let (sandbox, key) = (self.sandbox.clone(), self.request.key.clone());
        tasks::spawn(async move {
            while sizes.changed().await.is_ok() {
                let Some(size) = *sizes.borrow_and_update() else {
                    continue;
                };
                let call = calls::resize_terminal(&sandbox, &key, &size);
                if let Err(e) = client.ask(&call).await {
                    ui.detail(&format!("cannot send the new terminal size: {}", e.message));
                }
            }
        });
    }

    fn signal_in_background(&self, signal: u8) {
        let (client, ui) = (self.client.clone(), self.ui);
        let call = calls::signal_exec(&self.sandbox, &self.request.key, signal);
        tasks::spawn(async move {
            if let Err(e) = client.ask(&call).await {
                ui.note(&format!(
                    "cannot send signal {signal} to the command: {}",
                    e.message
                ));
            }
        });
    }

    async fn post_signal(&self, signal: u8) -> Result<(), Failure> {
        let call = calls::signal_exec(&self.sandbox, &self.request.key, signal);
        self.client.ask(&call).await
    }

    fn connection_lost(&self, why: &str) -> Failure {
        self.with_repeat_hint(Failure::unavailable(format!(
            "the connection to the host daemon was lost: {why}; the command may have run"
        )))
        .with_unknown_outcome()
    }

    fn cancelled(&self) -> Failure {
        let failure =
            Failure::cancelled("stopped waiting for the command; it may still run in the sandbox");
        self.with_repeat_hint(failure.hint(format!(
            "to end it: tidepool command kill {} {}",
            shell_quote(&self.sandbox),
            shell_quote(&self.request.key)
        )))
    }

    /// Adds the idempotency key to a failure, with a hint on how to repeat the command.
    fn with_repeat_hint(&self, failure: Failure) -> Failure {
        let key = &self.request.key;
        let hint = match self.request.follow {
            true => "follow the command again to get its result".into(),
            false => format!(
                "repeat the same command with `--key {}` to get its result; it does not run twice",
                shell_quote(key)
            ),
        };
        failure.hint(hint).with_key(key)
    }
}
