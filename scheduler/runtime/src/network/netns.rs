//! Network namespaces of sandboxes. The host can enter them before, while and after a sandbox runs.
//!
//! Work inside a namespace runs on a thread of its own, so that no pooled thread stays there.
//!
//! `Resources` and `nat` create namespaces; `init_client` connects to init through one.

use crate::command::spawn;
use crate::error::{Context, Result, SandboxError, blocking};
use crate::mount_table::detach_all;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, Mode, OFlags};
use rustix::io::Errno;
use rustix::mount::{MountFlags, MountPropagationFlags};
use rustix::thread::{LinkNameSpaceType, UnshareFlags};
use std::fs;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, TcpListener};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::net::{TcpSocket, TcpStream};
use tokio::process::{Child, Command};

const CONNECT_TIME: Duration = Duration::from_secs(10);

/// Runs work on a new thread and waits for it.
pub(crate) fn run_on_new_thread<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let panicked = || SandboxError::Io {
        what: "the thread for a network namespace failed".into(),
        source: io::Error::other("it panicked"),
    };
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name("tidepool-netns".into());
        let thread = builder
            .spawn_scoped(scope, work)
            .context(|| "cannot start a thread".into())?;
        thread.join().map_err(|_| panicked())?
    })
}

pub(super) fn open(path: &Path) -> Result<fs::File> {
    fs::File::open(path).context(|| format!("cannot open the network namespace {}", path.display()))
}

/// Runs work inside a network namespace.
pub(crate) fn run_inside<T: Send>(
    path: &Path,
    work: impl FnOnce() -> Result<T> + Send,
) -> Result<T> {
    let namespace = open(path)?;
    run_on_new_thread(move || {
        rustix::thread::move_into_link_name_space(
            namespace.as_fd(),
            Some(LinkNameSpaceType::Network),
        )
        .context(|| "cannot enter the sandbox's network namespace".into())?;
        work()
    })
}

/// Starts a program inside a network namespace, for [`crate::command::wait`].
///
/// A child inherits the namespace of its thread. `pre_exec` would fork the whole daemon.
pub(crate) async fn spawn_inside(path: &Path, what: &str, mut command: Command) -> Result<Child> {
    let (path, what) = (path.to_owned(), what.to_owned());
    let tokio = tokio::runtime::Handle::current();
    blocking(move || {
        run_inside(&path, || {
            let _context = tokio.enter();
            spawn(&what, &mut command)
        })
    })
    .await
}

/// Makes the directory of namespaces a shared mount, as `ip netns` does before its first namespace.
///
/// If `ip netns` did so later, its mount would hide the namespaces that exist by then.
fn share_mount(dir: &Path) -> rustix::io::Result<()> {
    let flags = MountPropagationFlags::SHARED | MountPropagationFlags::REC;
    let lock = rustix::fs::open(
        dir,
        OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    // `ip netns` takes the same lock, so that only one program mounts the directory.
    rustix::fs::flock(&lock, FlockOperation::LockExclusive)?;
    // With `flags`, this would visit the namespaces of all sandboxes.
    match rustix::mount::mount_change(dir, MountPropagationFlags::SHARED) {
        Err(Errno::INVAL) => {
            rustix::mount::mount_bind_recursive(dir, dir)?;
            rustix::mount::mount_change(dir, flags)
        }
        other => other,
    }
}

/// Creates a namespace at `path` and brings up its loopback.
pub(crate) fn create(path: &Path) -> Result<()> {
    if let Some(dir) = path.parent() {
        fs::create_dir_all(dir).context(|| format!("cannot create {}", dir.display()))?;
        share_mount(dir).context(|| format!("cannot make {} a shared mount", dir.display()))?;
    }
    fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(path)
        .context(|| format!("cannot create {}", path.display()))?;
    run_on_new_thread(|| {
        enter_new_namespace()?;
        rustix::mount::mount("/proc/thread-self/ns/net", path, "", MountFlags::BIND, None)
            .context(|| format!("cannot keep a network namespace at {}", path.display()))?;
        bring_up_loopback()?;
        // Container engines do the same: a sandbox may use every port of its own network.
        let _ = fs::write("/proc/sys/net/ipv4/ip_unprivileged_port_start", "0");
        let _ = fs::write("/proc/sys/net/ipv4/ping_group_range", "0 2147483647");
        // CRIU cannot dump MPTCP sockets. Programs that try them, like Go's, fall back to TCP.
        let _ = fs::write("/proc/sys/net/mptcp/enabled", "0");
        Ok(())
    })
}

/// Moves the calling thread into a new namespace with a small table of TCP connections.
///
/// With the host's table, each dump would walk all its buckets several times. The size is a setting
/// of the creator's namespace, so an empty one is kept for that. Linux before 6.1 lacks it.
fn enter_new_namespace() -> Result<()> {
    static CREATOR: Mutex<Option<fs::File>> = Mutex::new(None);
    let cannot_create = || "cannot create a network namespace".to_owned();
    // SAFETY: unsharing is dangerous only for file tables, which this call does not touch.
    let unshare = || unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) };
    let mut creator = CREATOR.lock();
    if let Some(namespace) = &*creator {
        rustix::thread::move_into_link_name_space(namespace.as_fd(), None)
            .context(cannot_create)?;
    } else {
        unshare().context(cannot_create)?;
        let _ = fs::write("/proc/sys/net/ipv4/tcp_child_ehash_entries", "8192");
        *creator = Some(fs::File::open("/proc/thread-self/ns/net").context(cannot_create)?);
    }
    drop(creator);
    unshare().context(cannot_create)
}

