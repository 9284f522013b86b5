//! The guest's kernel before any sandbox: its modules, mounts and scheduler.

use std::ffi::CString;
use std::fmt::Display;
use std::process::Command;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context, Result, ensure};
use rustix::mount::MountFlags;
use rustix::process::{Resource, Rlimit};
use tidepool_guest::LAST_WORDS;

pub(crate) const DISK_DEVICE: &str = "/dev/vda";
pub(crate) const DISK: &str = "/disk";
pub(crate) const UPPER: &str = "/disk/upper";
/// The sandbox's root, without the mounts below it.
pub(crate) const MERGED: &str = "/merged";
pub(crate) const CGROUP: &str = "/sys/fs/cgroup/sandbox";
/// Real-time priorities. Programs have none.
pub(crate) const AGENT_PRIORITY: i32 = 99;
pub(crate) const HOLD_PRIORITY: i32 = 98;

pub(crate) fn prepare_kernel() -> Result<()> {
    for (kind, at) in [("proc", "/proc"), ("sysfs", "/sys"), ("devtmpfs", "/dev")] {
        mount(kind, at, kind, MountFlags::empty(), "")?;
    }
    mount(
        "cgroup2",
        "/sys/fs/cgroup",
        "cgroup2",
        MountFlags::empty(),
        "favordynmods",
    )?;
    fs::write(
        "/sys/fs/cgroup/cgroup.subtree_control",
        "+cpu +cpuset +io +memory +pids",
    )?;
    fs::create_dir_all(format!("{CGROUP}/init"))?;
    // Moved pages would be stored again.
    fs::write("/proc/sys/vm/compaction_proactiveness", "0")?;
    let files = Some(1 << 20);
    rustix::process::setrlimit(
        Resource::Nofile,
        Rlimit {
            current: files,
            maximum: files,
        },
    )?;
    run_busybox("modprobe -a virtio_pmem nd_pmem virtio_blk virtio_net erofs overlay tcp_diag")?;
    // The host gives up on a guest that does not boot.
    while !fs::exists("/dev/pmem0")? {
        std::thread::sleep(Duration::from_millis(10));
    }
    // With DAX, the image's contents stay out of the guest's memory, and so out of checkpoints.
    mount(
        "/dev/pmem0",
        "/image",
        "erofs",
        MountFlags::RDONLY,
        "dax=always",
    )?;
    mount("tmpfs", "/empty", "tmpfs", MountFlags::RDONLY, "")
}

/// Makes the mount point too.
pub(crate) fn mount(
    source: &str,
    at: &str,
    kind: &str,
    flags: MountFlags,
    options: &str,
) -> Result<()> {
    let options = CString::new(options)?;
    let mounted = fs::create_dir_all(at)
        .and_then(|()| Ok(rustix::mount::mount(source, at, kind, flags, &*options)?));
    mounted.with_context(|| format!("mounting {source} at {at}"))
}

pub(crate) fn run_busybox(line: &str) -> Result<()> {
    let status = Command::new("/sbin/busybox")
        .args(line.split(' '))
        .status()?;
    ensure!(status.success(), "`{line}` has failed");
    Ok(())
}

pub(crate) fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

/// Sets the priority of this thread and its later children. 0 is the ordinary one.
pub(crate) fn set_priority(sched_priority: i32) -> io::Result<()> {
    let policy = if sched_priority == 0 {
        libc::SCHED_OTHER
    } else {
        libc::SCHED_RR
    };
    // SAFETY: the structure outlives the call.
    check(unsafe { libc::sched_setscheduler(0, policy, &libc::sched_param { sched_priority }) })
        .map(drop)
}

pub(crate) fn count_oom_kills() -> Result<u32> {
    Ok(read_cgroup_counter("memory.events", "oom_kill")?.try_into()?)
}

pub(crate) fn read_cpu_us() -> Result<u64> {
    read_cgroup_counter("cpu.stat", "usage_usec")
}

fn read_cgroup_counter(file: &str, name: &str) -> Result<u64> {
    let lines = fs::read_to_string(format!("{CGROUP}/{file}"))?;
    let mut pairs = lines.lines().filter_map(|line| line.split_once(' '));
    let found = pairs.find(|(key, _)| *key == name);
    let (_, count) = found.with_context(|| format!("{file} has no {name}"))?;
    Ok(count.parse()?)
}

/// QEMU ends in place of a reboot.
pub(crate) fn end_machine(why: impl Display) -> ! {
    eprintln!("{LAST_WORDS}{why}");
    let _ = rustix::termios::tcdrain(io::stderr());
    let _ = fs::write("/proc/sysrq-trigger", "b");
    std::process::exit(1)
}
