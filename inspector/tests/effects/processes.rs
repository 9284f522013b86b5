//! Tests process events, task readings and invalid registrations.

use anyhow::{Context, Result, ensure};
use tidepool_inspector::{
    Inspector, InspectorError, InspectorOptions, Target, TaskTable, pid_ns_inode,
};

use crate::sandbox::{Watched, best_probe_set, start_sandbox};

pub(crate) fn births_execs_and_exits_are_reported() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    watched.sandbox.run("spawn 2")?;
    let effects = watched.take()?;
    ensure!(!effects.process_events_lost);
    ensure!(
        effects.born.len() == 2 && effects.execs.len() == 2 && effects.exited.len() == 2,
        "{effects:?}"
    );
    let born = &effects.born[0];
    ensure!(
        !born.is_thread() && born.parent_tgid == watched.sandbox.init(),
        "{born:?}"
    );
    ensure!(born.ns_tid > 1 && born.ns_tgid == born.ns_tid, "{born:?}");
    let exec = &effects.execs[0];
    ensure!(
        exec.path == "/bin/false" && exec.process.tid == born.tid,
        "{exec:?}"
    );
    ensure!(
        exec.process.start_boottime_ns == born.start_boottime_ns,
        "{exec:?}"
    );
    // `status` is a wait status, with the exit code in its second byte.
    let exit = &effects.exited[0];
    ensure!(
        exit.status == 1 << 8 && exit.process.tid == born.tid,
        "{exit:?}"
    );

    watched.sandbox.run("thread")?;
    let effects = watched.take()?;
    ensure!(
        effects.born.len() == 1 && effects.execs.is_empty(),
        "{effects:?}"
    );
    let thread = &effects.born[0];
    ensure!(
        thread.is_thread() && thread.ns_tgid == 1 && thread.ns_tid > 1,
        "{thread:?}"
    );
    Ok(())
}

pub(crate) fn lost_events_are_reported_once() -> Result<()> {
    // The ring buffer gets its minimum size of 64 KiB: room for about 340 events.
    let options = InspectorOptions {
        event_bytes: 1,
        ..InspectorOptions::default()
    };
    let mut watched = Watched::start(&options)?;
    watched.sandbox.run("spawn 200")?;
    ensure!(
        watched.take()?.process_events_lost,
        "600 events fitted into 64 KiB"
    );
    watched.sandbox.run("spawn 1")?;
    let effects = watched.take()?;
    ensure!(
        !effects.process_events_lost && effects.execs.len() == 1,
        "{effects:?}"
    );

    // With drains in between there is room for all events.
    for _ in 0..20 {
        watched.sandbox.run("spawn 10")?;
        watched.inspector.drain_logs();
    }
    let effects = watched.take()?;
    ensure!(
        !effects.process_events_lost && effects.execs.len() == 200,
        "{}",
        effects.execs.len()
    );
    Ok(())
}

pub(crate) fn idle_sandbox_has_not_run() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    let before = watched.settled()?;
    let mark = watched.take()?.mark;
    ensure!(
        before.tasks.len() == 1 && before.tasks[0].ns_tgid == 1,
        "{before:?}"
    );
    for _ in 0..200 {
        // A host that reads the files of a process does not make it run.
        std::fs::read(format!("/proc/{}/maps", watched.sandbox.init()))?;
        std::fs::read(format!("/proc/{}/stat", watched.sandbox.init()))?;
        let activity = watched
            .inspector
            .activity_since(watched.slot, &mark, &before)?;
        ensure!(activity.is_quiet(), "{activity:?}");
    }
    watched.sandbox.run("nothing")?;
    let ran = watched.settled()?.ran_since(&before);
    ensure!(
        ran.len() == 1 && ran[0].task.tid == watched.sandbox.init(),
        "{ran:?}"
    );
    Ok(())
}

