//! The loop of a page server: events of all address spaces, and requests of the daemon.
//!
//! Dropping an address space turns its missing pages into zeros. So after an error, the caller
//! ends the sandbox before it drops the server.

use super::PAGE;
use super::address_space::{AddressSpace, PageSource, Placed};
use super::areas::{Areas, list_processes};
use super::forks::{Hold, refuse_forks};
use super::job::{self, ListedProcess, Listing, Request};
use super::packs::locate_run;
use super::slots::PackSlots;
use crate::pagemap::list_present;
use crate::processes::find_living_thread;
use crate::userfault::Writes;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::io::Errno;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// The wait for a thread that is in the middle of a change.
const RETRY_TIME: Duration = Duration::from_micros(50);
/// The kernel does not report the end of an address space. The server looks for such after this
/// time, and whenever their number has doubled.
const SWEEP_TIME: Duration = Duration::from_secs(2);
const LEAST_SWEEP: usize = 16;
const MAX_ADDRESS_SPACES: usize = 8192;
/// Limit of the wait for a daemon that has connected.
const TALK_TIME: Duration = Duration::from_secs(5);

/// The processes whose end also ends the server.
pub(super) struct Companions {
    pub(super) init: OwnedFd,
    pub(super) guard: OwnedFd,
}

pub(super) struct Server {
    pub(super) spaces: Vec<AddressSpace>,
    pub(super) source: PageSource,
    pub(super) companions: Rc<Companions>,
    pub(super) listener: UnixListener,
    pub(super) procs_file: PathBuf,
    pub(super) fill_at: Option<Instant>,
    /// Limit of the sum of [`AddressSpace::copied_bytes`].
    pub(super) max_copied_bytes: u64,
}

