//! The memory, descriptors and clock of a stopped process whose calls go on.

use super::call::Direction;
use super::plan::{Channel, FileKind, ProcessView};
use super::stub::{self, Frame};
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::duplicate_from;
use crate::checkpoint::frozen::sockets::get_option;
use crate::processes::{find_field, find_living_thread, read_lossy};
use rustix::fs::{FileType, OFlags};
use rustix::net::{AddressFamily, SocketType, sockopt};
use rustix::termios::{LocalModes, SpecialCodeIndex};
use rustix::time::{ClockId, clock_gettime};
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

pub(super) struct StoppedProcess {
    /// The host's id of one of its living threads.
    tid: i32,
    /// Its pid in the sandbox.
    pub(super) pid: i32,
    pub(super) name: String,
    pub(super) has_pending_stop: bool,
    /// `SIGCHLD` is pending.
    pub(super) has_signal_of_child: bool,
}

impl StoppedProcess {
    /// Reads a process, unless it has ended.
    pub(super) fn read(host_pid: i32) -> Option<Self> {
        let status = read_lossy(format!("/proc/{host_pid}/status"))?;
        let pid = find_field(&status, "NSpid:")?.split_whitespace().nth(1)?;
        let pending = u64::from_str_radix(find_field(&status, "ShdPnd:")?, 16).ok()?;
        Some(Self {
            tid: find_living_thread(host_pid),
            pid: pid.parse().ok()?,
            name: find_field(&status, "Name:")?.to_owned(),
            has_pending_stop: pending & 1 << (libc::SIGSTOP - 1) != 0,
            has_signal_of_child: pending & 1 << (libc::SIGCHLD - 1) != 0,
        })
    }

    /// Reads its monotonic clock, which goes on from the same time after a restore.
    pub(super) fn read_clock(&self) -> Duration {
        let now = clock_gettime(ClockId::Monotonic);
        let now = now.tv_sec * 1_000_000_000 + now.tv_nsec;
        let offset = |pid: &str| read_clock_offset_ns(pid).unwrap_or(0);
        let own = now.saturating_add(offset(&self.tid.to_string())) - offset("self");
        Duration::from_nanos(own.max(0) as u64)
    }

    /// Unlike ptrace, this waits for pages that a page server owes.
    fn copy_memory(&self, direction: Direction, address: u64, bytes: &mut [u8]) -> io::Result<()> {
        let iov_len = bytes.len();
        let places = [bytes.as_mut_ptr().cast(), address as *mut _];
        let [own, theirs] = places.map(|iov_base| libc::iovec { iov_base, iov_len });
        let copy = match direction {
            Direction::Read => libc::process_vm_readv,
            Direction::Write => libc::process_vm_writev,
        };
        // SAFETY: in this program, it reads or writes only `bytes`.
        match unsafe { copy(self.tid, &own, 1, &theirs, 1, 0) } {
            -1 => Err(io::Error::last_os_error()),
            copied if copied as usize == iov_len => Ok(()),
            _ => Err(io::Error::from_raw_os_error(libc::EFAULT)),
        }
    }

    pub(super) fn write_frame(&self, frame: &Frame) -> io::Result<()> {
        let mut bytes: Vec<u8> = frame.words.iter().flat_map(|w| w.to_ne_bytes()).collect();
        let mut write = || self.copy_memory(Direction::Write, frame.start, &mut bytes);
        write().or_else(|_| {
            // SAFETY: no pointers into this program's memory. Only ptrace lets a stack grow.
            unsafe { libc::ptrace(libc::PTRACE_PEEKDATA, self.tid, frame.start, 0usize) };
            write()
        })
    }

    pub(super) fn has_stub_at(&self, address: u64) -> bool {
        let mut code = [0; stub::CODE.len()];
        self.copy_memory(Direction::Read, address, &mut code)
            .is_ok()
            && code == stub::CODE
    }

    pub(super) fn find_stub(&self) -> Option<u64> {
        stub::ADDRESSES.into_iter().find(|at| self.has_stub_at(*at))
    }

    /// Has one of its threads map a page for the stub.
    pub(super) fn map_stub(&self, stopped: &StoppedThreads, tid: i32) -> io::Result<u64> {
        let protection = libc::PROT_READ | libc::PROT_EXEC;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE;
        for address in stub::ADDRESSES {
            let arguments = [address as i64, 4096, protection.into(), flags.into(), -1, 0];
            match stopped.call(tid, libc::SYS_mmap, &arguments) {
                Ok(_) => {
                    return stopped
                        .write_code(tid, address, stub::CODE)
                        .map(|()| address);
                }
                Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
                Err(e) => return Err(e),
            }
        }
        Err(io::Error::other("it uses all addresses for the stub"))
    }

