//! E2B's service `process.Process`, behind `envd::router`. Each process is a background command. If
//! the client names it with a tag, the command's key ends with that tag.

use futures::TryStreamExt;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use tidepool_host_client::calls;
use tidepool_proto::ErrorReason;
use tidepool_proto::api::files::FILE_TOOL;
use tidepool_proto::api::{
    END_WITH_STREAMS, ExecRequest, JobInfo, OutputStream, Resize, SendInput,
};
use tidepool_proto::turn::ExitStatus;

use crate::command::{Command, CommandEvent, send_input};
use crate::commit::commit_state;
use crate::envd::caller::Caller;
use crate::envd::connect::{Requests, Responses};
use crate::envd::messages::process::{self, event::Kind, *};
use crate::envd::signals::send_signal;
use crate::envd::terminals::TypedLine;
use crate::error::{Code, Error, Result, allow};
use crate::host::generate_id;

const TAG_MARK: &str = "-tag:";
const NOT_IN_KEYS: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
/// Init takes or refuses up to this many bytes of input as a whole. It is init's `MAX_DATA`.
const ATOMIC_INPUT: usize = 64 << 10;

pub(super) async fn start_process(
    caller: Caller,
    start: StartRequest,
    responses: Responses,
) -> Result<()> {
    let process = start.process.unwrap_or_default();
    let env = caller.env.iter().chain(&process.envs);
    let mut key = generate_id();
    key.extend(
        start
            .tag
            .map(|tag| format!("{TAG_MARK}{}", utf8_percent_encode(&tag, NOT_IN_KEYS))),
    );
    let env = env.map(|(name, value)| format!("{name}={value}"));
    let cwd = caller.anchor_path(process.cwd.as_deref().unwrap_or_default());
    let request = ExecRequest {
        argv: [process.cmd].into_iter().chain(process.args).collect(),
        env: env.chain([END_WITH_STREAMS.into()]).collect(),
        cwd: Some(cwd.clone()),
        user: Some(caller.user),
        tty: start.pty.map(convert_size).transpose()?,
        stdin: start.pty.is_some() || start.stdin.unwrap_or(true),
        background: true,
        timeout_ms: caller.timeout_ms,
        key,
        ..ExecRequest::default()
    };
    let mut command = Command::new(&caller.sandbox, request);
    // The SDKs require the start as the first event, so this wait sends no keepalive.
    let first = command.next_event().await.map_err(|e| {
        if e.reason == Some(ErrorReason::MissingCwd) {
            return e.lead(Code::Invalid, format!("cwd '{cwd}' does not exist"));
        }
        e
    });
    let CommandEvent::Started(pid) = first? else {
        return Err(Code::Failed.because("the host did not report the start of the command"));
    };
    report_process(pid, command, responses).await
}

pub(super) async fn connect_process(
    caller: Caller,
    request: ProcessRequest,
    responses: Responses,
) -> Result<()> {
    let job = find_job(&caller, &request.process).await?;
    report_process(job.pid, Command::follow(&caller.sandbox, &job), responses).await
}

async fn report_process(pid: u32, mut command: Command, responses: Responses) -> Result<()> {
    let wrap = |kind| EventResponse {
        event: Some(Event { kind: Some(kind) }),
    };
    let keepalive = wrap(Kind::Keepalive(Empty {}));
    responses.send(&wrap(Kind::Start(Start { pid }))).await?;
    let has_terminal = command.has_terminal();
    let wrap_output = |stream, data| {
        let stream = Some(match stream {
            _ if has_terminal => output::Stream::Pty(data),
            OutputStream::Stdout => output::Stream::Stdout(data),
            OutputStream::Stderr => output::Stream::Stderr(data),
        });
        wrap(Kind::Data(Output { stream }))
    };
    let newline = if has_terminal { "\r\n" } else { "\n" };
    loop {
        match responses.wait_for(command.next_event(), &keepalive).await? {
            CommandEvent::Output(stream, data) => {
                responses.send(&wrap_output(stream, data)).await?;
            }
            CommandEvent::Changed {
                stream,
                has_open_line,
            } => {
                if has_open_line {
                    responses.send(&wrap_output(stream, newline.into())).await?;
                }
                let warning = format!(
                    "tidepool: warning: the command ran again after a restore and prints other \
                     output; its {} so far is void and begins again{newline}",
                    stream.name()
                );
                let warning = wrap_output(OutputStream::Stderr, warning.into());
                responses.send(&warning).await?;
            }
            CommandEvent::Ended {
                status,
                output_changed,
                truncated,
            } => {
                let mut end = describe_end(status)?;
                if output_changed {
                    flag_changed_output(&mut end, truncated);
                }
                return responses.send(&wrap(Kind::End(end))).await;
            }
            CommandEvent::Started(new) => {
                let text = format!("no checkpoint held process {pid}; it started anew as {new}");
                return Err(Code::Failed.because(text));
            }
        }
    }
}

