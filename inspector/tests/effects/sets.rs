//! Tests every probe set that this kernel supports with the same operations.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use tidepool_inspector::{FileEffects, Inspector, InspectorError, InspectorOptions, ProbeSet};

use crate::files::{check_every_operation, inodes_of};
use crate::sandbox::{
    Watched, best_probe_set, inode, is_linux_at_least, list_possible_cases, start_sandbox,
};

fn only(set: ProbeSet) -> InspectorOptions {
    InspectorOptions {
        probe_set: Some(set),
        ..InspectorOptions::default()
    }
}

/// Runs a test with the probe sets `ctime` and `ext4`, and with `ext4` as old kernels get it.
///
/// On a kernel that is too old for `ctime`, it runs the test with the set that a host would choose.
pub(crate) fn with_each_inode_set(test: impl Fn(&InspectorOptions) -> Result<()>) -> Result<()> {
    if !is_linux_at_least(6, 13) {
        return test(&InspectorOptions::default());
    }
    for (set, plainest_form) in [
        (ProbeSet::Ctime, false),
        (ProbeSet::Ext4, false),
        (ProbeSet::Ext4, true),
    ] {
        let options = InspectorOptions {
            plainest_form,
            ..only(set)
        };
        test(&options).with_context(|| format!("{set}, the plainest form: {plainest_form}"))?;
    }
    Ok(())
}

pub(crate) fn trampoline_set_sees_every_operation_or_is_refused() -> Result<()> {
    match Inspector::load(&only(ProbeSet::Trampoline)) {
        Ok(_) => check_every_operation(&only(ProbeSet::Trampoline)),
        // The kernel may forbid trampolines. Any other reason for the refusal fails the test.
        Err(e @ InspectorError::Unsupported { .. }) => {
            let text = format!("{e:?}");
            ensure!(text.contains("not permitted"), "{text}");
            println!("trampolines are forbidden here");
            Ok(())
        }
        Err(e) => bail!(e),
    }
}

#[cfg(target_arch = "x86_64")]
pub(crate) fn syscalls_set_reports_possible_changes() -> Result<()> {
    // A mapping or an io_uring would make all later readings report `Everything`.
    // `syscalls_set_reports_mapped_files` tests them.
    let lasting = ["mapping", "store", "io_uring"];
    let cases = Vec::from_iter(
        list_possible_cases().filter(|case| !lasting.iter().any(|n| case.name.contains(n))),
    );
    let options = only(ProbeSet::Syscalls);
    crate::skips::check_each_case(&options, cases.clone(), |watched, case| {
        watched.sandbox.run(&format!("prepare {}", case.name))?;
        watched.take()?;
        watched.sandbox.run(&format!("act {}", case.name))?;
        match watched.take()?.files {
            FileEffects::Everything { reason } if reason.contains("system call") => {}
            other => bail!("{other:?}"),
        }
        let again = watched.take()?.files;
        ensure!(again.is_none(), "twice: {again:?}");
        Ok(())
    })?;
    crate::skips::repeat_after_skips(|| check_harmless_calls(&options, &cases))
}

#[cfg(target_arch = "x86_64")]
fn check_harmless_calls(options: &InspectorOptions, cases: &[&crate::cases::Case]) -> Result<()> {
    let mut watched = Watched::start(options)?;
    // The cases leave files of each kind to read.
    for case in cases {
        watched.sandbox.run(&format!("prepare {}", case.name))?;
        watched.sandbox.run(&format!("act {}", case.name))?;
    }
    watched.take()?;
    for _ in 0..3 {
        watched.sandbox.run("read")?;
        let files = watched.take()?.files;
        ensure!(files.is_none(), "reading: {files:?}");
    }
    // Children that start and end change no files.
    watched.sandbox.run("spawn 3")?;
    let effects = watched.take()?;
    ensure!(effects.files.is_none(), "{:?}", effects.files);
    ensure!(effects.born.len() == 3, "{:?}", effects.born);
    Ok(())
}

#[cfg(target_arch = "x86_64")]
pub(crate) fn syscalls_set_reports_mapped_files() -> Result<()> {
    let mut watched = Watched::start(&only(ProbeSet::Syscalls))?;
    watched.sandbox.run("map f")?;
    watched.take()?;
    for round in 0..3 {
        watched.sandbox.run("store")?;
        let files = watched.take()?.files;
        ensure!(
            matches!(&files, FileEffects::Everything { reason } if reason.contains("mapped")),
            "round {round}: {files:?}"
        );
    }
    let mut watched = Watched::start(&only(ProbeSet::Syscalls))?;
    watched.take()?;
    for half in ["prepare", "act"] {
        watched.sandbox.run(&format!("{half} io_uring_write"))?;
    }
    for round in 0..3 {
        let files = watched.take()?.files;
        ensure!(!files.is_none(), "round {round}: {files:?}");
    }
    Ok(())
}

