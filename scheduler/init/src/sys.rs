//! The system calls for init's event loop and jobs that the standard library does not offer.

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::time::Duration;
use tidepool_init::SHIELD_CAPABILITY;
use tidepool_init::message::ExitStatus;

/// Makes the kernel kill jobs before init if memory runs out.
const OOM_SCORE: &[u8] = b"100";
/// The highest signal number of Linux.
pub(crate) const MAX_SIGNAL: libc::c_int = 64;

/// Turns a negative result into the error in errno.
pub(crate) fn check(r: libc::c_int) -> io::Result<libc::c_int> {
    if r < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(r)
    }
}

/// Replaces descriptors 0, 1 and 2, which CRIU cannot dump as files of the host, by `/dev/null`.
pub(crate) fn detach_stdio() -> io::Result<()> {
    let null = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/null")?;
    for fd in 0..3 {
        // SAFETY: no pointers; nothing in this program owns the descriptors 0 to 2.
        check(unsafe { libc::dup2(null.as_raw_fd(), fd) })?;
    }
    Ok(())
}

/// Does nothing: SIGCHLD interrupts `ppoll` only if it has a handler.
extern "C" fn on_child(_: libc::c_int) {}

/// Ends the sandbox if SIGTERM comes from outside. A machine that shuts down would wait otherwise.
pub(crate) extern "C" fn on_terminate(
    _: libc::c_int,
    info: *mut libc::siginfo_t,
    _: *mut libc::c_void,
) {
    // SAFETY: the kernel passes a valid `info`, and a handler may call `_exit`.
    unsafe {
        // Only the kernel writes `SI_USER`. It shows senders of outer pid namespaces as pid 0.
        if (*info).si_code == libc::SI_USER && (*info).si_pid() == 0 {
            libc::_exit(0);
        }
    }
}

/// Hides this process's memory, and lets signals interrupt only [`wait_ready`].
pub(crate) fn prepare_process() {
    // SAFETY: pointers are to initialised values on this stack; the handlers touch no state.
    unsafe {
        // This memory holds the key of `auth.rs`. Jobs lack `SHIELD_CAPABILITY` and cannot read it.
        // If init lacks it too, hide the memory by making the process non-dumpable.
        if libc::prctl(libc::PR_CAPBSET_READ, SHIELD_CAPABILITY, 0, 0, 0) != 1 {
            libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0);
        }
        libc::umask(0o022);
        // Return freed buffers to the kernel, because every process image contains this memory.
        libc::mallopt(libc::M_MMAP_THRESHOLD, 128 * 1024);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 256 * 1024);
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = on_child as *const () as libc::sighandler_t;
        libc::sigaction(libc::SIGCHLD, &action, std::ptr::null_mut());
        action.sa_sigaction = on_terminate as *const () as libc::sighandler_t;
        action.sa_flags = libc::SA_SIGINFO;
        libc::sigaction(libc::SIGTERM, &action, std::ptr::null_mut());
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigaddset(&mut set, libc::SIGCHLD);
        libc::sigaddset(&mut set, libc::SIGTERM);
        libc::sigprocmask(libc::SIG_BLOCK, &set, std::ptr::null_mut());
    }
}

/// Forks a child that has yet to run another program. Its copy of the key stays hidden.
pub(crate) fn fork() -> io::Result<libc::pid_t> {
    // SAFETY: this process has one thread, so the child may allocate and use every lock. Pointers
    // are to values on this stack.
    unsafe {
        let mut all: libc::sigset_t = std::mem::zeroed();
        let mut before: libc::sigset_t = std::mem::zeroed();
        libc::sigfillset(&mut all);
        // Block all signals, so that none causes a core dump before the child is non-dumpable.
        libc::sigprocmask(libc::SIG_SETMASK, &all, &mut before);
        let pid = libc::fork();
        if pid == 0 {
            // This write comes first: a non-dumpable process does not own its files in `/proc`.
            let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE);
            libc::prctl(libc::PR_SET_DUMPABLE, 0, 0, 0, 0);
            // The new program gets its capabilities from the bounding set: drop the shield there.
            libc::prctl(libc::PR_CAPBSET_DROP, SHIELD_CAPABILITY, 0, 0, 0);
        }
        let result = check(pid);
        libc::sigprocmask(libc::SIG_SETMASK, &before, std::ptr::null_mut());
        result
    }
}

/// Restores the default signal handling, for a child before `exec`.
pub(crate) fn reset_signals() {
    // SAFETY: pointers are to values on this stack; invalid signal numbers are only refused.
    unsafe {
        for signal in 1..=MAX_SIGNAL {
            libc::signal(signal, libc::SIG_DFL);
        }
        let mut set: libc::sigset_t = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &set, std::ptr::null_mut());
    }
}

