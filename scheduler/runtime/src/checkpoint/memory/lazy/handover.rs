//! Starts the page server of a sandbox, and hands the restored, stopped processes over to it.

use crate::checkpoint::criu::target::CriuTarget;
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::duplicate_from;
use crate::checkpoint::memory::layout::StoredRun;
use crate::checkpoint::memory::sandbox_prints::SandboxPrints;
use crate::fingerprints::Fingerprinter;
use crate::page_server::job::{self, Handover, Job, LazyMemory, LazyProcess, Start};
use crate::page_server::packs::{PackDir, PackReader, Pause, locate_run};
use crate::page_server::process::ARGUMENT;
use crate::page_server::ranges::{Run, Runs};
use crate::page_server::slots::SlotChannel;
use crate::pagemap::list_present;
use crate::userfault::{self, Userfault, Writes};
use rustix::fs::{FlockOperation, flock};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::process::{Child, Command};

/// The most bytes that are written into a process at once.
const BATCH_BYTES: u64 = 1 << 20;
/// A search for present pages reads through a smaller gap, and begins anew behind a larger one.
const MAX_GAP_BYTES: u64 = 16 << 20;

/// The memory that the images of a restore lack, and its source.
#[derive(Debug, Clone)]
pub struct LazyRestore {
    pub memory: Arc<LazyMemory>,
    pub packs: PackDir,
    /// Calls [`crate::run_page_server`] if its first argument is [`crate::PAGE_SERVER_ARGUMENT`].
    pub server_program: PathBuf,
    /// The time after which the restored processes get their remaining pages unasked.
    pub fill_after: Option<Duration>,
    /// The memory that forked children may take for copies of pages. Beyond it, a process that
    /// forks gets all its pages.
    pub max_copied_bytes: u64,
    /// For the packs that a process reads in sequence.
    pub slots: Option<Arc<SlotChannel>>,
}

/// A page server that waits for its processes. Dropping this before [`Self::finish`] kills it.
pub(crate) struct Handovers {
    lazy: LazyRestore,
    server: Option<Child>,
    socket: UnixStream,
    time_limit: Duration,
    /// The pids inside of the processes that have all their pages.
    complete: BTreeSet<i32>,
    prints: SandboxPrints,
}

