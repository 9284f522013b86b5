//! Changes to a process's own kernel state, such as its limits, pipes and locks. `Held::operate`
//! passes the `own` lines of a script here.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::net::TcpListener;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::net::{UnixDatagram, UnixStream};

use anyhow::{Context, Result, bail, ensure};
use rustix::event::epoll;
use rustix::fs::{FlockOperation, inotify};
use rustix::pty::OpenptFlags;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use super::files::noise;
use super::held::{Held, Own};

/// The operations `own listen N` and `other connect N` meet at this port plus N.
pub(super) const FIRST_PORT: u16 = 20_000;

/// Converts the result of a system call.
fn check(answer: i32) -> Result<i32> {
    ensure!(answer >= 0, "{}", std::io::Error::last_os_error());
    Ok(answer)
}

impl Held {
    pub(super) fn change_own_state(&mut self, words: &[&str]) -> Result<()> {
        let word = |i: usize| words.get(i).copied().context("too few words");
        let number = |i: usize| -> Result<u64> { Ok(word(i)?.parse()?) };
        let own = &mut self.own;
        match word(0)? {
            "name" => {
                let name = std::ffi::CString::new(word(1)?)?;
                // SAFETY: a terminated string that outlives the call.
                check(unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) })?;
            }
            // SAFETY: no pointers.
            "mask" => drop(unsafe { libc::umask(number(1)? as u32 & 0o77) }),
            // SAFETY: no pointers.
            "group" => drop(check(unsafe { libc::setpgid(0, 0) })?),
            // SAFETY: no pointers.
            "session" => drop(check(unsafe { libc::setsid() })?),
            "nice" => {
                let (which, nice) = (libc::PRIO_PROCESS, number(1)? as i32 % 19);
                // SAFETY: no pointers.
                check(unsafe { libc::setpriority(which, 0, nice) })?;
            }
            "limit" => limit_core_size(0, number(1)?)?,
            "timer" => {
                let far = libc::timeval {
                    tv_sec: 100_000 + number(1)? as i64,
                    tv_usec: 0,
                };
                let none = libc::timeval {
                    tv_sec: 0,
                    tv_usec: 0,
                };
                let timer = libc::itimerval {
                    it_interval: none,
                    it_value: far,
                };
                let old = std::ptr::null_mut();
                // SAFETY: the structure outlives the call; the old one is not asked for.
                check(unsafe { libc::setitimer(libc::ITIMER_REAL, &raw const timer, old) })?;
            }
            "pipe" => {
                let mut pipe = std::io::pipe()?;
                pipe.1.write_all(&noise(number(1)? % 60_000, 1))?;
                // A forked process may still have the old pipe. CRIU cannot dump an epoll instance
                // that watches a descriptor which only others have.
                own.poll = None;
                own.pipe = Some(pipe);
            }
            "pair" => {
                let mut pair = UnixStream::pair()?;
                pair.0.write_all(&noise(number(1)? % 20_000, 2))?;
                own.pair = Some(pair);
            }
            "memfd" => {
                let flags = rustix::fs::MemfdFlags::CLOEXEC;
                let mut file = File::from(rustix::fs::memfd_create("tp", flags)?);
                file.write_all(&noise(number(1)?, 3))?;
                own.memory = Some(file);
            }
            "shared" => own.share(number(1)? as u8)?,
            "event" => {
                // SAFETY: no pointers; the descriptor is new, so nothing else owns it.
                let fd = unsafe { OwnedFd::from_raw_fd(check(libc::eventfd(0, 0))?) };
                let mut file = File::from(fd.try_clone()?);
                file.write_all(&number(1)?.to_ne_bytes())?;
                own.descriptor = Some(fd);
            }
            "lock" => {
                let file = self.files[number(1)? as usize % self.files.len()].as_ref();
                let file = file.context("nothing held")?;
                // SAFETY: no pointers; the descriptor is open.
                check(unsafe { libc::flock(file.as_raw_fd(), libc::LOCK_EX | libc::LOCK_NB) })?;
            }
            "recordlock" => {
                let file = self.files[number(1)? as usize % self.files.len()].as_ref();
                let file = file.context("nothing held")?;
                rustix::fs::fcntl_lock(file, FlockOperation::NonBlockingLockExclusive)?;
            }
            "watch" => {
                let watch = inotify::init(inotify::CreateFlags::CLOEXEC)?;
                let events = inotify::WatchFlags::CREATE | inotify::WatchFlags::DELETE;
                inotify::add_watch(&watch, word(1)?, events)?;
                own.watch = Some(watch);
            }
            "poll" => {
                let (reader, _) = own.pipe.as_ref().context("no pipe")?;
                let poll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
                let data = epoll::EventData::new_u64(number(1)?);
                epoll::add(&poll, reader, data, epoll::EventFlags::IN)?;
                own.poll = Some(poll);
            }
            "alarm" => own.alarm = Some(create_far_alarm(number(1)?)?),
            "terminal" => {
                let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
                let ours = rustix::pty::openpt(flags)?;
                rustix::pty::unlockpt(&ours)?;
                let theirs = rustix::pty::ioctl_tiocgptpeer(&ours, flags)?;
                let (mut ours, theirs) = (File::from(ours), File::from(theirs));
                ours.write_all(word(1)?.as_bytes())?;
                own.terminal = Some((ours, theirs));
            }
            "seek" => {
                let file = self.files[number(1)? as usize % self.files.len()].as_ref();
                let mut file = file.context("nothing held")?;
                file.seek(SeekFrom::Start(number(2)?))?;
            }
            "datagrams" => own.datagrams = Some(UnixDatagram::bind(word(1)?)?),
            "listen" => {
                let port = FIRST_PORT + number(1)? as u16;
                own.listener = Some(TcpListener::bind(("127.0.0.1", port))?);
            }
            "thread" => own.start_thread()?,
            "unthread" => {
                let (end, thread) = own.thread.take().context("no thread")?;
                drop(end);
                thread.join().map_err(|_| anyhow::anyhow!("it panicked"))?;
            }
            other => bail!("no such operation on itself: {other}"),
        }
        Ok(())
    }

    /// Forgets threads after a fork: they exist only in the parent.
    pub(crate) fn forget_threads(&mut self) {
        if let Some((end, thread)) = self.own.thread.take() {
            // Joining the thread would block for ever.
            std::mem::forget(thread);
            drop(end);
        }
    }
}

