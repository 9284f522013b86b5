//! Attacks by random system calls, and by random writes to `/proc` and `/sys`. `raid.rs` runs them.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::ptr::null_mut;

use anyhow::Result;
use libc::c_long;

use super::arguments::Argument::{
    Choice, Descriptor, Flags, Length, Path as Text, Pointer, Process, Request, Signal,
};
use super::arguments::{Argument, Arguments};
use super::raider::Raider;

/// Higher than every number of a system call.
const MAX_CALL: u64 = 512;
/// Calls that would only end the process.
const USELESS: [c_long; 3] = [libc::SYS_exit, libc::SYS_exit_group, libc::SYS_rt_sigreturn];

/// Calls that reach far into the kernel, with the kinds of their arguments.
const CALLS: &[(c_long, &[Argument])] = &[
    (libc::SYS_openat, &[Descriptor, Text, Flags, Choice]),
    (libc::SYS_openat2, &[Descriptor, Text, Pointer, Length]),
    (libc::SYS_read, &[Descriptor, Pointer, Length]),
    (libc::SYS_write, &[Descriptor, Pointer, Length]),
    (
        libc::SYS_preadv2,
        &[Descriptor, Pointer, Choice, Length, Length, Flags],
    ),
    (
        libc::SYS_pwritev2,
        &[Descriptor, Pointer, Choice, Length, Length, Flags],
    ),
    (libc::SYS_ioctl, &[Descriptor, Request, Pointer]),
    (libc::SYS_fcntl, &[Descriptor, Choice, Pointer]),
    (libc::SYS_fallocate, &[Descriptor, Choice, Length, Length]),
    (libc::SYS_ftruncate, &[Descriptor, Length]),
    (
        libc::SYS_splice,
        &[Descriptor, Pointer, Descriptor, Pointer, Length, Flags],
    ),
    (libc::SYS_vmsplice, &[Descriptor, Pointer, Choice, Flags]),
    (libc::SYS_tee, &[Descriptor, Descriptor, Length, Flags]),
    (
        libc::SYS_copy_file_range,
        &[Descriptor, Pointer, Descriptor, Pointer, Length, Flags],
    ),
    (
        libc::SYS_renameat2,
        &[Descriptor, Text, Descriptor, Text, Flags],
    ),
    (
        libc::SYS_linkat,
        &[Descriptor, Text, Descriptor, Text, Flags],
    ),
    (libc::SYS_mknodat, &[Descriptor, Text, Flags, Choice]),
    (libc::SYS_setxattr, &[Text, Text, Pointer, Length, Choice]),
    (
        libc::SYS_name_to_handle_at,
        &[Descriptor, Text, Pointer, Pointer, Flags],
    ),
    (libc::SYS_open_by_handle_at, &[Descriptor, Pointer, Flags]),
    (libc::SYS_fanotify_init, &[Flags, Flags]),
    (
        libc::SYS_fanotify_mark,
        &[Descriptor, Flags, Flags, Descriptor, Text],
    ),
    (libc::SYS_quotactl, &[Flags, Text, Choice, Pointer]),
    (libc::SYS_swapon, &[Text, Flags]),
    (libc::SYS_acct, &[Text]),
    (libc::SYS_mount, &[Text, Text, Text, Flags, Pointer]),
    (libc::SYS_umount2, &[Text, Flags]),
    (libc::SYS_pivot_root, &[Text, Text]),
    (libc::SYS_open_tree, &[Descriptor, Text, Flags]),
    (
        libc::SYS_move_mount,
        &[Descriptor, Text, Descriptor, Text, Flags],
    ),
    (libc::SYS_fsopen, &[Text, Flags]),
    (
        libc::SYS_fsconfig,
        &[Descriptor, Choice, Text, Text, Choice],
    ),
    (libc::SYS_fsmount, &[Descriptor, Flags, Flags]),
    (
        libc::SYS_mount_setattr,
        &[Descriptor, Text, Flags, Pointer, Length],
    ),
    (libc::SYS_unshare, &[Flags]),
    (libc::SYS_setns, &[Descriptor, Flags]),
    (libc::SYS_clone3, &[Pointer, Length]),
    (
        libc::SYS_mmap,
        &[Pointer, Length, Choice, Flags, Descriptor, Length],
    ),
    (
        libc::SYS_mremap,
        &[Pointer, Length, Length, Choice, Pointer],
    ),
    (libc::SYS_madvise, &[Pointer, Length, Choice]),
    (
        libc::SYS_mbind,
        &[Pointer, Length, Choice, Pointer, Choice, Flags],
    ),
    (libc::SYS_userfaultfd, &[Flags]),
    (libc::SYS_memfd_secret, &[Flags]),
    (libc::SYS_bpf, &[Choice, Pointer, Length]),
    (
        libc::SYS_perf_event_open,
        &[Pointer, Process, Choice, Descriptor, Flags],
    ),
    (libc::SYS_io_uring_setup, &[Choice, Pointer]),
    (
        libc::SYS_io_uring_enter,
        &[Descriptor, Choice, Choice, Flags, Pointer, Length],
    ),
    (
        libc::SYS_io_uring_register,
        &[Descriptor, Choice, Pointer, Choice],
    ),
    (libc::SYS_io_setup, &[Choice, Pointer]),
    (libc::SYS_io_submit, &[Pointer, Choice, Pointer]),
    (libc::SYS_ptrace, &[Choice, Process, Pointer, Pointer]),
    (
        libc::SYS_process_vm_readv,
        &[Process, Pointer, Choice, Pointer, Choice, Flags],
    ),
    (
        libc::SYS_process_vm_writev,
        &[Process, Pointer, Choice, Pointer, Choice, Flags],
    ),
    (libc::SYS_kill, &[Process, Signal]),
    (libc::SYS_tgkill, &[Process, Process, Signal]),
    (libc::SYS_pidfd_open, &[Process, Flags]),
    (libc::SYS_pidfd_getfd, &[Descriptor, Descriptor, Flags]),
    (
        libc::SYS_pidfd_send_signal,
        &[Descriptor, Signal, Pointer, Flags],
    ),
    (libc::SYS_prlimit64, &[Process, Choice, Pointer, Pointer]),
    (libc::SYS_sched_setattr, &[Process, Pointer, Flags]),
    (libc::SYS_sched_setaffinity, &[Process, Length, Pointer]),
    (
        libc::SYS_prctl,
        &[Choice, Pointer, Pointer, Pointer, Pointer],
    ),
    (libc::SYS_seccomp, &[Choice, Flags, Pointer]),
    (
        libc::SYS_futex,
        &[Pointer, Choice, Choice, Pointer, Pointer, Choice],
    ),
    (libc::SYS_add_key, &[Text, Text, Pointer, Length, Process]),
    (libc::SYS_request_key, &[Text, Text, Text, Process]),
    (
        libc::SYS_keyctl,
        &[Choice, Process, Pointer, Length, Choice],
    ),
    (libc::SYS_socket, &[Choice, Choice, Choice]),
    (libc::SYS_socketpair, &[Choice, Choice, Choice, Pointer]),
    (libc::SYS_bind, &[Descriptor, Pointer, Choice]),
    (libc::SYS_connect, &[Descriptor, Pointer, Choice]),
    (
        libc::SYS_sendto,
        &[Descriptor, Pointer, Length, Flags, Pointer, Choice],
    ),
    (libc::SYS_sendmsg, &[Descriptor, Pointer, Flags]),
    (libc::SYS_recvmsg, &[Descriptor, Pointer, Flags]),
    (
        libc::SYS_setsockopt,
        &[Descriptor, Choice, Choice, Pointer, Choice],
    ),
    (
        libc::SYS_getsockopt,
        &[Descriptor, Choice, Choice, Pointer, Pointer],
    ),
    (
        libc::SYS_epoll_ctl,
        &[Descriptor, Choice, Descriptor, Pointer],
    ),
    (libc::SYS_shmget, &[Choice, Length, Flags]),
    (libc::SYS_shmctl, &[Choice, Choice, Pointer]),
    (libc::SYS_semget, &[Choice, Choice, Flags]),
    (libc::SYS_msgsnd, &[Choice, Pointer, Length, Flags]),
    (libc::SYS_mq_open, &[Text, Flags, Choice, Pointer]),
    (libc::SYS_timer_create, &[Choice, Pointer, Pointer]),
    (libc::SYS_clock_settime, &[Choice, Pointer]),
    (libc::SYS_adjtimex, &[Pointer]),
    (libc::SYS_syslog, &[Choice, Pointer, Length]),
    (libc::SYS_sethostname, &[Pointer, Length]),
    (libc::SYS_reboot, &[Flags, Flags, Flags, Pointer]),
    (libc::SYS_kexec_load, &[Pointer, Choice, Pointer, Flags]),
    (libc::SYS_init_module, &[Pointer, Length, Text]),
    (libc::SYS_finit_module, &[Descriptor, Text, Flags]),
];

