//! The objects that a process of the sandbox keeps between operations. The other files of `ops`
//! create and change them.

use std::fs::File;
use std::io::{PipeReader, PipeWriter};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::thread::JoinHandle;

use crate::script::{HELD, SLOTS};

/// The files, mappings and other objects that a process holds between operations. Its children
/// inherit them.
#[derive(Default)]
pub(crate) struct Held {
    pub(super) files: [Option<File>; HELD as usize],
    pub(super) maps: [Option<Mapped>; HELD as usize],
    pub(super) memory: Vec<u8>,
    pub(super) own: Own,
    /// Process ids by slot; 0 for an empty one. Only the process in slot 0 keeps them up to date.
    pub(crate) pids: [i32; SLOTS],
}

pub(super) struct Mapped {
    pub(super) address: *mut u8,
    /// Kept to check its length: a store beyond the end of the file would kill the process.
    pub(super) file: File,
    /// A store while this is false would kill the process.
    pub(super) writable: bool,
}

/// Objects that a process holds until the next operation of the same kind.
#[derive(Default)]
pub(super) struct Own {
    pub(super) pipe: Option<(PipeReader, PipeWriter)>,
    pub(super) pair: Option<(UnixStream, UnixStream)>,
    pub(super) memory: Option<File>,
    /// The address of a shared anonymous page.
    pub(super) shared: Option<usize>,
    /// An eventfd.
    pub(super) descriptor: Option<OwnedFd>,
    pub(super) datagrams: Option<UnixDatagram>,
    pub(super) listener: Option<TcpListener>,
    /// A waiting thread. It ends when the pipe is closed.
    pub(super) thread: Option<(PipeWriter, JoinHandle<()>)>,
    pub(super) watch: Option<OwnedFd>,
    pub(super) poll: Option<OwnedFd>,
    pub(super) alarm: Option<OwnedFd>,
    pub(super) terminal: Option<(File, File)>,
}
