//! The messages of `linux/fuse.h` for a file system that is a single file.

use std::fs::File;
use std::io::{self, IoSlice, Write};
use std::ops::Range;
use std::os::fd::AsRawFd;

use crate::disks::detached_mount::DetachedMount;

const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
const FALLOCATE: u32 = 43;
/// `FUSE_ASYNC_READ`, `FUSE_BIG_WRITES`, `FUSE_ASYNC_DIO`, `FUSE_MAX_PAGES`.
const INIT_FLAGS: u32 = 1 | 1 << 5 | 1 << 15 | 1 << 22;
/// `FOPEN_DIRECT_IO`, `FOPEN_NOFLUSH`.
const OPEN_FLAGS: u32 = 1 | 1 << 5;
/// The most bytes of one read or write.
pub(super) const MAX_BYTES: usize = 512 << 10;
/// The most reads and writes that the kernel has under way.
pub(super) const MAX_REQUESTS: usize = 256;
/// The position of the byte that tells the kind of a request. It is never 0.
pub(super) const OPCODE_BYTE: usize = if cfg!(target_endian = "little") { 4 } else { 7 };

/// Returns an open `/dev/fuse`, and the mount of the file that it has to serve.
pub(in crate::disks) fn mount_file() -> io::Result<(File, DetachedMount)> {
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
    let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|i| bytes[at + i]));
    let long = |at: usize| u64::from_ne_bytes(std::array::from_fn(|i| bytes[at + i]));
    let request = match word(4) {
        READ => Request::Read(long(48)..long(48) + u64::from(word(56))),
        WRITE => Request::Write(long(48), &bytes[80..][..word(56) as usize]),
        FALLOCATE => Request::Zero(long(48)..long(48) + long(56)),
        INIT => {
            let limits = MAX_REQUESTS as u32 * 0x1_0001;
            let mut init = encode(
                &[],
                &[7, 31, 0, INIT_FLAGS, limits, MAX_BYTES as u32, 1],
                28,
            );
            init.extend(((MAX_BYTES / 4096) as u16).to_ne_bytes());
            init.resize(64, 0);
            Request::Known(init)
        }
        GETATTR => {
            // The seconds for which it holds, the inode and the size; then mode and links.
            let longs = [u32::MAX.into(), 0, 1, size, 0, 0, 0, 0];
            Request::Known(encode(&longs, &[0, 0, 0, libc::S_IFREG | 0o600, 1], 104))
        }
        OPEN => Request::Known(encode(&[0], &[OPEN_FLAGS], 16)),
        // The block size is the unit of the loop device's discards.
        STATFS => Request::Known(encode(&[0; 5], &[4096, 255, 4096], 80)),
        FORGET | BATCH_FORGET | INTERRUPT => Request::Notice,
        _ => Request::Unsupported,
    };
    (long(8), request)
}

pub(super) fn encode_written(len: usize) -> Vec<u8> {
    encode(&[], &[len as u32], 8)
}

fn encode(longs: &[u64], words: &[u32], len: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(len);
    longs
        .iter()
        .for_each(|long| bytes.extend_from_slice(&long.to_ne_bytes()));
    words
        .iter()
        .for_each(|word| bytes.extend_from_slice(&word.to_ne_bytes()));
    bytes.resize(len, 0);
    bytes
}

/// Sends a response. Returns false if the request has ended already.
pub(super) fn respond(mut device: &File, id: u64, errno: i32, body: &[u8]) -> io::Result<bool> {
    let (len, error) = (
        (16 + body.len() as u32).to_ne_bytes(),
        (-errno).to_ne_bytes(),
    );
    match device.write_vectored(&[&len[..], &error, &id.to_ne_bytes(), body].map(IoSlice::new)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(false),
        sent => sent.map(|_| true),
    }
}