    /// An interrupted `recvmmsg` leaves the interruption as an error for the next call.
    pub(super) fn clear_socket_error(&self, fd: u64) -> io::Result<()> {
        let socket = duplicate_from(self.tid, fd as i32)?;
        get_option::<u32>(&socket, libc::SOL_SOCKET, libc::SO_ERROR).map(drop)
    }
}

impl ProcessView for StoppedProcess {
    fn read_words(&self, address: u64, count: usize) -> io::Result<Vec<u64>> {
        let mut words = vec![[0; 8]; count];
        self.copy_memory(Direction::Read, address, words.as_flattened_mut())?;
        Ok(words.into_iter().map(u64::from_ne_bytes).collect())
    }

    fn describe(&self, fd: u64, direction: Direction) -> io::Result<Channel> {
        let file = duplicate_from(self.tid, fd as i32)?;
        let stat = rustix::fs::fstat(&file)?;
        let blocks = !rustix::fs::fcntl_getfl(&file)?.contains(OFlags::NONBLOCK);
        let device = (libc::major(stat.st_rdev), libc::minor(stat.st_rdev));
        let kind = match (FileType::from_raw_mode(stat.st_mode), device) {
            (FileType::RegularFile, _) => FileKind::Regular,
            // zero, full, random and urandom
            (FileType::CharacterDevice, (1, 5 | 7 | 8 | 9)) => FileKind::Generator,
            _ if !blocks => FileKind::Other,
            (FileType::Fifo, _) => FileKind::Pipe,
            (FileType::Socket, _) => return describe_socket(&file, direction),
            // A master would answer with the settings of the other end.
            (FileType::CharacterDevice, (5, 0) | (136..=143, _))
                if direction == Direction::Read =>
            {
                return describe_terminal_input(&file);
            }
            (FileType::CharacterDevice, (5 | 136..=143, _)) => FileKind::Terminal,
            _ => FileKind::Other,
        };
        Ok(Channel {
            kind,
            minimum: 1,
            timeout: None,
        })
    }
}

/// A 32-bit process. Its structures have the same fields, in words of half the size.
pub(super) struct NarrowProcess<'a>(pub(super) &'a StoppedProcess);

impl ProcessView for NarrowProcess<'_> {
    fn word_bytes(&self) -> u64 {
        4
    }

    fn read_words(&self, address: u64, count: usize) -> io::Result<Vec<u64>> {
        let mut words = vec![[0; 4]; count];
        (self.0).copy_memory(Direction::Read, address, words.as_flattened_mut())?;
        let words = words.into_iter().map(u32::from_ne_bytes);
        Ok(words.map(u64::from).collect())
    }

    fn describe(&self, fd: u64, direction: Direction) -> io::Result<Channel> {
        self.0.describe(fd, direction)
    }
}

fn describe_socket(socket: &OwnedFd, direction: Direction) -> io::Result<Channel> {
    let kind = match (
        sockopt::socket_type(socket)?,
        sockopt::socket_domain(socket)?,
    ) {
        (SocketType::STREAM, AddressFamily::UNIX) => FileKind::UnixStream,
        (SocketType::STREAM, _) => FileKind::InternetStream,
        _ => FileKind::Datagram,
    };
    let timeout = match direction {
        Direction::Read => sockopt::Timeout::Recv,
        Direction::Write => sockopt::Timeout::Send,
    };
    Ok(Channel {
        kind,
        minimum: get_option::<u32>(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT)?.into(),
        timeout: sockopt::socket_timeout(socket, timeout)?,
    })
}

fn describe_terminal_input(terminal: &OwnedFd) -> io::Result<Channel> {
    let settings = rustix::termios::tcgetattr(terminal)?;
    let is_raw = !settings.local_modes.contains(LocalModes::ICANON);
    let [minimum, tenths] = [SpecialCodeIndex::VMIN, SpecialCodeIndex::VTIME].map(|index| {
        if is_raw {
            settings.special_codes[index].into()
        } else {
            0
        }
    });
    Ok(Channel {
        kind: FileKind::Terminal,
        minimum,
        timeout: (tenths > 0).then(|| Duration::from_millis(100 * tenths)),
    })
}

fn read_clock_offset_ns(pid: &str) -> Option<i64> {
    let offsets = read_lossy(format!("/proc/{pid}/timens_offsets"))?;
    let mut parts = find_field(&offsets, "monotonic")?.split_whitespace();
    let mut next = || parts.next()?.parse::<i64>().ok();
    next()?.checked_mul(1_000_000_000)?.checked_add(next()?)
}
