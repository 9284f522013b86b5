//! The calls of `filesystem.Filesystem` that watch a directory.
//!
//! A watcher is a background command of the file tool, so it is restored with its sandbox. It
//! collects events, and prints them as one line for each byte of input.

use std::time::Duration;

use serde::Deserialize;
use tidepool_host_client::calls;
use tidepool_proto::api::files::{FILE_TOOL, FileEvent, FileEventKind, FileInfo, FileQuery};
use tidepool_proto::api::{ExecRequest, JobInfo, OutputStream, SendInput};

use crate::command::{Command, CommandEvent, send_input};
use crate::commit::commit_state;
use crate::envd::caller::Caller;
use crate::envd::connect::Responses;
use crate::envd::entries::{convert_info, require_dir};
use crate::envd::messages::filesystem::{watch_response::Kind, *};
use crate::envd::signals::send_signal;
use crate::error::{Code, Error, Result};
use crate::host::generate_id;

const MAX_LINE: usize = 16 << 20;
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// A stream collects events for so long before it takes the next ones.
const BATCH_TIME: Duration = Duration::from_millis(20);

/// An event as the file tool prints it.
#[derive(Deserialize)]
struct ToolEvent {
    #[serde(flatten)]
    event: FileEvent,
    entry: Option<FileInfo>,
}

pub(super) async fn watch_dir(
    caller: Caller,
    request: WatchRequest,
    responses: Responses,
) -> Result<()> {
    let watcher = start_watcher(&caller, &request, caller.timeout_ms).await?;
    let report = async {
        responses.send(&wrap(Kind::Start(Empty {}))).await?;
        loop {
            report_events(&caller, &request, &watcher, &responses).await?;
            tokio::time::sleep(BATCH_TIME).await;
        }
    };
    let ended = responses
        .wait_for(report, &wrap(Kind::Keepalive(Empty {})))
        .await;
    // The watcher may have ended with its sandbox.
    let _ = remove_watcher(caller, watcher).await;
    ended
}

/// Reports the watcher's events until the host's `watch` stream ends, as at a restore. That stream
/// serves only as a wake-up, because it misses events right after a restore.
async fn report_events(
    caller: &Caller,
    request: &WatchRequest,
    watcher: &Watcher,
    responses: &Responses,
) -> Result<()> {
    let options = FileQuery {
        recursive: request.recursive,
        ..FileQuery::default()
    };
    let query = caller.build_query(&request.path, options);
    let watch = calls::watch_dir(&caller.sandbox.id, &query);
    let mut changes = caller.sandbox.ask(watch).await?;
    let (has_news, mut news) = tokio::sync::watch::channel(());
    let listen = async {
        while changes.next_event().await.is_ok() {
            has_news.send_replace(());
        }
        drop(has_news);
        Ok(())
    };
    let report = async {
        while news.changed().await.is_ok() {
            for event in fetch_events(caller, watcher).await? {
                responses.send(&wrap(Kind::Filesystem(event))).await?;
            }
            tokio::time::sleep(BATCH_TIME).await;
        }
        Ok(())
    };
    tokio::try_join!(listen, report).map(drop)
}

fn wrap(kind: Kind) -> WatchResponse {
    WatchResponse { kind: Some(kind) }
}

pub(super) async fn create_watcher(caller: Caller, request: WatchRequest) -> Result<Watcher> {
    start_watcher(&caller, &request, None).await
}

pub(super) async fn take_events(caller: Caller, watcher: Watcher) -> Result<EventList> {
    let events = fetch_events(&caller, &watcher).await?;
    if !events.is_empty() {
        // Otherwise a restored watcher would report them again.
        commit_state(&caller.sandbox).await?;
    }
    Ok(EventList { events })
}

async fn fetch_events(caller: &Caller, watcher: &Watcher) -> Result<Vec<Event>> {
    let sandbox = &caller.sandbox;
    let _alone = sandbox
        .gateway
        .lock_input(format!("{} {watcher:?}", sandbox.id))
        .await;
    loop {
        let job = find_watcher(caller, watcher).await?;
        let error = tokio::select! {
            events = read_events(Command::follow(sandbox, &job)) => return events,
            error = keep_asking(caller, &job) => error,
        };
        // `Invalid` means that a restore has rewound the watcher's input: read its offset again.
        if error.code != Code::Invalid {
            return Err(error);
        }
    }
}

