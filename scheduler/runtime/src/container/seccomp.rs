//! The seccomp profile that `oci_config` gives sandboxes: a list of allowed system calls.
//!
//! It is the list of container engines, without the calls whose effects CRIU cannot dump. Every
//! other call fails with EPERM, or with ENOSYS if it is newer than all listed ones.

use crate::resources::id_range::IdRange;
use serde_json::{Value, json};

/// Calls on files and directories.
const FILES: &str = "
    access chdir chmod chroot close close_range copy_file_range creat dup dup2
    dup3 faccessat faccessat2 fadvise64 fadvise64_64 fallocate fanotify_mark fchdir fchmod
    fchmodat fchmodat2 fcntl fcntl64 fdatasync fgetxattr flistxattr
    flock fremovexattr fsetxattr fstat fstat64 fstatat64 fstatfs fstatfs64 fsync ftruncate
    ftruncate64 futimesat getcwd getdents getdents64 getxattr inotify_add_watch inotify_init
    inotify_init1 inotify_rm_watch ioctl lgetxattr link linkat listxattr
    llistxattr _llseek lremovexattr lseek lsetxattr lstat lstat64 mkdir mkdirat mknod mknodat
    name_to_handle_at newfstatat open openat openat2 pipe pipe2 pread64 preadv preadv2
    pwrite64 pwritev pwritev2 read readahead readlink readlinkat readv removexattr rename
    renameat renameat2 rmdir sendfile sendfile64 setxattr splice stat stat64 statfs statfs64
    statx symlink symlinkat sync sync_file_range syncfs tee truncate truncate64 umask unlink
    unlinkat utime utimensat utimensat_time64 utimes vmsplice write writev
";

/// Calls on memory, and calls that only wait.
const MEMORY_AND_WAITING: &str = "
    brk cachestat epoll_create epoll_create1 epoll_ctl epoll_ctl_old epoll_pwait epoll_pwait2
    epoll_wait epoll_wait_old eventfd eventfd2 futex futex_requeue futex_time64 futex_wait
    futex_waitv futex_wake get_robust_list io_cancel io_destroy io_getevents io_pgetevents
    io_pgetevents_time64 io_setup io_submit madvise map_shadow_stack membarrier memfd_create
    mincore mlock mlock2 mlockall mmap mmap2 mprotect mremap mseal msync munlock munlockall
    munmap _newselect pause pkey_free pkey_mprotect poll ppoll ppoll_time64
    pselect6 pselect6_time64 remap_file_pages rseq select set_robust_list
";

/// Calls on processes, their users, limits and signals.
const PROCESSES: &str = "
    alarm arch_prctl capget capset execve execveat exit exit_group fork get_thread_area getcpu
    getegid getegid32 geteuid geteuid32 getgid getgid32 getgroups getgroups32 getitimer
    getpgid getpgrp getpid getppid getpriority getresgid getresgid32 getresuid getresuid32
    getrlimit getrusage getsid gettid getuid getuid32 ioprio_get ioprio_set kill
    landlock_add_rule landlock_create_ruleset landlock_restrict_self modify_ldt pidfd_open
    pidfd_send_signal prctl prlimit64 process_mrelease process_vm_readv ptrace restart_syscall
    rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend
    rt_sigtimedwait rt_sigtimedwait_time64 rt_tgsigqueueinfo sched_get_priority_max
    sched_get_priority_min sched_getaffinity sched_getattr sched_getparam sched_getscheduler
    sched_rr_get_interval sched_rr_get_interval_time64 sched_setaffinity sched_setattr
    sched_setparam sched_setscheduler sched_yield seccomp set_thread_area set_tid_address
    setfsgid setfsgid32 setfsuid setfsuid32 setgid setgid32 setgroups setgroups32 setitimer
    setpgid setpriority setregid setregid32 setresgid setresgid32 setresuid setresuid32
    setreuid setreuid32 setrlimit setsid setuid setuid32 sigaltstack signalfd signalfd4
    sigprocmask sigreturn tgkill tkill ugetrlimit vfork wait4 waitid waitpid
