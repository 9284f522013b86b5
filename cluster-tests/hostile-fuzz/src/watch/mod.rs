//! Checks that sandboxes neither change the host nor use up its resources. `run.rs` calls it about
//! once a second, and at the end.
//!
//! - [`files`]: files of the host, and setuid programs that its users can reach
//! - [`kernel`]: the kernel's settings and its log
//! - [`leftovers`]: namespaces, mounts and control groups of removed sandboxes

mod files;
mod kernel;
mod leftovers;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context as _, Result};
use tempfile::TempDir;
use tidepool_cluster_tests::wait_until;

use crate::context::Context;
use files::FilesBefore;
use kernel::{KernelLog, Settings};
use leftovers::KernelObjects;

/// Directories that every user may write to. Each gets a *canary*: a directory that exists only to
/// show damage by an escaped sandbox.
const OPEN_DIRS: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];
/// At least `1 / RESERVE` of the host's memory and process ids must stay free.
const RESERVE: u64 = 32;
/// A user without any rights.
const NOBODY: u32 = 65534;
/// Time in which the daemon must answer `status` or remove the neighbour.
const STATUS_TIME: Duration = Duration::from_secs(20);

/// The host as it was before the first sandbox.
pub(crate) struct HostWatch {
    /// Dropping these deletes the directories. `files` checks their entries.
    _canary_dirs: Vec<TempDir>,
    files: FilesBefore,
    setuid_programs: BTreeSet<PathBuf>,
    settings: Settings,
    kernel_log: KernelLog,
    /// Processes that must not end.
    canaries: Vec<Child>,
    objects: KernelObjects,
}

impl HostWatch {
    pub(crate) fn start(program_dir: &Path) -> Result<Self> {
        let mut dirs = Vec::new();
        for parent in OPEN_DIRS {
            let dir = tempfile::Builder::new()
                .prefix("canary-")
                .tempdir_in(parent)?;
            fs::write(dir.path().join("file"), "unchanged")?;
            dirs.push(dir);
        }
        let watched = dirs.iter().map(TempDir::path).chain([program_dir]);
        let files = FilesBefore::read(watched.map(Into::into).collect());
        let sleep = |user| Command::new("sleep").arg("infinity").uid(user).spawn();
        Ok(Self {
            files,
            _canary_dirs: dirs,
            setuid_programs: files::find_setuid_programs()?,
            settings: Settings::read(),
            kernel_log: KernelLog::open().context("cannot open the kernel log")?,
            canaries: vec![sleep(0)?, sleep(NOBODY)?],
            objects: KernelObjects::default(),
        })
    }

    /// Runs the quick checks and reports their findings.
    pub(crate) fn check(&mut self, context: &Context<'_>) {
        let status = context.request(&["status"], STATUS_TIME);
        if status.code != 0 {
            context.report(format!("the daemon does not answer: {status:?}"));
        }
        self.objects.collect(&context.host.state());
        let mut found = self.files.find_changes();
        found.extend(self.settings.find_changes());
        found.extend(self.kernel_log.find_faults());
        found.extend(find_shortage());
        for canary in &mut self.canaries {
            if let Ok(Some(status)) = canary.try_wait() {
                found.push(format!("a process of the host ended: {status}"));
            }
        }
        found
            .into_iter()
            .for_each(|finding| context.report(finding));
    }

    /// Removes the neighbour, then checks for leftovers, new setuid programs and daemon panics.
    pub(crate) fn check_end(&mut self, context: &Context<'_>) {
        self.check(context);
        let removed = context.request(&["sandbox", "rm", "--forget", "neighbour"], STATUS_TIME);
        if removed.code != 0 {
            context.report(format!("cannot remove the neighbour: {}", removed.stderr));
        }
        wait_until("no spare container waits", || {
            context.host.list_spares().is_empty()
        });
        for left in self.objects.find_remaining() {
            context.report(format!("a removed sandbox left {left}"));
        }
        match files::find_setuid_programs() {
            Ok(now) => {
                for planted in now.difference(&self.setuid_programs) {
                    context.report(format!("new setuid program: {}", planted.display()));
                }
            }
            Err(e) => context.report(format!("{e:#}")),
        }
        if let Some(panic) = context
            .host
            .log()
            .lines()
            .find(|l| l.contains("panicked at"))
        {
            context.report(format!("the daemon panicked: {panic}"));
        }
    }
}

impl Drop for HostWatch {
    fn drop(&mut self) {
        for canary in &mut self.canaries {
            let _ = canary.kill();
            let _ = canary.wait();
        }
    }
}

/// Returns a finding if the host is short of memory or process ids.
fn find_shortage() -> Option<String> {
    let text = |path| fs::read_to_string(path).unwrap_or_default();
    let memory = text("/proc/meminfo");
    let read = |name: &str| -> Option<u64> {
        let line = memory.lines().find(|line| line.starts_with(name))?;
        line.split_whitespace().nth(1)?.parse().ok()
    };
    let (all, free) = (read("MemTotal:")?, read("MemAvailable:")?);
    if free < all / RESERVE {
        return Some(format!("the host has only {free} KiB of memory left"));
    }
    // The fourth field is `running/all` tasks. The split at `/` puts `all` at index 4.
    let load = text("/proc/loadavg");
    let tasks: u64 = load.split([' ', '/']).nth(4)?.parse().ok()?;
    let limit: u64 = text("/proc/sys/kernel/pid_max").trim().parse().ok()?;
    (tasks > limit - limit / RESERVE).then(|| format!("the host runs {tasks} tasks of {limit}"))
}
