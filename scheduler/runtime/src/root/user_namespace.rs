//! User namespaces of sandboxes, and work on files in the name of a sandbox's root.
//!
//! `Containers` and `checkpoint` create namespaces here. The host writes into a sandbox's overlay
//! through [`run_as_root_inside`].

use crate::error::{Context, Result, SandboxError};
use crate::resources::id_range::IdRange;
use std::fs;
use std::io::{self, PipeReader, PipeWriter, Read};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Mutex;

/// Keeps the capabilities of a thread that changes its user (`linux/securebits.h`).
const SECBIT_NO_SETUID_FIXUP: libc::c_ulong = 1 << 2;
/// The id -1, which tells `setresuid`, `setfsuid` and their group variants to change nothing.
const UNCHANGED: u32 = u32::MAX;

/// Creates a user namespace with the ids of a range.
///
/// Root inside owns it, so the kernel's limits for users count there and not for the host's root.
pub(crate) fn create(ids: IdRange) -> Result<OwnedFd> {
    let cannot_create = || "cannot create a user namespace".to_owned();
    let (mut created, report) = io::pipe().context(cannot_create)?;
    let child = NamespaceProcess::start(ids, &report).context(cannot_create)?;
    drop(report);
    let error = read_errno(&mut created).context(cannot_create)?;
    if error == libc::ENOSPC {
        return Err(SandboxError::Exhausted(
            "the kernel allows no more user namespaces; raise the sysctl user.max_user_namespaces"
                .into(),
        ));
    }
    if error != 0 {
        return Err(io::Error::from_raw_os_error(error)).context(cannot_create);
    }
    let proc = format!("/proc/{}", child.pid);
    for map in ["gid_map", "uid_map"] {
        fs::write(format!("{proc}/{map}"), ids.map_line()).context(cannot_create)?;
    }
    let namespace = fs::File::open(format!("{proc}/ns/user")).context(cannot_create)?;
    Ok(namespace.into())
}

fn read_errno(created: &mut PipeReader) -> io::Result<i32> {
    let mut error = [0; 4];
    created.read_exact(&mut error)?;
    Ok(i32::from_ne_bytes(error))
}

/// A process that keeps a user namespace alive until the host opens it. Dropping this kills the
/// process.
struct NamespaceProcess {
    pid: libc::pid_t,
    /// It shares this process's memory: a fork would copy all page tables of the daemon.
    _memory: Box<ChildMemory>,
}

/// The stack and the arguments of a [`NamespaceProcess`].
#[repr(C, align(16))]
struct ChildMemory {
    stack: [u8; 64 << 10],
    root_id: u32,
    report: RawFd,
    parent: u32,
}

impl NamespaceProcess {
    fn start(ids: IdRange, report: &PipeWriter) -> io::Result<Self> {
        extern "C" fn run(memory: *mut libc::c_void) -> libc::c_int {
            let memory = memory.cast::<ChildMemory>();
            // SAFETY: the parent keeps this memory, and leaves it alone, until the child has ended.
            let arguments = unsafe { ((*memory).root_id, (*memory).report, (*memory).parent) };
            hold_new_namespace(arguments.0, arguments.1, arguments.2)
        }
        let mut memory = Box::new(ChildMemory {
            stack: [0; 64 << 10],
            root_id: ids.root_id(),
            report: report.as_raw_fd(),
            parent: std::process::id(),
        });
        let stack_top = memory.stack.as_mut_ptr_range().end.cast();
        let flags = libc::CLONE_VM | libc::SIGCHLD;
        // SAFETY: the child runs on its own stack and only makes system calls. It starts with all
        // signals blocked, so that no handler of the daemon runs there.
        let pid = unsafe {
            let [mut all, mut old]: [libc::sigset_t; 2] = std::mem::zeroed();
            libc::sigfillset(&mut all);
            libc::pthread_sigmask(libc::SIG_SETMASK, &all, &mut old);
            let pid = libc::clone(run, stack_top, flags, (&raw mut *memory).cast());
            libc::pthread_sigmask(libc::SIG_SETMASK, &old, std::ptr::null_mut());
            pid
        };
        match pid {
            -1 => Err(io::Error::last_os_error()),
            pid => Ok(Self {
                pid,
                _memory: memory,
            }),
        }
    }
}