";

/// Calls on sockets, System V objects, clocks and timers, and questions about the system.
const SOCKETS_AND_CLOCKS: &str = "
    accept accept4 adjtimex bind clock_getres clock_getres_time64 clock_gettime
    clock_gettime64 clock_nanosleep clock_nanosleep_time64 connect getpeername getrandom
    getsockname getsockopt gettimeofday ipc listen msgctl msgget msgrcv msgsnd nanosleep recv
    recvfrom recvmmsg recvmmsg_time64 recvmsg semctl semget semop semtimedop semtimedop_time64
    send sendmmsg sendmsg sendto setsockopt shmat shmctl shmdt shmget shutdown socketcall
    socketpair sysinfo time timer_create timer_delete timer_getoverrun timer_gettime
    timer_gettime64 timer_settime timer_settime64 timerfd_create timerfd_gettime
    timerfd_gettime64 timerfd_settime timerfd_settime64 times uname
";

/// Calls that fail with ENOSYS, as on a kernel without them, so that callers fall back to others.
/// CRIU cannot dump io_uring, message queues and secret memory. It restores no memory protection
/// keys, and Node.js crashes without its own. A filter cannot read the flags of `clone3`.
const UNAVAILABLE: &[&str] = &[
    "clone3",
    "io_uring_enter",
    "io_uring_register",
    "io_uring_setup",
    "memfd_secret",
    "mq_getsetattr",
    "mq_notify",
    "mq_open",
    "mq_timedreceive",
    "mq_timedreceive_time64",
    "mq_timedsend",
    "mq_timedsend_time64",
    "mq_unlink",
    "pkey_alloc",
];

/// The calls of programs that confine others. They need a user namespace of their own first.
const NESTING: &str = "clone mount mount_setattr pivot_root sethostname setns umount2 unshare";

/// All flags of `clone` for new namespaces, which would give capabilities over more of the kernel.
const CLONE_NAMESPACES: u64 = 0x7E02_0000;

/// The allowed arguments of `personality`: Linux, 32-bit Linux, each of these with `UNAME26`, an
/// address space without randomness, and the query of the current value.
const PERSONALITIES: [u64; 6] = [0, 0x8, 0x2_0000, 0x2_0008, 0x4_0000, 0xffff_ffff];

const SOCKET_FAMILIES: [i32; 5] = [
    libc::AF_UNIX,
    libc::AF_INET,
    libc::AF_INET6,
    libc::AF_NETLINK,
    libc::AF_PACKET,
];

/// Socket families that reach beyond the sandbox. Programs expect that they may be missing.
const MISSING_FAMILIES: [i32; 2] = [libc::AF_ALG, libc::AF_VSOCK];

/// The calls that change an owner, and the index of their user. The group follows it.
const CHOWN_CALLS: [(&str, usize); 2] = [
    ("chown chown32 fchown fchown32 lchown lchown32", 1),
    ("fchownat", 2),
];
/// The bits that no id of a sandbox has.
const HIGH_ID_BITS: u32 = !(IdRange::SIZE - 1);
/// As an id, this number leaves the owner or the group as it is.
const UNCHANGED_ID: u32 = u32::MAX;

/// Lists masks and values that together match the ids beyond a sandbox's, but not "unchanged". A
/// rule can compare each argument only once, and overlapping rules have no defined order.
fn list_large_ids() -> impl Iterator<Item = (u32, u32)> {
    // High bits that are not all equal have a 1 with a 0 above it, if the highest wraps around.
    let lowest = HIGH_ID_BITS.trailing_zeros();
    let pairs = (lowest..u32::BITS).map(move |bit| (bit, ((bit + 1) % u32::BITS).max(lowest)));
    // Of the ids with all high bits, the even ones include `nobody` of NFS and macOS.
    let pairs = pairs.chain([(u32::BITS - 1, 0)]);
    pairs.map(|(one, zero)| (1 << one | 1 << zero, 1 << one))
}

