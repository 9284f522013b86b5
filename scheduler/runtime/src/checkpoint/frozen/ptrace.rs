//! Control over frozen processes by `ptrace`: stop their threads and run a system call in one.
//!
//! A thread that is traced and interrupted while frozen stops on its way out of the freezer, before
//! its next own instruction. CRIU works in the same way.
//!
//! `restore` uses this to make processes take their lost record locks again, and `dev_tty` to make
//! them open their terminal again. The repairs of `survey` and `apply` make other calls.

use super::sandbox::duplicate_from;
#[cfg(target_arch = "x86_64")]
use super::tracee::InjectedCall;
use super::tracee::{
    STOP_POLL, STOP_TIME, check_errno, is_exiting, wait_for_change, wait_for_stop, wait_unless,
};
use crate::checkpoint::criu::freezer::is_stopped;
use crate::checkpoint::repairs::files::record_locks::RecordLock;
use crate::error::{Context, Result};
use crate::processes::{has_ended, list_threads};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use std::io;
use std::marker::PhantomData;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Instant;

/// Whether stopped threads can be made to run system calls on this processor.
pub(crate) const CAN_CALL: bool = cfg!(target_arch = "x86_64");

/// A descriptor of a process.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OpenDescriptor {
    /// The host pid of the process.
    pub(crate) pid: i32,
    pub(crate) fd: i32,
    /// As for `open`, with `O_CLOEXEC`.
    pub(crate) flags: i32,
}

/// Threads that stand still because they are traced. Dropping this lets them run.
///
/// Not `Send`: only the thread that seized another one may control it.
pub(crate) struct StoppedThreads {
    threads: Vec<i32>,
    /// The threads must not run as they are: they die with this value, or with the daemon.
    is_incomplete: bool,
    not_send: PhantomData<*const ()>,
}

fn choose_options(dies_with_tracer: bool) -> usize {
    let death = if dies_with_tracer {
        libc::PTRACE_O_EXITKILL
    } else {
        0
    };
    (libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_SUSPEND_SECCOMP | death) as usize
}

impl StoppedThreads {
    /// Traces all threads of frozen processes, calls `thaw`, and waits until they have stopped.
    pub(crate) fn stop(pids: &[i32], thaw: impl FnOnce() -> Result<()>) -> Result<Self> {
        Self::stop_all(pids, thaw, false)
    }

    /// As [`Self::stop`], for processes that may run only after [`Self::release`].
    pub(crate) fn stop_incomplete(pids: &[i32], thaw: impl FnOnce() -> Result<()>) -> Result<Self> {
        Self::stop_all(pids, thaw, true)
    }

    /// As [`Self::stop`], for processes in any state. It leaves out the threads that it cannot
    /// trace, and does not wait for a thread while `is_held` says so.
    pub(crate) fn stop_reachable(
        pids: &[i32],
        thaw: impl FnOnce() -> Result<()>,
        is_held: impl Fn(i32) -> bool,
    ) -> Result<Self> {
        let mut this = Self {
            threads: Vec::new(),
            is_incomplete: false,
            not_send: PhantomData,
        };
        this.seize_all(pids, thaw, |this, tid| this.seize(tid).or(Ok(())))?;
        for &tid in &this.threads {
            // A thread that was not frozen may stop with a signal, which it must not lose.
            while let Ok(status) = wait_unless(tid, || is_exiting(tid) || is_held(tid))
                && libc::WIFSTOPPED(status)
                && status >> 16 != libc::PTRACE_EVENT_STOP
            {
                // SAFETY: no pointers into this program's memory.
                unsafe {
                    libc::ptrace(libc::PTRACE_INTERRUPT, tid, 0usize, 0usize);
                    libc::ptrace(
                        libc::PTRACE_CONT,
                        tid,
                        0usize,
                        libc::WSTOPSIG(status) as usize,
                    );
                }
            }
        }
        Ok(this)
    }

    /// Runs `work`. If the daemon dies meanwhile, the processes of these threads die too.
    pub(crate) fn bind_to_daemon<T>(&self, threads: &[i32], work: impl FnOnce() -> T) -> T {
        let set_options = |options: usize| {
            for tid in threads {
                // SAFETY: no pointers. It fails only for a thread that has not stopped.
                unsafe { libc::ptrace(libc::PTRACE_SETOPTIONS, *tid, 0usize, options) };
            }
        };
        set_options(choose_options(true));
        let result = work();
        set_options(choose_options(self.is_incomplete));
        result
    }

    pub(crate) fn release(mut self) {
        self.is_incomplete = false;
    }

