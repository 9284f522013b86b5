//! Starts init in the surroundings that a container has, but with all privileges.

use std::fs::{self, File};
use std::net::TcpListener;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};
use rustix::mount::{MountFlags, MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use rustix::thread::{UnshareFlags, move_into_link_name_space, unshare_unsafe};
use tidepool_guest::INIT_PATH;
use tidepool_guest::messages::Start;
use tidepool_runtime::vm::inside::{self, LISTENER_VARIABLE, OVERLAY_OPTIONS};

use crate::child::Child;
use crate::network::{Network, listen_for_init};
use crate::system::{CGROUP, DISK, DISK_DEVICE, MERGED, UPPER, mount, set_priority};

/// Docker's overlays cannot lie on an overlay. These directories come from the disk itself.
const BESIDE_TREE: [(&str, &str); 2] = [
    ("/disk/docker", "/var/lib/docker"),
    ("/disk/containerd", "/var/lib/containerd"),
];
/// Even a full disk begins with this room, and leaves these inodes to the next overlay.
const LEAST_ROOM: u64 = 256 << 10;
const RESERVED_INODES: usize = 8;
const DEVICES: [(&str, u32, u32, u32); 10] = [
    ("null", 1, 3, 0o666),
    ("zero", 1, 5, 0o666),
    ("full", 1, 7, 0o666),
    ("random", 1, 8, 0o666),
    ("urandom", 1, 9, 0o666),
    ("kmsg", 1, 11, 0o644),
    ("tty", 5, 0, 0o666),
    ("fuse", 10, 229, 0o666),
    ("net/tun", 10, 200, 0o666),
    ("loop-control", 10, 237, 0o600),
];

pub(crate) fn mount_disk(limit: u64) -> Result<()> {
    // Discarded blocks leave the host's disk and the checkpoints.
    let options = "noinit_itable,nobarrier,discard,no_prefetch_block_bitmaps";
    mount(DISK_DEVICE, DISK, "ext4", MountFlags::NOATIME, options)?;
    for dir in [UPPER, "/disk/work", BESIDE_TREE[0].0, BESIDE_TREE[1].0] {
        fs::create_dir_all(dir)?;
    }
    let disk = rustix::fs::statvfs(DISK)?;
    let room = limit
        .saturating_sub((disk.f_blocks - disk.f_bfree) * disk.f_frsize)
        .max(LEAST_ROOM);
    let reserved = disk.f_bfree.saturating_sub(room / disk.f_frsize);
    Ok(fs::write(
        "/sys/fs/ext4/vda/reserved_clusters",
        reserved.to_string(),
    )?)
}

/// Lists the directories that hold files outside the tree.
pub(crate) fn list_beside_tree() -> Vec<String> {
    let used = BESIDE_TREE
        .iter()
        .filter(|(on_disk, _)| has_entries(on_disk));
    used.map(|(_, inside)| (*inside).to_owned()).collect()
}

fn has_entries(dir: &str) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some())
}

/// Returns the first process of a new pid namespace, which becomes init when it begins.
pub(crate) fn fork_init(start: &Start, network: &Network) -> Result<Child> {
    if let Some(pids) = start.spec.pids {
        fs::write(format!("{CGROUP}/pids.max"), pids.to_string())?;
    }
    let listener = listen_for_init()?;
    let own = File::open("/proc/self/ns/pid")?;
    // SAFETY: the table of descriptors stays as it is.
    unsafe { unshare_unsafe(UnshareFlags::NEWPID) }?;
    let child = Child::fork(|| become_init(start, network, listener));
    move_into_link_name_space(own.as_fd(), None)?;
    child
}

