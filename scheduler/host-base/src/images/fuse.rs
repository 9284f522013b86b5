//! The few messages of `linux/fuse.h` that the image hook needs: a file system of empty
//! directories, which answers lookups.

use std::fs::File;
use std::io::{self, Read};

use crate::fuse::{
    GETATTR, HEADER_BYTES, INIT, LOOKUP, Message, NOTICES, STATFS, encode_init, encode_node,
    respond,
};

/// Lets lookups in one directory run side by side.
const PARALLEL_DIROPS: u32 = 1 << 18;
/// The kernel refuses a smaller buffer.
const BUFFER_BYTES: usize = 8192;
/// How long the kernel may remember an answer, in seconds: a year.
const VALID_SECONDS: u64 = 365 * 24 * 3600;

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
                Ok(len) if len >= HEADER_BYTES => len,
                Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(e) => match e.raw_os_error() {
                    Some(libc::ENODEV) => return Ok(None),
                    Some(libc::EINTR | libc::ENOENT) => continue,
                    _ => return Err(e),
                },
            };
            let message = Message(&buffer);
            let (id, node) = (message.id(), message.node());
            match message.opcode() {
                LOOKUP => {
                    let name = buffer[HEADER_BYTES..len].iter().copied();
                    return Ok(Some(Lookup {
                        id,
                        dir: node,
                        name: name.take_while(|byte| *byte != 0).collect(),
                        thread: message.thread(),
                    }));
                }
                INIT => self.reply(id, 0, &encode_init(PARALLEL_DIROPS, 0, 4096)),
                GETATTR => self.reply(id, 0, &encode_dir(&[VALID_SECONDS, 0], node)),
                STATFS => self.reply(id, 0, &[0; 80]),
                opcode if NOTICES.contains(&opcode) => {}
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
        // It fails only if nobody waits for the answer any more.
        let _ = respond(&self.0, id, errno, body);
    }
}

fn encode_dir(head: &[u64], node: u64) -> Vec<u8> {
    encode_node(head, node, 0, libc::S_IFDIR | 0o500)
}
