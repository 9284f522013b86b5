//! A stand-in for the version 1 freezer cgroup, for sandboxes with threads in a signal stop.
//!
//! CRIU hangs when it seizes such a thread while it is frozen. So it reads the thread list from a
//! fifo, which holds the stopped threads back until the cgroup is thawed: see
//! `docs/design/40-stopped-threads.md`. Cgroup version 2 does not need this.
//!
//! `dump` starts a [`CriuFreezer`] before it runs CRIU.

use crate::error::{Context, Result};
use crate::mount_table::recreate_dir;
use crate::processes::{find_field, is_sleeping_in, read_lossy, read_task_state};
use rustix::fs::{FileType, Mode, OFlags};
use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_micros(500);
/// Time for thawed threads to act on their pending stop signal.
const STOP_TIME: Duration = Duration::from_secs(1);

/// The directory that CRIU takes for the cgroup, and the thread that serves it. Dropping ends both.
pub(crate) struct CriuFreezer {
    dir: PathBuf,
    finished: Arc<AtomicBool>,
    server: Option<JoinHandle<()>>,
}

impl CriuFreezer {
    /// Serves `dir` in place of a frozen cgroup. Returns nothing if none of its threads is stopped.
    pub(crate) fn start(cgroup: &Path, dir: PathBuf) -> Result<Option<Self>> {
        let mut threads = Vec::new();
        collect_threads(cgroup, &mut threads)
            .context(|| format!("cannot list the threads of {}", cgroup.display()))?;
        let (stopped, others) = split_stopped(threads);
        if stopped.is_empty() {
            return Ok(None);
        }
        let cannot_create = || format!("cannot create {}", dir.display());
        recreate_dir(&dir)?;
        let state = cgroup.join("freezer.state");
        std::os::unix::fs::symlink(&state, dir.join("freezer.state")).context(cannot_create)?;
        let fifo = dir.join("tasks");
        replace_fifo(&fifo).context(cannot_create)?;
        let finished = Arc::new(AtomicBool::new(false));
        let list = ThreadList {
            fifo,
            state,
            others,
            stopped,
            finished: finished.clone(),
        };
        let server = std::thread::Builder::new()
            .name("criu-freezer".into())
            .spawn(move || list.serve())
            .context(|| "cannot start a thread to serve CRIU".into())?;
        Ok(Some(Self {
            dir,
            finished,
            server: Some(server),
        }))
    }

    /// Returns the line of CRIU's configuration that names the directory.
    pub(crate) fn config_line(&self) -> String {
        format!("freeze-cgroup {}\n", self.dir.display())
    }
}

impl Drop for CriuFreezer {
    fn drop(&mut self) {
        self.finished.store(true, Ordering::Relaxed);
        if let Some(server) = self.server.take() {
            let _ = server.join();
        }
        let _ = fs::remove_dir_all(&self.dir);
    }
}

/// The content of the cgroup's `tasks` file, in the order in which CRIU must seize the threads.
struct ThreadList {
    fifo: PathBuf,
    state: PathBuf,
    others: Vec<i32>,
    stopped: Vec<i32>,
    finished: Arc<AtomicBool>,
}

impl ThreadList {
    fn serve(&self) {
        while !self.finished.load(Ordering::Relaxed) {
            match self.send() {
                // CRIU may read the list again.
                Ok(()) => {}
                // CRIU has not opened the fifo yet.
                Err(e) if e.raw_os_error() == Some(libc::ENXIO) => {
                    std::thread::sleep(POLL_INTERVAL);
                }
                // CRIU closed the fifo; it may open it again.
                Err(e) if e.kind() == io::ErrorKind::BrokenPipe => {}
                Err(e) => {
                    tracing::warn!(error = %e, "cannot pass the list of stopped threads to CRIU");
                    return;
                }
            }
        }
    }

    /// Sends the list once: all other threads, then the stopped ones after a thaw.
    fn send(&self) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let fifo = rustix::fs::open(&self.fifo, flags, Mode::empty())?;
        if let Some(first) = self.others.first() {
            self.write(&fifo, &self.others)?;
            self.wait_until_read(&fifo)?;
            // Repeat one thread, which CRIU skips. CRIU reads it only after seizing the earlier
            // threads, so the thaw below is then safe.
            self.write(&fifo, &[*first])?;
            self.wait_until_read(&fifo)?;
        }
        fs::write(&self.state, "THAWED")?;
        self.wait_until_stopped()?;
        self.write(&fifo, &self.stopped)?;
        // A second list in this fifo would reach a slow reader as part of the first one.
        replace_fifo(&self.fifo)
    }

    fn write(&self, fifo: &OwnedFd, threads: &[i32]) -> io::Result<()> {
        let text: String = threads.iter().map(|t| format!("{t}\n")).collect();
        let mut rest = text.as_bytes();
        while !rest.is_empty() {
            match rustix::io::write(fifo, rest) {
                Ok(n) => rest = &rest[n..],
                Err(rustix::io::Errno::AGAIN) => self.pause()?,
                Err(rustix::io::Errno::INTR) => {}
                Err(e) => return Err(e.into()),
            }
        }
        Ok(())
    }

    /// Waits for threads that were frozen on their way into the stop.
    fn wait_until_stopped(&self) -> io::Result<()> {
        let until = Instant::now() + STOP_TIME;
        let runs = |tid: &i32| matches!(read_state(*tid), Some('R' | 'S' | 'D'));
        while self.stopped.iter().any(runs) && Instant::now() < until {
            self.pause()?;
        }
        Ok(())
    }

    fn wait_until_read(&self, fifo: &OwnedFd) -> io::Result<()> {
        loop {
            let mut unread = 0i32;
            // SAFETY: FIONREAD writes one int.
            if unsafe { libc::ioctl(fifo.as_raw_fd(), libc::FIONREAD, &raw mut unread) } != 0 {
                return Err(io::Error::last_os_error());
            }
            if unread == 0 {
                return Ok(());
            }
            self.pause()?;
        }
    }

    /// Sleeps for a moment. Fails once the dump is over.
    fn pause(&self) -> io::Result<()> {
        if self.finished.load(Ordering::Relaxed) {
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }
}

