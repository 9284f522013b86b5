//! Starts QEMU with nothing but its own files: as a user of its own, without capabilities, in a
//! changed root, and in the sandbox's cgroup and network namespace.

use super::hardware::{
    Accelerator, DISK, IMAGE, INITRD, MEMORY, Origin, PROGRAMS, VmOrder, list_arguments,
};
use crate::error::{Context, Result};
use crate::network::tap::Tap;
use crate::resources::cgroup::Cgroups;
use crate::resources::record::Record;
use crate::root::stage::{MountCopy, Stage};
use crate::signs_of_life::wait_for_end;
use rustix::fs::{CWD, FileType, MemfdFlags, Mode, SealFlags};
use rustix::io::FdFlags;
use rustix::mount::MountFlags;
use rustix::process::{Gid, Resource, Rlimit, Uid};
use rustix::thread::{self, UnshareFlags};
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use tidepool_basics::tasks;

// Further names in the jail's root.
pub(super) const DEVICES: &str = "devices";
pub(super) const BLOCKS: &str = "blocks";

/// Further messages are dropped.
const LOG_BYTES: usize = 256 << 10;
const QUOTED_BYTES: usize = 600;

#[derive(Clone, Copy)]
pub(super) struct Jail<'a>(pub(super) &'a Record);

impl Jail<'_> {
    pub(super) fn root(self) -> PathBuf {
        Stage(&self.0.stage).root()
    }

    pub(super) fn monitor(self) -> PathBuf {
        self.0.stage.join("monitor")
    }

    pub(super) fn build(self, order: &VmOrder) -> Result<()> {
        Stage(&self.0.stage).create(self.0.ids)?;
        self.make_root(order)
            .context(|| "cannot make the root of QEMU".into())?;
        let mut files = vec![
            (&order.programs, PROGRAMS),
            (&order.memory, MEMORY),
            (&order.image, IMAGE),
            (&order.disk, DISK),
        ];
        if let Origin::Initrd(initrd) = &order.origin {
            files.push((initrd, INITRD));
        }
        for (source, name) in files {
            let copy = MountCopy::new(source)?;
            copy.reset_attributes(name != DISK)?;
            copy.attach(&self.root().join(name))?;
        }
        Ok(())
    }

    fn make_root(self, order: &VmOrder) -> io::Result<()> {
        let (root, user) = (self.root(), Some(self.0.ids.root_id()));
        fs::create_dir(&root)?;
        let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
        // It stays shared: a daemon in the next pod has to find the files that are mounted in it.
        rustix::mount::mount("tmpfs", &root, "tmpfs", flags, Some(c"mode=755,size=16m"))?;
        let mut devices = File::create(root.join(DEVICES))?;
        if let Origin::Devices(saved) = &order.origin {
            io::copy(&mut File::open(saved)?, &mut devices)?;
        }
        if order.shape.accelerator == Accelerator::Kvm {
            let (node, number) = (root.join("dev/kvm"), fs::metadata("/dev/kvm")?.rdev());
            fs::create_dir(root.join("dev"))?;
            fs::set_permissions(root.join("dev"), Permissions::from_mode(0o755))?;
            rustix::fs::mknodat(
                CWD,
                &node,
                FileType::CharacterDevice,
                Mode::RUSR | Mode::WUSR,
                number,
            )?;
            chown(node, user, None)?;
        }
        // Until `seal`, it may make its socket in the root.
        [&root.join(DEVICES), &order.disk, &root]
            .into_iter()
            .try_for_each(|own| chown(own, user, None))
    }

    /// Keeps QEMU from putting links in place of the files that the host opens.
    pub(super) fn seal(self) -> io::Result<()> {
        chown(self.root(), Some(0), None)
    }

    /// Returns the pid of QEMU, whose monitor accepts connections at once.
    pub(super) fn spawn(
        self,
        cgroups: &Cgroups,
        order: &VmOrder,
        links: [Tap; 2],
        log: &File,
    ) -> io::Result<u32> {
        let monitor = UnixListener::bind(self.monitor())?;
        let arguments = list_arguments(order, monitor.as_raw_fd(), &links);
        let lists = cgroups.find_dirs(&self.0.cgroup).into_iter();
        let lists = lists.map(|dir| File::options().write(true).open(dir.join("cgroup.procs")));
        let lists = lists.collect::<io::Result<Vec<File>>>()?;
        let (network, root) = (File::open(&self.0.netns)?, File::open(self.root())?);
        let (id, largest_file) = (self.0.ids.root_id(), order.shape.disk_bytes);
        let confine = move || {
            rustix::process::setsid()?;
            lists.iter().try_for_each(|mut list| list.write_all(b"0"))?;
            thread::move_into_link_name_space(network.as_fd(), None)?;
            // SAFETY: no pointers, and the table of descriptors stays this process's own.
            unsafe {
                thread::unshare_unsafe(UnshareFlags::NEWIPC)?;
                // A library of the daemon may have opened files without this flag.
                libc::syscall(
                    libc::SYS_close_range,
                    3,
                    libc::c_uint::MAX,
                    libc::CLOSE_RANGE_CLOEXEC,
                );
            }
            for passed in [
                monitor.as_fd(),
                links[0].device.as_fd(),
                links[1].device.as_fd(),
            ] {
                rustix::io::fcntl_setfd(passed, FdFlags::empty())?;
            }
            // The daemon may be exempt from kills for lack of memory.
            let _ = fs::write("/proc/self/oom_score_adj", "100");
            for (resource, limit) in [
                (Resource::Fsize, Some(largest_file)),
                (Resource::Core, Some(0)),
            ] {
                rustix::process::setrlimit(
                    resource,
                    Rlimit {
                        current: limit,
                        maximum: limit,
                    },
                )?;
            }
            rustix::process::fchdir(&root)?;
            rustix::process::chroot(c".")?;
            thread::set_thread_groups(&[])?;
            thread::set_thread_gid(Gid::from_raw(id))?;
            thread::set_thread_uid(Uid::from_raw(id))?;
            Ok(thread::set_no_new_privs(true)?)
        };
        let mut command = Command::new(&arguments[0]);
        command
            .args(&arguments[1..])
            .env_clear()
            .stdin(Stdio::null());
        command.stdout(log.try_clone()?).stderr(log.try_clone()?);
        // SAFETY: `confine` only makes system calls.
        let mut child = unsafe { command.pre_exec(confine) }.spawn()?;
        let pid = child.id();
        // An earlier wait would take the stops of ptrace away from its tracer.
        tasks::spawn(async move {
            wait_for_end(pid).await;
            let _ = child.try_wait();
        });
        Ok(pid)
    }
}

pub(super) fn create_log() -> io::Result<File> {
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
    let log = File::from(rustix::fs::memfd_create("qemu-log", flags)?);
    log.set_len(LOG_BYTES as u64)?;
    rustix::fs::fcntl_add_seals(&log, SealFlags::GROW | SealFlags::SEAL)?;
    Ok(log)
}

pub(super) fn read_log(log: &File) -> Vec<u8> {
    let mut bytes = vec![0; LOG_BYTES];
    let _ = log.read_at(&mut bytes, 0);
    bytes.retain(|byte| !b"\0\r".contains(byte));
    bytes
}

pub(super) fn quote_log(log: &File) -> String {
    let bytes = read_log(log);
    match bytes[bytes.len().saturating_sub(QUOTED_BYTES)..].trim_ascii() {
        [] => String::new(),
        end => format!(" (its log ends with \"{}\")", end.escape_ascii()),
    }
}