/// Waits until a descriptor is ready, a child has ended, or the time is over. Returns the used part
/// of `timeout`, which does not include a freeze.
pub(crate) fn wait_ready(
    fds: &mut [libc::pollfd],
    timeout: Option<Duration>,
) -> io::Result<Duration> {
    let mut left = timeout.map(|t| libc::timespec {
        tv_sec: libc::time_t::try_from(t.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_nsec: t.subsec_nanos().into(),
    });
    let spec = left
        .as_mut()
        .map_or(std::ptr::null_mut(), std::ptr::from_mut);
    let no_signals = 0_u64;
    // SAFETY: `fds`, `spec` and the kernel's signal set of 8 bytes outlive the call. Unlike the C
    // library, the system call writes the time that is left to `spec`.
    let r = unsafe {
        let (mask, mask_bytes) = (&raw const no_signals, size_of::<u64>());
        libc::syscall(
            libc::SYS_ppoll,
            fds.as_mut_ptr(),
            fds.len(),
            spec,
            mask,
            mask_bytes,
        )
    };
    match check(r as libc::c_int) {
        Err(e) if e.kind() == io::ErrorKind::Interrupted => {
            fds.iter_mut().for_each(|f| f.revents = 0);
        }
        other => drop(other?),
    }
    let left = left.map(|left| Duration::new(left.tv_sec as u64, left.tv_nsec as u32));
    Ok(timeout
        .unwrap_or_default()
        .saturating_sub(left.unwrap_or_default()))
}

/// The number of times that this process has left its CPU.
#[derive(Clone, Copy)]
pub(crate) struct Switches {
    pub(crate) voluntary: u64,
    pub(crate) forced: u64,
    /// The voluntary switches include these waits for a page.
    pub(crate) major_faults: u64,
}

impl Switches {
    /// A restore begins the counters anew, which gives large differences.
    pub(crate) fn since(self, before: Self) -> Self {
        Self {
            voluntary: self.voluntary.wrapping_sub(before.voluntary),
            forced: self.forced.wrapping_sub(before.forced),
            major_faults: self.major_faults.wrapping_sub(before.major_faults),
        }
    }
}

pub(crate) fn count_switches() -> Switches {
    // SAFETY: `usage` is a plain C structure for which zero is valid; the call fills it in.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_SELF, &mut usage);
        usage
    };
    Switches {
        voluntary: usage.ru_nvcsw as u64,
        forced: usage.ru_nivcsw as u64,
        major_faults: usage.ru_majflt as u64,
    }
}

/// Returns an ended child that [`reap`] has not reaped yet.
pub(crate) fn peek_exited() -> Option<libc::pid_t> {
    find_child(libc::WEXITED | libc::WNOWAIT)
}

/// Returns a child that a signal has stopped since the last call.
pub(crate) fn take_stopped() -> Option<libc::pid_t> {
    find_child(libc::WSTOPPED)
}

fn find_child(flags: libc::c_int) -> Option<libc::pid_t> {
    // SAFETY: `info` is a plain C structure for which zero is valid; the call fills it in.
    unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        let r = libc::waitid(libc::P_ALL, 0, &mut info, flags | libc::WNOHANG);
        (r == 0 && info.si_pid() != 0).then(|| info.si_pid())
    }
}

/// Reaps an ended child.
pub(crate) fn reap(pid: libc::pid_t) -> ExitStatus {
    let mut status = 0;
    // SAFETY: `status` outlives the call.
    unsafe { libc::waitpid(pid, &mut status, libc::WNOHANG) };
    if libc::WIFSIGNALED(status) {
        ExitStatus::Signal(libc::WTERMSIG(status))
    } else {
        ExitStatus::Code(libc::WEXITSTATUS(status))
    }
}

pub(crate) fn read_limit(resource: libc::__rlimit_resource_t) -> io::Result<libc::rlimit> {
    let mut limit = libc::rlimit {
        rlim_cur: 0,
        rlim_max: 0,
    };
    // SAFETY: `limit` outlives the call.
    check(unsafe { libc::getrlimit(resource, &raw mut limit) }).map(|_| limit)
}

pub(crate) fn set_limit(
    resource: libc::__rlimit_resource_t,
    soft: u64,
    hard: u64,
) -> io::Result<()> {
    let limit = libc::rlimit {
        rlim_cur: soft,
        rlim_max: hard,
    };
    // SAFETY: `limit` outlives the call.
    check(unsafe { libc::setrlimit(resource, &raw const limit) }).map(drop)
}

/// Creates a pipe and returns its read end and its write end.
pub(crate) fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let mut fds = [0; 2];
    // SAFETY: `fds` has room for two descriptors, which are owned from here on.
    unsafe {
        check(libc::pipe2(fds.as_mut_ptr(), libc::O_CLOEXEC))?;
        Ok((OwnedFd::from_raw_fd(fds[0]), OwnedFd::from_raw_fd(fds[1])))
    }
}

pub(crate) fn set_nonblocking(fd: &OwnedFd) -> io::Result<()> {
    // SAFETY: plain flag calls on an open descriptor.
    unsafe {
        let flags = check(libc::fcntl(fd.as_raw_fd(), libc::F_GETFL))?;
        check(libc::fcntl(
            fd.as_raw_fd(),
            libc::F_SETFL,
            flags | libc::O_NONBLOCK,
        ))?;
    }
    Ok(())
}