impl Handovers {
    /// Starts the server, which gets ready while CRIU works.
    pub(crate) fn begin(target: &CriuTarget, lazy: LazyRestore) -> io::Result<Self> {
        let (record, dir) = (&target.record, target.bundle.join(job::DIR));
        fs::create_dir(&dir)?;
        let freezer = target.cgroups.freezer_dir(&record.cgroup);
        let job = Job {
            memory: LazyMemory::clone(&lazy.memory),
            pack_dir: lazy.packs.0.clone(),
            procs_file: freezer.map_err(io::Error::other)?.join("cgroup.procs"),
            fill_after: lazy.fill_after,
            max_copied_bytes: lazy.max_copied_bytes,
        };
        job::send(File::create(dir.join(job::JOB_FILE))?, &job)?;
        // It gets its name when it is locked. The server inherits the lock as its output.
        let part = dir.join("part");
        let mut needed = File::create(&part)?;
        needed.write_all(lazy.memory.packs.as_flattened())?;
        flock(&needed, FlockOperation::LockExclusive)?;
        fs::rename(part, dir.join(job::NEEDED_FILE))?;
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(record.criu_timeout))?;
        socket.set_write_timeout(Some(record.criu_timeout))?;
        let mut command = Command::new(&lazy.server_program);
        command.arg0("tidepool-pages").current_dir(&dir);
        command.args([ARGUMENT, record.name.as_str()]);
        command.stdin(OwnedFd::from(theirs)).stdout(needed);
        let server = command.stderr(Stdio::null()).process_group(0).spawn()?;
        Ok(Self {
            lazy,
            server: Some(server),
            socket,
            time_limit: record.criu_timeout,
            complete: BTreeSet::new(),
            prints: SandboxPrints::draw_key(),
        })
    }

    /// Writes all pages into the frozen processes that are `chosen` by their pid inside.
    pub(crate) fn complete_processes(
        &mut self,
        host_pids: &[i32],
        chosen: impl Fn(i32) -> bool,
    ) -> io::Result<()> {
        let memory = self.lazy.memory.clone();
        for (process, host_pid) in memory.processes.iter().zip(memory.find_pids(host_pids)?) {
            if chosen(process.pid) {
                self.write_pages(process, host_pid, &process.runs)?;
                self.complete.insert(process.pid);
            }
        }
        Ok(())
    }

    /// Registers the memory of the stopped processes, and waits until the server has them.
    pub(crate) fn finish(
        mut self,
        target: &CriuTarget,
        init_pid: i32,
        host_pids: &[i32],
        stopped: &StoppedThreads,
    ) -> io::Result<()> {
        let device = OwnedFd::from(File::open(userfault::DEVICE)?);
        let (mut processes, mut descriptors) = (Vec::new(), Vec::new());
        let (memory, writes) = (self.lazy.memory.clone(), target.shortcuts.choose_writes());
        for (index, host_pid) in memory.find_pids(host_pids)?.into_iter().enumerate() {
            let process = &memory.processes[index];
            if self.complete.contains(&process.pid) {
                continue;
            }
            let registered = create_userfault(stopped, host_pid, &device)
                .and_then(|own| own.register(&process.areas, writes).map(|()| own));
            let userfault = match registered {
                Ok(userfault) => userfault,
                // For example, the process may open no further file.
                Err(error) => {
                    tracing::info!(host_pid, %error, "a restored process gets all pages at once");
                    self.write_pages(process, host_pid, &process.runs)?;
                    continue;
                }
            };
            processes.push(Handover {
                index,
                host_pid,
                fd: userfault.0.as_raw_fd(),
                placed: self.overwrite_present(process, host_pid)?,
            });
            descriptors.push(userfault);
        }
        let slots = self.lazy.slots.as_ref();
        self.prints.has_server = writes == Writes::Untracked;
        let start = Start {
            daemon_pid: std::process::id() as i32,
            init_pid,
            processes,
            slot_fds: slots.map(|slots| [&slots.socket, &slots.memory].map(AsRawFd::as_raw_fd)),
            key: self.prints.has_server.then_some(self.prints.key),
        };
        job::send(&self.socket, &start)?;
        job::receive::<()>(&self.socket)?;
        self.server = None;
        let prints = std::mem::replace(&mut self.prints, SandboxPrints::draw_key());
        target.memory.note_restore(&target.record.name, prints);
        Ok(())
    }

    /// Fills the left-out pages that exist all the same, as neighbours in a huge page do.
    fn overwrite_present(
        &mut self,
        process: &LazyProcess,
        pid: i32,
    ) -> io::Result<Vec<Range<u64>>> {
        let owed: Runs = process.runs.iter().copied().collect();
        let mut runs = Vec::new();
        let sorted = Vec::from_iter(owed.iter());
        for near in sorted.chunk_by(|a, b| b.address - a.range().end <= MAX_GAP_BYTES) {
            let span = near[0].address..near[near.len() - 1].range().end;
            for present in list_present(pid, &span)? {
                runs.extend(owed.find(present));
            }
        }
        self.write_pages(process, pid, &runs)?;
        Ok(runs.iter().map(Run::range).collect())
    }

    fn write_pages(&mut self, process: &LazyProcess, pid: i32, runs: &[Run]) -> io::Result<()> {
        if runs.is_empty() {
            return Ok(());
        }
        let until = Instant::now() + self.time_limit;
        let pause: Pause = Box::new(move |_, time| {
            if Instant::now() > until {
                return Err(io::Error::other(
                    "the store does not send the pages in time",
                ));
            }
            std::thread::sleep(time);
            Ok(())
        });
        let names = self.lazy.memory.packs.clone();
        let mut packs = PackReader::new(self.lazy.packs.clone(), names, pause);
        let memory = File::options()
            .write(true)
            .open(format!("/proc/{pid}/mem"))?;
        let mut buffer = vec![0; BATCH_BYTES as usize];
        for run in runs {
            let mut done = 0;
            while done < run.len {
                let batch = &mut buffer[..(run.len - done).min(BATCH_BYTES) as usize];
                if batch.len() as u64 == BATCH_BYTES {
                    packs.ask_ahead(&process.slices, run.offset + done, false);
                }
                packs.wait_for_page(&process.slices, run.offset + done)?;
                let len = packs.read(&process.slices, run.offset + done, batch)?;
                memory.write_all_at(&batch[..len], run.address + done)?;
                let written = Run {
                    address: run.address + done,
                    len: len as u64,
                    offset: run.offset + done,
                };
                self.note_written(process, written, &batch[..len])?;
                done += len as u64;
            }
        }
        Ok(())
    }

    /// The server does not list these pages, so the next dump knows them by their fingerprints.
    fn note_written(&mut self, process: &LazyProcess, run: Run, pages: &[u8]) -> io::Result<()> {
        let (printer, mut slices) = (Fingerprinter::new(self.prints.key), Vec::new());
        locate_run(&process.slices, run, &mut slices)?;
        for slice in &slices {
            let stored = StoredRun::of_slice(slice, &self.lazy.memory.packs);
            let pages = &pages[(stored.address - run.address) as usize..][..stored.len as usize];
            (self.prints.written).note(process.pid, stored, &printer.print_pages(pages));
        }
        Ok(())
    }
}

impl Drop for Handovers {
    fn drop(&mut self) {
        if let Some(server) = &mut self.server {
            let _ = server.start_kill();
        }
    }
}

/// Makes a stopped process create its userfaultfd, and takes that away from it.
fn create_userfault(stopped: &StoppedThreads, pid: i32, device: &OwnedFd) -> io::Result<Userfault> {
    let device = stopped.pass_descriptor(pid, device)?;
    let arguments = [device, userfault::NEW, userfault::NEW_FLAGS.into()];
    let created = stopped.call(pid, libc::SYS_ioctl, &arguments);
    let close = |fd| {
        // A process that keeps either descriptor must not run.
        let closed = stopped.call(pid, libc::SYS_close, &[fd]);
        closed.inspect_err(|_| stopped.kill_all())
    };
    close(device)?;
    let inside = created?;
    let own = duplicate_from(pid, inside as i32);
    close(inside)?;
    own.map(Userfault)
}
