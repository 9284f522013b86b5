//! One address space as the page server sees it: it follows its changes and places its pages.

use super::PAGE;
use super::forks::Hold;
use super::job::LazyProcess;
use super::ledger::{Ledger, UnknownOrder};
use super::packs::{PackReader, locate_run};
use super::ranges::Run;
use crate::fingerprints::{Fingerprint, FingerprintKey, Fingerprinter, PackPrints};
use crate::userfault::{Event, Probe, Userfault, Writes};
use rustix::io::Errno;
use std::io;
use std::rc::Rc;

/// The most that is placed at once.
const MAX_WINDOW: u64 = 1 << 20;
/// A fault right behind the last placed pages gets so many times as much.
const WINDOW_GROWTH: u64 = 4;
/// From this window on, the packs behind it are fetched ahead. Their pages stay owed.
const AHEAD_WINDOW: u64 = 256 << 10;
/// The sequences of faults that are followed at the same time.
const STREAMS: usize = 4;
/// The most events in a row, so that one process cannot starve the others.
const MAX_EVENTS: usize = 64;
/// An address that a process may have.
const ANY_ADDRESS: u64 = 1 << 30;

pub(super) struct AddressSpace {
    pub(super) userfault: Userfault,
    pub(super) ledger: Ledger,
    /// The restored process from which it descends.
    pub(super) origin: Rc<LazyProcess>,
    /// The report of a fork has no pid. The next listing finds it.
    pub(super) host_pid: Option<i32>,
    pub(super) is_forked: bool,
    has_forked: bool,
    /// The bytes that it was owed at its fork, and so cannot share with its parent.
    pub(super) copied_bytes: u64,
    /// Keeps its process from further forks until it has all its pages.
    pub(super) hold: Option<Hold>,
    pub(super) is_gone: bool,
    /// The last listing said that it has all its pages.
    pub(super) is_listed_complete: bool,
    /// The addresses for which threads wait.
    faults: Vec<u64>,
    /// The pages that the last faults got, the newest first.
    streams: [Run; STREAMS],
}

/// The packs, and memory for pages on their way.
pub(super) struct PageSource {
    pub(super) packs: PackReader,
    buffer: Vec<u8>,
    /// It takes the place of write tracking.
    printer: Option<Fingerprinter>,
    /// Those of the pages that were placed since the daemon took the last ones.
    pub(super) prints: PackPrints,
}

impl PageSource {
    pub(super) fn new(packs: PackReader, key: Option<FingerprintKey>) -> Self {
        Self {
            packs,
            buffer: vec![0; MAX_WINDOW as usize],
            printer: key.map(Fingerprinter::new),
            prints: PackPrints::default(),
        }
    }

    pub(super) fn writes(&self) -> Writes {
        match self.printer {
            Some(_) => Writes::Untracked,
            None => Writes::Tracked,
        }
    }

    /// Keeps the fingerprints of the first pages of a run, by the places of those in their packs.
    fn note_prints(
        &mut self,
        origin: &LazyProcess,
        run: Run,
        prints: &[Fingerprint],
    ) -> io::Result<()> {
        let (len, mut slices) = (prints.len() as u64 * PAGE, Vec::new());
        locate_run(&origin.slices, Run { len, ..run }, &mut slices)?;
        for slice in slices {
            let first = ((slice.offset - run.address) / PAGE) as usize;
            let prints = &prints[first..][..(u64::from(slice.len) / PAGE) as usize];
            let pack = self.packs.names[slice.pack as usize];
            self.prints.note(pack, slice.pack_offset, prints);
        }
        Ok(())
    }
}

/// The result of a try to place pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Placed {
    Bytes(u64),
    /// The first page is there already, or is not mapped.
    Needless,
    /// Nothing can be placed at this moment.
    Later,
}

impl AddressSpace {
    pub(super) fn new(userfault: Userfault, ledger: Ledger, origin: Rc<LazyProcess>) -> Self {
        Self {
            userfault,
            ledger,
            origin,
            host_pid: None,
            is_forked: false,
            has_forked: false,
            copied_bytes: 0,
            hold: None,
            is_gone: false,
            is_listed_complete: false,
            faults: Vec::new(),
            streams: [Run::of_range(&(0..0)); STREAMS],
        }
    }

    /// Returns whether work waits that no event will announce.
    pub(super) fn is_busy(&self) -> bool {
        !self.is_gone && (!self.faults.is_empty() || !self.ledger.is_settled())
    }

    pub(super) fn count_owed_bytes(&self) -> u64 {
        self.ledger.owed().iter().map(|run| run.len).sum()
    }

    /// Returns whether it needs no more stored pages.
    pub(super) fn is_filled(&self) -> bool {
        self.is_gone || (self.ledger.is_settled() && self.ledger.owed().is_empty())
    }

    /// Reads events up to the next fork, and returns its child.
    pub(super) fn read_events(&mut self) -> io::Result<Option<Self>> {
        for _ in 0..MAX_EVENTS {
            match self.userfault.read_event()? {
                None => break,
                Some(Event::Fault(address)) if self.faults.contains(&address) => {}
                Some(Event::Fault(address)) => self.faults.push(address),
                Some(Event::Change(change)) => {
                    self.ledger.apply(change).map_err(io::Error::other)?;
                    self.settle()?;
                }
                Some(Event::Fork(userfault)) => {
                    let mut child = Self::new(userfault, self.ledger.fork(), self.origin.clone());
                    (self.has_forked, child.is_forked) = (true, true);
                    child.copied_bytes = child.count_owed_bytes();
                    return Ok(Some(child));
                }
            }
        }
        Ok(None)
    }

