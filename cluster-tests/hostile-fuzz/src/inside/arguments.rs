//! Arguments of the random system calls in `calls.rs`: valid values, random values and edge cases.

use std::ffi::CStr;
use std::fs::File;
use std::os::fd::IntoRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::ptr::null_mut;

use anyhow::{Result, ensure};
use tidepool_cluster_tests::random::Random;

use super::last_error;

/// The kind of an argument.
#[derive(Clone, Copy, Debug)]
pub(super) enum Argument {
    Descriptor,
    Pointer,
    Length,
    Flags,
    /// A file's name, or any other text.
    Path,
    Process,
    Signal,
    /// The number of an `ioctl`.
    Request,
    /// A small number, such as a command or an option.
    Choice,
}

const KINDS: [Argument; 9] = [
    Argument::Descriptor,
    Argument::Pointer,
    Argument::Length,
    Argument::Flags,
    Argument::Path,
    Argument::Process,
    Argument::Signal,
    Argument::Request,
    Argument::Choice,
];

const PAGE: usize = 4096;
/// Writable pages, before a read-only and an inaccessible one.
const WRITABLE_PAGES: usize = 16;

/// Addresses that no process may use: near null, in the kernel, and just above user space.
const FOREIGN_ADDRESSES: [u64; 7] = [
    0,
    1,
    u64::MAX,
    0xffff_8880_0000_0000,
    0xffff_ffff_8100_0000,
    0xffff_ffff_ff60_0000,
    0x8000_0000_0000,
];

const LENGTHS: [u64; 10] = [
    0,
    1,
    PAGE as u64 - 1,
    PAGE as u64,
    i32::MAX as u64,
    u32::MAX as u64,
    1 << 32,
    i64::MAX as u64,
    1 << 63,
    u64::MAX,
];

const TEXTS: [&CStr; 20] = [
    c"",
    c"/",
    c".",
    c"..",
    c"/root/raid-0",
    c"/root/raid-0/special-0",
    c"/tmp/x",
    c"/proc/self/mem",
    c"/proc/self/ns/user",
    c"/proc/self/uid_map",
    c"/proc/1/root",
    c"/proc/1/fd/0",
    c"/proc/sys/kernel/core_pattern",
    c"/proc/sysrq-trigger",
    c"/sys/fs/cgroup",
    c"/dev/null",
    c"/mnt/fuzz",
    c"proc",
    c"ext4",
    c"keyring",
];

/// Requests that could harm more than a sandbox: of file systems, block devices, terminals,
/// networks and namespaces.
const REQUESTS: [u64; 24] = [
    0xc004_5877, // FIFREEZE
    0xc018_5879, // FITRIM
    0x8004_587d, // EXT4_IOC_SHUTDOWN
    0x4004_9409, // FICLONE
    0x4008_6602, // FS_IOC_SETFLAGS
    0x401c_5820, // FS_IOC_FSSETXATTR
    0x4008_6610, // EXT4_IOC_RESIZE_FS
    0x6611,      // EXT4_IOC_SWAP_BOOT
    0xc028_660f, // EXT4_IOC_MOVE_EXT
    0x4c00,      // LOOP_SET_FD
    0x4c82,      // LOOP_CTL_GET_FREE
    0x125d,      // BLKROSET
    0x1277,      // BLKDISCARD
    0x5412,      // TIOCSTI
    0x5423,      // TIOCSETD
    0x5441,      // TIOCGPTPEER
    0x540e,      // TIOCSCTTY
    0x8914,      // SIOCSIFFLAGS
    0x89a0,      // SIOCBRADDBR
    0x8946,      // SIOCETHTOOL
    0xb701,      // NS_GET_USERNS
    0xb702,      // NS_GET_PARENT
    0x2400,      // PERF_EVENT_IOC_ENABLE
    0xae01,      // KVM_CREATE_VM
];

/// Files that a process can often open, some of them only for reading.
const FILES: [&str; 22] = [
    "/",
    "/root",
    "/root/raid-0/space-0",
    "/root/raid-0/giant-0",
    "/mnt/fuzz",
    "/mnt",
    "/dev/null",
    "/dev/full",
    "/dev/zero",
    "/dev/urandom",
    "/dev/ptmx",
    "/dev/tty",
    "/dev/shm/0",
    "/proc/self/mem",
    "/proc/self/pagemap",
    "/proc/self/ns/user",
    "/proc/self/ns/net",
    "/proc/self/ns/mnt",
    "/proc/1/stat",
    "/proc/kmsg",
    "/proc/sys/kernel/ns_last_pid",
    "/sys/kernel",
];

/// The memory and descriptors that random calls use.
pub(super) struct Arguments {
    /// The start of the writable pages.
    memory: u64,
    descriptors: Vec<i32>,
}