/// Removes a namespace from `path`. It ends with its last process.
pub(crate) fn remove(path: &Path) -> Result<()> {
    detach_all(path)?;
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => {
            Err(e).context(|| format!("cannot remove {}", path.display()))
        }
        _ => Ok(()),
    }
}

fn bring_up_loopback() -> Result<()> {
    // SAFETY: the request is zeroed, its name is shorter than its field, and it outlives both
    // calls; the descriptor is owned as soon as it exists.
    let up = unsafe {
        let socket = libc::socket(libc::AF_INET, libc::SOCK_DGRAM | libc::SOCK_CLOEXEC, 0);
        if socket < 0 {
            Err(io::Error::last_os_error())
        } else {
            let socket = OwnedFd::from_raw_fd(socket);
            let mut request: libc::ifreq = std::mem::zeroed();
            for (to, from) in request.ifr_name.iter_mut().zip(b"lo") {
                *to = *from as libc::c_char;
            }
            let known = libc::ioctl(socket.as_raw_fd(), libc::SIOCGIFFLAGS, &mut request) == 0;
            request.ifr_ifru.ifru_flags |= libc::IFF_UP as libc::c_short;
            if known && libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &request) == 0 {
                Ok(())
            } else {
                Err(io::Error::last_os_error())
            }
        }
    };
    up.context(|| "cannot bring up the loopback of a network namespace".into())
}

/// Connects to a port on the loopback of a namespace, by IPv4 or else by IPv6.
pub(crate) async fn connect(path: PathBuf, port: u16) -> Result<TcpStream> {
    let failed = move || format!("cannot connect to port {port} inside the sandbox");
    // A socket stays in the namespace of its creation, so no thread has to wait for the server.
    let create = move || Ok((TcpSocket::new_v4().context(failed)?, TcpSocket::new_v6()));
    let (v4, v6) = blocking(move || run_inside(&path, create)).await?;
    let connect = async {
        let stream = match (v4.connect((Ipv4Addr::LOCALHOST, port).into()).await, v6) {
            (Err(e), Ok(v6)) => v6
                .connect((Ipv6Addr::LOCALHOST, port).into())
                .await
                .or(Err(e))?,
            (connected, _) => connected?,
        };
        stream.set_nodelay(true)?;
        Ok(stream)
    };
    let connected = tokio::time::timeout(CONNECT_TIME, connect).await;
    connected
        .unwrap_or_else(|e| Err(io::Error::from(e)))
        .context(failed)
}

/// Listens on the loopback of a namespace.
pub(crate) fn listen(path: &Path, port: u16) -> Result<TcpListener> {
    run_inside(path, move || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
            .context(|| format!("cannot listen on port {port} inside the sandbox"))?;
        listener
            .set_nonblocking(true)
            .context(|| "cannot configure a listener inside the sandbox".into())?;
        Ok(listener)
    })
}
