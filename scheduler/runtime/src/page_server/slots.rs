//! Packs that the daemon hands to a page server in shared memory, without a file. `packs.rs` uses
//! them for a process that reads in sequence. See `docs/design/58-lazy-memory.md`.
//!
//! Invariant: the daemon writes a slot only between a [`SlotRequest::Fill`] and its one answer, and
//! the server reads a slot only after that answer. Both are the same build.

use super::job::{LazyMemory, PackSlice};
use super::pack_needs::PackNeeds;
use rustix::fs::{FallocateFlags, MemfdFlags, fallocate, memfd_create};
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use tidepool_proto::MAX_CHUNK_LEN;

/// As many as the packs that a process has ahead, and the two that it is between.
const SLOTS: usize = 18;
const MEMORY_BYTES: usize = SLOTS * MAX_CHUNK_LEN;
/// In the place of a slot in a request, and of a length in an answer.
const NONE: u32 = u32::MAX;

/// The name that replaces a spent pack's name in the list of the packs that a server needs.
pub const SPENT_PACK: [u8; 32] = [0; 32];

/// A message of a server. A pack is an index into [`LazyMemory::packs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlotRequest {
    /// Needs one answer: see [`SlotMemory::fill`].
    Fill { pack: u32, slot: u32 },
    /// No process of the sandbox will need this pack again.
    Spent { pack: u32 },
}

impl SlotRequest {
    pub fn decode(message: [u8; 8]) -> Self {
        match split_message(message) {
            (NONE, pack) => Self::Spent { pack },
            (slot, pack) => Self::Fill { pack, slot },
        }
    }
}

fn join_message(slot: u32, value: u32) -> [u8; 8] {
    (u64::from(slot) << 32 | u64::from(value)).to_le_bytes()
}

fn split_message(message: [u8; 8]) -> (u32, u32) {
    let both = u64::from_le_bytes(message);
    ((both >> 32) as u32, both as u32)
}

/// The descriptors that a server takes from its daemon.
#[derive(Debug)]
pub struct SlotChannel {
    pub(crate) socket: OwnedFd,
    pub(crate) memory: OwnedFd,
}

/// The slots as the daemon writes them.
pub struct SlotMemory(File);

impl SlotChannel {
    /// Also returns the daemon's side. Its socket does not block.
    pub fn open() -> io::Result<(Self, UnixStream, SlotMemory)> {
        let (socket, own_socket) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        own_socket.set_nonblocking(true)?;
        let own_memory = File::from(memfd_create("tidepool-packs", MemfdFlags::CLOEXEC)?);
        own_memory.set_len(MEMORY_BYTES as u64)?;
        let (socket, memory) = (socket.into(), own_memory.try_clone()?.into());
        Ok((Self { socket, memory }, own_socket, SlotMemory(own_memory)))
    }
}

