//! The start and the end of a page server's two processes. The daemon's `main` calls [`run`].
//!
//! When the last descriptor of a userfaultfd closes, missing pages become zeros. So the server
//! shares its descriptors with a guard, and either one ends the sandbox if the other dies. If both
//! die at once, the kernel kills the processes.

use super::address_space::{AddressSpace, PageSource};
use super::areas::list_processes;
use super::job::{self, FAILURE_FILE, Job, LazyMemory, Listing, NEEDED_FILE, Start};
use super::ledger::Ledger;
use super::packs::{PackDir, PackReader, Pause};
use super::server::{Companions, Server, poll};
use super::slots::{PackSlots, SlotChannel};
use crate::userfault::Userfault;
use rustix::io::fcntl_dupfd_cloexec;
use rustix::process::{
    Pid, PidfdFlags, PidfdGetfdFlags, Resource, Signal, getpgid, getpid, getrlimit, pidfd_getfd,
    pidfd_open, pidfd_send_signal, setrlimit,
};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::exit;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The first argument of a program that is to call [`run`].
pub const ARGUMENT: &str = "page-server";
/// Twice the address spaces, and the other files.
const MAX_OPEN_FILES: u64 = 20_000;
/// The highest descriptors are for the [`KillSwitch`]: four for each restored process.
const SWITCH_FDS: u64 = 512;
/// `F_SETSIG`
const SET_SIGNAL: i32 = 10;

/// Runs a page server in its working directory. Call it before any thread is started.
pub fn run() -> ! {
    // Unwinding would close descriptors of the guard too.
    std::panic::set_hook(Box::new(|panic| {
        note_failure(&panic.to_string());
        std::process::abort()
    }));
    let (mut server, switch) = start().unwrap_or_else(|e| {
        // The processes are stopped, and the daemon kills them.
        note_failure(&format!("its page server did not start: {e}"));
        exit(1)
    });
    let (served, init) = (server.run(), &server.companions.init);
    if let Err(e) = &served {
        end_sandbox(init, &e.to_string());
    }
    switch.disarm();
    let _ = fs::remove_file(NEEDED_FILE);
    if let Ok(Some(daemon)) = served {
        let _ = job::send(daemon, &Listing::default());
    }
    exit(0)
}

fn start() -> io::Result<(Server, KillSwitch)> {
    let _ = rustix::thread::set_name(c"tidepool-pages");
    for signal in [libc::SIGHUP, libc::SIGINT, libc::SIGTERM, libc::SIGPWR] {
        // SAFETY: no handler is installed. These signals are meant for the daemon.
        unsafe { libc::signal(signal, libc::SIG_IGN) };
    }
    // Fails without CAP_SYS_RESOURCE.
    let _ = fs::write("/proc/self/oom_score_adj", "-1000");
    let mut limit = getrlimit(Resource::Nofile);
    let open_files = limit.maximum.unwrap_or(u64::MAX).min(MAX_OPEN_FILES);
    limit.current = Some(open_files);
    setrlimit(Resource::Nofile, limit)?;
    let mut switch = KillSwitch::new(open_files.saturating_sub(SWITCH_FDS) as i32)?;
    let job: Job = job::receive(File::open(job::JOB_FILE)?)?;
    let listener = UnixListener::bind(job::SOCKET_FILE)?;
    let daemon = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    // If the daemon has died, CRIU may go on and let the processes run.
    let start: Start = job::receive(&daemon).inspect_err(|_| kill_all(&job.procs_file))?;

    let (daemon_pidfd, init) = (open_pid(start.daemon_pid)?, open_pid(start.init_pid)?);
    // Without slots, all packs come as files.
    let slots = (start.slot_fds).and_then(|fds| take_slots(&daemon_pidfd, fds, &job.memory).ok());
    let origins: Vec<_> = job.memory.processes.into_iter().map(Rc::new).collect();
    let mut spaces = Vec::new();
    for process in &start.processes {
        let userfault = pidfd_getfd(&daemon_pidfd, process.fd, PidfdGetfdFlags::empty())?;
        let origin = origins[process.index].clone();
        let mut ledger = Ledger::new(&origin.areas, &origin.runs);
        process.placed.iter().for_each(|r| ledger.forget_pages(r));
        let mut space = AddressSpace::new(Userfault(userfault), ledger, origin);
        space.host_pid = Some(process.host_pid);
        spaces.push(space);
        switch.arm(process.host_pid)?;
    }
    let guard = start_guard(&init)?;
    let companions = Rc::new(Companions { init, guard });
    let watched = companions.clone();
    let pause: Pause = Box::new(move |fd, time| watched.wait(fd.as_slice(), time).map(drop));
    let mut packs = PackReader::new(PackDir(job.pack_dir), job.memory.packs, pause);
    packs.slots = slots;
    let server = Server {
        spaces,
        source: PageSource::new(packs, start.key),
        companions,
        listener,
        procs_file: job.procs_file,
        fill_at: job.fill_after.map(|time| Instant::now() + time),
        max_copied_bytes: job.max_copied_bytes,
    };
    // A daemon that has died takes the stopped processes along.
    let _ = job::send(&daemon, &());
    Ok((server, switch))
}