    fn stop_all(
        pids: &[i32],
        thaw: impl FnOnce() -> Result<()>,
        is_incomplete: bool,
    ) -> Result<Self> {
        let mut this = Self {
            threads: Vec::new(),
            is_incomplete,
            not_send: PhantomData,
        };
        this.seize_all(pids, thaw, Self::seize)?;
        for tid in &this.threads {
            wait_for_stop(*tid).context(|| format!("thread {tid} of the sandbox did not stop"))?;
        }
        Ok(this)
    }

    fn seize_all(
        &mut self,
        pids: &[i32],
        thaw: impl FnOnce() -> Result<()>,
        seize: impl Fn(&mut Self, i32) -> Result<()>,
    ) -> Result<()> {
        // Seizing a frozen thread in a signal stop would hang. It does not run after the thaw.
        let threads = list_threads(pids).into_iter();
        let (in_stop, others): (Vec<_>, Vec<_>) = threads.partition(|tid| is_stopped(*tid));
        others.into_iter().try_for_each(|tid| seize(self, tid))?;
        thaw()?;
        in_stop.into_iter().try_for_each(|tid| seize(self, tid))
    }

    fn seize(&mut self, tid: i32) -> Result<()> {
        let cannot_trace = || format!("cannot trace thread {tid} of the sandbox");
        let options = choose_options(self.is_incomplete);
        // SAFETY: no pointers into this program's memory.
        check_errno(unsafe { libc::ptrace(libc::PTRACE_SEIZE, tid, 0usize, options) })
            .context(cannot_trace)?;
        self.threads.push(tid);
        // SAFETY: as above.
        check_errno(unsafe { libc::ptrace(libc::PTRACE_INTERRUPT, tid, 0usize, 0usize) })
            .context(cannot_trace)?;
        Ok(())
    }

    pub(crate) fn contains(&self, tid: i32) -> bool {
        self.threads.contains(&tid)
    }

    /// Fails if a thread of these processes is not stopped. It could change the code of an injected
    /// call, which runs without seccomp.
    pub(crate) fn require_all_of(&self, pids: &[i32]) -> Result<()> {
        let mut threads = list_threads(pids).into_iter();
        match threads.find(|tid| !self.contains(*tid)) {
            None => Ok(()),
            Some(tid) => Err(io::Error::other("it has just started"))
                .context(|| format!("thread {tid} of the sandbox did not stop")),
        }
    }
}

impl StoppedThreads {
    /// Makes a stopped thread run a system call with up to six plain arguments.
    pub(crate) fn call(&self, tid: i32, number: i64, arguments: &[i64]) -> io::Result<i64> {
        self.call_with(tid, number, arguments, &mut [])
    }

    /// Gives a stopped process an open file of the host, in place of its descriptor `fd`.
    pub(crate) fn replace_descriptor(
        &self,
        pid: i32,
        fd: i32,
        file: &OwnedFd,
        closes_on_exec: bool,
    ) -> io::Result<()> {
        let new = self.pass_descriptor(pid, file)?;
        let flags = if closes_on_exec { libc::O_CLOEXEC } else { 0 };
        let moved = self.call(pid, libc::SYS_dup3, &[new, fd.into(), flags.into()]);
        moved.and(self.call(pid, libc::SYS_close, &[new])).map(drop)
    }

    /// Gives a stopped process an open file of the host, and returns its descriptor there.
    pub(crate) fn pass_descriptor(&self, pid: i32, file: &OwnedFd) -> io::Result<i64> {
        let (mut pair, at) = ([0], self.find_scratch(pid)?);
        let arguments = [libc::AF_UNIX.into(), libc::SOCK_DGRAM.into(), 0, at];
        self.call_with(pid, libc::SYS_socketpair, &arguments, &mut pair)?;
        let (outer, inner) = (pair[0] & 0xffff_ffff, pair[0] >> 32);
        let sent = duplicate_from(pid, outer as i32).and_then(|outer| send_file(&outer, file));
        self.call(pid, libc::SYS_close, &[outer])?;
        // `struct msghdr` without data, then room for a control message with one descriptor.
        let mut message = [0, 0, 0, 0, at + 56, 24, 0, 0, 0, -1];
        let arguments = [inner, at, libc::MSG_DONTWAIT.into()];
        let received =
            sent.and_then(|()| self.call_with(pid, libc::SYS_recvmsg, &arguments, &mut message));
        self.call(pid, libc::SYS_close, &[inner])?;
        received?;
        Ok(i64::from(message[9] as i32))
    }