/// Waits until some of the descriptors are readable, and returns for each whether it is.
pub(super) fn poll(fds: &[BorrowedFd<'_>], time: Option<Duration>) -> io::Result<Vec<bool>> {
    let mut fds: Vec<_> = fds.iter().map(|f| PollFd::new(f, PollFlags::IN)).collect();
    let time = time.map(Timespec::try_from).transpose();
    match rustix::event::poll(&mut fds, time.map_err(io::Error::other)?.as_ref()) {
        Ok(_) | Err(Errno::INTR) => Ok(fds.iter().map(|f| !f.revents().is_empty()).collect()),
        Err(e) => Err(e.into()),
    }
}

impl Companions {
    /// As [`poll`], but fails if a companion has ended.
    pub(super) fn wait(&self, fds: &[BorrowedFd<'_>], time: Duration) -> io::Result<Vec<bool>> {
        let all = [&[self.init.as_fd(), self.guard.as_fd()], fds].concat();
        let mut ready = poll(&all, Some(time))?;
        match ready[..2] {
            [true, _] => Err(io::Error::other("the sandbox has ended")),
            [_, true] => Err(io::Error::other("the guard of its page server was killed")),
            _ => Ok(ready.split_off(2)),
        }
    }
}

impl Server {
    /// Serves until no address space is left. Returns a connection whose request made it so.
    pub(super) fn run(&mut self) -> io::Result<Option<UnixStream>> {
        let (mut swept_at, mut swept_count) = (Instant::now(), 0);
        while !self.spaces.is_empty() {
            let is_filling = self.fill_held()? || self.fill_some()?;
            let time = match self.spaces.iter().any(AddressSpace::is_busy) {
                false if !is_filling => SWEEP_TIME,
                _ => RETRY_TIME,
            };
            let has_request = self.serve_events(time)?;
            if swept_at.elapsed() >= SWEEP_TIME || self.spaces.len() > 2 * swept_count + LEAST_SWEEP
            {
                self.sweep()?;
                (swept_at, swept_count) = (Instant::now(), self.spaces.len());
            }
            if has_request && let Some((daemon, listing)) = self.serve_request()? {
                if self.spaces.is_empty() {
                    return Ok(Some(daemon));
                }
                let _ = job::send(&daemon, &listing);
            }
        }
        Ok(None)
    }

    /// Waits for events and serves them. Returns whether the daemon has connected.
    fn serve_events(&mut self, time: Duration) -> io::Result<bool> {
        let spaces = self.spaces.iter().map(|space| space.userfault.as_fd());
        let fds: Vec<_> = spaces.chain([self.listener.as_fd()]).collect();
        let mut ready = self.companions.wait(&fds, time)?;
        let has_request = ready.pop() == Some(true);
        for (index, has_events) in ready.into_iter().enumerate() {
            if has_events && let Some(child) = self.read_events(index)? {
                self.spaces.push(child);
                self.drop_private_areas(index)?;
            }
            self.spaces[index].serve_faults(&mut self.source)?;
        }
        Ok(has_request)
    }

    /// Reads the events of an address space up to the next fork, and returns its child.
    fn read_events(&mut self, index: usize) -> io::Result<Option<AddressSpace>> {
        match refuse_forks(|| self.spaces[index].read_events()) {
            Err(e) if Errno::from_io_error(&e) == Some(Errno::MFILE) => {}
            read => return read,
        }
        if self.needs_hold(index)? {
            let space = &mut self.spaces[index];
            let pids = match space.host_pid {
                Some(pid) => vec![pid],
                None => list_processes(&self.procs_file)?,
            };
            space.hold = Some(Hold::begin(&pids)?);
        }
        self.spaces[index].read_events()
    }

    /// Returns whether a further fork after the present one would allow too many copies.
    fn needs_hold(&mut self, parent: usize) -> io::Result<bool> {
        let parent = &self.spaces[parent];
        if parent.is_filled() || parent.hold.is_some() {
            return Ok(false);
        }
        let mut bytes = 2 * parent.count_owed_bytes();
        for child in self.spaces.iter_mut().filter(|s| s.copied_bytes > 0) {
            child.is_quiet()?;
            bytes += if child.is_gone { 0 } else { child.copied_bytes };
        }
        Ok(bytes > self.max_copied_bytes)
    }

    /// Places some pages of each held process, or releases it. Returns whether any stays held.
    fn fill_held(&mut self) -> io::Result<bool> {
        for space in self.spaces.iter_mut().filter(|s| s.hold.is_some()) {
            space.place_owed(&mut self.source)?;
            if space.is_filled() {
                space.hold = None;
            }
        }
        Ok(self.spaces.iter().any(|space| space.hold.is_some()))
    }

    /// Takes the areas with `MADV_WIPEONFORK` or `MADV_DONTFORK` from the newest child's ledger.
    fn drop_private_areas(&mut self, parent: usize) -> io::Result<()> {
        let parent = self.spaces[parent].host_pid;
        let Some(child) = self.spaces.last_mut() else {
            return Ok(());
        };
        let areas = parent.map(Areas::read).unwrap_or_default();
        for area in &areas.private {
            child.ledger.forget_area(area);
        }
        // The parent is not known, or has unmapped these pages since.
        let unknown = areas.find_outside(child.ledger.owed());
        if unknown.is_empty() {
            return Ok(());
        }
        let others = list_processes(&self.procs_file)?.into_iter();
        let mut private = others.flat_map(|pid| Areas::read(pid).private);
        match private.find(|area| unknown.overlaps(area)) {
            None => Ok(()),
            Some(area) => Err(io::Error::other(format!(
                "it is not known whether a forked process inherits the memory at {:#x}",
                area.start
            ))),
        }
    }

    /// Places some pages of a restored process unasked, if it is time. Returns whether it did.
    fn fill_some(&mut self) -> io::Result<bool> {
        if self.fill_at.is_none_or(|at| Instant::now() < at) {
            return Ok(false);
        }
        // Children are left out: their copies would double what a fork shares.
        for space in self
            .spaces
            .iter_mut()
            .filter(|s| !s.is_forked && !s.is_gone)
        {
            let Some(next) = space.ledger.owed().iter().next() else {
                continue;
            };
            // Waiting for a pack would hold up the faults.
            let packs = &mut self.source.packs;
            if packs.read(&space.origin.slices, next.offset, &mut [0])? > 0 {
                return Ok(space.place_owed(&mut self.source)? != Placed::Later);
            }
        }
        Ok(false)
    }

    fn sweep(&mut self) -> io::Result<()> {
        for space in &mut self.spaces {
            space.is_quiet()?;
        }
        self.spaces.retain(|space| !space.is_gone);
        self.source.packs.use_slots(PackSlots::sweep);
        if self.spaces.len() > MAX_ADDRESS_SPACES {
            let text = format!("more than {MAX_ADDRESS_SPACES} processes lack pages");
            return Err(io::Error::other(text));
        }
        Ok(())
    }

    /// Carries out a request. Returns nothing if no response is left to send.
    fn serve_request(&mut self) -> io::Result<Option<(UnixStream, Listing)>> {
        let accept = || -> io::Result<(Request, UnixStream)> {
            let (daemon, _) = self.listener.accept()?;
            daemon.set_read_timeout(Some(TALK_TIME))?;
            daemon.set_write_timeout(Some(TALK_TIME))?;
            Ok((job::receive(&daemon)?, daemon))
        };
        let Ok((request, daemon)) = accept() else {
            return Ok(None);
        };
        // A daemon that has given up may have thawed the sandbox, and begun another dump.
        if poll(&[daemon.as_fd()], Some(Duration::ZERO))?[0] {
            return Ok(None);
        }
        if matches!(request, Request::TakePrints) {
            let _ = job::send(&daemon, &std::mem::take(&mut self.source.prints));
            return Ok(None);
        }
        let mut listing = Listing {
            packs: self.source.packs.names.clone(),
            processes: Vec::new(),
        };
        let mut index = 0;
        while index < self.spaces.len() {
            self.wait_until_quiet(index)?;
            let stays = match request {
                _ if self.spaces[index].is_gone => false,
                Request::List => self.list_space(index, &mut listing)?,
                Request::ReleaseComplete => !self.spaces[index].is_listed_complete,
                Request::FillAfter(time) => {
                    self.fill_at = Some(Instant::now() + time);
                    true
                }
                Request::TakePrints => true,
            };
            if stays {
                index += 1;
            } else {
                // A child that lives on without the server keeps its copies.
                let space = self.spaces.remove(index);
                let kept = if space.is_gone { 0 } else { space.copied_bytes };
                self.max_copied_bytes = self.max_copied_bytes.saturating_sub(kept);
            }
        }
        Ok(Some((daemon, listing)))
    }

    /// Serves events until the ledger of an address space is exact, or the space is gone.
    fn wait_until_quiet(&mut self, index: usize) -> io::Result<()> {
        loop {
            let space = &mut self.spaces[index];
            if (space.settle()? && space.is_quiet()?) || space.is_gone {
                return Ok(());
            }
            self.serve_events(RETRY_TIME)?;
        }
    }

    fn fill_space(&mut self, index: usize) -> io::Result<()> {
        loop {
            let space = &mut self.spaces[index];
            if space.is_filled() {
                return Ok(());
            }
            if space.place_owed(&mut self.source)? == Placed::Later {
                self.serve_events(RETRY_TIME)?;
            }
        }
    }

    /// Adds an address space to a listing. If it finds no process for it, it places all its pages
    /// instead and returns false.
    fn list_space(&mut self, index: usize, listing: &mut Listing) -> io::Result<bool> {
        let space = &mut self.spaces[index];
        if !space.ledger.owed().is_empty() {
            space.host_pid = find_owner(space, &mut self.source, &self.procs_file)?;
        }
        let moved_to = space.ledger.take_moved_to();
        let is_complete = space.ledger.owed().is_empty();
        let needs_areas = space.is_forked || is_complete || !moved_to.is_empty();
        let areas = space.host_pid.filter(|_| needs_areas).map(Areas::read);
        let has_no_areas = areas.as_ref().is_some_and(|a| a.registered.is_empty());
        let Some(host_pid) = space.host_pid.filter(|_| !has_no_areas) else {
            return self.fill_space(index).map(|()| false);
        };
        if let Some(areas) = &areas {
            // Another thread of a parent may have unmapped pages just before the fork.
            for run in areas.find_outside(space.ledger.owed()).iter() {
                space.ledger.forget_area(&run.range());
            }
            // Moved pages keep their mark, but the last dump has others at their addresses.
            let has_marks = self.source.writes() == Writes::Tracked;
            for area in areas.registered.iter().filter(|_| has_marks) {
                let mut moved = moved_to.find(area.clone());
                moved.try_for_each(|run| space.userfault.mark_written(run.address, run.len))?;
            }
        }
        let mut pages = Vec::new();
        for run in space.ledger.take_listing().iter() {
            locate_run(&space.origin.slices, run, &mut pages)?;
        }
        space.is_listed_complete = is_complete;
        listing.processes.push(ListedProcess {
            host_pid,
            pages,
            complete_areas: areas.filter(|_| is_complete).map(|areas| areas.registered),
        });
        Ok(true)
    }
}

/// Finds the frozen process of an address space: it is the one that gets a page placed there.
fn find_owner(
    space: &mut AddressSpace,
    source: &mut PageSource,
    procs_file: &std::path::Path,
) -> io::Result<Option<i32>> {
    let mut pids = match space.host_pid {
        Some(pid) => vec![pid],
        None => list_processes(procs_file)?,
    };
    let Some(address) = space.ledger.owed().iter().next().map(|run| run.address) else {
        return Ok(None);
    };
    let has_page = |pid: &i32| {
        let present = list_present(find_living_thread(*pid), &(address..address + PAGE));
        present.is_ok_and(|present| !present.is_empty())
    };
    pids.retain(|pid| !has_page(pid));
    let placed = space.place(address, PAGE, source)?;
    pids.retain(has_page);
    Ok(match (placed, pids.as_slice()) {
        (Placed::Bytes(_), [pid]) => Some(*pid),
        _ => None,
    })
}