/// Creates a pseudo-terminal and returns our side and the job's side.
pub(crate) fn open_pty(cols: u16, rows: u16, owner: u32) -> io::Result<(OwnedFd, OwnedFd)> {
    let open = libc::O_RDWR | libc::O_NOCTTY | libc::O_CLOEXEC;
    // SAFETY: constant paths; owned descriptors; pointers are to values on this stack.
    unsafe {
        let ours = OwnedFd::from_raw_fd(check(libc::open(c"/dev/ptmx".as_ptr(), open))?);
        let unlock: libc::c_int = 0;
        check(libc::ioctl(ours.as_raw_fd(), libc::TIOCSPTLCK, &unlock))?;
        // Opened through our side, because a name in the sandbox could lead elsewhere.
        let theirs = OwnedFd::from_raw_fd(check(libc::ioctl(
            ours.as_raw_fd(),
            libc::TIOCGPTPEER,
            open,
        ))?);
        // A group of -1 leaves the group unchanged.
        check(libc::fchown(theirs.as_raw_fd(), owner, libc::gid_t::MAX))?;
        resize_pty(&ours, cols, rows)?;
        Ok((ours, theirs))
    }
}

pub(crate) fn resize_pty(fd: &OwnedFd, cols: u16, rows: u16) -> io::Result<()> {
    let size = libc::winsize {
        ws_row: rows,
        ws_col: cols,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    // SAFETY: `size` outlives the call.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCSWINSZ, &size) }).map(|_| ())
}

/// Counts the unread bytes in a pipe.
pub(crate) fn count_unread(fd: &OwnedFd) -> u64 {
    let mut n: libc::c_int = 0;
    // SAFETY: `n` outlives the call.
    match check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::FIONREAD, &mut n) }) {
        Ok(_) => u64::try_from(n).unwrap_or(0),
        Err(_) => 0,
    }
}

/// Lists the processes of the sandbox, except init and the caller.
pub(crate) fn list_other_pids() -> impl Iterator<Item = libc::pid_t> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(|pid| *pid > 1 && *pid != std::process::id() as libc::pid_t)
}

/// Reads once. Returns 0 at the end, also if the end is an error, as for a closed terminal.
pub(crate) fn read(fd: RawFd, buffer: &mut [u8]) -> io::Result<usize> {
    // SAFETY: the buffer is valid for its length.
    let n = unsafe { libc::read(fd, buffer.as_mut_ptr().cast(), buffer.len()) };
    if n >= 0 {
        return Ok(n.unsigned_abs());
    }
    let e = io::Error::last_os_error();
    if matches!(
        e.kind(),
        io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted
    ) {
        Err(e)
    } else {
        Ok(0)
    }
}

pub(crate) fn write(fd: BorrowedFd<'_>, data: &[u8]) -> io::Result<usize> {
    // SAFETY: the data is valid for its length.
    let n = unsafe { libc::write(fd.as_raw_fd(), data.as_ptr().cast(), data.len()) };
    if n >= 0 {
        Ok(n.unsigned_abs())
    } else {
        Err(io::Error::last_os_error())
    }
}

pub(crate) fn kill(target: libc::pid_t, signal: libc::c_int) -> io::Result<()> {
    // SAFETY: no pointers. No caller passes 0 (init's group), 1 (init)
    // or -1 (all processes).
    check(unsafe { libc::kill(target, signal) }).map(|_| ())
}

/// Signals every process of a session, in all its process groups.
///
/// SIGKILL also ends their tracers. A dead process stays until its tracer has seen its end, which a
/// stopped tracer never does.
pub(crate) fn kill_session(session: libc::pid_t, signal: libc::c_int) {
    let Ok(entries) = std::fs::read_dir("/proc") else {
        let _ = kill(-session, signal);
        return;
    };
    let mut members = Vec::new();
    for entry in entries.flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|n| n.parse::<libc::pid_t>().ok())
        else {
            continue;
        };
        // SAFETY: no pointers.
        if pid > 1 && unsafe { libc::getsid(pid) } == session {
            members.push(pid);
        }
    }
    if signal == libc::SIGKILL {
        let tracers: Vec<_> = members.iter().filter_map(|pid| find_tracer(*pid)).collect();
        members.extend(tracers);
    }
    // Skip the leader's group, which is signalled below: a second SIGINT makes programs quit.
    // SAFETY: no pointers.
    members.retain(|pid| unsafe { libc::getpgid(*pid) } != session);
    for pid in members {
        let _ = kill(pid, signal);
    }
    // Also reaches processes forked meanwhile. Fails if the group has ended, which is fine.
    let _ = kill(-session, signal);
}

/// Returns the process that traces another one.
fn find_tracer(pid: libc::pid_t) -> Option<libc::pid_t> {
    let status = std::fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let tracer = status.lines().find_map(|l| l.strip_prefix("TracerPid:"))?;
    tracer.trim().parse().ok().filter(|tracer| *tracer > 1)
}

pub(crate) fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut out = [0; N];
    // SAFETY: the buffer is valid for its length; 256 bytes or fewer are always filled at once.
    let n = unsafe { libc::getrandom(out.as_mut_ptr().cast(), N, 0) };
    if n == N as isize {
        Ok(out)
    } else {
        Err(io::Error::last_os_error())
    }
}