    /// Returns whether all changes so far have been read.
    pub(super) fn is_quiet(&mut self) -> io::Result<bool> {
        let probe = self.userfault.probe(ANY_ADDRESS)?;
        self.is_gone |= probe == Probe::Gone;
        Ok(matches!(probe, Probe::Registered | Probe::Unregistered))
    }

    /// Makes the ledger exact, unless a report is on its way. Returns whether it is.
    pub(super) fn settle(&mut self) -> io::Result<bool> {
        if self.ledger.is_settled() {
            return Ok(true);
        }
        let mut still_mapped = None;
        for doubt in self.ledger.list_doubts() {
            for address in [doubt.start, doubt.end - PAGE] {
                match self.userfault.probe(address)? {
                    Probe::Registered => still_mapped = Some(address),
                    Probe::Changing => return Ok(false),
                    Probe::Unregistered | Probe::Gone => {}
                }
            }
        }
        if !self.is_quiet()? {
            return Ok(false);
        }
        if let Some(address) = still_mapped {
            return Err(io::Error::other(UnknownOrder::at(address)));
        }
        self.ledger.settle();
        Ok(true)
    }

    /// Gives waiting threads their pages, as far as that is possible now.
    pub(super) fn serve_faults(&mut self, source: &mut PageSource) -> io::Result<()> {
        if !self.settle()? {
            return Ok(());
        }
        while let Some(&address) = self.faults.first() {
            let mut streams = self.streams.iter();
            let stream = streams.position(|last| last.range().end == address);
            let window = stream.map_or(PAGE, |index| self.streams[index].len * WINDOW_GROWTH);
            match self.place(address, window.max(PAGE), source)? {
                Placed::Later => break,
                Placed::Needless => self.userfault.wake(address)?,
                Placed::Bytes(len) => {
                    self.streams[..=stream.unwrap_or(STREAMS - 1)].rotate_right(1);
                    self.streams[0] = Run::of_range(&(address..address + len));
                }
            }
            self.faults.remove(0);
        }
        Ok(())
    }

    /// Places some of the owed pages, which nobody waits for.
    pub(super) fn place_owed(&mut self, source: &mut PageSource) -> io::Result<Placed> {
        if !self.settle()? {
            return Ok(Placed::Later);
        }
        let Some(first) = self.ledger.owed().iter().next() else {
            return Ok(Placed::Needless);
        };
        self.place(first.address, first.len, source)
    }

    /// Places at most `len` bytes: owed pages, or else zeros. The ledger must be settled.
    pub(super) fn place(
        &mut self,
        address: u64,
        len: u64,
        source: &mut PageSource,
    ) -> io::Result<Placed> {
        let window = address..address + len.min(MAX_WINDOW);
        let next = self.ledger.owed().find(window.clone()).next();
        let owed = next.filter(|run| run.address == address);
        let mut len = next.map_or(window.end, |run| run.address) - address;
        let is_alone = !self.is_forked && !self.has_forked;
        let writes = source.writes();
        let mut pages: &[u8] = &[];
        if let Some(run) = owed {
            let (slices, buffer) = (&self.origin.slices, &mut source.buffer[..run.len as usize]);
            if window.end - address >= AHEAD_WINDOW {
                source.packs.ask_ahead(slices, run.offset, is_alone);
            }
            source.packs.wait_for_page(slices, run.offset)?;
            pages = source.packs.lend(slices, run.offset, buffer)?;
            len = pages.len() as u64;
        }
        let placed = loop {
            let placed = match owed {
                Some(_) => self.userfault.copy(address, &pages[..len as usize], writes),
                None => self.userfault.place_zeros(address, len),
            };
            match placed {
                // The pages may lie in two areas.
                Err(Errno::NOENT) if len > PAGE => len = (len / 2).next_multiple_of(PAGE),
                other => break other,
            }
        };
        let (placed, len) = match placed {
            Ok(len) => (Placed::Bytes(len), len),
            Err(Errno::EXIST) => (Placed::Needless, PAGE),
            // An unread report may say that the page has moved.
            Err(Errno::NOENT) if self.is_quiet()? => (Placed::Needless, PAGE),
            Err(Errno::NOENT | Errno::AGAIN | Errno::NOMEM | Errno::INTR) => (Placed::Later, 0),
            Err(Errno::SRCH) => {
                self.is_gone = true;
                (Placed::Later, 0)
            }
            Err(e) => return Err(e.into()),
        };
        if let (Placed::Bytes(_), Some(run), Some(printer)) = (placed, owed, &source.printer) {
            let prints = printer.print_pages(&pages[..len as usize]);
            source.note_prints(&self.origin, run, &prints)?;
        }
        if let (Placed::Bytes(_), Some(run), true) = (placed, owed, is_alone) {
            (source.packs).note_placed(&self.origin.slices, run.offset, len);
        }
        let range = address..address + len;
        match placed {
            Placed::Bytes(_) => self.ledger.mark_placed(&range),
            // A page that is there may be one that was just placed.
            Placed::Needless if owed.is_some() => self.ledger.forget_pages(&range),
            Placed::Needless | Placed::Later => {}
        }
        Ok(placed)
    }
}