/// Asks a watcher for its events with one byte, and repeats it in case a restore loses it. Each try
/// has the same input offset, so the watcher reads the byte once.
async fn keep_asking(caller: &Caller, job: &JobInfo) -> Error {
    loop {
        if let Err(e) = send_input(&caller.sandbox, job, b"?", SendInput::default()).await {
            return e;
        }
        tokio::time::sleep(ASK_AGAIN).await;
    }
}

pub(super) async fn remove_watcher(caller: Caller, watcher: Watcher) -> Result<Empty> {
    let job = find_watcher(&caller, &watcher).await?;
    send_signal(&caller.sandbox, &job, libc::SIGKILL as u8).await?;
    Ok(Empty {})
}

async fn start_watcher(
    caller: &Caller,
    request: &WatchRequest,
    timeout_ms: Option<u64>,
) -> Result<Watcher> {
    let path = require_dir(caller, &request.path).await;
    let path =
        path.map_err(|e| e.lead(Code::NotFound, format!("path {} not found", request.path)))?;
    let watcher_id = generate_id();
    let argv = FILE_TOOL.into_iter().chain(["watch", &path, "on-request"]);
    let exec = ExecRequest {
        argv: argv
            .chain(request.recursive.then_some("recursive"))
            .chain(request.include_entry.then_some("entries"))
            .map(String::from)
            .collect(),
        user: Some("0".into()),
        cwd: Some("/".into()),
        stdin: true,
        background: true,
        timeout_ms,
        // 0 turns periodic checkpoints off.
        checkpoint_every_ms: Some(0),
        key: watcher_id.clone(),
        ..ExecRequest::default()
    };
    // The first list is empty, and tells that the watches are in place.
    read_events(Command::new(&caller.sandbox, exec)).await?;
    Ok(Watcher { watcher_id })
}

async fn find_watcher(caller: &Caller, Watcher { watcher_id }: &Watcher) -> Result<JobInfo> {
    let mut jobs = caller.sandbox.list_jobs().await?.into_iter();
    let job = jobs.find(|job| job.request.key == *watcher_id && job.request.stdin);
    job.ok_or_else(|| Code::NotFound.because(format!("there is no watcher {watcher_id}")))
}

/// Reads the next line of a watcher.
async fn read_events(mut watcher: Command) -> Result<Vec<Event>> {
    let mut line = Vec::new();
    while !line.ends_with(b"\n") && line.len() < MAX_LINE {
        match watcher.next_event().await? {
            CommandEvent::Started(_) => {}
            CommandEvent::Output(OutputStream::Stdout, data) => line.extend(data),
            CommandEvent::Output(OutputStream::Stderr, why) => {
                return Err(Code::Failed.because(String::from_utf8_lossy(&why)));
            }
            CommandEvent::Changed { .. } => return Err(describe_loss()),
            CommandEvent::Ended { .. } => break,
        }
    }
    let events: Vec<ToolEvent> = serde_json::from_slice(&line).map_err(|_| describe_loss())?;
    events.into_iter().map(convert_event).collect()
}

fn convert_event(ToolEvent { event, entry }: ToolEvent) -> Result<Event> {
    let kind = match event.kind {
        FileEventKind::Created => EventType::Create,
        FileEventKind::Written => EventType::Write,
        FileEventKind::Removed => EventType::Remove,
        FileEventKind::Moved => EventType::Rename,
        FileEventKind::Metadata => EventType::Chmod,
        FileEventKind::Lost => return Err(describe_loss()),
    };
    Ok(Event {
        name: event.path,
        r#type: kind.into(),
        entry: entry.map(convert_info),
    })
}

fn describe_loss() -> Error {
    Code::Failed.because("the watcher has lost events; list the directory again")
}
