//! The rule by which `bpf/touches.bpf.c` judges each system call of x86-64.
//!
//! A call of a command or a server that is not listed always counts as a touch. That includes the
//! new calls of later kernels. Signals have their own hook, so the calls that send them are free.

use libc::*;

/// `enum rule` of the programs.
#[derive(Clone, Copy)]
enum Rule {
    Always,
    Never,
    /// These four depend on the descriptor in the first argument.
    Read,
    Write,
    Close,
    Send,
    Accept,
    Socket,
    Connect,
    Open,
    OpenAt,
    /// These two have a path in their first or second argument.
    Path,
    PathAt,
    Lock,
    Fcntl,
    Ioctl,
    Clone,
    /// Free if the first argument is 0, which names the caller.
    OwnTask,
    Futex,
    /// These change a file that a path in their first or second argument names, or an open file.
    Change,
    ChangeAt,
    ChangeOpen,
    /// Reads the entries or the attributes of an open file.
    Look,
    /// Always a touch: a process begins or ends.
    Process,
    /// A touch if it only asks whether a process lives.
    Kill,
}

type Rules = &'static [(Rule, &'static [c_long])];

#[rustfmt::skip]
const OF_BOTH: Rules = &[
    // Memory
    (Rule::Never, &[
        SYS_brk, SYS_madvise, SYS_membarrier, SYS_memfd_create, SYS_mincore, SYS_mlock, SYS_mmap,
        SYS_mprotect, SYS_mremap, SYS_msync, SYS_munlock, SYS_munmap, SYS_pkey_mprotect,
    ]),
    // Waits, clocks and timers
    (Rule::Never, &[
        SYS_alarm, SYS_clock_getres, SYS_clock_gettime, SYS_clock_nanosleep, SYS_epoll_create,
        SYS_epoll_create1, SYS_epoll_ctl, SYS_epoll_pwait, SYS_epoll_pwait2, SYS_epoll_wait,
        SYS_getitimer, SYS_gettimeofday, SYS_nanosleep, SYS_pause, SYS_poll, SYS_ppoll,
        SYS_pselect6, SYS_restart_syscall, SYS_sched_yield, SYS_select, SYS_setitimer, SYS_time,
        SYS_timer_create, SYS_timer_delete, SYS_timer_gettime, SYS_timer_settime,
        SYS_timerfd_create, SYS_timerfd_gettime, SYS_timerfd_settime, SYS_wait4, SYS_waitid,
    ]),
    // Signals
    (Rule::Never, &[
        SYS_kill, SYS_rt_sigaction, SYS_rt_sigpending, SYS_rt_sigprocmask, SYS_rt_sigreturn,
        SYS_rt_sigsuspend, SYS_rt_sigtimedwait, SYS_sigaltstack, SYS_signalfd4, SYS_tgkill,
        SYS_tkill,
    ]),
    // The caller itself, and questions about the system
    (Rule::Never, &[
        SYS_arch_prctl, SYS_capget, SYS_exit, SYS_getcpu, SYS_getcwd, SYS_getegid, SYS_geteuid,
        SYS_getgid, SYS_getgroups, SYS_getpgid, SYS_getpgrp, SYS_getpid, SYS_getppid,
        SYS_getpriority, SYS_getrandom, SYS_getresgid, SYS_getresuid, SYS_getrlimit, SYS_getrusage,
        SYS_getsid, SYS_gettid, SYS_getuid, SYS_prctl, SYS_rseq, SYS_sched_get_priority_max,
        SYS_sched_get_priority_min, SYS_sched_getaffinity, SYS_sched_getparam,
        SYS_sched_getscheduler, SYS_set_robust_list, SYS_set_tid_address, SYS_sysinfo, SYS_times,
        SYS_umask, SYS_uname,
    ]),
    // Its descriptors
    (Rule::Never, &[
        SYS_close, SYS_dup, SYS_eventfd2, SYS_fadvise64, SYS_fdatasync, SYS_fstat, SYS_fstatfs,
        SYS_fsync, SYS_getdents, SYS_getdents64, SYS_getpeername, SYS_getsockname, SYS_getsockopt,
        SYS_lseek, SYS_pipe, SYS_pipe2, SYS_pread64, SYS_preadv, SYS_socketpair,
        SYS_sync_file_range,
    ]),
    (Rule::Path, &[SYS_access, SYS_lstat, SYS_readlink, SYS_stat, SYS_statfs]),
    (Rule::PathAt, &[SYS_faccessat, SYS_faccessat2, SYS_newfstatat, SYS_readlinkat, SYS_statx]),
    (Rule::Change, &[
        SYS_chmod, SYS_chown, SYS_lchown, SYS_link, SYS_lsetxattr, SYS_mkdir, SYS_removexattr,
        SYS_rename, SYS_rmdir, SYS_setxattr, SYS_symlink, SYS_symlinkat, SYS_unlink, SYS_utime,
        SYS_utimes,
    ]),
    (Rule::ChangeAt, &[
        SYS_fchmodat, SYS_fchownat, SYS_linkat, SYS_mkdirat, SYS_renameat, SYS_renameat2,
        SYS_unlinkat, SYS_utimensat,
    ]),
    (Rule::ChangeOpen, &[SYS_fchmod, SYS_fchown, SYS_fremovexattr, SYS_fsetxattr]),
    (Rule::Send, &[SYS_sendmmsg, SYS_sendmsg, SYS_sendto]),
    (Rule::Socket, &[SYS_socket]),
    (Rule::Connect, &[SYS_connect]),
    (Rule::Open, &[SYS_open]),
    (Rule::OpenAt, &[SYS_openat]),
    (Rule::Lock, &[SYS_flock]),
    (Rule::Fcntl, &[SYS_fcntl]),
    (Rule::OwnTask, &[SYS_prlimit64, SYS_sched_setaffinity]),
    (Rule::Futex, &[SYS_futex]),
];

