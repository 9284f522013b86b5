//! Clients of unix sockets that have sent bytes or closed before their server accepted them.
//!
//! Such bytes can be read only after an accept, and CRIU refuses them. So the host accepts, and
//! gives each client an unconnected socket for the time of the dump. It connects those afterwards,
//! and after each restore: see `docs/design/56-inner-connections.md`. `survey` and `apply` call
//! this.

use super::queued_bytes::{QueuedBytes, Span};
use super::unix_sockets::{UnixAddress, connect_to, is_unix, list_waiting_clients, read_address};
use crate::checkpoint::frozen::ptrace::StoppedThreads;
use crate::checkpoint::frozen::sandbox::{Descriptor, EpollWatch, FrozenSandbox};
use crate::checkpoint::frozen::sockets::{
    count_unread, count_unsent, get_option, has_event, run_as, send_all, set_option,
    without_blocking,
};
use crate::checkpoint::repairs::files::file_metadata::Owner;
use crate::processes::find_field;
use crate::resources::id_range::IdRange;
use rustix::event::PollFlags;
use rustix::fs::{fcntl_getfl, fcntl_setfl, fstat};
use rustix::net::{AddressFamily, RecvFlags, Shutdown, SocketFlags, sockopt};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;

/// Limit of the clients of one dump. The host holds their bytes in memory.
const MAX_CLIENTS: usize = 512;
/// Limit of the descriptors of one client. Each takes several calls to replace.
const MAX_HOLDERS: usize = 256;

/// A connection that waits to be accepted. `Bytes` is the form of its messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WaitingClient<Bytes = Span> {
    listener: Descriptor,
    /// `None` if its program has closed it.
    holder: Option<Descriptor>,
    owner: Owner,
    messages: Vec<Bytes>,
    stopped_writing: bool,
    stopped_reading: bool,
}

/// A listener with the inodes of its waiting clients, in order; 0 for a closed one.
pub(crate) struct AcceptQueue {
    listener: Descriptor,
    clients: Vec<u64>,
}

/// Finds the queues that CRIU cannot restore. Those of `rebound` listeners are among them. The
/// calling thread must be in the sandbox's network namespace.
pub(crate) fn find_queues(
    sandbox: &FrozenSandbox,
    rebound: &BTreeSet<Descriptor>,
) -> io::Result<Vec<AcceptQueue>> {
    let (mut queues, mut count) = (Vec::new(), 0);
    for (inode, holders) in &sandbox.sockets {
        let (listener, socket) = (holders[0], sandbox.duplicate(holders[0])?);
        let is_listening = is_unix(&socket)? && sockopt::socket_acceptconn(&socket)?;
        if !is_listening || !has_event(&socket, PollFlags::IN)? {
            continue;
        }
        let clients = list_waiting_clients(*inode)?;
        let mut is_beyond_criu = clients.contains(&0) || rebound.contains(&listener);
        for holders in clients
            .iter()
            .filter_map(|inode| sandbox.sockets.get(inode))
        {
            is_beyond_criu |= count_unsent(&sandbox.duplicate(holders[0])?)? > 0;
        }
        if clients.is_empty() || !is_beyond_criu {
            continue;
        }
        count += clients.len();
        let queue = AcceptQueue { listener, clients };
        let obstacle = (count > MAX_CLIENTS).then(|| format!("there are more than {MAX_CLIENTS}"));
        if let Some(obstacle) = obstacle.or(queue.find_obstacle(sandbox, &socket)?) {
            return Err(io::Error::other(format!(
                "clients wait at a unix socket of {}, and {obstacle}; retry when it has accepted \
                 them",
                sandbox.describe_process(listener.pid)
            )));
        }
        queues.push(queue);
    }
    Ok(queues)
}

