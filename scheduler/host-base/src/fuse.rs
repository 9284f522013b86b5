//! The messages of `linux/fuse.h` that the disk server and the image hook have in common.

use std::fs::File;
use std::io::{self, IoSlice, Write};

pub(crate) const LOOKUP: u32 = 1;
pub(crate) const GETATTR: u32 = 3;
pub(crate) const OPEN: u32 = 14;
pub(crate) const READ: u32 = 15;
pub(crate) const WRITE: u32 = 16;
pub(crate) const STATFS: u32 = 17;
pub(crate) const INIT: u32 = 26;
pub(crate) const FALLOCATE: u32 = 43;
/// `FUSE_FORGET`, `FUSE_INTERRUPT` and `FUSE_BATCH_FORGET`, which take no response.
pub(crate) const NOTICES: [u32; 3] = [2, 36, 42];

/// The size of `fuse_in_header`.
pub(crate) const HEADER_BYTES: usize = 40;
/// The position of the byte that tells the kind of a request. It is never 0.
pub(crate) const OPCODE_BYTE: usize = if cfg!(target_endian = "little") { 4 } else { 7 };
/// The node of the root.
pub(crate) const ROOT: u64 = 1;

/// A request of the kernel, with at least its header.
#[derive(Clone, Copy)]
pub(crate) struct Message<'a>(pub(crate) &'a [u8]);

impl Message<'_> {
    pub(crate) fn opcode(self) -> u32 {
        self.word(4)
    }

    pub(crate) fn id(self) -> u64 {
        self.long(8)
    }

    pub(crate) fn node(self) -> u64 {
        self.long(16)
    }

    /// Returns the thread that waits for the response.
    pub(crate) fn thread(self) -> u32 {
        self.word(32)
    }

    pub(crate) fn word(self, at: usize) -> u32 {
        u32::from_ne_bytes(std::array::from_fn(|i| self.0[at + i]))
    }

    pub(crate) fn long(self, at: usize) -> u64 {
        u64::from_ne_bytes(std::array::from_fn(|i| self.0[at + i]))
    }
}

/// Encodes a struct of `len` bytes that has these 64-bit fields, these 32-bit fields, and zeros.
pub(crate) fn encode(longs: &[u64], words: &[u32], len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    bytes.extend(longs.iter().flat_map(|long| long.to_ne_bytes()));
    bytes.extend(words.iter().flat_map(|word| word.to_ne_bytes()));
    bytes.resize(len, 0);
    bytes
}

/// Encodes `fuse_init_out` for version 7.31, without read-ahead. With a `max_requests` of 0, the
/// kernel keeps its default.
pub(crate) fn encode_init(flags: u32, max_requests: usize, max_bytes: usize) -> Vec<u8> {
    // Both the limit of background requests and the threshold of congestion.
    let limits = max_requests as u32 * 0x1_0001;
    let mut init = encode(&[], &[7, 31, 0, flags, limits, max_bytes as u32, 1], 28);
    init.extend(((max_bytes / 4096) as u16).to_ne_bytes());
    init.resize(64, 0);
    init
}

/// Encodes `head`, followed by the `fuse_attr` of a node that belongs to root.
pub(crate) fn encode_node(head: &[u64], node: u64, size: u64, mode: u32) -> Vec<u8> {
    let links = 1 + u32::from(mode & libc::S_IFMT == libc::S_IFDIR);
    let longs = [head, &[node, size, 0, 0, 0, 0]].concat();
    encode(&longs, &[0, 0, 0, mode, links], 8 * head.len() + 88)
}

/// Sends a response. Returns false if the request has ended already.
pub(crate) fn respond(mut device: &File, id: u64, errno: i32, body: &[u8]) -> io::Result<bool> {
    let (len, error) = (
        (16 + body.len() as u32).to_ne_bytes(),
        (-errno).to_ne_bytes(),
    );
    match device.write_vectored(&[&len[..], &error, &id.to_ne_bytes(), body].map(IoSlice::new)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        sent => sent.map(|_| true),
    }
}
