//! The threads of a disk server. Each begins with the requests that its predecessor has left.
//!
//! A request waits, or its error ends the whole disk, which the daemon notices. Only a read of an
//! image fails alone, once the daemon has masked its sandboxes for a lack of space.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use super::fuse::{MAX_BYTES, Request, decode_request, encode_written};
use super::sectors::Sectors;
use super::shared_memory::{ParkedRead, SharedMemory, Slot};
use super::users::ImageUsers;
use crate::disks::sandbox_disk::{BASE, DEVICE_LINK, Disk};
use crate::fuse::{OPCODE_BYTE, respond};

/// The daemon's socket. The server sends the numbers of pieces as a line of JSON.
pub(in crate::disks) const SOCKET: &str = "disk.sock";
/// The daemon's response if the store has lost one. Otherwise it just closes the connection.
pub(in crate::disks) const LOST: u8 = b'!';
/// The daemon's response if an image has no space for the pieces.
pub(in crate::disks) const NO_ROOM: u8 = b'-';
const PAUSE: Duration = Duration::from_millis(100);
/// A disk is given up after so many pauses without a mount.
const UNMOUNTED_PAUSES: u32 = 10;

pub(super) struct Server {
    device: File,
    sectors: Sectors,
    pub(super) memory: SharedMemory,
    parking: Mutex<()>,
    has_parked: Condvar,
    unmounted_pauses: AtomicU32,
    image_users: Mutex<ImageUsers>,
}

impl Server {
    pub(super) fn new(device: File, sectors: Sectors, memory: SharedMemory) -> Self {
        Self {
            device,
            sectors,
            memory,
            parking: Mutex::new(()),
            has_parked: Condvar::new(),
            unmounted_pauses: AtomicU32::new(0),
            image_users: Mutex::default(),
        }
    }

    /// Serves the kernel until the disk ends. `ENODEV` means that nothing uses it any more.
    pub(super) fn serve_slot(&self, slot: &Slot) -> io::Error {
        // SAFETY: only this thread has the slot, and the server before has ended.
        let request = unsafe { &mut *slot.request.get() };
        let mut buffer = vec![0; MAX_BYTES];
        loop {
            if request[OPCODE_BYTE] != 0
                && let Err(e) = self.serve_request(slot, request, &mut buffer)
            {
                return e;
            }
            request[OPCODE_BYTE] = 0;
            if let Err(e) = (&self.device).read(request)
                && e.kind() != ErrorKind::Interrupted
            {
                return e;
            }
        }
    }

    fn serve_request(&self, slot: &Slot, request: &[u8], buffer: &mut [u8]) -> io::Result<()> {
        let (id, request) = decode_request(request, self.sectors.size);
        let (sectors, marks) = (&self.sectors, self.memory.marks);
        match request {
            Request::Read(range) => {
                if !self.try_read(id, range.clone(), buffer)?.is_empty() {
                    self.park(id, range)?;
                }
                Ok(())
            }
            Request::Write(at, bytes) => {
                let response = encode_written(bytes.len());
                self.change_once(slot, id, &response, || sectors.write(marks, at, bytes))
            }
            Request::Zero(range) => {
                match self.change_once(slot, id, &[], || sectors.zero(marks, range.clone())) {
                    // The host's file system has no holes. The kernel then writes zeros.
                    Err(e) if e.kind() == ErrorKind::Unsupported => {
                        respond(&self.device, id, libc::EOPNOTSUPP, &[]).map(drop)
                    }
                    zeroed => zeroed,
                }
            }
            Request::Known(response) => respond(&self.device, id, 0, &response).map(drop),
            Request::Unsupported => respond(&self.device, id, libc::ENOSYS, &[]).map(drop),
            Request::Notice => Ok(()),
        }
    }

    /// Makes a change unless a predecessor has, and responds. On a full host it waits for space.
    fn change_once(
        &self,
        slot: &Slot,
        id: u64,
        response: &[u8],
        change: impl Fn() -> io::Result<()>,
    ) -> io::Result<()> {
        let is_due = slot.done.load(SeqCst) != id;
        while is_due && let Err(e) = change() {
            if !matches!(e.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
                return Err(e);
            }
            self.pause()?;
        }
        slot.done.store(id, SeqCst);
        if !respond(&self.device, id, 0, response)? && is_due {
            return Err(io::Error::other("the kernel has given up a write"));
        }
        Ok(())
    }