impl AcceptQueue {
    /// Returns the reason why the clients could not be connected again, if there is one.
    fn find_obstacle(
        &self,
        sandbox: &FrozenSandbox,
        listener: &OwnedFd,
    ) -> io::Result<Option<String>> {
        let info = sandbox.read_fdinfo(self.listener)?;
        if find_field(&info, "scm_fds:").is_some_and(|count| count != "0") {
            return Ok(Some("one has sent descriptors".into()));
        }
        if has_event(listener, PollFlags::RDHUP)? {
            return Ok(Some("it is shut down".into()));
        }
        for inode in self.clients.iter().filter(|inode| **inode != 0) {
            let Some(holders) = sandbox.sockets.get(inode) else {
                return Ok(Some("one is outside the sandbox".into()));
            };
            if holders.len() > MAX_HOLDERS {
                return Ok(Some(format!(
                    "more than {MAX_HOLDERS} descriptors share one"
                )));
            }
            let socket = sandbox.duplicate(holders[0])?;
            if read_address(&socket)? != UnixAddress::Unnamed {
                return Ok(Some("one has an address of its own".into()));
            }
            let watches = sandbox.find_watches(&fstat(&socket)?)?;
            // Processes that share an instance list the same entry. One of them can add it again.
            let key = |(epoll, watch): &(Descriptor, EpollWatch)| (epoll.fd, watch.fd, watch.data);
            let holders: BTreeSet<&Descriptor> = holders.iter().collect();
            let held = watches.iter().filter(|(epoll, watch)| {
                let (pid, fd) = (epoll.pid, watch.fd);
                holders.contains(&Descriptor { pid, fd })
            });
            let held: BTreeSet<_> = held.map(key).collect();
            if !watches.iter().all(|watch| held.contains(&key(watch))) {
                return Ok(Some("epoll watches one under a closed descriptor".into()));
            }
        }
        Ok(None)
    }

    /// Empties the queue into `detached`, and replaces the socket of each client. The calling
    /// thread must be in the sandbox's network namespace.
    pub(crate) fn detach(
        &self,
        sandbox: &FrozenSandbox,
        stopped: &StoppedThreads,
        ids: IdRange,
        detached: &mut Vec<WaitingClient<Vec<u8>>>,
    ) -> io::Result<()> {
        let listener = sandbox.duplicate(self.listener)?;
        for inode in &self.clients {
            let mut client = WaitingClient {
                listener: self.listener,
                holder: None,
                owner: Owner::from_host(ids.root_id(), ids.root_id(), ids),
                messages: Vec::new(),
                stopped_writing: false,
                stopped_reading: false,
            };
            // The old socket stays open until its state is read. If its replacement fails, the
            // connection is still whole.
            let mut old = None;
            if let Some(holders) = sandbox.sockets.get(inode) {
                let socket = old.insert(sandbox.duplicate(holders[0])?);
                let new = run_as(client.owner, ids, || copy_socket(socket))?;
                replace_socket(sandbox, stopped, holders, socket, &new)?;
                client.holder = Some(holders[0]);
                client.stopped_reading = has_event(socket, PollFlags::RDHUP)?;
            }
            let accept = || rustix::net::accept_with(&listener, SocketFlags::CLOEXEC);
            let accepted = without_blocking(&listener, accept)?;
            let peer: libc::ucred = get_option(&accepted, libc::SOL_SOCKET, libc::SO_PEERCRED)?;
            client.owner = Owner::from_host(peer.uid, peer.gid, ids);
            client.stopped_writing = has_event(&accepted, PollFlags::RDHUP)?;
            client.messages = read_messages(&accepted)?;
            detached.push(client);
        }
        Ok(())
    }
}

fn read_messages(socket: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    let mut messages = Vec::new();
    let mut buffer = vec![0; count_unread(socket)?];
    while count_unread(socket)? > 0 {
        let (len, _) = rustix::net::recv(socket, &mut buffer[..], RecvFlags::DONTWAIT)?;
        messages.push(buffer[..len].to_vec());
    }
    Ok(messages)
}

fn create_like(socket: &OwnedFd) -> io::Result<OwnedFd> {
    let (kind, flags) = (sockopt::socket_type(socket)?, SocketFlags::CLOEXEC);
    let new = rustix::net::socket_with(AddressFamily::UNIX, kind, flags, None)?;
    Ok(new)
}

/// Creates an unconnected socket with the flags and options of another.
fn copy_socket(old: &OwnedFd) -> io::Result<OwnedFd> {
    let (new, level) = (create_like(old)?, libc::SOL_SOCKET);
    fcntl_setfl(&new, fcntl_getfl(old)?)?;
    let buffers = [
        (libc::SO_SNDBUF, libc::SO_SNDBUFFORCE),
        (libc::SO_RCVBUF, libc::SO_RCVBUFFORCE),
    ];
    for (read, force) in buffers {
        set_option(&new, level, force, get_option::<i32>(old, level, read)? / 2)?;
    }
    for name in [libc::SO_RCVLOWAT, libc::SO_KEEPALIVE] {
        set_option(&new, level, name, get_option::<i32>(old, level, name)?)?;
    }
    for name in [libc::SO_RCVTIMEO, libc::SO_SNDTIMEO] {
        let limit: libc::timeval = get_option(old, level, name)?;
        set_option(&new, level, name, limit)?;
    }
    sockopt::set_socket_passcred(&new, sockopt::socket_passcred(old)?)?;
    Ok(new)
}

