//! [`TestSandbox`]: starts a sandbox, sends it commands and ends it.

use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{Pid, PidfdFlags, geteuid, pidfd_open};
use tempfile::TempDir;
use tidepool_inspector::{Target, check_ext4, pid_ns_inode};

use crate::inside::FLAG;

/// Far longer than any command takes. Ends a hang.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(300);

/// A running sandbox. Dropping it ends its processes, which also removes its mounts.
#[derive(Debug)]
pub struct TestSandbox<D = TempDir> {
    /// The parent of the first process, outside of its pid namespace.
    launcher: Child,
    commands: ChildStdin,
    replies: BufReader<ChildStdout>,
    init: u32,
    // Dropped last: it holds the layers of the overlay.
    dir: D,
}

impl<D: AsRef<Path>> TestSandbox<D> {
    /// Starts this program as the first process of a sandbox. Needs root.
    ///
    /// The sandbox works in an overlay over `lower` in this directory, which may already have
    /// files.
    pub fn start(dir: D) -> Result<Self> {
        ensure!(geteuid().is_root(), "a test sandbox needs root");
        for name in ["lower", "upper", "work", "merged"] {
            fs::create_dir_all(dir.as_ref().join(name))?;
        }
        let mut launcher = Command::new(std::env::current_exe()?)
            .arg(FLAG)
            .arg(dir.as_ref())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("starting a test sandbox")?;
        // Stderr is a pipe. An inherited file would change under the sandbox whenever another test
        // writes to it.
        let mut errors = launcher.stderr.take().context("no stderr")?;
        thread::spawn(move || io::copy(&mut errors, &mut io::stderr()));
        let commands = launcher.stdin.take().context("no stdin")?;
        let replies = BufReader::new(launcher.stdout.take().context("no stdout")?);
        let mut sandbox = Self {
            launcher,
            commands,
            replies,
            init: 0,
            dir,
        };
        let line = sandbox.read_line()?;
        let init = line.strip_prefix("init ").context(line.clone())?;
        sandbox.init = init.parse()?;
        Ok(sandbox)
    }

    /// Returns the directory given to [`TestSandbox::start`].
    pub fn dir(&self) -> &D {
        &self.dir
    }

    #[must_use]
    pub fn upper(&self) -> PathBuf {
        self.dir.as_ref().join("upper")
    }

    /// Returns the mount point of the overlay, which only the sandbox sees as mounted.
    #[must_use]
    pub fn merged(&self) -> PathBuf {
        self.dir.as_ref().join("merged")
    }

    /// Returns the host's process id of the first process.
    #[must_use]
    pub fn init(&self) -> u32 {
        self.init
    }

    pub fn target(&self) -> Result<Target> {
        Ok(Target {
            pid_ns_inode: pid_ns_inode(self.init)?,
            upper_dir: self.upper(),
        })
    }

    /// Runs a command of [`Inside::serve`](crate::Inside::serve) and returns its result.
    pub fn run(&mut self, command: &str) -> Result<String> {
        self.send(command)?;
        self.finish(command)
    }

    /// Sends lines without waiting for a reply.
    pub fn send(&mut self, lines: &str) -> Result<()> {
        Ok(self.commands.write_all(format!("{lines}\n").as_bytes())?)
    }

    /// Waits for the end of a command that was sent, and returns its result.
    pub fn finish(&mut self, command: &str) -> Result<String> {
        let reply = self.read_line()?;
        let (outcome, result) = reply.split_once(' ').unwrap_or((&reply, ""));
        ensure!(outcome == "ok", "{command}: {reply}");
        Ok(result.to_owned())
    }

    /// Waits for the next line from the sandbox.
    pub fn read_line(&mut self) -> Result<String> {
        ensure!(
            self.wait_for_line(HANG_TIMEOUT)?,
            "the sandbox does not answer"
        );
        let mut line = String::new();
        let length = self.replies.read_line(&mut line)?;
        ensure!(length > 0, "the sandbox ended; stderr has its error");
        Ok(line.trim_end().to_owned())
    }

    /// Returns whether the sandbox has unread output, or has closed its output.
    pub fn has_line(&self) -> Result<bool> {
        self.wait_for_line(Duration::ZERO)
    }

    fn wait_for_line(&self, limit: Duration) -> Result<bool> {
        let mut fds = [PollFd::new(self.replies.get_ref(), PollFlags::IN)];
        Ok(!self.replies.buffer().is_empty() || poll(&mut fds, Some(&limit.try_into()?))? > 0)
    }
}

impl<D> Drop for TestSandbox<D> {
    fn drop(&mut self) {
        let init = i32::try_from(self.init).ok().and_then(Pid::from_raw);
        let init = init.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        // The first process dies with its launcher, and all others with the first.
        let _ = self.launcher.kill();
        let _ = self.launcher.wait();
        if let (Some(init), Ok(limit)) = (init, HANG_TIMEOUT.try_into()) {
            let _ = poll(&mut [PollFd::new(&init, PollFlags::IN)], Some(&limit));
        }
    }
}

/// Creates a temporary directory on a file system that the inspector supports.
pub fn create_scratch_dir() -> Result<TempDir> {
    let mut reasons = Vec::new();
    for base in [std::env::temp_dir(), PathBuf::from("/var/tmp")] {
        match check_ext4(&base) {
            Ok(()) => {
                let builder = &mut tempfile::Builder::new();
                return Ok(builder.prefix("tp-inspector-").tempdir_in(base)?);
            }
            Err(reason) => reasons.push(reason),
        }
    }
    bail!(
        "no temporary directory is on ext4; set TMPDIR to one that is: {}",
        reasons.join("; ")
    )
}