impl Own {
    /// Changes anonymous memory that a process shares with its children.
    fn share(&mut self, byte: u8) -> Result<()> {
        let at = match self.shared {
            Some(at) => at,
            None => {
                let flags = libc::MAP_SHARED | libc::MAP_ANONYMOUS;
                let protection = libc::PROT_READ | libc::PROT_WRITE;
                let none = std::ptr::null_mut();
                // SAFETY: a new mapping at an address of the kernel's choice, kept for the
                // process's whole life.
                let at = unsafe { libc::mmap(none, 4096, protection, flags, -1, 0) };
                ensure!(
                    at != libc::MAP_FAILED,
                    "{}",
                    std::io::Error::last_os_error()
                );
                at as usize
            }
        };
        self.shared = Some(at);
        // SAFETY: within the mapping; operations run one at a time.
        unsafe { (at as *mut u8).add(usize::from(byte)).write_volatile(byte) };
        Ok(())
    }

    fn start_thread(&mut self) -> Result<()> {
        ensure!(self.thread.is_none(), "one is enough");
        let (mut until, end) = std::io::pipe()?;
        let builder = std::thread::Builder::new().stack_size(64 * 1024);
        let (begun, has_begun) = std::sync::mpsc::channel();
        let thread = builder.spawn(move || {
            let _ = begun.send(());
            drop(until.read(&mut [0]));
        })?;
        // Wait for the thread, or its start could change the process after the turn.
        has_begun.recv()?;
        self.thread = Some((end, thread));
        Ok(())
    }
}

/// A timer with a descriptor, due in some days.
fn create_far_alarm(seconds: u64) -> Result<OwnedFd> {
    let alarm = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
    let time = |tv_sec| Timespec { tv_sec, tv_nsec: 0 };
    let value = Itimerspec {
        it_interval: time(0),
        it_value: time(1_000_000 + seconds as i64),
    };
    timerfd_settime(&alarm, TimerfdTimerFlags::empty(), &value)?;
    Ok(alarm)
}

/// Limits the size of a process's core dumps. Pid 0 means this process.
pub(super) fn limit_core_size(pid: i32, bytes: u64) -> Result<()> {
    let new = libc::rlimit {
        rlim_cur: bytes,
        rlim_max: 1 << 40,
    };
    let old = std::ptr::null_mut();
    // SAFETY: the structure outlives the call; the old one is not asked for.
    check(unsafe { libc::prlimit(pid, libc::RLIMIT_CORE, &raw const new, old) })?;
    Ok(())
}
