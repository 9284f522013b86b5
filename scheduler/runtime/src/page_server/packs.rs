//! The directory in which a host keeps packs of memory pages for all its page servers.
//!
//! The daemon writes it. A server that misses a pack asks for it there, and waits.

use super::job::PackSlice;
use super::ranges::Run;
use rustix::fs::{Mode, OFlags};
use std::collections::HashMap;
use std::fs::File;
use std::io;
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

/// Sleeps for a time, and fails if further waiting makes no sense.
pub(crate) type Pause = Box<dyn Fn(Duration) -> io::Result<()>>;

/// Reads stored pages from their packs.
pub(crate) struct PackReader {
    dir: PackDir,
    pub(super) names: Vec<[u8; 32]>,
    open: HashMap<u32, File>,
    /// For each pack, whether [`Self::ask_ahead`] has seen it.
    foreseen: Vec<bool>,
    pause: Pause,
}

impl PackReader {
    pub(crate) fn new(dir: PackDir, names: Vec<[u8; 32]>, pause: Pause) -> Self {
        Self {
            dir,
            foreseen: vec![false; names.len()],
            names,
            open: HashMap::new(),
            pause,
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
            let slice = find_slice(slices, offset + done as u64)?;
            let Some(pack) = self.open_pack(slice.pack)? else {
                break;
            };
            let skipped = offset + done as u64 - slice.offset;
            let len = (slice.len as usize - skipped as usize).min(buffer.len() - done);
            let at = u64::from(slice.pack_offset) + skipped;
            pack.read_exact_at(&mut buffer[done..done + len], at)?;
            done += len;
        }
        Ok(done)
    }

    /// Waits until the page at `offset` of an image can be read.
    pub(crate) fn wait_for_page(&mut self, slices: &[PackSlice], offset: u64) -> io::Result<()> {
        let pack = find_slice(slices, offset)?.pack;
        let (name, since, mut asked) = (self.names[pack as usize], Instant::now(), None);
        while self.open_pack(pack)?.is_none() {
            if let Ok(reason) = std::fs::read_to_string(self.dir.loss(&name)) {
                return Err(io::Error::other(reason));
            }
            if asked.is_none_or(|at: Instant| at.elapsed() > ASK_AGAIN) {
                self.ask_for(&name);
                asked = Some(Instant::now());
            }
            (self.pause)((since.elapsed() / 16).clamp(SHORTEST_PAUSE, LONGEST_PAUSE))?;
        }
        Ok(())
    }

    /// Asks for the missing packs from `offset` of an image on, each only once. Does not wait.
    pub(crate) fn ask_ahead(&mut self, slices: &[PackSlice], offset: u64) {
        let first = slices.partition_point(|slice| slice.offset + u64::from(slice.len) <= offset);
        let mut asked = 0;
        for slice in &slices[first..] {
            if slice.offset >= offset + AHEAD_BYTES || asked == AHEAD_PACKS {
                break;
            }
            let pack = slice.pack as usize;
            let is_new = !std::mem::replace(&mut self.foreseen[pack], true);
            if is_new && !self.dir.pack(&self.names[pack]).exists() {
                self.ask_for(&self.names[pack]);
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
pub(super) fn locate_run(
    slices: &[PackSlice],
    run: Run,
    found: &mut Vec<PackSlice>,
) -> io::Result<()> {
    let mut done = 0;
    while done < run.len {
        let slice = find_slice(slices, run.offset + done)?;
        let skipped = (run.offset + done - slice.offset) as u32;
        let len = u64::from(slice.len - skipped).min(run.len - done);
        found.push(PackSlice {
            offset: run.address + done,
            len: len as u32,
            pack: slice.pack,
            pack_offset: slice.pack_offset + skipped,
        });
        done += len;
    }
    Ok(())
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
        let mut reader = PackReader::new(dir, names.clone(), Box::new(|_| Ok(())));
        reader.ask_ahead(&slices, 2 << 20);
        reader.ask_ahead(&slices, 3 << 20);
        let mut asked = [0; 4096];
        let len = rustix::io::read(requests, &mut asked).unwrap();
        assert_eq!(&asked[..len], names[3..19].as_flattened());
    }
}
