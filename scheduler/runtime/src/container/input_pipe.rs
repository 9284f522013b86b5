//! Writes into the input of a container's job directly, so that init copies and hashes nothing. See
//! `docs/design/96-files.md`.

use super::containers::Containers;
use crate::checkpoint::frozen::sandbox::duplicate_from;
use crate::config::SandboxName;
use crate::error::blocking;
use bytes::{Buf, Bytes};
use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat};
use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::{self, IoSlice, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use tidepool_basics::tasks;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Mutex;

/// Init's end of the input of a job. The input ends once init has closed that end too.
pub struct InputPipe {
    pipe: AsyncFd<Arc<File>>,
    /// A dump holds this, since CRIU needs the content of a pipe to rest.
    turn: Arc<Mutex<()>>,
}

impl Containers {
    /// Takes the input of the job that has the pid `inside_pid`. Returns `None` if the job has
    /// ended, or if init has no pipe to that job.
    pub async fn open_input(
        &self,
        name: &SandboxName,
        init_pid: u32,
        inside_pid: u32,
    ) -> Option<InputPipe> {
        let processes = self.resources.processes(name).await.ok()?;
        let job = (processes.iter()).find(|own| own.inside_pid.unsigned_abs() == inside_pid)?;
        let job_pid = job.pid;
        let taken = blocking(move || Ok(take_writing_end(init_pid as i32, job_pid)));
        let pipe = Arc::new(taken.await.ok()??);
        // SAFETY: an owned descriptor stays open and the same.
        let pipe = unsafe { AsyncFd::register_with_interest(pipe, Interest::WRITABLE) };
        Some(InputPipe {
            pipe: pipe.ok()?,
            turn: self.input_turns.share(name.as_str()),
        })
    }
}

/// The job may have been tampered with. So this opens nothing: it duplicates a descriptor through
/// which init can write already, and accepts only a pipe.
fn take_writing_end(init_pid: i32, job_pid: i32) -> Option<File> {
    let name = fs::read_link(format!("/proc/{job_pid}/fd/0")).ok()?;
    let number = name.to_str()?.strip_prefix("pipe:[")?.strip_suffix(']')?;
    let inode: u64 = number.parse().ok()?;
    let is_same = |link: &Path| fs::read_link(link).is_ok_and(|other| other == name);
    let entries = fs::read_dir(format!("/proc/{init_pid}/fd")).ok()?.flatten();
    entries.filter(|at| is_same(&at.path())).find_map(|at| {
        let fd = at.file_name().to_str()?.parse().ok()?;
        let end = File::from(duplicate_from(init_pid, fd).ok()?);
        let flags = fcntl_getfl(&end).ok()?;
        let is_pipe = FileType::from_raw_mode(fstat(&end).ok()?.st_mode) == FileType::Fifo;
        let is_usable = flags.contains(OFlags::WRONLY | OFlags::NONBLOCK);
        (is_pipe && is_usable && end.metadata().ok()?.ino() == inode).then_some(end)
    })
}

impl InputPipe {
    /// Writes all pieces. Waits while the job does not read, and fails once the job has ended.
    pub async fn write_all(&self, pieces: Vec<Bytes>) -> io::Result<()> {
        let mut pieces = VecDeque::from(pieces);
        pieces.retain(|piece| !piece.is_empty());
        while !pieces.is_empty() {
            let mut ready = self.pipe.writable().await?;
            let turn = self.turn.clone().lock_owned().await;
            let pipe = self.pipe.get_ref().clone();
            // A write waits for the pipe's lock, which the job holds while it writes to its disk.
            let written = tasks::spawn_blocking(move || {
                let _turn = turn;
                write_until_full(&pipe, pieces)
            });
            pieces = written.await??;
            if !pieces.is_empty() {
                ready.clear_ready();
            }
        }
        Ok(())
    }
}

/// Returns the bytes that did not fit.
fn write_until_full(mut pipe: &File, mut pieces: VecDeque<Bytes>) -> io::Result<VecDeque<Bytes>> {
    while !pieces.is_empty() {
        let slices = Vec::from_iter(pieces.iter().map(|piece| IoSlice::new(piece)));
        let mut written = match pipe.write_vectored(&slices) {
            Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => 0,
            written => written?,
        };
        while let Some(done) = pieces.pop_front_if(|piece| piece.len() <= written) {
            written -= done.len();
        }
        if let Some(first) = pieces.front_mut() {
            first.advance(written);
        }
    }
    Ok(pieces)
}
