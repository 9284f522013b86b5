//! Tests thaw watches without a dump, with both cgroup freezers.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tidepool_inspector::{
    InspectorError, InspectorOptions, ThawBecause, ThawOutcome, ThawRan, ThawWatch,
};
use tidepool_inspector_testing::HANG_TIMEOUT;

use crate::sandbox::Watched;

/// Makes `ThawWatch::poll` ignore no process.
const NO_PID: u32 = 0;

/// A cgroup for one process. Dropping it thaws the process and removes the cgroup.
struct Freezer {
    dir: PathBuf,
    v2: bool,
    pid: u32,
}

impl Freezer {
    /// The roots of all cgroup hierarchies that can freeze, and whether each is version 2.
    fn hierarchies() -> Result<Vec<(PathBuf, bool)>> {
        let mut found = Vec::new();
        for line in fs::read_to_string("/proc/self/mountinfo")?.lines() {
            let (before, after) = line.split_once(" - ").context("mountinfo")?;
            let root = before.split(' ').nth(4).context("mountinfo")?;
            let mut after = after.split(' ');
            let kind = after.next().context("mountinfo")?;
            let options = after.next_back().context("mountinfo")?;
            if kind == "cgroup2" || kind == "cgroup" && options.split(',').any(|o| o == "freezer") {
                found.push((PathBuf::from(root), kind == "cgroup2"));
            }
        }
        ensure!(!found.is_empty(), "these tests need a cgroup freezer");
        Ok(found)
    }

    fn new(root: &Path, v2: bool, pid: u32) -> Result<Self> {
        let dir = root.join(format!("tp-inspector-{}-{pid}", std::process::id()));
        fs::create_dir(&dir).with_context(|| dir.display().to_string())?;
        let freezer = Self { dir, v2, pid };
        fs::write(freezer.dir.join("cgroup.procs"), pid.to_string())?;
        Ok(freezer)
    }