    /// Makes a stopped thread send a descriptor to the calling thread, which must be in the same
    /// network namespace.
    pub(crate) fn fetch_descriptor(&self, tid: i32, fd: i32) -> io::Result<OwnedFd> {
        // Words of a `sockaddr_un`: the family, the zero of an abstract address, and a random name.
        let address = [i64::from(libc::AF_UNIX), rand::random()];
        let name = address.map(i64::to_ne_bytes);
        let name = SocketAddr::from_abstract_name(&name.as_flattened()[3..])?;
        let mailbox = UnixDatagram::bind_addr(&name)?;
        let at = self.find_scratch(tid)?;
        let rights = i64::from(libc::SOL_SOCKET) | i64::from(libc::SCM_RIGHTS) << 32;
        // `struct msghdr` without data, a control message with one descriptor, and the address.
        let header = [at + 80, 16, 0, 0, at + 56, 24, 0];
        let mut message = [&header[..], &[20, rights, fd.into()], &address].concat();
        let arguments = [libc::AF_UNIX.into(), libc::SOCK_DGRAM.into(), 0];
        let socket = self.call(tid, libc::SYS_socket, &arguments)?;
        let arguments = [socket, at, libc::MSG_DONTWAIT.into()];
        let sent = self.call_with(tid, libc::SYS_sendmsg, &arguments, &mut message);
        sent.and(self.call(tid, libc::SYS_close, &[socket]))?;
        receive_file(&mailbox)
    }

    /// Kills a stopped process of one thread, and waits until its parent can reap it.
    pub(crate) fn kill(&mut self, pid: i32) -> io::Result<()> {
        let index = self.threads.iter().position(|tid| *tid == pid);
        self.threads.remove(index.ok_or(io::ErrorKind::NotFound)?);
        // SAFETY: no pointers. The pid is not reused while this thread traces the process.
        check_errno(unsafe { libc::kill(pid, libc::SIGKILL) }.into())?;
        while libc::WIFSTOPPED(wait_for_change(pid)?) {}
        Ok(())
    }

    /// Kills all stopped threads, so that none runs again.
    pub(crate) fn kill_all(&self) {
        for tid in &self.threads {
            // SAFETY: as above. The id of a thread stands for its process.
            unsafe { libc::kill(*tid, libc::SIGKILL) };
        }
    }
}

fn receive_file(socket: &UnixDatagram) -> io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    rustix::net::recvmsg(socket, &mut [], &mut control, flags)?;
    let file = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut files) => files.next(),
        _ => None,
    });
    file.ok_or_else(|| io::Error::other("a process did not send its descriptor"))
}

fn send_file(socket: &OwnedFd, file: &OwnedFd) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let (files, mut control) = ([file.as_fd()], SendAncillaryBuffer::new(&mut space));
    control.push(SendAncillaryMessage::ScmRights(&files));
    rustix::net::sendmsg(socket, &[], &mut control, SendFlags::DONTWAIT)?;
    Ok(())
}

impl Drop for StoppedThreads {
    fn drop(&mut self) {
        if self.is_incomplete {
            self.kill_all();
        }
        for tid in &self.threads {
            // SAFETY: no pointers into this program's memory. The call fails for a thread that has
            // ended, or not stopped yet. The kernel detaches the latter when this thread ends.
            unsafe { libc::ptrace(libc::PTRACE_DETACH, *tid, 0usize, 0usize) };
        }
    }
}

#[cfg(target_arch = "x86_64")]
impl StoppedThreads {
    /// Makes a stopped process take a record lock by a system call of its main thread.
    pub(crate) fn take_lock(&self, pid: i32, lock: &RecordLock) -> Result<()> {
        let cannot_lock =
            || format!("process {pid} of the sandbox cannot take its file lock again");
        let kind = if lock.write {
            libc::F_WRLCK
        } else {
            libc::F_RDLCK
        };
        // `struct flock`: type and origin (start of the file), start, length, unused pid.
        let flock = [i64::from(kind), lock.start, lock.len, 0];
        let locked = self.inject_calls(pid, flock.len(), |call| {
            let flock = call.write_data(&flock)?;
            call.run(
                libc::SYS_fcntl,
                [lock.fd.into(), libc::F_SETLK.into(), flock],
            )
        });
        locked.map(drop).context(cannot_lock)
    }

