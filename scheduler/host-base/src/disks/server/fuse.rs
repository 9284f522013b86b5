//! The messages of `linux/fuse.h` for a file system that is a single file.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;

use crate::disks::detached_mount::DetachedMount;
use crate::fuse::{
    FALLOCATE, GETATTR, INIT, Message, NOTICES, OPEN, READ, ROOT, STATFS, WRITE, encode,
    encode_init, encode_node,
};

/// `FUSE_ASYNC_READ`, `FUSE_BIG_WRITES`, `FUSE_ASYNC_DIO`, `FUSE_MAX_PAGES`.
const INIT_FLAGS: u32 = 1 | 1 << 5 | 1 << 15 | 1 << 22;
/// `FOPEN_DIRECT_IO`, `FOPEN_NOFLUSH`.
const OPEN_FLAGS: u32 = 1 | 1 << 5;
/// The most bytes of one read or write.
pub(super) const MAX_BYTES: usize = 512 << 10;
/// The most reads and writes that the kernel has under way.
pub(super) const MAX_REQUESTS: usize = 256;

/// Returns an open `/dev/fuse`, and the mount of the file that it has to serve.
pub(crate) fn mount_file() -> io::Result<(File, DetachedMount)> {
    let device = File::options().read(true).write(true).open("/dev/fuse")?;
    let (descriptor, max_read) = (device.as_raw_fd().to_string(), MAX_BYTES.to_string());
    let options = [
        ("fd", descriptor.as_str()),
        ("max_read", max_read.as_str()),
        ("rootmode", "100000"),
        ("user_id", "0"),
        ("group_id", "0"),
        ("allow_other", ""),
    ];
    Ok((device, DetachedMount::new("fuse", &options)?))
}

pub(super) enum Request<'a> {
    Read(Range<u64>),
    Write(u64, &'a [u8]),
    /// A loop device allocates only to discard or to write zeros.
    Zero(Range<u64>),
    /// A question about the file, with its response.
    Known(Vec<u8>),
    /// Syncs are among these: no disk outlives its machine.
    Unsupported,
    /// It takes no response.
    Notice,
}

/// Returns the id and the meaning of a request to a file of `size` bytes.
pub(super) fn decode_request(bytes: &[u8], size: u64) -> (u64, Request<'_>) {
    let message = Message(bytes);
    let (word, long) = (|at| message.word(at), |at| message.long(at));
    let request = match message.opcode() {
        READ => Request::Read(long(48)..long(48) + u64::from(word(56))),
        WRITE => Request::Write(long(48), &bytes[80..][..word(56) as usize]),
        FALLOCATE => Request::Zero(long(48)..long(48) + long(56)),
        INIT => Request::Known(encode_init(INIT_FLAGS, MAX_REQUESTS, MAX_BYTES)),
        GETATTR => {
            let valid_seconds = [u32::MAX.into(), 0];
            Request::Known(encode_node(
                &valid_seconds,
                ROOT,
                size,
                libc::S_IFREG | 0o600,
            ))
        }
        OPEN => Request::Known(encode(&[0], &[OPEN_FLAGS], 16)),
        // The block size is the unit of the loop device's discards.
        STATFS => Request::Known(encode(&[0; 5], &[4096, 255, 4096], 80)),
        opcode if NOTICES.contains(&opcode) => Request::Notice,
        _ => Request::Unsupported,
    };
    (message.id(), request)
}

pub(super) fn encode_written(len: usize) -> Vec<u8> {
    encode(&[], &[len as u32], 8)
}