/// Puts `new` in the place of `old`, in all its descriptors and epoll instances.
fn replace_socket(
    sandbox: &FrozenSandbox,
    stopped: &StoppedThreads,
    holders: &[Descriptor],
    old: &OwnedFd,
    new: &OwnedFd,
) -> io::Result<()> {
    let watches = sandbox.find_watches(&fstat(old)?)?;
    for holder in holders {
        let info = sandbox.read_fdinfo(*holder)?;
        let flags = find_field(&info, "flags:").and_then(|f| i32::from_str_radix(f, 8).ok());
        let closes_on_exec = flags.ok_or(io::ErrorKind::InvalidData)? & libc::O_CLOEXEC != 0;
        let pid = sandbox.find_host_pid(holder.pid)?;
        stopped.replace_descriptor(pid, holder.fd, new, closes_on_exec)?;
    }
    // The old entries end with the old socket.
    for (epoll, watch) in watches {
        let (pid, fd) = (epoll.pid, watch.fd);
        if !holders.contains(&Descriptor { pid, fd }) {
            continue;
        }
        let pid = sandbox.find_host_pid(pid)?;
        // `struct epoll_event` has padding before its data, except on x86-64.
        let event = match std::mem::offset_of!(libc::epoll_event, u64) {
            4 => [u64::from(watch.events) | watch.data << 32, watch.data >> 32],
            _ => [u64::from(watch.events), watch.data],
        };
        let (add, at) = (libc::EPOLL_CTL_ADD.into(), stopped.find_scratch(pid)?);
        let (arguments, mut event) = (
            [epoll.fd.into(), add, fd.into(), at],
            event.map(|w| w as i64),
        );
        match stopped.call_with(pid, libc::SYS_epoll_ctl, &arguments, &mut event) {
            // Processes may share an instance.
            Err(e) if e.raw_os_error() != Some(libc::EEXIST) => return Err(e),
            _ => {}
        }
    }
    Ok(())
}

impl<Bytes> WaitingClient<Bytes> {
    fn convert<New>(
        &self,
        convert: impl FnMut(&Bytes) -> io::Result<New>,
    ) -> io::Result<WaitingClient<New>> {
        Ok(WaitingClient {
            listener: self.listener,
            holder: self.holder,
            owner: self.owner,
            messages: self
                .messages
                .iter()
                .map(convert)
                .collect::<Result<_, _>>()?,
            stopped_writing: self.stopped_writing,
            stopped_reading: self.stopped_reading,
        })
    }
}

impl WaitingClient {
    pub(crate) fn load(&self, queued: &QueuedBytes) -> io::Result<WaitingClient<Vec<u8>>> {
        self.convert(|span| queued.read(*span))
    }
}

impl WaitingClient<Vec<u8>> {
    pub(crate) fn save(&self, queued: &QueuedBytes) -> io::Result<WaitingClient> {
        self.convert(|bytes| queued.append(bytes))
    }

    /// Puts the client at the end of its listener's queue. The calling thread must be in the
    /// sandbox's network namespace.
    pub(crate) fn connect(&self, sandbox: &FrozenSandbox, ids: IdRange) -> io::Result<()> {
        let listener = sandbox.duplicate(self.listener)?;
        let held = self.holder.map(|h| sandbox.duplicate(h)).transpose()?;
        run_as(self.owner, ids, || {
            let socket = held.map_or_else(|| create_like(&listener), Ok)?;
            connect_to(&socket, &listener)?;
            let mut messages = self.messages.iter();
            messages.try_for_each(|message| send_all(&socket, message))?;
            if self.stopped_reading {
                rustix::net::shutdown(&socket, Shutdown::Read)?;
            }
            if self.stopped_writing {
                rustix::net::shutdown(&socket, Shutdown::Write)?;
            }
            Ok(())
        })
    }
}