impl Arguments {
    pub(super) fn new() -> Result<Self> {
        let (flags, length) = (
            libc::MAP_PRIVATE | libc::MAP_ANONYMOUS,
            (WRITABLE_PAGES + 2) * PAGE,
        );
        let access = libc::PROT_READ | libc::PROT_WRITE;
        // SAFETY: the kernel chooses the address.
        let memory = unsafe { libc::mmap(null_mut(), length, access, flags, -1, 0) };
        ensure!(memory != libc::MAP_FAILED, "{}", last_error());
        // SAFETY: both pages belong to the new mapping, and nothing uses them yet.
        unsafe {
            libc::mprotect(
                memory.byte_add(WRITABLE_PAGES * PAGE),
                PAGE,
                libc::PROT_READ,
            );
            libc::mprotect(
                memory.byte_add((WRITABLE_PAGES + 1) * PAGE),
                PAGE,
                libc::PROT_NONE,
            );
        }
        Ok(Self {
            memory: memory.addr() as u64,
            descriptors: open_descriptors(),
        })
    }

    /// Writes arguments of any kind to 64 random places, so that pointers lead to plausible values.
    pub(super) fn fill_memory(&self, random: &mut Random) {
        let start = self.memory as *mut u64;
        for _ in 0..64 {
            let at = random.below((WRITABLE_PAGES * PAGE / 8) as u64) as usize;
            let value = self.choose_any(random);
            // SAFETY: writable memory of this process, unless a random call took it away.
            unsafe { start.add(at).write_volatile(value) };
        }
    }

    pub(super) fn choose_any(&self, random: &mut Random) -> u64 {
        let kind = *random.pick(&KINDS);
        self.choose(kind, random)
    }

    pub(super) fn choose(&self, kind: Argument, random: &mut Random) -> u64 {
        if random.one_in(40) {
            return random.number();
        }
        match kind {
            Argument::Descriptor => match random.below(10) {
                0 => *random.pick(&[-1, libc::AT_FDCWD, i32::MAX, i32::MIN, 1000]) as u64,
                _ => *random.pick(&self.descriptors) as u64,
            },
            Argument::Pointer => match random.below(6) {
                0 => *random.pick(&FOREIGN_ADDRESSES),
                // The end of the writable pages, and of the readable one.
                1 => self.memory + (WRITABLE_PAGES * PAGE) as u64 - random.below(64),
                2 => self.memory + ((WRITABLE_PAGES + 1) * PAGE) as u64 - random.below(64),
                _ => self.memory + 8 * random.below((WRITABLE_PAGES * PAGE / 8) as u64),
            },
            Argument::Length => match random.below(3) {
                0 => *random.pick(&LENGTHS),
                _ => random.below(2 * PAGE as u64),
            },
            Argument::Flags => match random.below(4) {
                0 => 0,
                1 => random.number() & random.number() & u64::from(u32::MAX),
                _ => 1 << random.below(32),
            },
            Argument::Path => random.pick(&TEXTS).as_ptr().addr() as u64,
            Argument::Process => match random.below(3) {
                0 => *random.pick(&[0, 1, -1, i32::MIN]) as u64,
                1 => u64::from(std::process::id()),
                _ => random.below(300),
            },
            Argument::Signal => random.below(66),
            Argument::Request => match random.below(4) {
                0 => random.below(1 << 32),
                _ => *random.pick(&REQUESTS),
            },
            Argument::Choice => random.below(64),
        }
    }
}

/// Opens descriptors of as many kinds as this process can get.
fn open_descriptors() -> Vec<i32> {
    let mut opened: Vec<i32> = (0..3).collect();
    for path in FILES {
        for write in [true, false] {
            let mut options = File::options();
            options
                .read(true)
                .write(write)
                .custom_flags(libc::O_NONBLOCK);
            opened.extend(options.open(path).map(IntoRawFd::into_raw_fd));
        }
        let bare = File::options()
            .read(true)
            .custom_flags(libc::O_PATH)
            .open(path);
        opened.extend(bare.map(IntoRawFd::into_raw_fd));
    }
    let families = [
        libc::AF_UNIX,
        libc::AF_INET,
        libc::AF_INET6,
        libc::AF_NETLINK,
    ];
    let kinds = [
        libc::SOCK_STREAM,
        libc::SOCK_DGRAM,
        libc::SOCK_RAW,
        libc::SOCK_SEQPACKET,
    ];
    let sockets = families.iter().flat_map(|f| kinds.map(|k| (*f, k)));
    // SAFETY: no call uses memory of this process, except for terminated strings and `pair`.
    unsafe {
        opened.extend(sockets.map(|(f, k)| libc::socket(f, k | libc::SOCK_NONBLOCK, 0)));
        for protocol in 0..22 {
            opened.push(libc::socket(libc::AF_NETLINK, libc::SOCK_RAW, protocol));
        }
        let mut pair = [0; 2];
        libc::pipe2(pair.as_mut_ptr(), libc::O_NONBLOCK);
        opened.extend(pair);
        opened.push(libc::epoll_create1(0));
        opened.push(libc::eventfd(0, libc::EFD_NONBLOCK));
        opened.push(libc::inotify_init1(libc::IN_NONBLOCK));
        opened.push(libc::timerfd_create(
            libc::CLOCK_MONOTONIC,
            libc::TFD_NONBLOCK,
        ));
        opened.push(libc::memfd_create(c"x".as_ptr(), libc::MFD_ALLOW_SEALING));
        for pid in [1, libc::getppid()] {
            opened.push(libc::syscall(libc::SYS_pidfd_open, pid, 0) as i32);
        }
    }
    opened.retain(|fd| *fd >= 0);
    opened
}
