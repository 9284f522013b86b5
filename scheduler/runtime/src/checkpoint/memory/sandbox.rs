//! Completes the memory images of all processes of a frozen sandbox, and remembers them for the
//! next dump.

use super::comparison::{PrintedRun, describe_dump, describe_packs};
use super::kernel::{AddressSpace, OwnPages, Tracker};
use super::layout::{Known, ListedPages, PagePart, PageSource, Run, StoredRun};
use super::layout::{has_address, list_parts, plan_area, replace_read_runs};
use super::page_buffer::PageBuffer;
use super::page_copy::{Comparison, copy_changed_pages, copy_pages, read_pages_into};
use super::page_images::{Area, PageImages};
use super::sandbox_prints::{SandboxPrints, WrittenPages};
use super::trackers::create_trackers;
use crate::checkpoint::criu::freezer::is_stopped;
use crate::checkpoint::criu::target::CriuTarget;
use crate::checkpoint::images::edits::{Images, tree};
use crate::checkpoint::images::size::read_own_memory;
use crate::config::SandboxName;
use crate::fingerprints::{Fingerprinter, PackPrints};
use crate::processes::read_start_ticks;
use crate::shortcuts::Shortcut;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A smaller process is read whole: that is faster than getting a tracker.
const MIN_TRACKED_BYTES: u64 = 1 << 20;
/// Tracking slows the first reads of a mapped file. So it has to save this much, or an eighth.
const MIN_TRACKED_FILE_BYTES: u64 = 64 << 10;
/// Limit of the trackers of a sandbox. Each is a descriptor of the daemon.
const MAX_TRACKERS: usize = 128;
/// The tag of the address space in CRIU's `task_kobj_ids_entry`.
const ADDRESS_SPACE_ID: u32 = 1;

/// The identity of a dump within this daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DumpSerial(u64);

/// The stored pages that a dump may refer to, instead of reading them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reuse {
    /// None: its files are whole.
    Nothing,
    /// Those that a restored sandbox has not fetched yet, and those of the given dump if that was
    /// the sandbox's last.
    Stored(Option<DumpSerial>),
}

/// The memory of a dump.
#[derive(Debug)]
pub struct DumpedPages {
    pub serial: DumpSerial,
    /// The parts of `pages-N.img`, by N. Its file has only those of [`PageSource::Read`]. The files
    /// of other numbers are whole.
    pub images: BTreeMap<u32, Vec<PagePart>>,
    /// Stands for the files of some of those images. With [`Reuse::Nothing`], it has none.
    pub buffer: PageBuffer,
}

/// The pages of a sandbox that its page server knows.
pub(crate) struct ServedPages<'a> {
    /// Sorted runs. A page has the listed content unless it is present and written.
    pub(crate) listed: &'a ListedPages,
    /// Those of the listed pages that it has placed without protection.
    pub(crate) prints: PackPrints,
}

/// The trackers and fingerprints of all sandboxes of a host. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct TrackedMemory {
    dumps: Arc<Mutex<HashMap<SandboxName, LastDump>>>,
    prints: Arc<Mutex<HashMap<SandboxName, SandboxPrints>>>,
}

struct LastDump {
    serial: DumpSerial,
    /// By host pid and start time.
    processes: HashMap<(i32, u64), History>,
}

/// The memory of a process as of the last dump.
#[derive(Default)]
struct History {
    tracker: Option<Tracker>,
    cannot_track: bool,
    /// The places of its pages, for the marks of a tracker.
    places: Vec<Run>,
    /// The pages that were read, on a host without write tracking.
    printed: Vec<PrintedRun>,
}

/// A process of the present dump.
struct Process {
    pid: i32,
    host_pid: i32,
    start_ticks: u64,
    images: PageImages,
    /// The kernel's marks show all writes of this process since the last dump.
    is_trackable: bool,
    history: History,
}

impl DumpedPages {
    /// Describes a dump whose files CRIU has written whole.
    pub(crate) fn whole() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self {
            serial: DumpSerial(NEXT.fetch_add(1, Ordering::Relaxed)),
            images: BTreeMap::new(),
            buffer: PageBuffer::default(),
        }
    }
}

