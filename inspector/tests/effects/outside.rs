//! Tests changes that processes of the host make to an upper directory.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use tidepool_inspector_testing::create_scratch_dir;

use crate::sandbox::{Watched, start_sandbox};
use crate::sets::with_each_inode_set;

/// Runs a test on a sandbox with the files `f`, `d/0` and `d/1`, with the `ctime` and `ext4` sets.
fn with_each_set(test: impl Fn(&mut Watched) -> Result<()>) -> Result<()> {
    with_each_inode_set(|options| {
        let mut watched = Watched::start(options)?;
        watched.sandbox.run("many d 2")?;
        watched.sandbox.run("write f")?;
        watched.end_turn()?;
        test(&mut watched)
    })
}

/// Runs a script on the host. `$U` is the upper, `$O` is `outside`, `$PID` is the sandbox's init.
fn run_on_host(watched: &Watched, outside: &Path, script: &str) -> Result<()> {
    let status = Command::new("/bin/sh")
        .args(["-ec", script])
        .env("U", watched.sandbox.upper())
        .env("O", outside)
        .env("PID", watched.sandbox.init().to_string())
        .status()?;
    ensure!(status.success(), "{script}: {status}");
    Ok(())
}

/// Runs a script on the host that has to dirty these paths; `""` is the root of the upper.
/// A new entry may show only as a change of its directory.
fn expect_seen(watched: &Watched, outside: &Path, script: &str, paths: &[&str]) -> Result<()> {
    run_on_host(watched, outside, script)?;
    let effects = watched.take()?;
    let dirty = watched.dirty_paths(&effects)?;
    for path in paths {
        ensure!(dirty.contains(*path), "{script}: {path} not in {dirty:?}");
    }
    ensure!(effects.from_outside, "{script}: not from outside");
    expect_nothing(watched).context("it was reported twice")
}

fn expect_nothing(watched: &Watched) -> Result<()> {
    let effects = watched.take()?;
    ensure!(
        effects.files.is_none() && !effects.from_outside,
        "{effects:?}"
    );
    Ok(())
}

pub(crate) fn host_write_to_upper_is_seen() -> Result<()> {
    let dir = create_scratch_dir()?;
    with_each_set(|watched| {
        let cases: &[(&str, &[&str])] = &[
            ("echo more >>$U/f", &["f"]),
            ("chmod 600 $U/d/0", &["d/0"]),
            ("touch -d 2001-01-01 $U/d/0", &["d/0"]),
            ("echo new >$U/d/new", &["d", "d/new"]),
            ("mkdir -p $U/a/b/c/e/g/h/i/j/k/l", &[""]),
            ("mkdir $U/a/b/c/e/g/h/i/j/k/l/m", &["a/b/c/e/g/h/i/j/k/l"]),
            (
                "echo deep >$U/a/b/c/e/g/h/i/j/k/l/f",
                &["a/b/c/e/g/h/i/j/k/l/f"],
            ),
            ("ln -s f $U/link", &[""]),
            ("ln $U/f $U/d/hard", &["d", "d/hard", "f"]),
            ("mv $U/d/1 $U/a/1", &["d", "a", "a/1"]),
            ("rm $U/d/new", &["d"]),
            // Through the sandbox's own mount.
            ("echo more >>/proc/$PID/root$U/../merged/f", &["f"]),
        ];
        for (script, paths) in cases {
            expect_seen(watched, dir.path(), script, paths)?;
        }
        // The sandbox's own changes are not reported as the host's.
        watched.sandbox.run("write f2")?;
        let effects = watched.take()?;
        ensure!(!effects.from_outside, "{effects:?}");
        ensure!(watched.dirty_paths(&effects)?.contains("f2"));
        Ok(())
    })
}

pub(crate) fn file_moved_into_upper_is_followed() -> Result<()> {
    let dir = create_scratch_dir()?;
    with_each_set(|watched| {
        let at = dir.path();
        // The probes must remember these files as outside before they move into the upper.
        // `sleep 3` outlasts `QUIET_TIME` of bpf/outside.h, during which no inode is remembered.
        run_on_host(
            watched,
            at,
            "rm -rf $O/*; mkdir -p $O/t/u; echo x >$O/m; echo x >$O/l; echo x >$O/t/u/f; sleep 3",
        )?;
        run_on_host(
            watched,
            at,
            "echo x >>$O/m; echo x >>$O/l; echo x >>$O/t/u/f",
        )?;
        expect_nothing(watched)?;
        expect_seen(watched, at, "mv $O/m $U/m", &[""])?;
        expect_seen(watched, at, "echo x >>$U/m", &["m"])?;
        expect_seen(watched, at, "ln $O/l $U/l", &[""])?;
        expect_seen(watched, at, "echo x >>$O/l", &["l"])?;
        expect_seen(watched, at, "mv $O/t $U/t", &[""])?;
        expect_seen(watched, at, "echo x >>$U/t/u/f", &["t/u/f"])?;
        // A file that stays open during its move. The second write comes after the tick of the
        // move, in which only the directory shows.
        run_on_host(watched, at, "echo x >$O/h; sleep 3; echo x >>$O/h")?;
        expect_nothing(watched)?;
        expect_seen(
            watched,
            at,
            "exec 5>>$O/h; echo x >&5; mv $O/h $U/h; sleep 0.02; echo x >&5",
            &["", "h"],
        )?;
        Ok(())
    })
}

pub(crate) fn host_write_outside_uppers_is_ignored() -> Result<()> {
    let dir = create_scratch_dir()?;
    with_each_set(|watched| {
        let script = "rm -rf $O/*; for i in 1 2 3; do mkdir -p $O/x$i/y/z; echo $i >$O/x$i/y/z/f; chmod 600 $O/x$i/y/z/f; mv $O/x$i $O/z$i; done; rm -r $O/z2";
        run_on_host(watched, dir.path(), script)?;
        expect_nothing(watched)?;
        // Writes into the upper of a sandbox that is no longer registered are ignored too.
        let other = start_sandbox()?;
        let slot = watched.inspector.register(&other.target()?)?;
        watched.inspector.take(slot)?;
        let upper = other.upper();
        let write = |name: &str| run_on_host(watched, &upper, &format!("echo x >$O/{name}"));
        write("a")?;
        let seen = watched.inspector.take(slot)?;
        ensure!(seen.from_outside && !seen.files.is_none(), "{seen:?}");
        expect_nothing(watched)?;
        watched.inspector.unregister(slot);
        write("b")?;
        expect_nothing(watched)?;
        Ok(())
    })
}