fn take_slots(daemon: &OwnedFd, fds: [i32; 2], memory: &LazyMemory) -> io::Result<PackSlots> {
    let [socket, slots] = fds.map(|fd| pidfd_getfd(daemon, fd, PidfdGetfdFlags::empty()));
    let channel = SlotChannel {
        socket: socket?,
        memory: slots?,
    };
    PackSlots::new(
        channel,
        memory,
        File::options().write(true).open(NEEDED_FILE)?,
    )
}

fn kill_all(procs_file: &Path) {
    let pids = list_processes(procs_file).unwrap_or_default();
    for pid in pids.into_iter().filter_map(Pid::from_raw) {
        let _ = rustix::process::kill_process(pid, Signal::KILL);
    }
}

fn to_pid(pid: i32) -> io::Result<Pid> {
    Ok(Pid::from_raw(pid).ok_or(io::ErrorKind::InvalidInput)?)
}

fn open_pid(pid: i32) -> io::Result<OwnedFd> {
    Ok(pidfd_open(to_pid(pid)?, PidfdFlags::empty())?)
}

/// Starts a process with the same table of descriptors, which ends the sandbox after the server.
fn start_guard(init: &OwnedFd) -> io::Result<OwnedFd> {
    // Never closed, since the guard uses it.
    let server = std::mem::ManuallyDrop::new(pidfd_open(getpid(), PidfdFlags::empty())?);
    let flags = libc::CLONE_FILES | libc::SIGCHLD;
    // SAFETY: as `fork` in a process with one thread. The child drops nothing and never returns.
    match unsafe { libc::syscall(libc::SYS_clone, flags, 0, 0, 0, 0) } {
        -1 => Err(io::Error::last_os_error()),
        0 => {
            let _ = rustix::thread::set_name(c"tidepool-pguard");
            while !has_ended(&server, None) {}
            if fs::exists(NEEDED_FILE).unwrap_or(true) {
                end_sandbox(init, "its page server was killed");
            }
            exit(0)
        }
        guard => open_pid(guard as i32),
    }
}

fn has_ended(process: &OwnedFd, wait_time: Option<Duration>) -> bool {
    poll(&[process.as_fd()], wait_time).is_ok_and(|ready| ready[0])
}

/// Kills the sandbox, and waits until none of its processes is left. Init ends last.
fn end_sandbox(init: &OwnedFd, reason: &str) {
    if has_ended(init, Some(Duration::ZERO)) {
        return;
    }
    note_failure(reason);
    let _ = pidfd_send_signal(init, Signal::KILL);
    while !has_ended(init, None) {}
}

/// Tells the daemon the first reason.
fn note_failure(reason: &str) {
    if let Ok(mut file) = File::create_new(FAILURE_FILE) {
        let _ = file.write_all(reason.as_bytes());
    }
}

/// Pipes whose closing makes the kernel kill processes. The kernel releases the files of a dead
/// process from the highest descriptor down, so these go before any userfaultfd.
struct KillSwitch {
    lowest_fd: i32,
    ends: Vec<OwnedFd>,
}

impl KillSwitch {
    fn new(lowest_fd: i32) -> io::Result<Self> {
        // Grows the table of descriptors while CRIU works, and before the guard shares it.
        fcntl_dupfd_cloexec(io::stdin(), lowest_fd)?;
        let ends = Vec::new();
        Ok(Self { lowest_fd, ends })
    }

    /// Covers a process, and its group for the sake of its children.
    fn arm(&mut self, pid: i32) -> io::Result<()> {
        let group = getpgid(Some(to_pid(pid)?))?;
        // A group that was founded outside is not the sandbox's to lose.
        let namespace = |pid: i32| fs::read_link(format!("/proc/{pid}/ns/pid")).ok();
        let group = Some(group.as_raw_nonzero().get()).filter(|g| namespace(*g) == namespace(pid));
        for owner in [Some(pid), group.map(|group| -group)].into_iter().flatten() {
            let (reader, writer) = rustix::pipe::pipe()?;
            // The end that closes first signals the owner of the other.
            for end in [reader, writer] {
                let end = fcntl_dupfd_cloexec(end, self.lowest_fd)?;
                control(&end, libc::F_SETOWN, owner)?;
                control(&end, SET_SIGNAL, libc::SIGKILL)?;
                control(&end, libc::F_SETFL, libc::O_ASYNC)?;
                self.ends.push(end);
            }
        }
        Ok(())
    }

    fn disarm(&self) {
        for end in &self.ends {
            let _ = control(end, libc::F_SETFL, 0);
        }
    }
}

fn control(file: &OwnedFd, command: i32, value: i32) -> io::Result<()> {
    // SAFETY: the callers' commands take a number.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, value) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
