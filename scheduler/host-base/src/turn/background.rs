//! Samples a sandbox until work has ended that no command waits for. `idle.rs` then takes the
//! checkpoint. See `docs/design/120-unsaved-changes.md`.

use std::time::{Duration, Instant};

use tidepool_proto::api::files::FILE_TOOL;
use tidepool_scheduler_core::background_work::{ProcessState, WorkSample};

use crate::context::HostContext;
use crate::sandbox::guard::TurnGuard;
use crate::sandbox::members::INIT_TIME;
use crate::sandbox::unsaved::TUNNEL;
use crate::sandbox::{RunningSandbox, Sandbox, TurnState};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// A resting sandbox is asked for its count of events so often, and sampled if that has changed.
const REST_INTERVAL: Duration = Duration::from_secs(1);
/// Work that only computes changes no count.
const LONGEST_REST: Duration = Duration::from_secs(5);
/// Stands for init in a sample whose processes have no known parents.
const UNKNOWN_PARENT: u32 = 0;

enum Finding {
    NoPrograms,
    Rest,
    Work,
    EndOfWork,
}

/// The count of events at the last sample, and the time of that sample.
type LastSample = Option<(Option<u64>, Instant)>;

pub(super) async fn wait_for_end_of_work<'a>(
    host: &HostContext,
    sandbox: &'a Sandbox,
) -> TurnGuard<'a> {
    let mut last = None;
    loop {
        let mut state = sandbox.lock_turn_state().await;
        let finding = look_at_work(host, sandbox, &mut state, &mut last).await;
        let order = sandbox.order();
        let is_due = matches!(finding, Finding::EndOfWork);
        let has_half_response = order.has_passed_head() || order.is_answer_passing();
        if is_due && has_half_response {
            let what = "background work that had ended during a call to a model";
            sandbox.note_unsaved(host, &mut state, what).await;
        }
        drop(state);
        // A response may begin meanwhile. The next round then leaves the note.
        if is_due
            && !has_half_response
            && let Ok(guard) = tokio::time::timeout(SAMPLE_INTERVAL, sandbox.begin_own_turn()).await
            && guard.running.as_ref().is_some_and(is_checkpoint_due)
        {
            return guard;
        }
        match finding {
            Finding::NoPrograms => sandbox.turn_ended.notified().await,
            Finding::Rest => tokio::time::sleep(REST_INTERVAL).await,
            Finding::Work | Finding::EndOfWork => tokio::time::sleep(SAMPLE_INTERVAL).await,
        }
    }
}

fn is_checkpoint_due(running: &RunningSandbox) -> bool {
    let work = &running.unsaved_work;
    work.watch.is_checkpoint_due(work.now_ms())
}

async fn look_at_work(
    host: &HostContext,
    sandbox: &Sandbox,
    state: &mut TurnState,
    last: &mut LastSample,
) -> Finding {
    if !sandbox.may_have_programs(state) && state.running.is_some() {
        return Finding::NoPrograms;
    }
    // A frozen sandbox does not work, and a microVM would not answer.
    let has_lease = host.lease.as_ref().is_none_or(|lease| lease.is_valid());
    let Some(running) = sandbox.active_here(state).ok().filter(|_| has_lease) else {
        return Finding::Rest;
    };
    let finding = match may_save(sandbox) {
        true => sample_work(sandbox, running, last).await,
        false => Finding::Work,
    };
    if sandbox.has_tunnel() {
        sandbox.note_unsaved(host, state, TUNNEL).await;
    }
    finding
}

/// A command that a client waits for has its own checkpoints, unless it waits for its model.
fn may_save(sandbox: &Sandbox) -> bool {
    let has_call = sandbox
        .call_watch()
        .is_some_and(|calls| calls.has_open_call());
    sandbox.running_commands().lock().iter().all(|running| {
        let is_watcher = running.command.starts_with(FILE_TOOL[0]);
        let is_aside = running.is_background || is_watcher || has_call;
        is_aside && !running.forbids_checkpoints && !running.has_ended
    })
}

async fn sample_work(
    sandbox: &Sandbox,
    running: &mut RunningSandbox,
    last: &mut LastSample,
) -> Finding {
    let (events, work) = (running.capturer.count_events(), &running.unsaved_work);
    let is_resting = work.watch.is_resting(work.now_ms());
    let is_known = |(then, at): (Option<u64>, Instant)| {
        events.is_some() && then == events && at.elapsed() < LONGEST_REST
    };
    if !(is_resting && last.is_some_and(is_known)) {
        *last = Some((events, Instant::now()));
        let is_tool = |pid| sandbox.file_tools().contains(pid);
        let sample = match events {
            Some(_) => running.capturer.sample_work(&is_tool).await,
            None => list_processes(running, is_tool).await,
        };
        if let Some(sample) = sample {
            let now = running.unsaved_work.now_ms();
            running.unsaved_work.watch.add_sample(&sample, now);
        }
    }
    let work = &running.unsaved_work;
    if is_checkpoint_due(running) {
        Finding::EndOfWork
    } else if work.watch.is_resting(work.now_ms()) {
        Finding::Rest
    } else {
        Finding::Work
    }
}

/// Samples a sandbox that the host cannot look into. It learns only which processes live.
async fn list_processes(
    running: &RunningSandbox,
    is_tool: impl Fn(u32) -> bool,
) -> Option<WorkSample> {
    let inside = running.list_members().first()?.inside.clone();
    let listed = tokio::time::timeout(INIT_TIME, inside.list_processes()).await;
    let pids = listed.ok()?.ok()?.into_iter().map(|process| process.pid);
    let child = ProcessState {
        parent: Some(UNKNOWN_PARENT),
        cpu_ns: 0,
    };
    let mut sample = WorkSample::default();
    let programs = pids.filter(|pid| *pid != 1 && !is_tool(*pid));
    sample.processes.extend(programs.map(|pid| (pid, child)));
    let parent = ProcessState {
        parent: None,
        ..child
    };
    sample.processes.insert(UNKNOWN_PARENT, parent);
    Some(sample)
}
