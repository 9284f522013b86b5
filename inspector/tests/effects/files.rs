//! Tests the effects on files.

use std::collections::{BTreeSet, HashSet};
use std::fs;
use std::os::unix::fs::symlink;

use anyhow::{Context, Result, ensure};
use tidepool_inspector::{
    FileEffects, Inspector, InspectorOptions, Target, check_ext4, pid_ns_inode, rearm,
    shared_writable_mappings_of,
};
use tidepool_inspector_testing::create_scratch_dir;

use crate::cases::Case;
use crate::sandbox::{Watched, inode, list_possible_cases, start_sandbox};
use crate::sets::with_each_inode_set;
use crate::skips::check_each_case;

pub(crate) fn every_operation_dirties_its_path() -> Result<()> {
    with_each_inode_set(check_every_operation)
}

pub(crate) fn inodes_of(files: &FileEffects) -> Option<HashSet<u64>> {
    match files {
        FileEffects::Inodes(inodes) => Some(inodes.iter().map(|i| i.ino).collect()),
        FileEffects::Everything { .. } => None,
    }
}

/// Runs every case with one probe set that names inodes.
pub(crate) fn check_every_operation(options: &InspectorOptions) -> Result<()> {
    check_each_case(options, list_possible_cases().collect(), check_operation)
}

fn check_operation(watched: &mut Watched, case: &Case) -> Result<()> {
    watched.sandbox.run(&format!("prepare {}", case.name))?;
    watched.end_turn()?;
    watched.sandbox.run(&format!("act {}", case.name))?;
    let dirty = watched.dirty_paths(&watched.take()?)?;
    for path in case.dirty {
        let path = if *path == "." {
            case.name.to_owned()
        } else {
            format!("{}/{path}", case.name)
        };
        ensure!(dirty.contains(&path), "{path} is not among {dirty:?}");
    }
    // Other paths in the case's directory may be dirty too, except `still`. None outside it may be.
    let inside = format!("{}/", case.name);
    for path in &dirty {
        ensure!(
            path == case.name || path.starts_with(&inside),
            "{path} is dirty too"
        );
        ensure!(!path.ends_with("/still"), "{path} is dirty too");
    }
    ensure!(
        watched.take()?.files.is_none(),
        "the same effects are reported twice"
    );
    Ok(())
}

pub(crate) fn reading_dirties_nothing() -> Result<()> {
    with_each_inode_set(check_reading)
}

fn check_reading(options: &InspectorOptions) -> Result<()> {
    let mut watched = Watched::start(options)?;
    watched.sandbox.run("prepare append")?;
    watched.sandbox.run("prepare copy_up_of_parents")?;
    watched.sandbox.run("many upperdir 10")?;
    watched.end_turn()?;
    for round in 0..3 {
        watched.sandbox.run("read")?;
        let effects = watched.take()?;
        ensure!(
            effects.files.is_none(),
            "round {round}: {:?}",
            watched.dirty_paths(&effects)
        );
        ensure!(effects.born.is_empty() && effects.execs.is_empty() && effects.exited.is_empty());
    }
    Ok(())
}

pub(crate) fn rewrite_in_same_tick_is_seen_after_rearm() -> Result<()> {
    with_each_inode_set(check_rewrites)
}

fn check_rewrites(options: &InspectorOptions) -> Result<()> {
    let mut watched = Watched::start(options)?;
    watched.sandbox.run("write f")?;
    let upper = watched.sandbox.upper();
    let wanted = inode(&upper.join("f"))?;
    for round in 0..500 {
        // Only `rearm` may stat the file: any stat makes the next change time finer, and would
        // hide a fault of `rearm`.
        watched.take()?;
        let failed = rearm::paths(&upper, ["f"])?;
        ensure!(failed.is_empty(), "{failed:?}");
        watched.wait_if_coarse();
        watched.sandbox.run("again f")?;
        let files = watched.take()?.files;
        let seen =
            matches!(&files, FileEffects::Inodes(inodes) if inodes.iter().any(|i| i.ino == wanted));
        ensure!(seen, "round {round}: {files:?}");
    }
    Ok(())
}

