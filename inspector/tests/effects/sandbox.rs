//! The sandbox of a test and its inspector.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tidepool_inspector::rearm::{self, Moment};
use tidepool_inspector::{
    Effects, FileEffects, Inspector, InspectorOptions, ProbeSet, SandboxSlot, TaskTable,
};
use tidepool_inspector_testing::{HANG_TIMEOUT, TestSandbox, create_scratch_dir};

use crate::cases::{CASES, Case};
use crate::skips::note_reading;

/// Starts a sandbox with the files of all cases in its lower layer.
pub(crate) fn start_sandbox() -> Result<TestSandbox> {
    let dir = create_scratch_dir()?;
    for case in CASES {
        let lower = dir.path().join("lower").join(case.name);
        fs::create_dir_all(lower.join("lowdir"))?;
        fs::write(lower.join("low"), vec![b'l'; 8192])?;
        fs::write(lower.join("low2"), b"second")?;
        fs::write(lower.join("lowdir/a"), b"a")?;
    }
    TestSandbox::start(dir)
}

pub(crate) fn panicking_test_leaves_no_sandbox() -> Result<()> {
    let mut started = None;
    let outcome = panic::catch_unwind(AssertUnwindSafe(|| {
        let sandbox = start_sandbox().expect("a sandbox");
        started = Some((sandbox.init(), sandbox.dir().path().to_owned()));
        panic!("on purpose");
    }));
    ensure!(outcome.is_err());
    let (init, dir) = started.context("it did not start")?;
    let stat = fs::read_to_string(format!("/proc/{init}/stat")).unwrap_or_default();
    // Its new parent may not have reaped it yet.
    ensure!(stat.is_empty() || stat.contains(") Z "), "it runs: {stat}");
    ensure!(!dir.exists(), "{} is left", dir.display());
    Ok(())
}

/// A sandbox with its own inspector.
pub(crate) struct Watched {
    pub(crate) sandbox: TestSandbox,
    pub(crate) inspector: Inspector,
    pub(crate) slot: SandboxSlot,
}

impl Watched {
    pub(crate) fn start(options: &InspectorOptions) -> Result<Self> {
        let sandbox = start_sandbox()?;
        let inspector = Inspector::load(options)?;
        let slot = inspector.register(&sandbox.target()?)?;
        let first = inspector.take(slot)?;
        ensure!(
            matches!(&first.files, FileEffects::Everything { reason } if reason.contains("first")),
            "the first reading does not report everything: {:?}",
            first.files
        );
        Ok(Self {
            sandbox,
            inspector,
            slot,
        })
    }

    pub(crate) fn take(&self) -> Result<Effects> {
        let effects = self.inspector.take(self.slot)?;
        note_reading(&effects);
        Ok(effects)
    }

    /// Ends a turn like the scheduler: take, then re-arm the dirty files.
    pub(crate) fn end_turn(&self) -> Result<()> {
        let dirty = self.dirty_paths(&self.take()?)?;
        let failed = rearm::paths(&self.sandbox.upper(), &dirty)?;
        ensure!(failed.is_empty(), "{failed:?}");
        // The end of the clock tick re-arms inodes without a path, and all inodes on kernels
        // without multigrain time stamps.
        Moment::now().outlast();
        Ok(())
    }

    /// Waits for the end of a tick on kernels without multigrain time stamps, as a host does.
    pub(crate) fn wait_if_coarse(&self) {
        if !has_multigrain_stamps() {
            Moment::now().outlast();
        }
    }

    /// Returns the dirty paths of the upper; `""` is its root. Inodes without a path in it, such as
    /// those of the work directory, are left out.
    pub(crate) fn dirty_paths(&self, effects: &Effects) -> Result<BTreeSet<String>> {
        let FileEffects::Inodes(inodes) = &effects.files else {
            bail!("everything may have changed: {:?}", effects.files);
        };
        let dev = fs::metadata(self.sandbox.upper())?.dev();
        let paths = paths_by_inode(&self.sandbox.upper())?;
        let mut dirty = BTreeSet::new();
        for inode in inodes {
            ensure!(inode.dev == dev, "device {} instead of {dev}", inode.dev);
            dirty.extend(paths.get(&inode.ino).into_iter().flatten().cloned());
        }
        Ok(dirty)
    }

    /// Waits until all tasks rest, and returns their reading.
    pub(crate) fn settled(&self) -> Result<TaskTable> {
        let start = Instant::now();
        let mut before = self.inspector.tasks(self.slot)?;
        while start.elapsed() < HANG_TIMEOUT {
            std::thread::sleep(Duration::from_millis(5));
            let now = self.inspector.tasks(self.slot)?;
            if now.ran_since(&before).is_empty() {
                return Ok(now);
            }
            before = now;
        }
        bail!("the sandbox does not come to rest: {before:?}")
    }
}

/// Lists the relative paths of an upper by inode, without whiteouts, which all share one inode.
fn paths_by_inode(upper: &Path) -> Result<HashMap<u64, Vec<String>>> {
    let mut found: HashMap<u64, Vec<String>> = HashMap::new();
    let mut todo = vec![upper.to_owned()];
    while let Some(path) = todo.pop() {
        let meta = fs::symlink_metadata(&path)?;
        if meta.file_type().is_char_device() && meta.rdev() == 0 {
            continue;
        }
        let name = path.strip_prefix(upper)?.to_str().context("name")?;
        found.entry(meta.ino()).or_default().push(name.to_owned());
        if meta.is_dir() {
            for entry in fs::read_dir(&path)? {
                todo.push(entry?.path());
            }
        }
    }
    Ok(found)
}

/// Whether the kernel has multigrain time stamps (6.13): after a stat, the next change of a file
/// gets a new change time even within the same clock tick.
fn has_multigrain_stamps() -> bool {
    is_linux_at_least(6, 13)
}

/// The cases that a sandbox can run on this kernel. An overlay has `O_TMPFILE` from Linux 6.10.
pub(crate) fn list_possible_cases() -> impl Iterator<Item = &'static Case> {
    let has_tmpfile = is_linux_at_least(6, 10);
    let is_possible = move |case: &&Case| has_tmpfile || !case.name.starts_with("tmpfile");
    CASES.iter().filter(is_possible)
}

/// Returns the probe set that an inspector must choose by itself. `docs/kernels.md` has the rules.
pub(crate) fn best_probe_set() -> ProbeSet {
    // The directory is missing while ext4 is a module that is not loaded.
    let has_ext4 = Path::new("/sys/fs/ext4").exists();
    if is_linux_at_least(6, 13) {
        ProbeSet::Ctime
    } else if is_linux_at_least(6, 2) && has_ext4 {
        ProbeSet::Ext4
    } else {
        ProbeSet::Trampoline
    }
}

pub(crate) fn is_linux_at_least(major: u32, minor: u32) -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let mut parts = release.split('.').map_while(|p| p.parse::<u32>().ok());
    (parts.next(), parts.next()) >= (Some(major), Some(minor))
}

/// The inode of a path, without following a symbolic link.
pub(crate) fn inode(path: &Path) -> Result<u64> {
    Ok(fs::symlink_metadata(path)?.ino())
}