    fn freeze(&self) -> Result<()> {
        let start = Instant::now();
        self.set(true)?;
        let (file, mark) = match self.v2 {
            true => ("cgroup.events", "frozen 1"),
            false => ("freezer.state", "FROZEN"),
        };
        while !fs::read_to_string(self.dir.join(file))?.contains(mark) {
            ensure!(start.elapsed() < HANG_TIMEOUT, "it does not freeze");
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    fn thaw(&self) -> Result<()> {
        self.set(false)
    }

    fn set(&self, frozen: bool) -> Result<()> {
        let (file, text) = match (self.v2, frozen) {
            (true, true) => ("cgroup.freeze", "1"),
            (true, false) => ("cgroup.freeze", "0"),
            (false, true) => ("freezer.state", "FROZEN"),
            (false, false) => ("freezer.state", "THAWED"),
        };
        Ok(fs::write(self.dir.join(file), text)?)
    }
}

impl Drop for Freezer {
    fn drop(&mut self) {
        let _ = self.thaw();
        if let Some(root) = self.dir.parent() {
            let _ = fs::write(root.join("cgroup.procs"), self.pid.to_string());
        }
        let _ = fs::remove_dir(&self.dir);
    }
}

fn wait_for_answer(watch: &ThawWatch) -> Result<ThawOutcome> {
    let start = Instant::now();
    while start.elapsed() < HANG_TIMEOUT {
        match watch.poll(NO_PID)? {
            ThawOutcome::Pending => std::thread::sleep(Duration::from_millis(1)),
            thaw => return Ok(thaw),
        }
    }
    bail!("no answer")
}

fn has_run(thaw: &ThawOutcome, because: ThawBecause) -> bool {
    matches!(thaw, ThawOutcome::Ran(ran) if ran.iter().any(|r| r.because == because))
}

/// Rounds in which one waiting thread may count as having run. On a busy machine a thread can have
/// to wait for a lock or a page on its way back, which looks like a wake-up.
const MAX_DOUBTS: u32 = 3;

pub(crate) fn waiting_threads_have_not_run_after_a_thaw() -> Result<()> {
    for (root, v2) in Freezer::hierarchies()? {
        let mut watched = Watched::start(&InspectorOptions::default())?;
        watched.sandbox.run("wait")?;
        let threads = watched.settled()?.tasks.len();
        ensure!(threads > 8, "{threads}");
        let freezer = Freezer::new(&root, v2, watched.sandbox.init())?;
        watched.settled()?;
        let mut doubted = 0;
        for round in 0..50 {
            freezer.freeze()?;
            let watch = watched.inspector.watch_thaw(watched.slot)?;
            let before = watch.poll(NO_PID)?;
            freezer.thaw()?;
            // A thread that was frozen outside its wait counts as having run even before the thaw.
            if before != ThawOutcome::Pending {
                let what = format!("v2 {v2}, round {round}, while frozen: {before:?}");
                ensure!(
                    matches!(before, ThawOutcome::Ran(_)) && doubted < MAX_DOUBTS,
                    "{what}"
                );
                eprintln!("{what}");
                doubted += 1;
                watched.settled()?;
                continue;
            }
            let thaw = wait_for_answer(&watch)?;
            drop(watch);
            if has_run(&thaw, ThawBecause::Moved) && doubted < MAX_DOUBTS {
                doubted += 1;
                watched.settled()?;
                continue;
            }
            let ThawOutcome::Quiet { tasks, .. } = thaw else {
                bail!("v2 {v2}, round {round}: {thaw:?}");
            };
            ensure!(tasks.tasks.len() == threads);
            std::thread::sleep(Duration::from_millis(2));
            let ran = watched.inspector.tasks(watched.slot)?.ran_since(&tasks);
            ensure!(ran.is_empty(), "v2 {v2}, round {round}: {ran:?}");
        }
        // A thread that gets a command has run.
        freezer.freeze()?;
        let readings = watched.inspector.quick_readings();
        let watch = watched.inspector.watch_thaw(watched.slot)?;
        let is_quick = watched.inspector.quick_readings() > readings;
        ensure!(is_quick, "the watch has walked all tasks of the host");
        watched.sandbox.send("nothing")?;
        freezer.thaw()?;
        watched.sandbox.finish("nothing")?;
        let thaw = wait_for_answer(&watch)?;
        let init = watched.sandbox.init();
        let is_init = |ran: &ThawRan| ran.task.as_ref().is_some_and(|task| task.tid == init);
        ensure!(
            matches!(&thaw, ThawOutcome::Ran(ran) if ran.iter().any(is_init)),
            "v2 {v2}: {thaw:?}"
        );
    }
    Ok(())
}

pub(crate) fn busy_threads_have_run_after_a_thaw() -> Result<()> {
    for (root, v2) in Freezer::hierarchies()? {
        let mut watched = Watched::start(&InspectorOptions::default())?;
        watched.sandbox.send("spin")?;
        ensure!(watched.sandbox.read_line()? == "spinning");
        let freezer = Freezer::new(&root, v2, watched.sandbox.init())?;
        for round in 0..50 {
            freezer.freeze()?;
            let watch = watched.inspector.watch_thaw(watched.slot)?;
            freezer.thaw()?;
            let thaw = wait_for_answer(&watch)?;
            ensure!(
                matches!(thaw, ThawOutcome::Ran(_)),
                "v2 {v2}, round {round}"
            );
        }
        watched.sandbox.send("nothing")?;
        watched.sandbox.finish("spin")?;
        watched.sandbox.finish("nothing")?;
    }
    Ok(())
}

/// 32-bit system calls have other numbers, so the watch must not judge them as 64-bit ones.
#[cfg(target_arch = "x86_64")]
pub(crate) fn thread_in_32_bit_call_has_run() -> Result<()> {
    let (root, v2) = Freezer::hierarchies()?.remove(0);
    let mut watched = Watched::start(&InspectorOptions::default())?;
    watched.sandbox.run("old-pause")?;
    watched.settled()?;
    let freezer = Freezer::new(&root, v2, watched.sandbox.init())?;
    freezer.freeze()?;
    let watch = watched.inspector.watch_thaw(watched.slot)?;
    freezer.thaw()?;
    let thaw = wait_for_answer(&watch)?;
    ensure!(has_run(&thaw, ThawBecause::Unknown), "{thaw:?}");
    Ok(())
}

pub(crate) fn full_watch_reports_that_something_ran() -> Result<()> {
    let (root, v2) = Freezer::hierarchies()?.remove(0);
    let options = InspectorOptions {
        max_watched_tasks: 1,
        ..InspectorOptions::default()
    };
    let mut watched = Watched::start(&options)?;
    watched.sandbox.run("wait")?;
    watched.settled()?;
    let freezer = Freezer::new(&root, v2, watched.sandbox.init())?;
    watched.settled()?;
    freezer.freeze()?;
    let watch = watched.inspector.watch_thaw(watched.slot)?;
    freezer.thaw()?;
    // More than one thread enters a call.
    watched.sandbox.run("thread")?;
    let thaw = wait_for_answer(&watch)?;
    ensure!(has_run(&thaw, ThawBecause::Doubt), "{thaw:?}");
    Ok(())
}

pub(crate) fn dropped_watch_detaches_its_hooks() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    ensure!(count_attached()? == 0);
    let first = watched.inspector.watch_thaw(watched.slot)?;
    // The sandbox is not frozen, so this command runs during the watch.
    watched.sandbox.run("nothing")?;
    ensure!(matches!(wait_for_answer(&first)?, ThawOutcome::Ran(_)));
    let second = watched.inspector.watch_thaw(watched.slot)?;
    ensure!(count_attached()? == 1, "one program for all watches");
    ensure!(
        has_run(&first.poll(NO_PID)?, ThawBecause::Doubt),
        "a replaced watch still answers"
    );
    drop(first);
    ensure!(count_attached()? == 1, "the second watch goes on");
    watched.sandbox.run("nothing")?;
    ensure!(matches!(wait_for_answer(&second)?, ThawOutcome::Ran(_)));
    drop(second);
    ensure!(count_attached()? == 0);

    let third = watched.inspector.watch_thaw(watched.slot)?;
    watched.inspector.unregister(watched.slot);
    ensure!(matches!(
        third.poll(NO_PID),
        Err(InspectorError::UnknownSlot(slot)) if slot == watched.slot
    ));
    ensure!(matches!(
        watched.inspector.watch_thaw(watched.slot),
        Err(InspectorError::UnknownSlot(_))
    ));
    drop(third);
    ensure!(count_attached()? == 0);
    Ok(())
}

/// How many programs of this process are attached to the entry of system calls.
fn count_attached() -> Result<usize> {
    let mut count = 0;
    for entry in fs::read_dir("/proc/self/fdinfo")? {
        // A listed descriptor may have been closed since.
        let text = fs::read_to_string(entry?.path()).unwrap_or_default();
        count += usize::from(text.lines().any(|l| {
            l.strip_prefix("tp_name:")
                .is_some_and(|n| n.trim() == "sys_enter")
        }));
    }
    Ok(count)
}