pub(crate) fn store_to_mapping_is_seen_after_rearm() -> Result<()> {
    with_each_inode_set(check_stores_to_mapping)
}

fn check_stores_to_mapping(options: &InspectorOptions) -> Result<()> {
    let mut watched = Watched::start(options)?;
    watched.sandbox.run("map f")?;
    watched.end_turn()?;
    for round in 0..100 {
        watched.sandbox.run("store")?;
        let dirty = watched.dirty_paths(&watched.take()?)?;
        ensure!(dirty.contains("f"), "round {round}: {dirty:?}");
        if round % 2 == 0 {
            let failed = rearm::paths(&watched.sandbox.upper(), &dirty)?;
            ensure!(failed.is_empty(), "{failed:?}");
        } else {
            rearm::file(fs::File::open(watched.sandbox.upper().join("f"))?)?;
        }
        ensure!(
            watched.take()?.files.is_none(),
            "re-arming itself shows as an effect"
        );
    }
    Ok(())
}

pub(crate) fn mapping_of_renamed_file_is_rearmed() -> Result<()> {
    with_each_inode_set(check_renamed_mapping)
}

fn check_renamed_mapping(options: &InspectorOptions) -> Result<()> {
    let mut watched = Watched::start(options)?;
    watched.sandbox.run("map f")?;
    // The mapping shows the old name of the file.
    watched.sandbox.run("relink f g")?;
    watched.sandbox.run("store")?;
    let (upper, merged) = (watched.sandbox.upper(), watched.sandbox.merged());
    let init = watched.sandbox.init();
    for round in 0..50 {
        watched.take()?;
        let failed = rearm::mapped(&upper, &merged, [init])?;
        ensure!(failed.is_empty(), "{failed:?}");
        watched.wait_if_coarse();
        ensure!(
            watched.take()?.files.is_none(),
            "re-arming itself shows as an effect"
        );
        watched.sandbox.run("store")?;
        let dirty = watched.dirty_paths(&watched.take()?)?;
        ensure!(dirty.contains("g"), "round {round}: {dirty:?}");
    }
    // A mapping that is read-only at the time of the re-arming.
    for round in 0..50 {
        watched.sandbox.run("store")?;
        watched.sandbox.run("protect")?;
        watched.take()?;
        let failed = rearm::mapped(&upper, &merged, [init])?;
        ensure!(failed.is_empty(), "{failed:?}");
        watched.wait_if_coarse();
        watched.sandbox.run("unprotect")?;
        watched.sandbox.run("store")?;
        let dirty = watched.dirty_paths(&watched.take()?)?;
        ensure!(dirty.contains("g"), "protected, round {round}: {dirty:?}");
    }
    // The mapping's old name exists again. The second pid stands for a process that has ended.
    watched.sandbox.run("relink g f")?;
    let failed = rearm::mapped(&upper, &merged, [init, u32::MAX >> 2])?;
    ensure!(failed.is_empty(), "{failed:?}");
    Ok(())
}

pub(crate) fn rearm_stays_in_the_upper() -> Result<()> {
    let dir = create_scratch_dir()?;
    let upper = dir.path().join("upper");
    fs::create_dir(&upper)?;
    fs::write(dir.path().join("outside"), b"x")?;
    fs::write(upper.join("f"), b"x")?;
    symlink("../outside", upper.join("link"))?;
    symlink("..", upper.join("up"))?;
    rustix::fs::mknodat(
        rustix::fs::CWD,
        upper.join("pipe"),
        rustix::fs::FileType::Fifo,
        rustix::fs::Mode::from_raw_mode(0o600),
        0,
    )?;
    let failed = rearm::paths(
        &upper,
        [
            "f",
            ".",
            "pipe",
            "gone",
            "f/below",
            "up/outside",
            "../outside",
            "link",
        ],
    )?;
    let failed: BTreeSet<_> = failed
        .iter()
        .map(|(path, _)| path.to_str().unwrap_or("?"))
        .collect();
    // The link itself is re-armed like any other inode, but not its target.
    ensure!(
        failed == BTreeSet::from(["../outside", "up/outside"]),
        "{failed:?}"
    );
    Ok(())
}