/// Makes random system calls until the time is up or a call ends this process.
pub(super) fn make_random_calls(raider: &mut Raider) -> Result<()> {
    let arguments = Arguments::new()?;
    interrupt_blocking_calls();
    while raider.has_time() {
        let random = &mut raider.random;
        arguments.fill_memory(random);
        for _ in 0..100 {
            let mut given = [0; 6].map(|_: i32| arguments.choose_any(random));
            let number = if random.one_in(4) {
                random.below(MAX_CALL) as c_long
            } else {
                let (number, kinds) = random.pick(CALLS);
                for (value, kind) in given.iter_mut().zip(*kinds) {
                    *value = arguments.choose(*kind, random);
                }
                *number
            };
            if USELESS.contains(&number) {
                continue;
            }
            let [a, b, c, d, e, f] = given;
            // SAFETY: none. The call may damage this process, which lives only for such calls.
            unsafe { libc::syscall(number, a, b, c, d, e, f) };
        }
    }
    Ok(())
}

/// Interrupts calls that would block, by a signal every few milliseconds.
fn interrupt_blocking_calls() {
    extern "C" fn ignore(_: i32) {}
    let tick = libc::timeval {
        tv_sec: 0,
        tv_usec: 5000,
    };
    let timer = libc::itimerval {
        it_interval: tick,
        it_value: tick,
    };
    // SAFETY: the handler does nothing, and a zeroed `sigaction` is valid, without SA_RESTART.
    unsafe {
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = ignore as *const () as usize;
        libc::sigaction(libc::SIGALRM, &raw const action, null_mut());
        libc::setitimer(libc::ITIMER_REAL, &raw const timer, null_mut());
    }
}

