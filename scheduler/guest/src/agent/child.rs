//! Work in a forked child. The inspector ignores the writes of the agent's own process.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, WaitOptions, waitpid};

use crate::system::check;

pub(crate) struct Child {
    pub(crate) pid: i32,
    channel: UnixStream,
}

impl Child {
    /// The child waits for [`Self::begin`]. `work` must take no lock of the agent.
    pub(crate) fn fork(work: impl FnOnce() -> Result<()>) -> Result<Self> {
        let (channel, mut own) = UnixStream::pair()?;
        // SAFETY: the C library keeps its allocator usable in a child, which never returns.
        let pid = check(unsafe { libc::fork() })?;
        if pid == 0 {
            drop(channel);
            if own.read_exact(&mut [0]).is_ok()
                && let Err(e) = work()
            {
                let _ = write!(own, "{e:#}");
            }
            // SAFETY: no pointers.
            unsafe { libc::_exit(0) }
        }
        Ok(Self { pid, channel })
    }

    /// Lets it work, until it ends or runs another program.
    pub(crate) fn begin(&mut self) -> Result<()> {
        self.channel.write_all(&[1])?;
        let error = std::io::read_to_string(&self.channel)?;
        ensure!(error.is_empty(), error);
        Ok(())
    }

    pub(crate) fn wait(self) -> Result<ExitStatus> {
        let ended = waitpid(Pid::from_raw(self.pid), WaitOptions::empty())?;
        let (_, status) = ended.context("the process has not ended")?;
        Ok(ExitStatus::from_raw(status.as_raw()))
    }
}

pub(crate) fn run_in_child(work: impl FnOnce() -> Result<()>) -> Result<()> {
    let mut child = Child::fork(work)?;
    let status = child.begin().and(child.wait())?;
    ensure!(status.success(), "a process ended with {status}");
    Ok(())
}