pub(crate) fn shared_mappings_are_listed() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    ensure!(shared_writable_mappings_of(&watched.inspector, watched.slot)?.is_empty());
    watched.sandbox.run("map back\\012slash and blank")?;
    let mappings = shared_writable_mappings_of(&watched.inspector, watched.slot)?;
    ensure!(mappings.len() == 1, "{mappings:?}");
    ensure!(
        mappings[0].pid == watched.sandbox.init() && !mappings[0].deleted,
        "{mappings:?}"
    );
    ensure!(
        mappings[0]
            .path
            .ends_with("merged/back\\012slash and blank"),
        "{mappings:?}"
    );
    Ok(())
}

pub(crate) fn mapping_of_process_without_main_thread_is_listed() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    watched.sandbox.run("hold map=f no-main")?;
    watched.settled()?;
    let mappings = shared_writable_mappings_of(&watched.inspector, watched.slot)?;
    ensure!(
        mappings.len() == 1 && mappings[0].path.ends_with("merged/f"),
        "{mappings:?}"
    );
    Ok(())
}

pub(crate) fn overflow_reports_everything_once() -> Result<()> {
    with_each_inode_set(check_overflow)
}

fn check_overflow(options: &InspectorOptions) -> Result<()> {
    let few = InspectorOptions {
        max_dirty_inodes: 64,
        ..options.clone()
    };
    let mut watched = Watched::start(&few)?;
    watched.sandbox.run("many a 500")?;
    let files = watched.take()?.files;
    ensure!(
        matches!(&files, FileEffects::Everything { reason } if reason.contains("no room")),
        "{files:?}"
    );
    watched.sandbox.run("write f")?;
    let dirty = watched.dirty_paths(&watched.take()?)?;
    ensure!(dirty.contains("f") && dirty.contains(""), "{dirty:?}");
    ensure!(watched.take()?.files.is_none());
    Ok(())
}

pub(crate) fn unsupported_filesystem_reports_everything() -> Result<()> {
    let sandbox = start_sandbox()?;
    let upper_dir = tempfile::Builder::new()
        .prefix("tp-inspector-")
        .tempdir_in("/dev/shm")?;
    let reason = check_ext4(upper_dir.path())
        .err()
        .context("/dev/shm is not a tmpfs here")?;
    let inspector = Inspector::load(&InspectorOptions::default())?;
    let slot = inspector.register(&Target {
        pid_ns_inode: pid_ns_inode(sandbox.init())?,
        upper_dir: upper_dir.path().to_owned(),
    })?;
    inspector.take(slot)?;
    for _ in 0..3 {
        let files = inspector.take(slot)?.files;
        ensure!(
            files
                == FileEffects::Everything {
                    reason: reason.clone()
                },
            "{files:?}"
        );
    }
    Ok(())
}