impl SlotMemory {
    /// Writes a pack into a slot, and returns the answer. Without a pack, the answer is a refusal.
    pub fn fill(&self, slot: u32, pack: Option<&[u8]>) -> [u8; 8] {
        let at = u64::from(slot) * MAX_CHUNK_LEN as u64;
        let written = pack
            .filter(|pack| pack.len() <= MAX_CHUNK_LEN && self.0.write_all_at(pack, at).is_ok());
        join_message(slot, written.map_or(NONE, |pack| pack.len() as u32))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Slot {
    Free,
    Asked { pack: u32 },
    Filled { pack: u32, len: u32 },
}

/// The server's side. After an error, the caller drops it and reads files.
pub(super) struct PackSlots {
    socket: UnixStream,
    memory: OwnedFd,
    /// The start of all slots.
    mapping: *const u8,
    slots: [Slot; SLOTS],
    needs: PackNeeds,
    /// The file with the names of the packs, which the next daemon would fetch.
    needed: File,
    is_used_since_sweep: bool,
}

impl PackSlots {
    pub(super) fn new(channel: SlotChannel, lazy: &LazyMemory, needed: File) -> io::Result<Self> {
        let (anywhere, fd) = (std::ptr::null_mut(), channel.memory.as_raw_fd());
        let (access, flags) = (libc::PROT_READ, libc::MAP_SHARED);
        // SAFETY: a new mapping at an address that the kernel chooses.
        let mapping = unsafe { libc::mmap(anywhere, MEMORY_BYTES, access, flags, fd, 0) };
        if mapping == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self {
            socket: channel.socket.into(),
            memory: channel.memory,
            mapping: mapping.cast(),
            slots: [Slot::Free; SLOTS],
            needs: PackNeeds::new(lazy),
            needed,
            is_used_since_sweep: false,
        })
    }

    /// Asks for a pack, if it suits a slot and a slot is free. Returns whether it did.
    pub(super) fn ask(&mut self, pack: u32) -> io::Result<bool> {
        let free = self.slots.iter().position(|slot| *slot == Slot::Free);
        let Some(slot) = free.filter(|_| self.needs.is_compact(pack)) else {
            return Ok(false);
        };
        self.slots[slot] = Slot::Asked { pack };
        self.is_used_since_sweep = true;
        self.socket.write_all(&join_message(slot as u32, pack))?;
        Ok(true)
    }

    /// Returns the socket on which the answer will come, if a pack is on its way.
    pub(super) fn find_awaited(&self, pack: u32) -> Option<BorrowedFd<'_>> {
        let is_asked = self.slots.contains(&Slot::Asked { pack });
        is_asked.then(|| self.socket.as_fd())
    }

    /// Takes the answers that have come.
    pub(super) fn read_answers(&mut self) -> io::Result<()> {
        while (self.slots.iter()).any(|slot| matches!(slot, Slot::Asked { .. })) {
            let mut answer = [0; 8];
            let (index, len) = match self.socket.read(&mut answer) {
                Ok(8) => split_message(answer),
                Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => break,
                Err(e) => return Err(e),
            };
            let Some(slot @ &mut Slot::Asked { pack }) = self.slots.get_mut(index as usize) else {
                return Err(io::ErrorKind::InvalidData.into());
            };
            *slot = match len as usize {
                ..=MAX_CHUNK_LEN if !self.needs.is_spent(pack) => Slot::Filled { pack, len },
                _ => Slot::Free,
            };
        }
        Ok(())
    }

    /// Returns the plaintext of a pack that is in a slot.
    pub(super) fn find(&self, wanted: u32) -> Option<&[u8]> {
        let mut slots = self.slots.iter().enumerate();
        let (index, len) = slots.find_map(|(index, slot)| match *slot {
            Slot::Filled { pack, len } if pack == wanted => Some((index, len as usize)),
            _ => None,
        })?;
        // SAFETY: the bytes lie in the mapping. The daemon writes them only after the next request
        // for this slot, which needs `&mut self`.
        Some(unsafe { std::slice::from_raw_parts(self.mapping.add(index * MAX_CHUNK_LEN), len) })
    }

    /// Counts pages that a process without relatives has got. The last pages of a pack free its
    /// slot.
    pub(super) fn note_placed(&mut self, placed: PackSlice) -> io::Result<()> {
        let progress = self.needs.note_placed(placed);
        let holds_pack =
            |slot: &&mut Slot| matches!(**slot, Slot::Filled { pack, .. } if pack == placed.pack);
        let Some(slot) = self.slots.iter_mut().find(holds_pack) else {
            return Ok(());
        };
        self.is_used_since_sweep = true;
        if progress.is_spent || progress.is_passed {
            *slot = Slot::Free;
        }
        if progress.is_spent {
            let at = u64::from(placed.pack) * SPENT_PACK.len() as u64;
            self.needed.write_all_at(&SPENT_PACK, at)?;
            self.socket.write_all(&join_message(NONE, placed.pack))?;
        }
        Ok(())
    }

    /// Gives the memory of the slots back, if none was used since the last call.
    pub(super) fn sweep(&mut self) -> io::Result<()> {
        self.read_answers()?;
        let is_awaiting = (self.slots.iter()).any(|slot| matches!(slot, Slot::Asked { .. }));
        if !std::mem::take(&mut self.is_used_since_sweep) && !is_awaiting {
            self.slots.fill(Slot::Free);
            self.free_memory()?;
        }
        Ok(())
    }