/// Compares both ways of reading tasks, also with several pages of the fast one.
pub(crate) fn both_iterators_report_the_same_tasks() -> Result<()> {
    for plainest_form in [false, true] {
        let options = InspectorOptions {
            plainest_form,
            ..InspectorOptions::default()
        };
        let mut watched = Watched::start(&options)?;
        let whole = Inspector::load(&InspectorOptions {
            whole_readings: true,
            ..options
        })?;
        let slot = whole.register(&watched.sandbox.target()?)?;
        watched.sandbox.run("wait")?;
        let stopped = watched.sandbox.run("hold block")?;
        watched.sandbox.run(&format!("stop {stopped}"))?;
        for more in [0, 1, 50, 100, 100, 200] {
            for _ in 0..more {
                watched.sandbox.run("hold block")?;
            }
            let before = watched.inspector.quick_readings();
            let quick = watched.settled()?;
            let used = watched.inspector.quick_readings() - before;
            let all = whole.tasks(slot)?;
            ensure!(quick == all, "{more} more: {quick:?}\n{all:?}");
            // The first reading is always a slow one, which finds the first task.
            ensure!(
                used > 0,
                "{more} more: {used} quick readings of {} tasks",
                all.tasks.len()
            );
        }
        ensure!(whole.quick_readings() == 0, "not all were read");
    }
    Ok(())
}

pub(crate) fn busy_task_has_always_run() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    watched.sandbox.send("spin")?;
    ensure!(watched.sandbox.read_line()? == "spinning");
    // Readings much closer together than a tick: the counters often stand still between them.
    let mut before: TaskTable = watched.inspector.tasks(watched.slot)?;
    for round in 0..2000 {
        let now = watched.inspector.tasks(watched.slot)?;
        ensure!(
            now.ran_since(&before).len() == 1,
            "round {round}: {before:?} {now:?}"
        );
        before = now;
    }
    watched.sandbox.send("nothing")?;
    watched.sandbox.finish("spin")?;
    watched.sandbox.finish("nothing")?;
    Ok(())
}

pub(crate) fn every_command_shows_as_activity() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    for command in ["write f", "again f", "spawn 1", "nothing"] {
        watched.end_turn()?;
        let before = watched.settled()?;
        let mark = watched.take()?.mark;
        ensure!(
            watched
                .inspector
                .activity_since(watched.slot, &mark, &before)?
                .is_quiet(),
            "{command}"
        );
        watched.sandbox.run(command)?;
        let activity = watched
            .inspector
            .activity_since(watched.slot, &mark, &before)?;
        ensure!(
            !activity.is_quiet() && !activity.ran.is_empty(),
            "{command}: {activity:?}"
        );
        ensure!(
            activity.dirtied == command.ends_with(" f"),
            "{command}: {activity:?}"
        );
        ensure!(
            activity.process_events == command.starts_with("spawn"),
            "{command}: {activity:?}"
        );
        // `activity_since` took no effects.
        let taken = watched.take()?;
        ensure!(
            taken.files.is_none() != command.ends_with(" f"),
            "{command}: {taken:?}"
        );
    }
    Ok(())
}

pub(crate) fn invalid_registration_is_refused() -> Result<()> {
    let a = start_sandbox()?;
    let b = start_sandbox()?;
    let options = InspectorOptions {
        max_sandboxes: 1,
        ..InspectorOptions::default()
    };
    let inspector = Inspector::load(&options)?;
    ensure!(inspector.probes() == best_probe_set());

    let own = Target {
        pid_ns_inode: pid_ns_inode(std::process::id())?,
        ..a.target()?
    };
    ensure!(matches!(
        inspector.register(&own),
        Err(InspectorError::Namespace { .. })
    ));
    for pid_ns_inode in [0, u64::MAX] {
        let target = Target {
            pid_ns_inode,
            ..a.target()?
        };
        ensure!(matches!(
            inspector.register(&target),
            Err(InspectorError::Namespace { .. })
        ));
    }
    let gone = Target {
        upper_dir: a.upper().join("gone"),
        ..a.target()?
    };
    ensure!(matches!(
        inspector.register(&gone),
        Err(InspectorError::Upper { .. })
    ));

    let slot = inspector.register(&a.target()?)?;
    ensure!(matches!(
        inspector.register(&b.target()?),
        Err(InspectorError::TooManySandboxes { limit: 1 })
    ));
    // The same namespace again takes the place of the old one, under a new slot.
    let anew = inspector.register(&a.target()?)?;
    ensure!(matches!(inspector.take(slot), Err(InspectorError::UnknownSlot(s)) if s == slot));
    ensure!(matches!(
        inspector.tasks(slot),
        Err(InspectorError::UnknownSlot(_))
    ));
    inspector.unregister(slot);
    inspector.take(anew).context("the new slot")?;
    inspector.unregister(anew);
    inspector.register(&b.target()?)?;
    Ok(())
}