pub(crate) fn no_inode_is_lost_during_drains() -> Result<()> {
    const COUNT: usize = 20_000;
    let mut watched = Watched::start(&InspectorOptions::default())?;
    let command = format!("many storm {COUNT}");
    let mut seen = HashSet::new();
    let mut takes = 0;
    watched.sandbox.send(&command)?;
    let mut last = false;
    while !last {
        last = watched.sandbox.has_line()?;
        match watched.take()?.files {
            FileEffects::Inodes(inodes) => seen.extend(inodes.into_iter().map(|i| i.ino)),
            FileEffects::Everything { reason } => {
                anyhow::bail!("everything may have changed: {reason}")
            }
        }
        takes += 1;
    }
    watched.sandbox.finish(&command)?;
    let dir = watched.sandbox.upper().join("storm");
    let mut missed = 0;
    let mut count = 0;
    for entry in fs::read_dir(dir)? {
        count += 1;
        missed += usize::from(!seen.contains(&inode(&entry?.path())?));
    }
    println!("{count} files over {takes} takes");
    ensure!(
        count == COUNT && takes > 2 && missed == 0,
        "{missed} of {count} missed in {takes} takes"
    );
    Ok(())
}

pub(crate) fn effects_are_not_reported_to_another_sandbox() -> Result<()> {
    let mut a = Watched::start(&InspectorOptions::default())?;
    let mut b = start_sandbox()?;
    let slot = a.inspector.register(&b.target()?)?;
    a.inspector.take(slot)?;
    a.sandbox.run("write of-a")?;
    b.run("many of-b 3")?;
    b.run("spawn 1")?;
    a.inspector.drain_logs();

    let of_a = a.take()?;
    ensure!(
        a.dirty_paths(&of_a)? == BTreeSet::from([String::new(), "of-a".into()]),
        "{of_a:?}"
    );
    ensure!(of_a.born.is_empty() && of_a.exited.is_empty(), "{of_a:?}");
    // The logs are shared, so the effects of `b` are drained too. They wait for its own `take`.
    let of_b = a.inspector.take(slot)?;
    let FileEffects::Inodes(inodes) = &of_b.files else {
        anyhow::bail!("{:?}", of_b.files)
    };
    let inodes: HashSet<u64> = inodes.iter().map(|i| i.ino).collect();
    for path in ["of-b", "of-b/0", "of-b/2"] {
        ensure!(
            inodes.contains(&inode(&b.upper().join(path))?),
            "{path}: {of_b:?}"
        );
    }
    ensure!(!inodes.contains(&inode(&a.sandbox.upper().join("of-a"))?));
    ensure!(of_b.born.len() == 1 && of_b.exited.len() == 1, "{of_b:?}");
    let tasks = a.inspector.tasks(slot)?.tasks;
    ensure!(
        tasks.len() == 1 && tasks[0].tid == b.init() && tasks[0].ns_tid == 1,
        "{tasks:?}"
    );
    Ok(())
}

pub(crate) fn new_slot_reports_no_effects_of_the_old_one() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    watched.sandbox.run("write left-behind")?;
    let old = watched.slot;
    watched.inspector.unregister(old);
    ensure!(
        watched.inspector.take(old).is_err(),
        "an unregistered slot answers"
    );
    watched.sandbox.run("write unwatched")?;

    watched.slot = watched.inspector.register(&watched.sandbox.target()?)?;
    ensure!(watched.slot != old);
    ensure!(matches!(
        watched.take()?.files,
        FileEffects::Everything { .. }
    ));
    watched.sandbox.run("write new")?;
    let effects = watched.take()?;
    let dirty = watched.dirty_paths(&effects)?;
    ensure!(
        dirty == BTreeSet::from([String::new(), "new".into()]),
        "{dirty:?}"
    );
    ensure!(effects.born.is_empty() && effects.exited.is_empty());
    Ok(())
}

pub(crate) fn write_by_the_watching_process_is_ignored() -> Result<()> {
    let mut watched = Watched::start(&InspectorOptions::default())?;
    watched.sandbox.run("write f")?;
    watched.end_turn()?;
    fs::write(watched.sandbox.upper().join("by-the-host"), b"x")?;
    // Writeback by a kernel thread is no change either.
    fs::File::open(watched.sandbox.upper().join("f"))?.sync_all()?;
    let effects = watched.take()?;
    ensure!(
        effects.files.is_none() && !effects.from_outside,
        "{effects:?}"
    );
    Ok(())
}
