//! The directory in which a host keeps packs of memory pages for all its page servers.
//!
//! The daemon writes it. A server that misses a pack asks for it there, and waits.

use super::job::PackSlice;
use super::ranges::Run;
use super::slots::PackSlots;
use rustix::fs::{Mode, OFlags};
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const MAX_OPEN_PACKS: usize = 256;
/// The pause between two looks for a pack grows with the wait, between these two.
const SHORTEST_PAUSE: Duration = Duration::from_micros(200);
const LONGEST_PAUSE: Duration = Duration::from_millis(50);
/// A request is lost if no daemon runs.
const ASK_AGAIN: Duration = Duration::from_millis(200);

/// A process that reads in sequence has so much fetched ahead, in at most so many packs at once.
const AHEAD_BYTES: u64 = 16 << 20;
const AHEAD_PACKS: usize = 16;
/// A shorter slice is copied together with its neighbours, since each fault costs more.
const LEAST_LENT_BYTES: usize = 256 << 10;

/// The paths in the directory.
#[derive(Debug, Clone)]
pub struct PackDir(pub PathBuf);

impl PackDir {
    /// The plaintext of a pack. It is whole if it exists.
    pub fn pack(&self, name: &[u8; 32]) -> PathBuf {
        self.0.join(blake3::Hash::from(*name).to_hex().as_str())
    }

    /// The reason why a pack will never come.
    pub fn loss(&self, name: &[u8; 32]) -> PathBuf {
        self.pack(name).with_extension("lost")
    }

    /// A named pipe to the daemon, for the names of the packs that processes wait for.
    pub fn requests(&self) -> PathBuf {
        self.0.join("requests")
    }
}

/// Sleeps for a time or until a descriptor is readable. Fails if further waiting makes no sense.
pub(crate) type Pause = Box<dyn Fn(Option<BorrowedFd<'_>>, Duration) -> io::Result<()>>;

/// Reads stored pages from their packs.
pub(crate) struct PackReader {
    dir: PackDir,
    pub(super) names: Vec<[u8; 32]>,
    open: HashMap<u32, File>,
    /// For each pack, whether [`Self::ask_ahead`] has seen it.
    foreseen: Vec<bool>,
    pause: Pause,
    pub(super) slots: Option<PackSlots>,
}

impl PackReader {
    pub(crate) fn new(dir: PackDir, names: Vec<[u8; 32]>, pause: Pause) -> Self {
        Self {
            dir,
            foreseen: vec![false; names.len()],
            names,
            open: HashMap::new(),
            pause,
            slots: None,
        }
    }

    /// Reads from `offset` of an image, up to the first pack that is not here. Returns the length.
    pub(crate) fn read(
        &mut self,
        slices: &[PackSlice],
        offset: u64,
        buffer: &mut [u8],
    ) -> io::Result<usize> {
        let mut done = 0;
        while done < buffer.len() {
            let slice = cut_slice(slices, offset + done as u64, (buffer.len() - done) as u64)?;
            let part = &mut buffer[done..][..slice.len as usize];
            if let Some(pages) = self.find_in_slot(slice)? {
                part.copy_from_slice(pages);
            } else if let Some(pack) = self.open_pack(slice.pack)? {
                pack.read_exact_at(part, slice.pack_offset.into())?;
            } else {
                break;
            }
            done += part.len();
        }
        Ok(done)
    }

    /// As [`Self::read`], but without a copy if enough of the pages lie together in a slot.
    pub(super) fn lend<'a>(
        &'a mut self,
        slices: &[PackSlice],
        offset: u64,
        buffer: &'a mut [u8],
    ) -> io::Result<&'a [u8]> {
        let slice = cut_slice(slices, offset, buffer.len() as u64)?;
        let is_enough = slice.len as usize >= buffer.len().min(LEAST_LENT_BYTES);
        if is_enough && self.find_in_slot(slice)?.is_some() {
            return Ok(self.find_in_slot(slice)?.unwrap_or_default());
        }
        let len = self.read(slices, offset, buffer)?;
        Ok(&buffer[..len])
    }

    fn find_in_slot(&self, slice: PackSlice) -> io::Result<Option<&[u8]>> {
        let Some(pack) = self.slots.as_ref().and_then(|slots| slots.find(slice.pack)) else {
            return Ok(None);
        };
        let start = slice.pack_offset as usize;
        let pages = pack.get(start..start + slice.len as usize);
        Ok(Some(pages.ok_or(io::ErrorKind::UnexpectedEof)?))
    }

    /// Calls `work` if there are slots. Its failure means that the daemon is gone, and ends them.
    pub(super) fn use_slots<T: Default>(
        &mut self,
        work: impl FnOnce(&mut PackSlots) -> io::Result<T>,
    ) -> T {
        let done = self.slots.as_mut().and_then(|slots| work(slots).ok());
        self.slots.take_if(|_| done.is_none());
        done.unwrap_or_default()
    }

    /// Tells the slots that a process without relatives has got a part of its image.
    pub(super) fn note_placed(&mut self, slices: &[PackSlice], mut offset: u64, len: u64) {
        let end = offset + len;
        self.use_slots(|slots| {
            while offset < end {
                let slice = cut_slice(slices, offset, end - offset)?;
                slots.note_placed(slice)?;
                offset += u64::from(slice.len);
            }
            Ok(())
        });
    }

    /// Waits until the page at `offset` of an image can be read.
    pub(crate) fn wait_for_page(&mut self, slices: &[PackSlice], offset: u64) -> io::Result<()> {
        let pack = find_slice(slices, offset)?.pack;
        let (name, since, mut asked) = (self.names[pack as usize], Instant::now(), None);
        loop {
            self.use_slots(PackSlots::read_answers);
            let slots = self.slots.as_ref();
            if slots.is_some_and(|slots| slots.find(pack).is_some()) {
                return Ok(());
            }
            let is_awaited = slots.is_some_and(|slots| slots.find_awaited(pack).is_some());
            let has_patience = is_awaited && since.elapsed() < ASK_AGAIN;
            if !has_patience && self.open_pack(pack)?.is_some() {
                return Ok(());
            }
            if let Some(socket) = (self.slots.as_ref()).and_then(|slots| slots.find_awaited(pack)) {
                (self.pause)(Some(socket), LONGEST_PAUSE)?;
                continue;
            }
            if let Ok(reason) = std::fs::read_to_string(self.dir.loss(&name)) {
                return Err(io::Error::other(reason));
            }
            if asked.is_none_or(|at: Instant| at.elapsed() > ASK_AGAIN) {
                self.ask_for(&name);
                asked = Some(Instant::now());
            }
            let time = (since.elapsed() / 16).clamp(SHORTEST_PAUSE, LONGEST_PAUSE);
            (self.pause)(None, time)?;
        }
    }

    /// Asks for the missing packs from `offset` of an image on, each only once. Does not wait.
    /// Only a process that `is_alone` gets them in slots: its relatives would need the files.
    pub(crate) fn ask_ahead(&mut self, slices: &[PackSlice], offset: u64, is_alone: bool) {
        let first = slices.partition_point(|slice| slice.offset + u64::from(slice.len) <= offset);
        let mut asked = 0;
        for slice in &slices[first..] {
            if slice.offset >= offset + AHEAD_BYTES || asked == AHEAD_PACKS {
                break;
            }
            let pack = slice.pack as usize;
            let is_new = !std::mem::replace(&mut self.foreseen[pack], true);
            if is_new && !self.dir.pack(&self.names[pack]).exists() {
                if !(is_alone && self.use_slots(|slots| slots.ask(slice.pack))) {
                    self.ask_for(&self.names[pack]);
                }
                asked += 1;
            }
        }
    }

    fn ask_for(&self, name: &[u8; 32]) {
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        if let Ok(pipe) = rustix::fs::open(self.dir.requests(), flags, Mode::empty()) {
            let _ = rustix::io::write(pipe, name);
        }
    }

    fn open_pack(&mut self, pack: u32) -> io::Result<Option<&File>> {
        if !self.open.contains_key(&pack) {
            let file = match File::open(self.dir.pack(&self.names[pack as usize])) {
                Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
                file => file?,
            };
            if self.open.len() >= MAX_OPEN_PACKS {
                self.open.clear();
            }
            self.open.insert(pack, file);
        }
        Ok(self.open.get(&pack))
    }
}