/// Adds the flag to `error`, the only text that the SDKs pass on with a result.
fn flag_changed_output(end: &mut End, truncated: bool) {
    let flag = "output_changed: the command ran again after a restore and printed other output";
    let gap = truncated.then_some("a part of the new output is missing");
    let parts = end.error.as_deref().into_iter().chain([flag]).chain(gap);
    end.error = Some(Vec::from_iter(parts).join("; "));
}

fn describe_end(status: ExitStatus) -> Result<End> {
    let (exit_code, status) = match status {
        ExitStatus::Code(code) => (code.into(), format!("exit status {code}")),
        ExitStatus::Signal(signal) => (-1, format!("signal: {}", describe_signal(signal))),
        ExitStatus::TimedOut => return Err(Code::TimedOut.because("the command ran out of time")),
    };
    Ok(End {
        exit_code,
        exited: exit_code >= 0,
        error: (exit_code != 0).then(|| status.clone()),
        status,
    })
}

/// Names the usual signals as envd does.
fn describe_signal(signal: u8) -> String {
    let name = match i32::from(signal) {
        libc::SIGHUP => "hangup",
        libc::SIGINT => "interrupt",
        libc::SIGQUIT => "quit",
        libc::SIGILL => "illegal instruction",
        libc::SIGABRT => "aborted",
        libc::SIGBUS => "bus error",
        libc::SIGFPE => "floating point exception",
        libc::SIGKILL => "killed",
        libc::SIGSEGV => "segmentation fault",
        libc::SIGPIPE => "broken pipe",
        libc::SIGALRM => "alarm clock",
        libc::SIGTERM => "terminated",
        _ => return format!("signal {signal}"),
    };
    name.to_owned()
}

pub(super) async fn list_processes(caller: Caller, _: Empty) -> Result<ProcessList> {
    let describe = |job: &JobInfo| {
        let (cmd, args) = job.request.argv.split_first()?;
        let variables = job.request.env.iter().filter(|v| *v != END_WITH_STREAMS);
        let variables = variables.filter_map(|v| v.split_once('='));
        // Leave out the variables that the process got from its sandbox.
        let own =
            variables.filter(|(name, value)| caller.env.get(*name).is_none_or(|v| v != value));
        let config = process::Command {
            cmd: cmd.clone(),
            args: args.to_vec(),
            envs: own
                .map(|(name, value)| (name.into(), value.into()))
                .collect(),
            cwd: job.request.cwd.clone().filter(|cwd| *cwd != caller.workdir),
        };
        // Hide runs of the file tool, such as watchers.
        (cmd != FILE_TOOL[0]).then(|| Process {
            config: Some(config),
            pid: job.pid,
            tag: find_tag(job),
        })
    };
    let processes = caller
        .sandbox
        .list_jobs()
        .await?
        .iter()
        .filter_map(describe)
        .collect();
    Ok(ProcessList { processes })
}

pub(super) async fn resize_terminal(caller: Caller, request: UpdateRequest) -> Result<Empty> {
    let job = find_job(&caller, &request.process).await?;
    if let Some(size) = request.pty.map(convert_size).transpose()? {
        let call = calls::resize_terminal(&caller.sandbox.id, &job.request.key, &size);
        caller.sandbox.ask(call).await?;
        commit_state(&caller.sandbox).await?;
    }
    Ok(Empty {})
}

pub(super) async fn append_input(caller: Caller, request: InputRequest) -> Result<Empty> {
    let stream = request.input.and_then(|input| input.stream);
    let Some(input::Stream::Pty(data) | input::Stream::Stdin(data)) = stream else {
        return Err(Error::invalid("the request has no input"));
    };
    let last = SendInput {
        checkpoint: true,
        ..SendInput::default()
    };
    write_input(&caller, &request.process, &data, last).await
}

pub(super) async fn close_stdin(caller: Caller, request: ProcessRequest) -> Result<Empty> {
    let last = SendInput {
        close: true,
        checkpoint: true,
        ..SendInput::default()
    };
    write_input(&caller, &request.process, &[], last).await
}