impl TrackedMemory {
    /// Adds the private pages that CRIU has left out to its images. `pids` maps the pids inside to
    /// those of living threads on the host.
    #[tracing::instrument(name = "pages", level = "debug", skip_all)]
    pub(crate) fn complete_images(
        &self,
        target: &CriuTarget,
        pids: &BTreeMap<i32, i32>,
        served: &ServedPages<'_>,
        reuse: Reuse,
    ) -> io::Result<DumpedPages> {
        // Taken out first: once any mark is cleared, the last dump no longer fits the marks.
        let last = self.dumps.lock().remove(&target.record.name);
        let (printer, mut written) = self.take_prints(&target.record.name);
        let is_reused = last
            .as_ref()
            .is_some_and(|l| reuse == Reuse::Stored(Some(l.serial)));
        let mut histories = last.map(|last| last.processes).unwrap_or_default();
        let mut processes = read_processes(target, pids, &mut histories)?;
        add_trackers(target, &mut processes)?;
        let (mut dumped, mut histories) = (DumpedPages::whole(), HashMap::new());
        for mut process in processes {
            if !is_reused || !process.is_trackable {
                process.history.places.clear();
            }
            let (id, pid) = (process.images.id, process.pid);
            let key = (process.host_pid, process.start_ticks);
            let listed = served.listed.get(&pid).map_or(&[][..], Vec::as_slice);
            let printed = std::mem::take(&mut process.history.printed);
            let mut stored = Vec::from_iter(is_reused.then_some(printed));
            if reuse != Reuse::Nothing {
                stored.extend([describe_packs(listed, &served.prints), written.take(pid)]);
            }
            stored.retain(|list| !list.is_empty());
            let comparison = Comparison {
                printer: &printer,
                stored: &stored,
            };
            let listed: Vec<Run> = listed.iter().map(|run| run.to_run(reuse)).collect();
            let buffer = (reuse != Reuse::Nothing).then_some(&mut dumped.buffer);
            let completed = process.complete(target, &listed, &comparison, buffer);
            let (parts, history) = completed.map_err(|e| {
                io::Error::other(format!("cannot save the memory of process {pid}: {e}"))
            })?;
            dumped.images.insert(id, parts);
            histories.insert(key, history);
        }
        let last = LastDump {
            serial: dumped.serial,
            processes: histories,
        };
        self.dumps.lock().insert(target.record.name.clone(), last);
        Ok(dumped)
    }

    /// Only the first dump rests on the restored one, so the written pages are taken out.
    fn take_prints(&self, name: &SandboxName) -> (Fingerprinter, WrittenPages) {
        let mut all = self.prints.lock();
        let prints = (all.entry(name.clone())).or_insert_with(SandboxPrints::draw_key);
        let written = std::mem::take(&mut prints.written);
        (Fingerprinter::new(prints.key), written)
    }

    pub(super) fn note_restore(&self, name: &SandboxName, prints: SandboxPrints) {
        self.prints.lock().insert(name.clone(), prints);
    }

    /// Returns whether a page server takes fingerprints with the key of this daemon.
    pub(super) fn has_printing_server(&self, name: &SandboxName) -> bool {
        (self.prints.lock().get(name)).is_some_and(|prints| prints.has_server)
    }

    /// Makes the next dump copy the pages that the restore has written.
    pub(crate) fn forget_written_pages(&self, name: &SandboxName) {
        if let Some(prints) = self.prints.lock().get_mut(name) {
            prints.written = WrittenPages::default();
        }
    }

    /// Tracks areas that a page server has let go, and that are unchanged since the last dump.
    /// After a failure, the next dump reads them.
    pub(crate) fn track_areas(&self, name: &SandboxName, host_pid: i32, areas: &[Range<u64>]) {
        let Some(last) = self.dumps.lock().remove(name) else {
            return;
        };
        let history = read_start_ticks(host_pid).and_then(|t| last.processes.get(&(host_pid, t)));
        if let Some(tracker) = history.and_then(|history| history.tracker.as_ref())
            && let Ok(space) = AddressSpace::open(host_pid)
        {
            for area in areas.iter().filter(|area| tracker.register(area).is_ok()) {
                let _ = space.protect_pages(area);
            }
        }
        self.dumps.lock().insert(name.clone(), last);
    }