    /// Responds to a read, or returns the pieces that it needs.
    fn try_read(&self, id: u64, range: Range<u64>, buffer: &mut [u8]) -> io::Result<Vec<u64>> {
        let buffer = &mut buffer[..(range.end - range.start) as usize];
        let missing = self.sectors.read(self.memory.marks, range.start, buffer)?;
        if missing.is_empty() {
            respond(&self.device, id, 0, buffer)?;
        }
        Ok(missing)
    }

    /// Sets a read aside, so that it delays no other request.
    fn park(&self, id: u64, range: Range<u64>) -> io::Result<()> {
        loop {
            let parking = self.parking.lock();
            let mut entries = self.memory.state.parked.iter();
            if let Some(free) = entries.find(|entry| entry.id.load(SeqCst) == 0) {
                free.start.store(range.start, SeqCst);
                free.end.store(range.end, SeqCst);
                free.id.store(id, SeqCst);
                self.has_parked.notify_one();
                return Ok(());
            }
            drop(parking);
            self.pause()?;
        }
    }

    /// Gets the contents for parked reads, until the disk ends.
    pub(super) fn serve_parked(&self) -> io::Error {
        let (mut buffer, mut asked) = (vec![0; MAX_BYTES], Vec::new());
        let is_idle = |(): &mut ()| {
            self.memory
                .state
                .parked
                .iter()
                .all(|e| e.id.load(SeqCst) == 0)
        };
        loop {
            self.has_parked
                .wait_while(&mut self.parking.lock(), is_idle);
            match self.retry_parked(&asked, &mut buffer) {
                Ok(missing) => asked = missing,
                Err(e) => return e,
            }
        }
    }

    /// Responds where it can. Asks the daemon for the pieces of the other reads, and returns those.
    fn retry_parked(&self, asked: &[u64], buffer: &mut [u8]) -> io::Result<Vec<u64>> {
        let (mut all, mut waiting) = (Vec::new(), Vec::new());
        for entry in &self.memory.state.parked {
            let id = entry.id.load(SeqCst);
            if id != 0 {
                let missing =
                    self.try_read(id, entry.start.load(SeqCst)..entry.end.load(SeqCst), buffer)?;
                if missing.is_empty() {
                    entry.id.store(0, SeqCst);
                } else {
                    waiting.push(entry);
                }
                all.extend(missing);
            }
        }
        all.sort_unstable();
        all.dedup();
        if !all.is_empty() {
            if all == asked {
                self.pause()?;
            }
            match self.ask_daemon(&all)? {
                Some(LOST) => {
                    return Err(io::Error::other("the store has lost a part of its files"));
                }
                Some(NO_ROOM) => return self.fail_reads(&waiting, buffer).map(|()| Vec::new()),
                _ => {}
            }
        }
        Ok(all)
    }

    /// Fails the reads that still lack pieces.
    fn fail_reads(&self, reads: &[&ParkedRead], buffer: &mut [u8]) -> io::Result<()> {
        for entry in reads {
            let id = entry.id.load(SeqCst);
            let range = entry.start.load(SeqCst)..entry.end.load(SeqCst);
            if !self.try_read(id, range, buffer)?.is_empty() {
                respond(&self.device, id, libc::EIO, &[])?;
            }
            entry.id.store(0, SeqCst);
        }
        Ok(())
    }

    /// Returns the response at the end of one attempt. A daemon that is away is no error.
    fn ask_daemon(&self, pieces: &[u64]) -> io::Result<Option<u8>> {
        let Ok(mut daemon) = UnixStream::connect(SOCKET) else {
            return Ok(None);
        };
        daemon.set_read_timeout(Some(PAUSE))?;
        let _ = daemon.write_all((serde_json::to_string(pieces)? + "\n").as_bytes());
        let mut response = [0];
        while daemon
            .read(&mut response)
            .is_err_and(|e| e.kind() == ErrorKind::WouldBlock)
        {
            self.require_use()?;
        }
        Ok(Some(response[0]).filter(|byte| *byte != 0))
    }

    fn pause(&self) -> io::Result<()> {
        std::thread::sleep(PAUSE);
        self.require_use()
    }

    /// A request that waits would keep a killed process and an unmounted disk for ever.
    fn require_use(&self) -> io::Result<()> {
        let disk = Disk::new(Path::new("."));
        let is_unmounted = disk.root().exists() && !disk.is_mounted();
        let pauses = self.unmounted_pauses.fetch_add(is_unmounted.into(), SeqCst);
        let is_left = Path::new(DEVICE_LINK).is_symlink() && self.image_users.lock().have_left();
        if pauses >= UNMOUNTED_PAUSES || is_left || !Path::new(BASE).exists() {
            return Err(io::Error::from_raw_os_error(libc::ENODEV));
        }
        Ok(())
    }
}