/// Takes one checkpoint at the end of the stream. Fails if a restore may have lost a part of it.
pub(super) async fn stream_input(
    caller: Caller,
    mut requests: Requests<StreamedInput>,
) -> Result<Empty> {
    let first = requests.try_next().await?;
    let process = first.and_then(|first| first.start?.process);
    find_job(&caller, &process).await?;
    let epoch = caller.sandbox.read_info().await?.epoch;
    while let Some(request) = requests.try_next().await? {
        let stream = request.data.and_then(|data| data.input?.stream);
        if let Some(input::Stream::Pty(data) | input::Stream::Stdin(data)) = stream {
            write_input(&caller, &process, &data, SendInput::default()).await?;
        }
    }
    let last = SendInput {
        checkpoint: true,
        ..SendInput::default()
    };
    if allow(
        Code::NotFound,
        write_input(&caller, &process, &[], last).await,
    )?
    .is_none()
    {
        // The process has ended, so the write above took no checkpoint.
        commit_state(&caller.sandbox).await?;
    }
    if caller.sandbox.read_info().await?.epoch != epoch {
        return Err(Code::Failed.because("the sandbox was restored, and may lack some input"));
    }
    Ok(Empty {})
}

/// Appends `data` to the input of a process. The options in `last` apply after the last byte.
/// Keys within a line of a terminal are journaled instead of a checkpoint.
async fn write_input(
    caller: &Caller,
    process: &Option<Selector>,
    data: &[u8],
    last: SendInput,
) -> Result<Empty> {
    let sandbox = &caller.sandbox;
    // By key: one sender may name the process by its pid, and another by its tag.
    let key = find_job(caller, process).await?.request.key;
    let name = format!("{} {key}", sandbox.id);
    let _alone = sandbox.gateway.lock_input(name).await;
    let mut job = find_job(caller, process).await?;
    loop {
        let line = TypedLine::load(sandbox, &job).await?;
        let is_journaled = last.checkpoint && !last.close && line.can_take(data);
        let last = SendInput {
            checkpoint: last.checkpoint && !is_journaled,
            ..last.clone()
        };
        let (is_saved, all) = (last.checkpoint, [line.find_lost(), data].concat());
        let error = match send_input(sandbox, &job, &all, last).await {
            Err(e) if e.code == Code::Invalid && all.len() <= ATOMIC_INPUT => e,
            Err(e) => return Err(e),
            Ok(()) if is_journaled => return line.append(data).await.map(|()| Empty {}),
            Ok(()) if is_saved => return line.clear().await.map(|()| Empty {}),
            Ok(()) => return Ok(Empty {}),
        };
        // Nothing has arrived. If a sender on another gateway was faster, append after its bytes.
        let refused = std::mem::replace(&mut job, find_job(caller, process).await?);
        if job.stdin_bytes == refused.stdin_bytes {
            return Err(error);
        }
    }
}

pub(super) async fn signal_process(caller: Caller, request: SignalRequest) -> Result<Empty> {
    if request.signal() == Signal::Unspecified {
        return Err(Error::invalid("the signal is neither SIGTERM nor SIGKILL"));
    }
    let job = find_job(&caller, &request.process).await?;
    send_signal(&caller.sandbox, &job, request.signal() as u8).await?;
    Ok(Empty {})
}

async fn find_job(caller: &Caller, selector: &Option<Selector>) -> Result<JobInfo> {
    let mut jobs = caller.sandbox.list_jobs().await?.into_iter();
    let (job, wanted) = match selector.as_ref().and_then(|s| s.by.as_ref()) {
        Some(selector::By::Pid(pid)) => (jobs.find(|job| job.pid == *pid), pid.to_string()),
        Some(selector::By::Tag(tag)) => (
            jobs.find(|job| find_tag(job).as_ref() == Some(tag)),
            tag.clone(),
        ),
        None => return Err(Error::invalid("the request names no process")),
    };
    job.ok_or_else(|| Code::NotFound.because(format!("no process {wanted} runs")))
}

fn find_tag(job: &JobInfo) -> Option<String> {
    let (_, tag) = job.request.key.split_once(TAG_MARK)?;
    Some(percent_decode_str(tag).decode_utf8_lossy().into_owned())
}

fn convert_size(terminal: Terminal) -> Result<Resize> {
    let size = terminal.size.unwrap_or_default();
    match (size.cols.try_into(), size.rows.try_into()) {
        (Ok(cols), Ok(rows)) => Ok(Resize { cols, rows }),
        _ => Err(Error::invalid(
            "a terminal has at most 65535 columns and rows",
        )),
    }
}
