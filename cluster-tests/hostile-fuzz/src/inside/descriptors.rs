//! Attacks on descriptors, sockets and the host's connection to init. `raid.rs` runs them.

use std::fs::File;
use std::io::{IoSlice, Write};
use std::mem::MaybeUninit;
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::time::Duration;

use anyhow::Result;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::net::{
    AddressFamily, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, SocketFlags, SocketType,
};

use super::last_error;
use super::raider::Raider;

/// Opens files until the kernel refuses more.
pub(super) fn open_files(raider: &mut Raider) -> Result<()> {
    let mut held = Vec::new();
    while raider.has_time() {
        let path = *raider
            .random
            .pick(&["/dev/null", "/dev/ptmx", "/", "/proc/self/maps"]);
        match File::open(path) {
            Ok(file) => held.push(file),
            Err(_) => break,
        }
    }
    raider.hold(held);
    Ok(())
}

/// Creates and fills pipes of up to 1 MiB until the kernel refuses more.
pub(super) fn fill_pipes(raider: &mut Raider) -> Result<()> {
    let (mut held, block) = (Vec::new(), vec![4u8; 1 << 20]);
    while raider.has_time() {
        let Ok((reader, writer)) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::NONBLOCK)
        else {
            break;
        };
        let _ = rustix::pipe::fcntl_setpipe_size(&writer, block.len());
        let _ = rustix::io::write(&writer, &block);
        held.push((reader, writer));
    }
    raider.hold(held);
    Ok(())
}

/// Leaves descriptors in messages that nobody receives: sockets within sockets.
pub(super) fn send_descriptors(raider: &mut Raider) -> Result<()> {
    let pair = || {
        let (flags, kind) = (SocketFlags::NONBLOCK, SocketType::DGRAM);
        rustix::net::socketpair(AddressFamily::UNIX, kind, flags, None)
    };
    let mut last = pair()?;
    while raider.has_time() {
        let next = pair()?;
        let sent = [last.0.as_fd(), last.1.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        control.push(SendAncillaryMessage::ScmRights(&sent));
        let bytes = [IoSlice::new(b"x")];
        rustix::net::sendmsg(&next.0, &bytes, &mut control, SendFlags::empty())?;
        last = next;
    }
    Ok(())
}

/// Opens sockets of all families, and floods the loopback with connections and datagrams.
pub(super) fn flood_loopback(raider: &mut Raider) -> Result<()> {
    let (mut held, mut connections) = (Vec::new(), Vec::new());
    let (datagrams, block) = (
        UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?,
        vec![5u8; 60_000],
    );
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    listener.set_nonblocking(true)?;
    let address = listener.local_addr()?;
    while raider.has_time() {
        let random = &mut raider.random;
        let [family, kind, protocol] = [46, 11, 300].map(|bound| random.below(bound) as i32);
        // SAFETY: no pointers.
        let socket = unsafe { libc::socket(family, kind, protocol) };
        if socket >= 0 {
            // SAFETY: the descriptor is new, so nothing else owns it.
            held.push(unsafe { OwnedFd::from_raw_fd(socket) });
        }
        let _ = datagrams.send_to(&block, datagrams.local_addr()?);
        if let Ok(mut stream) = TcpStream::connect_timeout(&address, Duration::from_millis(5)) {
            stream.set_nonblocking(true)?;
            let _ = stream.write(&block);
            connections.push(stream);
        }
        if let Ok((accepted, _)) = listener.accept() {
            connections.push(accepted);
        }
    }
    Ok(())
}

/// Sends noise to the port on which init waits for the host.
pub(super) fn disturb_init(raider: &mut Raider) -> Result<()> {
    let (mut held, mut noise) = (Vec::new(), vec![0; 5000]);
    let address = (Ipv4Addr::LOCALHOST, tidepool_init::PORT).into();
    while raider.has_time() {
        let random = &mut raider.random;
        random.fill(&mut noise);
        let length = random.below(noise.len() as u64) as usize;
        // The first bytes imitate a frame's length, though init expects its handshake first.
        noise[..4].copy_from_slice(&(random.below(1 << 22) as u32).to_le_bytes());
        let Ok(mut stream) = TcpStream::connect_timeout(&address, Duration::from_millis(50)) else {
            continue;
        };
        stream.set_nonblocking(true)?;
        let _ = stream.write(&noise[..length]);
        if !random.one_in(3) {
            held.push(stream);
        }
    }
    Ok(())
}

/// Creates inotify instances, watches many files with each, and reads no event.
pub(super) fn watch_files(raider: &mut Raider) -> Result<()> {
    let mut held = Vec::new();
    while raider.has_time() {
        let Ok(instance) = inotify::init(CreateFlags::NONBLOCK) else {
            break;
        };
        for dir in ["/", "/usr/bin", "/usr/lib", "/proc", "/dev/shm", "/root"] {
            let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
            for entry in entries.take(200) {
                let _ = inotify::add_watch(&instance, entry.path(), WatchFlags::ALL_EVENTS);
            }
        }
        held.push(instance);
    }
    // Asks for one more watch, on a directory of procfs.
    let last = held.last().map_or(-1, |instance| instance.as_raw_fd());
    // SAFETY: a terminated string; an invalid descriptor is refused.
    let watch =
        unsafe { libc::inotify_add_watch(last, c"/proc/self/fd".as_ptr(), libc::IN_ALL_EVENTS) };
    let refused = (watch < 0).then(last_error);
    raider.hold(held);
    refused.map_or(Ok(()), |error| Err(error.into()))
}