/// Adds the places of a run in its packs to `found`, with their addresses as offsets.
pub(crate) fn locate_run(
    slices: &[PackSlice],
    run: Run,
    found: &mut Vec<PackSlice>,
) -> io::Result<()> {
    let mut done = 0;
    while done < run.len {
        let slice = cut_slice(slices, run.offset + done, run.len - done)?;
        let offset = run.address + done;
        found.push(PackSlice { offset, ..slice });
        done += u64::from(slice.len);
    }
    Ok(())
}

/// Returns the rest of a slice from `offset` of an image on, up to `max_len` bytes.
fn cut_slice(slices: &[PackSlice], offset: u64, max_len: u64) -> io::Result<PackSlice> {
    let slice = find_slice(slices, offset)?;
    let skipped = (offset - slice.offset) as u32;
    Ok(PackSlice {
        offset,
        len: u64::from(slice.len - skipped).min(max_len) as u32,
        pack: slice.pack,
        pack_offset: slice.pack_offset + skipped,
    })
}

fn find_slice(slices: &[PackSlice], offset: u64) -> io::Result<PackSlice> {
    let index = slices.partition_point(|slice| slice.offset + u64::from(slice.len) <= offset);
    let found = slices.get(index).filter(|slice| slice.offset <= offset);
    let missing = || io::Error::other(format!("no pack has the page at offset {offset}"));
    found.copied().ok_or_else(missing)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fs::{CWD, mkfifoat};

    #[test]
    fn missing_packs_ahead_are_asked_for_once() {
        let temp = tempfile::tempdir().unwrap();
        let dir = PackDir(temp.path().into());
        mkfifoat(CWD, dir.requests(), Mode::RWXU).unwrap();
        let flags = OFlags::RDWR | OFlags::NONBLOCK;
        let requests = rustix::fs::open(dir.requests(), flags, Mode::empty()).unwrap();
        let names = Vec::from_iter((0..40).map(|n| [n; 32]));
        std::fs::write(dir.pack(&names[2]), "").unwrap();
        let slices = Vec::from_iter((0..40u32).map(|pack| PackSlice {
            offset: u64::from(pack) << 20,
            len: 1 << 20,
            pack,
            pack_offset: 0,
        }));
        let mut reader = PackReader::new(dir, names.clone(), Box::new(|_, _| Ok(())));
        reader.ask_ahead(&slices, 2 << 20, true);
        reader.ask_ahead(&slices, 3 << 20, true);
        let mut asked = [0; 4096];
        let len = rustix::io::read(requests, &mut asked).unwrap();
        assert_eq!(&asked[..len], names[3..19].as_flattened());
    }
}
