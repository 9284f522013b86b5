//! The few messages of `linux/fuse.h` that the image hook needs: a file system of empty
//! directories, which answers lookups.

use std::fs::File;
use std::io::{self, Read, Write};

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const STATFS: u32 = 17;
const INIT: u32 = 26;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;
/// Lets lookups in one directory run side by side.
const PARALLEL_DIROPS: u32 = 1 << 18;
const REQUEST_HEADER_BYTES: usize = 40;
/// The kernel refuses a smaller buffer.
const BUFFER_BYTES: usize = 8192;
/// How long the kernel may remember an answer, in seconds: a year.
const VALID_SECONDS: u64 = 365 * 24 * 3600;

/// The node of the root directory.
pub(super) const ROOT: u64 = 1;

/// The kernel's question for a name.
pub(super) struct Lookup {
    id: u64,
    pub(super) dir: u64,
    pub(super) name: Vec<u8>,
    /// The thread that waits for the answer.
    pub(super) thread: u32,
}

pub(super) enum Found {
    Dir(u64),
    /// The kernel remembers that the name is absent.
    Nothing,
    Error(i32),
}

/// An open `/dev/fuse`.
pub(super) struct FuseDevice(pub(super) File);

impl FuseDevice {
    /// Answers other requests until a lookup comes. None once the file system is unmounted.
    pub(super) fn next_lookup(&self) -> io::Result<Option<Lookup>> {
        let mut buffer = [0; BUFFER_BYTES];
        loop {
            let len = match (&self.0).read(&mut buffer) {
                Ok(len) if len >= REQUEST_HEADER_BYTES => len,
                Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(e) => match e.raw_os_error() {
                    Some(libc::ENODEV) => return Ok(None),
                    Some(libc::EINTR | libc::ENOENT) => continue,
                    _ => return Err(e),
                },
            };
            let word = |at: usize| u32::from_ne_bytes(std::array::from_fn(|i| buffer[at + i]));
            let long = |at: usize| u64::from_ne_bytes(std::array::from_fn(|i| buffer[at + i]));
            let (id, node) = (long(8), long(16));
            match word(4) {
                LOOKUP => {
                    let name = buffer[REQUEST_HEADER_BYTES..len].iter().copied();
                    return Ok(Some(Lookup {
                        id,
                        dir: node,
                        name: name.take_while(|byte| *byte != 0).collect(),
                        thread: word(32),
                    }));
                }
                INIT => self.reply(id, 0, &encode_init()),
                GETATTR => self.reply(id, 0, &encode_dir(&[VALID_SECONDS, 0], node)),
                STATFS => self.reply(id, 0, &[0; 80]),
                FORGET | BATCH_FORGET | INTERRUPT => {}
                _ => self.reply(id, libc::ENOSYS, &[]),
            }
        }
    }

    pub(super) fn answer(&self, lookup: &Lookup, found: Found) {
        let node = match found {
            Found::Dir(node) => node,
            Found::Nothing => 0,
            Found::Error(errno) => return self.reply(lookup.id, errno, &[]),
        };
        // The node, its generation, and the times for its name and its attributes.
        let entry = [node, 0, VALID_SECONDS, VALID_SECONDS, 0];
        self.reply(lookup.id, 0, &encode_dir(&entry, node));
    }

    fn reply(&self, id: u64, errno: i32, body: &[u8]) {
        let mut message = Vec::from((16 + body.len() as u32).to_ne_bytes());
        message.extend((-errno).to_ne_bytes());
        message.extend(id.to_ne_bytes());
        message.extend(body);
        // It fails only if nobody waits for the answer any more.
        let _ = (&self.0).write(&message);
    }
}

/// Encodes `fuse_init_out`: version 7.31, no read-ahead, the flags, and the least size of writes.
fn encode_init() -> Vec<u8> {
    let fields = [7, 31, 0, PARALLEL_DIROPS, 0, 4096].into_iter();
    let mut bytes: Vec<u8> = fields.flat_map(u32::to_ne_bytes).collect();
    bytes.resize(64, 0);
    bytes
}

/// Encodes `head`, followed by the `fuse_attr` of a directory that belongs to root.
fn encode_dir(head: &[u64], node: u64) -> Vec<u8> {
    let longs = head.iter().copied().chain([node, 0, 0, 0, 0, 0]);
    let words = [0, 0, 0, libc::S_IFDIR | 0o500, 2, 0, 0, 0, 0, 0].into_iter();
    let bytes = longs.flat_map(u64::to_ne_bytes);
    bytes.chain(words.flat_map(u32::to_ne_bytes)).collect()
}
