//! Keeps the terminal of `exec -it` attached to its command across restores, failovers and restarts
//! of the daemon. `docs/design/98-docker-habits-and-patches.md` has the reasons.

use std::time::{Duration, Instant};

use tidepool_host_client::calls;
use tidepool_proto::api::ExecRequest;
use tidepool_proto::{ErrorKind, ErrorReason};

use super::sink::OutputSink;
use super::{Exec, FinishedCommand, Link, Links};
use crate::failure::Failure;
use crate::human;

/// The client gives up after so many attachments in a row that were shorter than `STEADY_TIME`.
const MAX_SHORT_ATTACHMENTS: u32 = 10;
const STEADY_TIME: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(200);
const SHELLS: [&str; 7] = ["ash", "bash", "dash", "fish", "ksh", "sh", "zsh"];

const WAITING: &str = "waiting to attach again; Ctrl-C gives up, and other keys are dropped";
const ATTACHED: &str = "attached again; the screen is drawn anew, as the sandbox has it now";
const STARTED_ANEW: &str = "the command no longer runs; unless it has ended, it starts anew";

/// Follows a command until its turn is committed, through any number of instances of its sandbox.
pub(super) async fn follow_terminal(
    exec: &Exec,
    sink: &mut OutputSink,
    links: Links,
) -> Result<FinishedCommand, Failure> {
    // Later requests name the id, since another sandbox may take the name.
    let shown = exec.client.ask(&calls::show_sandbox(&exec.sandbox)).await;
    let mut unstarted = Some(links.clone());
    let mut ended = exec
        .handle_events(&exec.sandbox, sink, &mut unstarted)
        .await;
    let (Ok(sandbox), None) = (shown, unstarted) else {
        return ended;
    };
    let (id, mut short_attachments) = (sandbox.id.to_string(), 0);
    loop {
        let failure = match ended {
            Err(f) if may_pass(&f) && short_attachments < MAX_SHORT_ATTACHMENTS => f,
            ended => return ended,
        };
        let _ = links.send(Link::Lost);
        sink.reset_screen().await;
        let why = human::escape(&failure.message);
        sink.print_line(&format!("{why}\r\ntidepool: {WAITING}"))
            .await;
        tokio::time::sleep(PAUSE).await;
        if let Err(why) = wait_for_command(exec, &id, sink).await {
            return Err(failure.hint(format!("cannot attach again: {why}")));
        }
        let attached_at = Instant::now();
        ended = exec
            .handle_events(&id, sink, &mut Some(links.clone()))
            .await;
        short_attachments += 1;
        if attached_at.elapsed() >= STEADY_TIME {
            short_attachments = 0;
        }
    }
}

/// Tells whether a restore may follow. After a rollback, the command is meant to be gone.
fn may_pass(failure: &Failure) -> bool {
    let is_absent = matches!(
        failure.kind(),
        Some(ErrorKind::Unavailable | ErrorKind::Fenced)
    );
    is_absent && failure.reason != Some(ErrorReason::OutOfMemory)
}

/// Waits until the sandbox runs again, and prepares the screen. The error says why the request must
/// not be sent again.
async fn wait_for_command(exec: &Exec, id: &str, sink: &mut OutputSink) -> Result<(), String> {
    let jobs = exec.client.host.ask_patiently(&calls::list_jobs(id)).await;
    let jobs = jobs.map_err(|e| human::escape(&e.to_string()))?;
    match jobs.iter().find(|job| job.request.key == exec.request.key) {
        Some(job) => {
            sink.print_line(ATTACHED).await;
            if let Some(screen) = sink.screen() {
                screen.expect_replay(job.stdout_bytes);
            }
        }
        None if may_start_anew(&exec.request) => sink.print_line(STARTED_ANEW).await,
        None => return Err("the sandbox is back, but the command no longer runs in it".into()),
    }
    Ok(())
}

/// Tells whether a second start is harmless: a shell does nothing before the user types, and an
/// agent with a resume command is made for it.
fn may_start_anew(request: &ExecRequest) -> bool {
    let Some((program, options)) = request.argv.split_first() else {
        return false;
    };
    let name = program.rsplit('/').next().unwrap_or(program);
    let is_plain = |option: &String| matches!(option.as_str(), "-i" | "-l" | "-il" | "--login");
    request.resume.is_some() || (SHELLS.contains(&name) && options.iter().all(is_plain))
}