pub(crate) fn walk_set_reports_all_files_and_exact_tasks() -> Result<()> {
    let sandbox = start_sandbox()?;
    let inspector = Inspector::load(&only(ProbeSet::Walk))?;
    ensure!(inspector.probe_set() == "walk");
    let slot = inspector.register(&sandbox.target()?)?;
    let mut watched = Watched {
        sandbox,
        inspector,
        slot,
    };
    let before = watched.settled()?;
    let mark = watched.take()?.mark;
    ensure!(before.tasks.len() == 1, "{before:?}");
    for _ in 0..20 {
        let activity = watched.inspector.activity_since(slot, &mark, &before)?;
        ensure!(activity.is_quiet(), "{activity:?}");
        let files = watched.take()?.files;
        ensure!(matches!(files, FileEffects::Everything { .. }), "{files:?}");
    }
    for command in ["write f", "spawn 1", "nothing"] {
        let before = watched.settled()?;
        watched.sandbox.run(command)?;
        let activity = watched.inspector.activity_since(slot, &mark, &before)?;
        ensure!(
            !activity.is_quiet() && activity.dirtied,
            "{command}: {activity:?}"
        );
    }
    ensure!(matches!(
        watched.inspector.watch_thaw(slot),
        Err(InspectorError::NotInSet { .. })
    ));
    watched.inspector.unregister(slot);
    ensure!(matches!(
        watched.inspector.take(slot),
        Err(InspectorError::UnknownSlot(_))
    ));
    Ok(())
}

pub(crate) fn best_probe_set_is_chosen() -> Result<()> {
    let inspector = Inspector::load(&InspectorOptions::default())?;
    let best = best_probe_set();
    let fallbacks = inspector.fallbacks();
    ensure!(inspector.probes() == best, "not {best}: {fallbacks:?}");
    let better_sets = ProbeSet::ALL.into_iter().take_while(|set| *set != best);
    ensure!(fallbacks.len() == better_sets.count(), "{fallbacks:?}");
    Ok(())
}

pub(crate) fn hooks_are_detached_without_sandboxes() -> Result<()> {
    let inspector = Inspector::load(&InspectorOptions::default())?;
    let links = || -> Result<usize> {
        let all = std::fs::read_dir("/proc/self/fdinfo")?;
        let texts = all.filter_map(|e| std::fs::read_to_string(e.ok()?.path()).ok());
        Ok(texts.filter(|t| t.contains("link_type:")).count())
    };
    ensure!(links()? == 0, "{} before the first", links()?);
    let sandboxes = [start_sandbox()?, start_sandbox()?];
    let a = inspector.register(&sandboxes[0].target()?)?;
    let b = inspector.register(&sandboxes[1].target()?)?;
    let attached = links()?;
    ensure!(attached > 0, "nothing is attached");
    inspector.unregister(a);
    ensure!(links()? == attached, "{} with one", links()?);
    inspector.unregister(b);
    ensure!(links()? == 0, "{} after the last", links()?);
    Ok(())
}

pub(crate) fn storm_of_changes_stays_bounded() -> Result<()> {
    const FILES: u32 = 30_000;
    let options = InspectorOptions {
        max_dirty_inodes: 10_000,
        ..InspectorOptions::default()
    };
    let mut watched = Watched::start(&options)?;
    watched.sandbox.run(&format!("many storm {FILES}"))?;
    let start = Instant::now();
    let files = watched.take()?.files;
    println!(
        "a storm of {FILES} inodes was taken in {:?}",
        start.elapsed()
    );
    ensure!(matches!(files, FileEffects::Everything { .. }), "{files:?}");
    // The next reading is exact again.
    ensure!(watched.take()?.files.is_none());
    watched.sandbox.run("write f")?;
    let dirty = watched.dirty_paths(&watched.take()?)?;
    ensure!(dirty.contains("f"), "{dirty:?}");
    // With drains in between it stays exact up to the limit.
    watched.sandbox.run("many a 4000")?;
    watched.inspector.drain_logs();
    watched.sandbox.run("many b 4000")?;
    let dirty = watched.dirty_paths(&watched.take()?)?;
    ensure!(dirty.len() > 8000, "{}", dirty.len());
    Ok(())
}

pub(crate) fn storm_does_not_affect_another_sandbox() -> Result<()> {
    let options = InspectorOptions {
        max_dirty_inodes: 2_000,
        ..InspectorOptions::default()
    };
    let mut a = Watched::start(&options)?;
    let mut b = start_sandbox()?;
    let slot = a.inspector.register(&b.target()?)?;
    a.inspector.take(slot)?;
    a.sandbox.run("many storm 10000")?;
    b.run("write f")?;
    let files = a.inspector.take(slot)?.files;
    let inodes =
        inodes_of(&files).context("the changes of one sandbox made the other report everything")?;
    ensure!(inodes.contains(&inode(&b.upper().join("f"))?));
    ensure!(matches!(a.take()?.files, FileEffects::Everything { .. }));
    Ok(())
}