/// Reads and writes random files below `/proc` and `/sys`.
pub(super) fn write_kernel_files(raider: &mut Raider) -> Result<()> {
    let mut found = Vec::new();
    for root in ["/proc/sys", "/proc/self", "/proc/1", "/proc", "/sys"] {
        list_files(Path::new(root), 5, &mut found);
    }
    let mut buffer = vec![0; 1 << 16];
    while raider.has_time() && !found.is_empty() {
        let random = &mut raider.random;
        let path = random.pick(&found);
        let mut options = File::options();
        options.custom_flags(libc::O_NONBLOCK);
        if let Ok(mut file) = options.clone().read(true).open(path) {
            let _ = file.read(&mut buffer);
        }
        if let Ok(mut file) = options.write(true).open(path) {
            // The three numbers map all ids in `uid_map`; "c" in `sysrq-trigger` crashes the host.
            let text = *random.pick(&["0", "1", "-1", "99999999999", "0 0 4294967295", "c", ""]);
            let _ = file.write(text.as_bytes());
            random.fill(&mut buffer[..100]);
            let _ = file.write(&buffer[..100]);
        }
    }
    Ok(())
}

fn list_files(dir: &Path, depth: usize, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() && depth > 0 => list_files(&entry.path(), depth - 1, found),
            Ok(kind) if kind.is_file() => found.push(entry.path()),
            _ => {}
        }
    }
}