    /// Makes a stopped process open `path`, of less than 32 bytes, in place of a descriptor.
    pub(crate) fn reopen_descriptor(&self, old: OpenDescriptor, path: &str) -> io::Result<()> {
        let mut words = [[0; 8]; 4];
        words.as_flattened_mut()[..path.len()].copy_from_slice(path.as_bytes());
        self.inject_calls(old.pid, words.len(), |call| {
            let path = call.write_data(&words.map(i64::from_ne_bytes))?;
            let flags = old.flags | libc::O_NOCTTY;
            let new = call.run(libc::SYS_open, [path, flags.into(), 0])?;
            let close_on_exec = old.flags & libc::O_CLOEXEC;
            let moved = call.run(libc::SYS_dup3, [new, old.fd.into(), close_on_exec.into()]);
            call.run(libc::SYS_close, [new, 0, 0])?;
            moved.map(drop)
        })
    }

    pub(crate) fn read_registers(&self, tid: i32) -> io::Result<libc::user_regs_struct> {
        InjectedCall::registers(tid)
    }

    pub(crate) fn write_registers(&self, tid: i32, new: &libc::user_regs_struct) -> io::Result<()> {
        InjectedCall::set_registers(tid, new)
    }

    /// Writes into a page that the process itself cannot write.
    pub(crate) fn write_code(&self, tid: i32, address: u64, code: &[u8]) -> io::Result<()> {
        for (at, bytes) in (address..).step_by(8).zip(code.chunks(8)) {
            let mut word = [0; 8];
            word[..bytes.len()].copy_from_slice(bytes);
            InjectedCall::poke(tid, at, i64::from_ne_bytes(word))?;
        }
        Ok(())
    }

    /// Makes a stopped thread begin a call that would wait. Returns its result after an interruption.
    pub(crate) fn begin_call(&self, tid: i32, number: i64, arguments: &[i64]) -> io::Result<i64> {
        self.inject_calls(tid, 0, |call| call.begin(number, arguments))
    }

    /// Returns the address at which [`Self::call_with`] puts its memory.
    pub(crate) fn find_scratch(&self, tid: i32) -> io::Result<i64> {
        Ok(InjectedCall::registers(tid)?.rsp as i64 & !7)
    }

    /// As [`Self::call`], with memory that the call may read and write.
    pub(crate) fn call_with(
        &self,
        tid: i32,
        number: i64,
        arguments: &[i64],
        memory: &mut [i64],
    ) -> io::Result<i64> {
        let mut all = [0; 6];
        all[..arguments.len()].copy_from_slice(arguments);
        self.inject_calls(tid, memory.len(), |call| {
            let at = call.write_data(memory)? as u64;
            let result = call.run(number, all)?;
            for (n, word) in (0u64..).zip(memory) {
                *word = InjectedCall::peek(tid, at + 8 * n)?;
            }
            Ok(result)
        })
    }

    /// Makes a main thread end, while the other threads of its process stay.
    pub(crate) fn end_main_thread(&mut self, pid: i32) -> io::Result<()> {
        InjectedCall::prepare(pid, 0)?.enter_exit()?;
        self.threads.retain(|tid| *tid != pid);
        // SAFETY: no pointers into this program's memory.
        check_errno(unsafe { libc::ptrace(libc::PTRACE_DETACH, pid, 0usize, 0usize) })?;
        let until = Instant::now() + STOP_TIME;
        while !has_ended(pid) {
            if Instant::now() > until {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(STOP_POLL);
        }
        Ok(())
    }

    /// Lends a thread and some words of its stack to `work`, and puts its state back afterwards.
    fn inject_calls<T>(
        &self,
        pid: i32,
        words: usize,
        work: impl FnOnce(&InjectedCall) -> io::Result<T>,
    ) -> io::Result<T> {
        if !self.threads.contains(&pid) {
            return Err(io::Error::other("its main thread has ended"));
        }
        let call = InjectedCall::prepare(pid, words)?;
        let result = work(&call);
        call.restore()?;
        result
    }
}

#[cfg(not(target_arch = "x86_64"))]
impl StoppedThreads {
    /// Fails: injected system calls are implemented only for x86-64.
    pub(crate) fn take_lock(&self, pid: i32, _: &RecordLock) -> Result<()> {
        Err(io::Error::from(io::ErrorKind::Unsupported)).context(|| {
            format!(
                "process {pid} of the sandbox cannot take its file lock again on this processor"
            )
        })
    }

    /// Fails, for the same reason.
    pub(crate) fn reopen_descriptor(&self, _: OpenDescriptor, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Fails, for the same reason.
    pub(crate) fn end_main_thread(&mut self, _: i32) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Fails, for the same reason.
    pub(crate) fn find_scratch(&self, _: i32) -> io::Result<i64> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Fails, for the same reason.
    pub(crate) fn call_with(&self, _: i32, _: i64, _: &[i64], _: &mut [i64]) -> io::Result<i64> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