    fn free_memory(&self) -> io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(fallocate(&self.memory, flags, 0, MEMORY_BYTES as u64)?)
    }
}

impl Drop for PackSlots {
    fn drop(&mut self) {
        // The guard has a copy of the mapping.
        let _ = self.free_memory();
        // SAFETY: `new` has mapped these bytes, and nothing borrows them any more.
        unsafe { libc::munmap(self.mapping.cast_mut().cast(), MEMORY_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use super::super::pack_needs::tests::{lay_out, whole};
    use super::*;

    struct Daemon {
        socket: UnixStream,
        memory: SlotMemory,
        needed: File,
    }

    impl Daemon {
        fn take_request(&mut self) -> Option<SlotRequest> {
            let mut message = [0; 8];
            self.socket.read_exact(&mut message).ok()?;
            Some(SlotRequest::decode(message))
        }

        fn answer(&mut self, slot: u32, pack: Option<&[u8]>) {
            let answer = self.memory.fill(slot, pack);
            self.socket.write_all(&answer).unwrap();
        }
    }

    fn connect() -> (PackSlots, Daemon) {
        let lazy = lay_out(&[&Vec::from_iter((0..40).map(whole))]);
        let (channel, socket, memory) = SlotChannel::open().unwrap();
        let mut needed = tempfile::tempfile().unwrap();
        needed.write_all(lazy.packs.as_flattened()).unwrap();
        let slots = PackSlots::new(channel, &lazy, needed.try_clone().unwrap()).unwrap();
        let daemon = Daemon {
            socket,
            memory,
            needed,
        };
        (slots, daemon)
    }

    #[test]
    fn slot_shows_only_the_pack_of_its_last_answer() {
        let (mut slots, mut daemon) = connect();
        for pack in [3, 4] {
            assert!(slots.ask(pack).unwrap());
            let request = daemon.take_request();
            assert_eq!(request, Some(SlotRequest::Fill { pack, slot: 0 }));
            slots.read_answers().unwrap();
            assert_eq!((slots.find(3), slots.find(4)), (None, None));
            let plain = vec![pack as u8; 9 - pack as usize];
            daemon.answer(0, Some(&plain));
            slots.read_answers().unwrap();
            assert_eq!(slots.find(pack), Some(&plain[..]));
            slots.note_placed(whole(pack)).unwrap();
            assert_eq!(daemon.take_request(), Some(SlotRequest::Spent { pack }));
        }
        let mut names = [[9; 32]; 6];
        (daemon.needed.read_exact_at(names.as_flattened_mut(), 0)).unwrap();
        let spent = names.map(|name| name == SPENT_PACK);
        assert_eq!(spent, [false, false, false, true, true, false]);
    }

    #[test]
    fn slot_is_not_used_again_before_its_answer() {
        let (mut slots, mut daemon) = connect();
        assert!((0..SLOTS as u32).all(|pack| slots.ask(pack).unwrap()));
        // The pages have come from a file meanwhile.
        slots.note_placed(whole(0)).unwrap();
        (0..2).for_each(|_| slots.sweep().unwrap());
        assert!(!slots.ask(30).unwrap());
        daemon.answer(5, None);
        slots.read_answers().unwrap();
        assert!(slots.find(5).is_none() && slots.ask(30).unwrap());
        daemon.answer(0, Some(&[1]));
        slots.read_answers().unwrap();
        assert!(slots.find(0).is_none() && slots.ask(31).unwrap());
        drop(daemon);
        assert!(slots.read_answers().is_err());
    }

    #[test]
    fn unused_slots_give_their_memory_back() {
        use std::os::unix::fs::MetadataExt;
        let (mut slots, mut daemon) = connect();
        slots.ask(0).unwrap();
        daemon.answer(0, Some(&[1; 8192]));
        slots.sweep().unwrap();
        assert!(slots.find(0).is_some());
        slots.sweep().unwrap();
        assert_eq!(slots.find(0), None);
        assert_eq!(daemon.memory.0.metadata().unwrap().blocks(), 0);
    }
}
