//! The disk server: a process that shows a base and the sectors written since as one file, behind
//! the loop device of a sandbox. `served_disk.rs` starts it as a second `tidepool-host`.
//!
//! A twin stands by, and takes over if the server dies. Both survive the daemon, and end with their
//! disk. See `docs/design/37-computed-disks.md`.
//!
//! | inherited | meaning |
//! |---|---|
//! | working directory | that of the sandbox, or one in the directory of an image |
//! | standard input | `/dev/fuse` |
//! | standard output | the memory that all servers of the disk share |
//! | standard error | [`LOG`], which is locked as long as one of them lives |

mod fuse;
mod requests;
mod sectors;
mod shared_memory;
mod users;

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};

pub(crate) use self::fuse::mount_file;
use self::requests::Server;
pub(super) use self::requests::{LOST, NO_ROOM, SOCKET};
use self::sectors::Sectors;
use self::shared_memory::SharedMemory;
pub(crate) use self::users::note_start;

/// The only argument of a `tidepool-host` that is a disk server.
pub const ARGUMENT: &str = "disk-server";
/// Empty, unless the disk has failed.
pub(super) const LOG: &str = "disk.log";
/// The pause before the start of each twin. It leaves the CPUs to the mount.
const TWIN_PAUSE: Duration = Duration::from_millis(20);
/// After a failure, the daemon has this long to end the sandbox before its programs see errors.
const KILL_TIME: Duration = Duration::from_secs(1);
/// `PR_SET_IO_FLUSHER`: allocations do not wait for writes that only this process can complete.
const SET_IO_FLUSHER: i32 = 57;

pub(super) fn build_command() -> Command {
    // This path also works after an upgrade has replaced the binary.
    let mut command = Command::new("/proc/self/exe");
    // Signals of a terminal are for the daemon only.
    command.arg0("tidepool-host").arg(ARGUMENT).process_group(0);
    command
}

/// Stands by until no other process serves the disk, and serves it then.
pub fn run() -> ! {
    // The last process of a mount namespace unmounts its disks before it closes `/dev/fuse`, and
    // would wait for itself. With this descriptor, the namespace ends after all files are closed.
    let _mounts = File::open("/proc/self/ns/mnt");
    let _ = std::fs::write("/proc/self/oom_score_adj", "-1000");
    // SAFETY: the call takes only numbers.
    unsafe { libc::prctl(SET_IO_FLUSHER, 1u64, 0u64, 0u64, 0u64) };
    let Ok(server) = take_over() else {
        std::process::exit(1)
    };
    let server = &*Box::leak(Box::new(server));
    std::panic::set_hook(Box::new(move |panic| {
        end(server, &io::Error::other(panic.to_string()))
    }));
    for slot in &server.memory.state.slots {
        std::thread::spawn(move || end(server, &server.serve_slot(slot)));
    }
    std::thread::spawn(move || end(server, &server.serve_parked()));
    loop {
        std::thread::sleep(TWIN_PAUSE);
        // A twin that has ended by itself would do so again.
        if !build_command()
            .status()
            .is_ok_and(|twin| twin.code().is_none())
        {
            std::thread::sleep(KILL_TIME);
        }
    }
}

fn take_over() -> io::Result<Server> {
    let sectors = Sectors::open()?;
    let memory = SharedMemory::map(io::stdout().as_fd(), sectors.count_mark_words())?;
    // The kernel frees the lock only when the last thread of its holder has ended.
    rustix::io::retry_on_intr(|| flock(&sectors.written, FlockOperation::LockExclusive))?;
    if memory.state.has_ended.load(SeqCst) {
        return Err(io::ErrorKind::NotConnected.into());
    }
    let device = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    Ok(Server::new(device, sectors, memory))
}

/// Ends this server and its twin. The kernel then fails all requests of the disk.
fn end(server: &Server, cause: &io::Error) {
    server.memory.state.has_ended.store(true, SeqCst);
    if cause.raw_os_error() != Some(libc::ENODEV) {
        let _ = io::stderr().write_all(format!("{cause}\n").as_bytes());
        std::thread::sleep(KILL_TIME);
    }
    std::process::exit(0);
}