/// Lets a change to an owner beyond the sandbox's ids succeed without effect, as `tar x` needs.
fn list_chown_rules() -> Vec<Value> {
    let compare = |index: usize, (mask, value): (u32, u32)| {
        let op = "SCMP_CMP_MASKED_EQ";
        json!({"index": index, "op": op, "value": mask, "valueTwo": value})
    };
    let usable = [(HIGH_ID_BITS, 0), (UNCHANGED_ID, UNCHANGED_ID)];
    let mut rules = Vec::new();
    for (names, index) in CHOWN_CALLS {
        let names = Vec::from_iter(names.split_whitespace());
        for (user, group) in usable.iter().flat_map(|user| usable.map(|g| (*user, g))) {
            let args = [compare(index, user), compare(index + 1, group)];
            rules.push(json!({"names": names, "action": "SCMP_ACT_ALLOW", "args": args}));
        }
        for large in list_large_ids() {
            rules.extend([index, index + 1].map(|index| {
                let args = [compare(index, large)];
                json!({"names": names, "action": "SCMP_ACT_ERRNO", "errnoRet": 0, "args": args})
            }));
        }
    }
    rules
}

/// Builds the `linux.seccomp` part of an OCI configuration.
pub(super) fn build_profile(nested_namespaces: bool) -> Value {
    let architectures: &[&str] = if cfg!(target_arch = "x86_64") {
        &["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"]
    } else if cfg!(target_arch = "aarch64") {
        &["SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"]
    } else {
        &[]
    };
    let allowed = [FILES, MEMORY_AND_WAITING, PROCESSES, SOCKETS_AND_CLOCKS];
    let allowed = allowed.iter().flat_map(|names| names.split_whitespace());
    let nesting = NESTING.split_whitespace().filter(|_| nested_namespaces);
    let allowed = allowed.chain(nesting);
    let mut rules = vec![
        json!({"names": allowed.collect::<Vec<_>>(), "action": "SCMP_ACT_ALLOW"}),
        json!({"names": UNAVAILABLE, "action": "SCMP_ACT_ERRNO", "errnoRet": libc::ENOSYS}),
        json!({
            "names": ["clone"],
            "action": "SCMP_ACT_ALLOW",
            "args": [{
                // This matches if `flags & value == valueTwo`: no namespace flag is set.
                "index": 0, "op": "SCMP_CMP_MASKED_EQ", "value": CLONE_NAMESPACES, "valueTwo": 0,
            }],
        }),
    ];
    rules.extend(list_chown_rules());
    let first_argument = |value: u64| json!([{"index": 0, "op": "SCMP_CMP_EQ", "value": value}]);
    for personality in PERSONALITIES {
        let args = first_argument(personality);
        rules.push(json!({"names": ["personality"], "action": "SCMP_ACT_ALLOW", "args": args}));
    }
    for family in SOCKET_FAMILIES {
        let args = first_argument(family as u64);
        rules.push(json!({"names": ["socket"], "action": "SCMP_ACT_ALLOW", "args": args}));
    }
    for family in MISSING_FAMILIES {
        rules.push(json!({
            "names": ["socket"],
            "action": "SCMP_ACT_ERRNO",
            "errnoRet": libc::EAFNOSUPPORT,
            "args": first_argument(family as u64),
        }));
    }
    json!({
        "defaultAction": "SCMP_ACT_ERRNO",
        "defaultErrnoRet": libc::EPERM,
        "architectures": architectures,
        "syscalls": rules,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_ids_are_matched_and_usable_ones_are_not() {
        let is_large = |id: u32| list_large_ids().any(|(mask, value)| id & mask == value);
        for high in 1..u32::from(u16::MAX) {
            assert!(
                is_large(high << 16) && is_large(high << 16 | 0xffff),
                "{high}"
            );
        }
        assert!(is_large(UNCHANGED_ID - 1) && !is_large(UNCHANGED_ID));
        assert!(!(0..IdRange::SIZE).any(is_large));
    }
}