/// Creates a fifo at this path. A reader that has the previous fifo open keeps it.
fn replace_fifo(path: &Path) -> io::Result<()> {
    let new = path.with_extension("new");
    let mode = Mode::RUSR | Mode::WUSR;
    rustix::fs::mknodat(rustix::fs::CWD, &new, FileType::Fifo, mode, 0)?;
    fs::rename(&new, path)
}

/// Collects the threads of a cgroup and of all cgroups below it.
fn collect_threads(cgroup: &Path, threads: &mut Vec<i32>) -> io::Result<()> {
    let text = fs::read_to_string(cgroup.join("tasks"))?;
    threads.extend(text.lines().filter_map(|l| l.trim().parse::<i32>().ok()));
    for entry in fs::read_dir(cgroup)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            collect_threads(&entry.path(), threads)?;
        }
    }
    Ok(())
}

/// Splits frozen threads into the threads of stopped processes and all others.
///
/// A stop holds all threads of a process, but it may have reached only some of them, or none yet.
fn split_stopped(threads: Vec<i32>) -> (Vec<i32>, Vec<i32>) {
    let process_of = |tid: &i32| read_status(*tid, "Tgid:");
    let stopped = threads
        .iter()
        .filter(|t| is_stopped(**t) || has_pending_stop(**t));
    let stopped: BTreeSet<String> = stopped.filter_map(process_of).collect();
    if stopped.is_empty() {
        return (Vec::new(), threads);
    }
    let is_in_stopped = |tid: &i32| process_of(tid).is_some_and(|p| stopped.contains(&p));
    threads.into_iter().partition(is_in_stopped)
}

/// Returns whether a frozen thread is in a signal stop.
///
/// Since Linux 6.1 the state of every frozen thread is `D`, so its kernel function counts too.
pub(crate) fn is_stopped(tid: i32) -> bool {
    read_state(tid) == Some('T') || is_sleeping_in(tid, &["do_signal_stop"])
}

/// Returns whether a thread has a pending SIGSTOP. CRIU leaves one for each stopped process.
fn has_pending_stop(tid: i32) -> bool {
    let status = read_lossy(format!("/proc/{tid}/status")).unwrap_or_default();
    let read_mask = |field| u64::from_str_radix(find_field(&status, field)?, 16).ok();
    let pending = read_mask("SigPnd:").unwrap_or(0) | read_mask("ShdPnd:").unwrap_or(0);
    pending & (1 << (libc::SIGSTOP - 1)) != 0
}

fn read_state(tid: i32) -> Option<char> {
    read_task_state(Path::new(&format!("/proc/{tid}")))
}

fn read_status(tid: i32, field: &str) -> Option<String> {
    let status = read_lossy(format!("/proc/{tid}/status"))?;
    find_field(&status, field).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn stopped_threads_are_listed_after_the_thaw() {
        let dir = tempfile::tempdir().expect("a directory");
        let (cgroup, shown) = (dir.path().join("cgroup"), dir.path().join("shown"));
        fs::create_dir(&cgroup).expect("made");
        let mut child = std::process::Command::new("sleep")
            .arg("100")
            .spawn()
            .expect("started");
        let pid = i32::try_from(child.id()).expect("a number");
        // SAFETY: no pointers; a child of this test.
        unsafe { libc::kill(pid, libc::SIGSTOP) };
        while !is_stopped(pid) {
            std::thread::sleep(POLL_INTERVAL);
        }
        let own = std::process::id();
        fs::write(cgroup.join("tasks"), format!("{pid}\n{own}\n")).expect("written");
        fs::write(cgroup.join("freezer.state"), "FROZEN").expect("written");
        let freezer = CriuFreezer::start(&cgroup, shown.clone())
            .expect("prepared")
            .expect("one thread is stopped");
        assert_eq!(
            freezer.config_line(),
            format!("freeze-cgroup {}\n", shown.display())
        );
        let mut tasks = fs::File::open(shown.join("tasks")).expect("opened");
        let mut buffer = [0; 4096];
        let mut chunk = |tasks: &mut fs::File| {
            let n = tasks.read(&mut buffer).expect("read");
            String::from_utf8_lossy(&buffer[..n]).into_owned()
        };
        assert_eq!(chunk(&mut tasks), format!("{own}\n"));
        let state = || fs::read_to_string(cgroup.join("freezer.state")).expect("read");
        assert_eq!(state(), "FROZEN");
        assert_eq!(chunk(&mut tasks), format!("{own}\n"));
        assert_eq!(chunk(&mut tasks), format!("{pid}\n"));
        assert_eq!(state(), "THAWED");
        // Even a slow reader gets each list once, and the next one when it opens the file again.
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(chunk(&mut tasks), "");
        let mut tasks = fs::File::open(shown.join("tasks")).expect("opened");
        assert_eq!(chunk(&mut tasks), format!("{own}\n"));
        drop(freezer);
        assert!(!shown.exists());
        child.kill().expect("killed");
        child.wait().expect("gone");
        fs::write(cgroup.join("tasks"), format!("{own}\n")).expect("written");
        assert!(
            CriuFreezer::start(&cgroup, shown)
                .expect("prepared")
                .is_none()
        );
    }
}
