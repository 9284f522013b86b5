//! System V objects of a sandbox. Their contents cannot be read from outside, so a sandbox that has
//! any counts as changed. The registry keeps the [`IpcLists`] of each sandbox.

use std::fs::{self, File};
use std::io::{self, Seek};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::processes::procfs::read_to_end;

/// The kernel's lists of System V objects in one IPC namespace.
///
/// A list shows the namespace of the thread that opened it. Entering a namespace takes the kernel
/// some milliseconds, so the lists stay open.
#[derive(Debug)]
pub(crate) struct IpcLists {
    namespace: PathBuf,
    lists: [File; 3],
}

impl IpcLists {
    /// Opens the lists of the sandbox whose first process is `init`.
    pub(crate) fn open(init: u32) -> io::Result<Self> {
        let namespace = read_ipc_namespace(init)?;
        let ns = File::open(format!("/proc/{init}/ns/ipc"))?;
        let open = move || -> io::Result<[File; 3]> {
            move_into_link_name_space(
                ns.as_fd(),
                Some(LinkNameSpaceType::InterProcessCommunication),
            )?;
            let open = |kind: &str| File::open(Path::new("/proc/sysvipc").join(kind));
            Ok([open("shm")?, open("sem")?, open("msg")?])
        };
        // In a thread of its own: a thread of a pool must not stay in the sandbox's namespace.
        let lists = std::thread::Builder::new()
            .name("ipc-look".into())
            .spawn(open)?
            .join()
            .map_err(|_| io::Error::other("the thread that opens the IPC lists panicked"))??;
        Ok(Self { namespace, lists })
    }

    /// Whether these lists show the IPC namespace of `init`. Open lists keep their namespace alive,
    /// so the kernel cannot reuse its name.
    pub(crate) fn belong_to(&self, init: u32) -> io::Result<bool> {
        Ok(read_ipc_namespace(init)? == self.namespace)
    }

    /// Whether any object exists.
    pub(crate) fn has_objects(&self) -> io::Result<bool> {
        for mut list in &self.lists {
            list.rewind()?;
            // The first line holds the headings.
            let lines = read_to_end(list)?.iter().filter(|b| **b == b'\n').count();
            if lines > 1 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn read_ipc_namespace(init: u32) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/{init}/ns/ipc"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn existing_shared_memory_is_found() {
        let pid = std::process::id();
        let lists = match IpcLists::open(pid) {
            // Entering a namespace needs root. `ops/test` runs this test as root.
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => return,
            lists => lists.unwrap(),
        };
        assert!(lists.belong_to(pid).unwrap());
        // SAFETY: plain system calls on an object of our own, removed below.
        let id = unsafe { libc::shmget(libc::IPC_PRIVATE, 4096, 0o600) };
        assert!(id >= 0);
        let seen = lists.has_objects();
        // SAFETY: as above.
        unsafe { libc::shmctl(id, libc::IPC_RMID, std::ptr::null_mut()) };
        assert!(seen.unwrap());
    }
}