impl Drop for NamespaceProcess {
    fn drop(&mut self) {
        // SAFETY: the process is our unreaped child, so its pid is not reused.
        unsafe {
            libc::kill(self.pid, libc::SIGKILL);
            while libc::waitpid(self.pid, std::ptr::null_mut(), 0) == -1
                && io::Error::last_os_error().kind() == io::ErrorKind::Interrupted
            {}
        }
    }
}

/// Creates a user namespace in the child, reports the error or 0, and waits to be killed.
///
/// The C library's `write` and `pause` would change the state of the parent's thread.
fn hold_new_namespace(id: u32, report: RawFd, parent: u32) -> ! {
    // SAFETY: plain system calls; the number to write outlives its call.
    unsafe {
        let created = libc::prctl(libc::PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP, 0, 0, 0) == 0
            && libc::syscall(libc::SYS_setresgid, UNCHANGED, id, UNCHANGED) == 0
            && libc::syscall(libc::SYS_setresuid, UNCHANGED, id, UNCHANGED) == 0
            && libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL, 0, 0, 0) == 0
            // The parent may have died before that: nobody would end this process then.
            && libc::getppid().unsigned_abs() == parent
            && libc::unshare(libc::CLONE_NEWUSER) == 0;
        let error: i32 = if created {
            0
        } else {
            *libc::__errno_location()
        };
        libc::syscall(libc::SYS_write, report, &raw const error, size_of::<i32>());
        // An orphan would keep the daemon's descriptors, and with them its lock.
        if !created {
            libc::_exit(1);
        }
        loop {
            libc::syscall(libc::SYS_ppoll, 0usize, 0usize, 0usize, 0usize, 0usize);
        }
    }
}

/// Runs work on a new thread whose new files belong to root inside the sandbox.
///
/// The overlay of a sandbox cannot store files whose owner is outside its id range.
pub(crate) fn run_as_root_inside<T: Send>(
    ids: IdRange,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    let panicked = || SandboxError::Io {
        what: "the thread that works as a sandbox's root failed".into(),
        source: io::Error::other("it panicked"),
    };
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("tidepool-files".into());
        let thread = builder
            .spawn_scoped(scope, move || {
                become_file_owner(ids.root_id())
                    .context(|| "cannot work on files as a sandbox's root".into())?;
                work()
            })
            .context(|| "cannot start a thread".into())?;
        thread.join().map_err(|_| panicked())?
    })
}

/// Gives the calling thread another user and group for files only. It keeps its capabilities.
fn become_file_owner(id: u32) -> io::Result<()> {
    /// Only one thread at a time may change the process's flag.
    static DUMPABLE: Mutex<()> = Mutex::new(());
    let _changing = DUMPABLE.lock();
    // SAFETY: plain system calls that change only this thread, and a flag that is changed back.
    let changed = unsafe {
        // The kernel forbids memory dumps of the whole process when a thread changes its user.
        let dumpable = libc::prctl(libc::PR_GET_DUMPABLE, 0, 0, 0, 0);
        libc::prctl(libc::PR_SET_SECUREBITS, SECBIT_NO_SETUID_FIXUP, 0, 0, 0);
        libc::syscall(libc::SYS_setfsgid, id);
        libc::syscall(libc::SYS_setfsuid, id);
        if dumpable == 1 {
            libc::prctl(libc::PR_SET_DUMPABLE, 1, 0, 0, 0);
        }
        // These calls never report errors. With `UNCHANGED` they only return the current id.
        libc::syscall(libc::SYS_setfsgid, UNCHANGED) == libc::c_long::from(id)
            && libc::syscall(libc::SYS_setfsuid, UNCHANGED) == libc::c_long::from(id)
    };
    if changed {
        Ok(())
    } else {
        Err(io::ErrorKind::PermissionDenied.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::MetadataExt;

    #[test]
    fn files_made_as_root_inside_belong_to_the_range() {
        let dir = tempfile::tempdir().expect("a directory");
        let owner = dir.path().join("owner");
        let ids = IdRange::claim(&owner).expect("a range");
        let file = dir.path().join("file");
        run_as_root_inside(ids, || fs::write(&file, "").context(|| "a file".into()))
            .expect("written, though the directory belongs to the host's root");
        IdRange::release(&owner);
        let made = fs::metadata(&file).expect("there");
        assert_eq!((made.uid(), made.gid()), (ids.root_id(), ids.root_id()));
        fs::write(dir.path().join("other"), "").expect("written");
        let made = fs::metadata(dir.path().join("other")).expect("there");
        assert_eq!(made.uid(), 0, "other threads are as before");
    }
}