fn become_init(start: &Start, network: &Network, listener: TcpListener) -> Result<()> {
    let root = Path::new(MERGED);
    // The empty layer gives the image's files the inode numbers that they have in a container.
    let layers =
        format!("lowerdir=/empty:/image,upperdir={UPPER},workdir=/disk/work,{OVERLAY_OPTIONS}");
    mount("overlay", MERGED, "overlay", MountFlags::NOATIME, &layers)?;
    start.files.write(root, start.base.is_none())?;
    inside::write_real_number(root, "/device".as_ref())?;
    for number in 0..RESERVED_INODES {
        let _ = File::create(format!("{DISK}/reserved-{number}"));
    }
    enter_namespaces(network)?;
    enter_root().context("making the sandbox's root")?;
    rustix::system::sethostname(start.files.hostname.as_bytes())?;
    if start.is_new_fork {
        // As in a container, a fork starts even if it has to keep its parent's identity.
        let _ = inside::renew_identity("/".as_ref(), 1, &start.files.hostname);
    }
    if start.wants_boot_id {
        let _ = inside::create_boot_id("/".as_ref()).and_then(|()| inside::mount_boot_id(1));
    }
    set_priority(0)?;
    let setup = inside::pipe_setup(&start.spec, &start.init_key)?;
    Err(Command::new("/.tidepool/init")
        .env_clear()
        .env(LISTENER_VARIABLE, "1")
        .stdin(setup)
        .stdout(OwnedFd::from(listener))
        .exec())
    .context("running init")
}

fn enter_namespaces(network: &Network) -> Result<()> {
    move_into_link_name_space(network.of_sandbox.as_fd(), None)?;
    fs::write(format!("{CGROUP}/cgroup.procs"), "0")?;
    let kinds =
        UnshareFlags::NEWNS | UnshareFlags::NEWUTS | UnshareFlags::NEWIPC | UnshareFlags::NEWCGROUP;
    // SAFETY: the table of descriptors stays as it is.
    unsafe { unshare_unsafe(kinds) }?;
    // Docker can hand controllers down only from a cgroup without processes.
    Ok(fs::write(format!("{CGROUP}/init/cgroup.procs"), "0")?)
}

/// Mounts come after the change of root, so that the image's links lead where they do inside.
fn enter_root() -> Result<()> {
    let copy = |(from, to)| {
        (
            open_tree(
                CWD,
                from,
                OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
            ),
            to,
        )
    };
    let attach = |copy, to| {
        move_mount(
            copy,
            "",
            CWD,
            to,
            MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS,
        )
    };
    let files = [
        (INIT_PATH, "/.tidepool/init"),
        ("/device", "/.tidepool/device"),
    ]
    .map(copy);
    let dirs = BESIDE_TREE.map(copy);
    std::env::set_current_dir(MERGED)?;
    rustix::mount::mount_move(".", "/")?;
    rustix::process::chroot(".")?;
    fs::create_dir_all("/.tidepool")?;
    for (copy, to) in files {
        if !fs::exists(to)? {
            File::create(to)?;
        }
        attach(copy?, to)?;
        rustix::mount::mount_remount(to, MountFlags::BIND | MountFlags::RDONLY, "")?;
    }
    for (copy, to) in dirs {
        if !has_entries(to) && fs::create_dir_all(to).is_ok() {
            attach(copy?, to)?;
        }
    }
    for (kind, at, options) in [
        ("proc", "/proc", ""),
        ("sysfs", "/sys", ""),
        ("cgroup2", "/sys/fs/cgroup", ""),
        ("tmpfs", "/dev", "mode=755,size=65536k"),
        ("devpts", "/dev/pts", "ptmxmode=0666,mode=0620,gid=5"),
        ("tmpfs", "/dev/shm", "mode=1777"),
    ] {
        mount(kind, at, kind, MountFlags::NOSUID, options)?;
    }
    make_devices()
}

fn make_devices() -> Result<()> {
    fs::create_dir("/dev/net")?;
    let mask = rustix::process::umask(Mode::empty());
    for (name, major, minor, mode) in DEVICES {
        mknodat(
            CWD,
            format!("/dev/{name}"),
            FileType::CharacterDevice,
            mode.into(),
            makedev(major, minor),
        )?;
    }
    for minor in 0..8 {
        mknodat(
            CWD,
            format!("/dev/loop{minor}"),
            FileType::BlockDevice,
            0o600.into(),
            makedev(7, minor),
        )?;
    }
    rustix::process::umask(mask);
    for (name, target) in [
        ("fd", ""),
        ("stdin", "/0"),
        ("stdout", "/1"),
        ("stderr", "/2"),
    ] {
        symlink(format!("/proc/self/fd{target}"), format!("/dev/{name}"))?;
    }
    Ok(symlink("pts/ptmx", "/dev/ptmx")?)
}
