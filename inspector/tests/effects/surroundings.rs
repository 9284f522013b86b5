//! Tests the surroundings of processes: mounts, namespaces, descriptors, limits, signals.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use tidepool_inspector::{Environment, InspectorOptions};

use crate::sandbox::Watched;

fn read_environment(watched: &Watched) -> Result<Environment> {
    let tasks = watched.settled()?.tasks;
    let living: BTreeSet<u32> = tasks.iter().filter(|t| !t.exited).map(|t| t.tgid).collect();
    let found = Environment::read(watched.sandbox.init(), &living);
    ensure!(found.unsure.is_none(), "{:?}", found.unsure);
    Ok(found)
}

pub(crate) fn mount_made_inside_is_seen() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    let before = read_environment(&watched)?;
    ensure!(
        read_environment(&watched)?
            .changes_since(&before)
            .is_empty()
    );
    watched.sandbox.run("mount here")?;
    let mounted = read_environment(&watched)?;
    let changes = mounted.changes_since(&before);
    ensure!(
        changes.len() == 1 && changes[0].contains("/here (") && changes[0].ends_with("came"),
        "{changes:?}"
    );
    watched.sandbox.run("umount here")?;
    let changes = read_environment(&watched)?.changes_since(&mounted);
    ensure!(
        changes.len() == 1 && changes[0].ends_with("is gone"),
        "{changes:?}"
    );
    ensure!(
        read_environment(&watched)?
            .changes_since(&before)
            .is_empty()
    );
    Ok(())
}

pub(crate) fn namespace_made_inside_is_seen() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    let before = read_environment(&watched)?;
    watched.sandbox.run("hold unshare=uts")?;
    let changes = read_environment(&watched)?.changes_since(&before);
    ensure!(
        changes.iter().any(|c| c.starts_with("namespace uts")),
        "{changes:?}"
    );
    Ok(())
}

/// The process sleeps all the time, so its scheduler counters do not move.
pub(crate) fn changes_to_sleeping_process_are_seen() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    watched.sandbox.run("fifo pipe")?;
    let inside: u32 = watched
        .sandbox
        .run("hold fifo=pipe listen=127.0.0.1:4711 block=usr1")?
        .parse()?;
    let tasks = watched.settled()?;
    let held = tasks.tasks.iter().find(|t| t.ns_tgid == inside);
    let held = held.context("the process")?.tgid;
    for (command, what) in [
        ("put pipe one".to_owned(), "pipe"),
        ("connect 127.0.0.1:4711".to_owned(), "socket:"),
        (format!("signal {inside}"), "signals"),
        (format!("limit {inside}"), "limits"),
    ] {
        let (before, tasks) = (read_environment(&watched)?, watched.settled()?);
        watched.sandbox.run(&command)?;
        let now = watched.settled()?;
        let ran = now.ran_since(&tasks);
        ensure!(
            !ran.iter().any(|r| r.task.tgid == held),
            "{command} made it run: {ran:?}"
        );
        let changes = read_environment(&watched)?.changes_since(&before);
        let of_it = format!("process {held} ");
        ensure!(
            changes
                .iter()
                .any(|c| format!("{c} ").replace(':', " ").starts_with(&of_it) && c.contains(what)),
            "{command}: {changes:?}"
        );
    }
    // A stop moves the counters.
    let tasks = watched.settled()?;
    watched.sandbox.run(&format!("stop {inside}"))?;
    let ran = watched.settled()?.ran_since(&tasks);
    ensure!(ran.iter().any(|r| r.task.tgid == held), "{ran:?}");
    Ok(())
}

pub(crate) fn untouched_sleeping_process_keeps_its_state() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    watched.sandbox.run("fifo pipe")?;
    watched
        .sandbox
        .run("hold fifo=pipe listen=127.0.0.1:4711 block=usr1")?;
    let (before, tasks) = (read_environment(&watched)?, watched.settled()?);
    for _ in 0..50 {
        let changes = read_environment(&watched)?.changes_since(&before);
        ensure!(changes.is_empty(), "{changes:?}");
    }
    let ran = watched.settled()?.ran_since(&tasks);
    ensure!(ran.is_empty(), "the reading made it run: {ran:?}");
    Ok(())
}

pub(crate) fn process_without_main_thread_makes_the_reading_unsure() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    watched.sandbox.run("hold no-main")?;
    let unsure = read_environment(&watched).err();
    let why = unsure.context("the reading is sure")?.to_string();
    ensure!(why.contains("main thread"), "{why}");
    Ok(())
}