#[rustfmt::skip]
const OF_COMMANDS: Rules = &[
    // A command inherits no descriptor of a server, so the calls that give it one are judged.
    (Rule::Never, &[
        SYS_close_range, SYS_copy_file_range, SYS_dup2, SYS_dup3, SYS_fallocate, SYS_fchdir,
        SYS_fgetxattr, SYS_flistxattr, SYS_ftruncate, SYS_ioctl, SYS_pwrite64, SYS_pwritev,
        SYS_read, SYS_readv, SYS_recvfrom, SYS_recvmsg, SYS_sendfile, SYS_setsockopt, SYS_shutdown,
        SYS_splice, SYS_write, SYS_writev,
    ]),
    // Its processes
    (Rule::Never, &[
        SYS_capset, SYS_clone, SYS_exit_group, SYS_fork, SYS_setgid, SYS_setgroups, SYS_setpgid,
        SYS_setregid, SYS_setresgid, SYS_setresuid, SYS_setreuid, SYS_setrlimit, SYS_setsid,
        SYS_setuid, SYS_sync, SYS_syncfs, SYS_vfork, SYS_execve,
    ]),
    (Rule::Path, &[SYS_chdir, SYS_getxattr, SYS_lgetxattr, SYS_listxattr, SYS_llistxattr]),
];

#[rustfmt::skip]
const OF_SERVERS: Rules = &[
    // A command cannot use System V objects without a report.
    (Rule::Never, &[SYS_msgrcv, SYS_msgsnd, SYS_semop, SYS_semtimedop]),
    (Rule::Look, &[SYS_fstat, SYS_getdents, SYS_getdents64]),
    (Rule::Process, &[SYS_execve, SYS_exit_group, SYS_fork, SYS_vfork]),
    // Thread pools and shared locks use these. They pass no data.
    (Rule::Never, &[SYS_futex, SYS_sched_getattr, SYS_sched_setattr, SYS_setpriority]),
    (Rule::Read, &[
        SYS_pread64, SYS_preadv, SYS_read, SYS_readv, SYS_recvfrom, SYS_recvmmsg, SYS_recvmsg,
    ]),
    // These would tell of a command.
    (Rule::Kill, &[SYS_kill]),
    (Rule::OwnTask, &[SYS_getpgid, SYS_getsid]),
    (Rule::Write, &[
        SYS_fallocate, SYS_ftruncate, SYS_pwrite64, SYS_pwritev, SYS_write, SYS_writev,
    ]),
    (Rule::Accept, &[SYS_accept, SYS_accept4]),
    (Rule::Ioctl, &[SYS_ioctl]),
    (Rule::Clone, &[SYS_clone]),
];

/// Init passes input to servers, and ends that input. Its other calls are free.
const OF_INIT: Rules = &[
    (Rule::Write, &[SYS_write, SYS_writev]),
    (Rule::Close, &[SYS_close]),
];

/// Builds `RULES` of the programs: for each call, the rules of a command, a server and init.
pub(super) fn build_table() -> [[u8; 4]; 512] {
    let unlisted = [Rule::Always, Rule::Always, Rule::Never, Rule::Always];
    let mut table = [unlisted.map(|rule| rule as u8); 512];
    let by_role = [
        [OF_BOTH, OF_COMMANDS],
        [OF_BOTH, OF_SERVERS],
        [OF_INIT, &[]],
    ];
    for (role, lists) in by_role.into_iter().enumerate() {
        for (rule, calls) in lists.into_iter().flatten() {
            for call in *calls {
                table[*call as usize][role] = *rule as u8;
            }
        }
    }
    table
}