    /// Closes the trackers of a sandbox, and drops its fingerprints.
    pub(crate) fn forget(&self, name: &SandboxName) {
        // Dropped after the lock.
        let _last = self.dumps.lock().remove(name);
        let _prints = self.prints.lock().remove(name);
    }
}

impl StoredRun {
    fn to_run(self, reuse: Reuse) -> Run {
        let Self { pack, offset, .. } = self;
        Run {
            range: self.address..self.address + self.len,
            source: match reuse {
                Reuse::Nothing => PageSource::Read,
                Reuse::Stored(_) => PageSource::Pack { pack, offset },
            },
        }
    }
}

/// Lists the processes by CRIU's images, so that none can stay without its pages.
fn read_processes(
    target: &CriuTarget,
    pids: &BTreeMap<i32, i32>,
    histories: &mut HashMap<(i32, u64), History>,
) -> io::Result<Vec<Process>> {
    let images = Images::new(&target.images);
    let (mut processes, mut spaces) = (Vec::new(), Vec::new());
    for entry in images.read(tree::NAME)?.entries {
        let pid = entry.number(tree::PID) as i32;
        // A zombie has no memory.
        if !images.contains(&format!("mm-{pid}.img")) {
            continue;
        }
        let ended = || io::Error::other(format!("process {pid} has ended meanwhile"));
        let host_pid = *pids.get(&pid).ok_or_else(ended)?;
        let start_ticks = read_start_ticks(host_pid).ok_or_else(ended)?;
        let mut history = histories
            .remove(&(host_pid, start_ticks))
            .unwrap_or_default();
        history.tracker.take_if(|tracker| tracker.is_outdated());
        let own = PageImages::read(&images, pid)?;
        let ids = images.read_entry(&format!("ids-{pid}.img"))?;
        spaces.push(ids.number(ADDRESS_SPACE_ID));
        processes.push(Process {
            pid,
            host_pid,
            start_ticks,
            is_trackable: target.shortcuts.is_on(Shortcut::WriteTracking)
                && !own.has_asynchronous_io,
            images: own,
            history,
        });
    }
    // In a shared address space, the scan for one process would clear the marks of the other.
    for (process, space) in processes.iter_mut().zip(&spaces) {
        process.is_trackable &= spaces.iter().filter(|other| *other == space).count() == 1;
    }
    Ok(processes)
}

fn add_trackers(target: &CriuTarget, processes: &mut [Process]) -> io::Result<()> {
    let tracked = processes.iter().filter(|p| p.history.tracker.is_some());
    let room = MAX_TRACKERS.saturating_sub(tracked.count());
    let wanting = processes
        .iter_mut()
        .filter(|process| process.wants_tracker());
    let wanting: Vec<&mut Process> = wanting.take(room).collect();
    if wanting.is_empty() {
        return Ok(());
    }
    let pids: Vec<i32> = wanting.iter().map(|process| process.host_pid).collect();
    for (process, tracker) in wanting.into_iter().zip(create_trackers(target, &pids)?) {
        process.history.cannot_track = tracker.is_none();
        process.history.tracker = tracker;
    }
    Ok(())
}

impl Process {
    fn wants_tracker(&self) -> bool {
        self.is_trackable
            && self.history.tracker.is_none()
            && !self.history.cannot_track
            && read_own_memory(self.host_pid) >= MIN_TRACKED_BYTES
            && !is_stopped(self.host_pid)
    }

    fn complete(
        self,
        target: &CriuTarget,
        listed: &[Run],
        comparison: &Comparison<'_>,
        buffer: Option<&mut PageBuffer>,
    ) -> io::Result<(Vec<PagePart>, History)> {
        let space = AddressSpace::open(self.host_pid)?;
        let has_tracking = target.shortcuts.is_on(Shortcut::WriteTracking);
        let mut areas = self.plan_areas(&space, listed, has_tracking)?;
        let to_read = areas.iter().flatten();
        let to_read = to_read.filter(|run| run.source == PageSource::Read);
        let to_read = Vec::from_iter(to_read.map(|run| run.range.clone()));
        let len = to_read.iter().map(|range| range.end - range.start).sum();
        let file = self.images.create_file(&target.images)?;
        let comparison = (!has_tracking || !comparison.stored.is_empty()).then_some(comparison);
        let (mut compared, mut prints) = (None, Vec::new());
        if let Some(buffer) = buffer.filter(|buffer| buffer.has_room(len)) {
            buffer.add_image(self.images.id, len as usize, |room| {
                let kept;
                (kept, compared) = read_pages_into(&space, &to_read, room, comparison)?;
                Ok(kept)
            })?;
        } else if let Some(comparison) = comparison {
            compared = Some(copy_changed_pages(
                &space,
                to_read.into_iter(),
                &file,
                comparison,
            )?);
        } else {
            copy_pages(&space, to_read.into_iter(), &file)?;
        }
        if let Some(compared) = compared {
            for runs in &mut areas {
                *runs = replace_read_runs(runs, &compared.runs);
            }
            if !has_tracking {
                prints = compared.prints;
            }
        }
        let places = self.images.replace_pagemap(&target.images, &areas)?;
        let history = History {
            printed: describe_dump(prints, &places),
            places,
            ..self.history
        };
        Ok((list_parts(areas.iter().flatten()), history))
    }

    /// Lists the runs of each area that has pages, by ascending address.
    fn plan_areas(
        &self,
        space: &AddressSpace,
        listed: &[Run],
        has_tracking: bool,
    ) -> io::Result<Vec<Vec<Run>>> {
        let last_dump = &self.history.places;
        let mut areas = Vec::new();
        for area in &self.images.areas {
            let own = if has_tracking {
                self.scan_area(space, area)?
            } else {
                let has_other_content = |address| area.is_of_file || has_address(listed, address);
                space.list_untracked_pages(&area.range, has_other_content)?
            };
            areas.push(plan_area(&area.range, &own, Known { listed, last_dump }));
        }
        areas.extend(self.images.others.iter().cloned().map(|range| {
            let source = PageSource::Read;
            vec![Run { range, source }]
        }));
        areas.retain(|runs| !runs.is_empty());
        areas.sort_by_key(|runs| runs[0].range.start);
        Ok(areas)
    }

    /// Lists the own pages of an area, and starts a new interval of its tracking.
    fn scan_area(&self, space: &AddressSpace, area: &Area) -> io::Result<Vec<OwnPages>> {
        if self.is_trackable
            && let Some(own) = space.protect_pages(&area.range)?
        {
            return self.drop_stale_marks(space, own);
        }
        let mut own = space.list_pages(&area.range)?;
        // An area that `mremap` has moved is no longer tracked, but keeps its old marks.
        own.iter_mut().for_each(|pages| pages.is_clean = false);
        let bytes: u64 = own.iter().map(|p| p.range.end - p.range.start).sum();
        let min_bytes = if area.is_of_file {
            MIN_TRACKED_FILE_BYTES.min((area.range.end - area.range.start) / 8)
        } else {
            1
        };
        if let Some(tracker) = &self.history.tracker
            && self.is_trackable
            && bytes >= min_bytes
            // An area that the kernel cannot track is read at each dump.
            && tracker.register(&area.range).is_ok()
        {
            space.protect_pages(&area.range)?;
        }
        Ok(own)
    }

    /// A discarded page of a mapped file leaves a mark that looks like a swapped page.
    fn drop_stale_marks(
        &self,
        space: &AddressSpace,
        all: Vec<OwnPages>,
    ) -> io::Result<Vec<OwnPages>> {
        let mut own = Vec::with_capacity(all.len());
        for pages in all {
            let tracker = self.history.tracker.as_ref().filter(|_| !pages.is_present);
            if tracker.is_some_and(|tracker| tracker.unprotect(&pages.range).is_ok()) {
                own.extend(space.list_pages(&pages.range)?);
            } else {
                own.push(pages);
            }
        }
        Ok(own)
    }
}
