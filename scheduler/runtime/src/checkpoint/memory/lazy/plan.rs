//! Splits the stored memory of a dump into the part for CRIU and the part for a page server. Pure.

use crate::checkpoint::frozen::sandbox::INIT_PID;
use crate::checkpoint::images::edits::{core, tree};
use crate::checkpoint::images::format::{Image, Message};
use crate::page_server::PAGE;
use crate::page_server::job::{LazyMemory, LazyProcess, PackSlice};
use crate::page_server::ranges::{Run, Runs};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::ops::Range;
use tidepool_proto::ChunkName;
use tidepool_proto::recipe::{Recipe, Segment};

/// Below these sizes, a copy is faster than a hand-over.
const LEAST_AREA_BYTES: u64 = 128 << 10;
const LEAST_PROCESS_BYTES: u64 = 2 << 20;
const MAX_PROCESSES: usize = 64;
/// The host's repairs put the arguments of system calls above a thread's stack pointer.
const STACK_BYTES: u64 = 1024;

/// `mm_entry`, and the `vma_entry` of each area.
mod mm {
    /// The starts of the arguments and of the environment. The next tag is the end.
    pub(super) const TEXTS: [u32; 2] = [8, 10];
    pub(super) const AREAS: u32 = 14;
    pub(super) const START: u32 = 1;
    pub(super) const END: u32 = 2;
    pub(super) const PROTECTION: u32 = 5;
    pub(super) const FLAGS: u32 = 6;
    pub(super) const STATUS: u32 = 7;
    pub(super) const ADVICE: u32 = 9;
    /// An ordinary area that is private and anonymous.
    pub(super) const STATUS_ANONYMOUS: u64 = 1 | 1 << 9;
    pub(super) const STATUS_HEAP: u64 = 1 << 5;
}

/// `pagemap_head`, and the `pagemap_entry` of each run.
mod pagemap {
    pub(super) const IMAGE: u32 = 1;
    pub(super) const ADDRESS: u32 = 1;
    pub(super) const OLD_PAGES: u32 = 2;
    pub(super) const FLAGS: u32 = 4;
    pub(super) const PAGES: u32 = 5;
    pub(super) const FLAG_PRESENT: u64 = 4;
}

/// The parts of `core_entry` that name addresses.
mod thread {
    pub(super) const CLEARED_ADDRESS: u32 = 1;
    pub(super) const GENERAL_REGISTERS: u32 = 2;
    pub(super) const STACK_POINTER: u32 = 20;
    pub(super) const MODE: u32 = 28;
    pub(super) const MODE_32_BITS: u64 = 2;
    pub(super) const ROBUST_LIST: u32 = 1;
    pub(super) const RESTARTABLE_SEQUENCE: u32 = 15;
    pub(super) const SEQUENCE_ADDRESS: u32 = 1;
    pub(super) const SEQUENCE_BYTES: u32 = 2;
}

/// The parts of a stored dump that a plan reads, by the names of their files.
#[derive(Debug, Default)]
pub struct StoredImages {
    /// The content of the files for which [`Self::is_description`] holds.
    pub descriptions: BTreeMap<String, Vec<u8>>,
    /// The recipes of the images of pages.
    pub pages: BTreeMap<String, Recipe>,
}

/// The memory for a page server, and the files that CRIU gets in place of stored ones.
#[derive(Debug)]
pub struct LazyPlan {
    pub memory: LazyMemory,
    pub replaced: StoredImages,
}

/// The way in which restored processes get the planned pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    /// From a page server.
    Lazy,
    /// By writes of the host, which some kernels allow only in writable areas.
    Eager,
}

/// A process whose memory is split.
struct Split {
    process: LazyProcess,
    /// The packs of its slices, whose indexes are not yet set.
    packs: Vec<ChunkName>,
    pagemap: Image,
    kept: Recipe,
}

impl StoredImages {
    /// Returns whether a plan needs the content of this file.
    pub fn is_description(name: &str) -> bool {
        name == tree::NAME
            || ["mm-", "pagemap-", "core-"]
                .iter()
                .any(|p| name.starts_with(p))
    }

    /// Plans a restore, unless that would leave out less than `least_bytes`.
    pub fn plan(&self, least_bytes: u64, delivery: Delivery) -> io::Result<Option<LazyPlan>> {
        let mut splits = Vec::new();
        for entry in self.decode(tree::NAME)?.entries {
            splits.extend(self.split_process(&entry, delivery)?);
        }
        splits.retain(|split| split.count_bytes() >= LEAST_PROCESS_BYTES.min(least_bytes).max(1));
        splits.sort_by_key(|split| std::cmp::Reverse(split.count_bytes()));
        splits.truncate(MAX_PROCESSES);
        if splits.iter().map(Split::count_bytes).sum::<u64>() < least_bytes.max(1) {
            return Ok(None);
        }
        let (mut packs, mut indexes) = (Vec::new(), HashMap::new());
        let (mut processes, mut replaced) = (Vec::new(), Self::default());
        for mut split in splits {
            for (slice, pack) in split.process.slices.iter_mut().zip(split.packs) {
                slice.pack = *indexes.entry(pack).or_insert_with(|| {
                    packs.push(pack.0);
                    packs.len() as u32 - 1
                });
            }
            let LazyProcess { pid, image, .. } = split.process;
            let pagemap = split.pagemap.encode();
            replaced.descriptions.insert(name_pagemap(pid), pagemap);
            replaced.pages.insert(name_pages(image), split.kept);
            processes.push(split.process);
        }
        let memory = LazyMemory { packs, processes };
        Ok(Some(LazyPlan { memory, replaced }))
    }

    fn decode(&self, name: &str) -> io::Result<Image> {
        let missing = || io::Error::other(format!("the image {name} is missing"));
        Image::decode(self.descriptions.get(name).ok_or_else(missing)?, usize::MAX)
    }

    fn decode_entry(&self, name: &str) -> io::Result<Message> {
        Ok(self.decode(name)?.entries.pop().unwrap_or_default())
    }

    /// Returns nothing for a process that has to get all its memory from CRIU.
    fn split_process(&self, entry: &Message, delivery: Delivery) -> io::Result<Option<Split>> {
        let pid = entry.number(tree::PID) as i32;
        // A zombie has no memory, and a process without its main thread has no core of its name.
        let has = |name: String| self.descriptions.contains_key(&name);
        if pid == INIT_PID || !has(name_pagemap(pid)) || !has(core::name(pid)) {
            return Ok(None);
        }
        let memory = self.decode_entry(&format!("mm-{pid}.img"))?;
        let areas = memory.messages(mm::AREAS)?.into_iter().filter(can_be_lazy);
        let is_writable = |a: &Message| a.number(mm::PROTECTION) & libc::PROT_WRITE as u64 != 0;
        let areas: Vec<_> = areas
            .filter(|area| delivery == Delivery::Lazy || is_writable(area))
            .map(|a| a.number(mm::START)..a.number(mm::END))
            .collect();
        let mut lazy: Runs = areas.iter().map(Run::of_range).collect();
        for tag in mm::TEXTS {
            let start = memory.number(tag);
            lazy.take(&cover_pages(
                start,
                memory.number(tag + 1).saturating_sub(start),
            ));
        }
        for tid in entry.numbers(tree::THREADS) {
            let Some(pages) = list_thread_pages(&self.decode_entry(&core::name(tid as i32))?)?
            else {
                return Ok(None);
            };
            pages.iter().for_each(|range| drop(lazy.take(range)));
        }
        let mut split = self.split_pages(pid, &lazy)?;
        let owed: Runs = split.process.runs.iter().copied().collect();
        split.process.areas = areas.into_iter().filter(|a| owed.overlaps(a)).collect();
        Ok(Some(split))
    }

    /// Takes the stored pages at the addresses in `lazy` out of a process's images.
    fn split_pages(&self, pid: i32, lazy: &Runs) -> io::Result<Split> {
        let mut stored = self.decode(&name_pagemap(pid))?;
        let entries = stored.entries.split_off(stored.entries.len().min(1));
        let head = stored.entries.first();
        let image = head.map_or(0, |head| head.number(pagemap::IMAGE)) as u32;
        let recipe = self.pages.get(&name_pages(image));
        let mut content = RecipeReader::new(recipe.map_or(&[], |recipe| &recipe.segments));
        let mut split = Split {
            process: LazyProcess {
                pid,
                image,
                areas: Vec::new(),
                runs: Vec::new(),
                slices: Vec::new(),
            },
            packs: Vec::new(),
            pagemap: stored,
            kept: Recipe::default(),
        };
        for entry in entries {
            let pages = entry.numbers(pagemap::PAGES).next();
            let len = pages.unwrap_or(entry.number(pagemap::OLD_PAGES));
            let mut address = entry.number(pagemap::ADDRESS);
            let end = len.checked_mul(PAGE).and_then(|l| l.checked_add(address));
            let is_present = entry.number(pagemap::FLAGS) & pagemap::FLAG_PRESENT != 0;
            let end = end.filter(|_| is_present).ok_or_else(unusual_pages)?;
            for run in lazy.find(address..end) {
                split.keep(&entry, address..run.address, &mut content)?;
                split.leave_out(run.range(), &mut content)?;
                address = run.range().end;
            }
            split.keep(&entry, address..end, &mut content)?;
        }
        Ok(split)
    }
}

impl Split {
    fn count_bytes(&self) -> u64 {
        self.process.runs.iter().map(|run| run.len).sum()
    }

    fn keep(
        &mut self,
        entry: &Message,
        range: Range<u64>,
        content: &mut RecipeReader<'_>,
    ) -> io::Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let (mut entry, mut left) = (entry.clone(), range.end - range.start);
        entry.set_number(pagemap::ADDRESS, range.start);
        entry.set_number(pagemap::OLD_PAGES, (left / PAGE).min(u32::MAX.into()));
        entry.set_number(pagemap::PAGES, left / PAGE);
        self.pagemap.entries.push(entry);
        while left > 0 {
            let segment = content.take(left)?;
            left -= segment.len();
            self.kept.push(segment);
        }
        Ok(())
    }

    /// Lists pages for the server. Pages of zeros need no entry.
    fn leave_out(&mut self, range: Range<u64>, content: &mut RecipeReader<'_>) -> io::Result<()> {
        let mut address = range.start;
        while address < range.end {
            let offset = content.offset;
            let segment = content.take(range.end - address)?;
            if let Segment::Data {
                chunk,
                offset: pack_offset,
                len,
            } = segment
            {
                self.packs.push(chunk);
                self.process.slices.push(PackSlice {
                    offset,
                    len,
                    pack: 0,
                    pack_offset,
                });
                let (runs, len) = (&mut self.process.runs, u64::from(len));
                match runs.last_mut() {
                    Some(last) if address > range.start && last.range().end == address => {
                        last.len += len;
                    }
                    _ => runs.push(Run {
                        address,
                        len,
                        offset,
                    }),
                }
            }
            address += segment.len();
        }
        Ok(())
    }
}

/// Hands out the segments of a recipe in pieces.
struct RecipeReader<'a> {
    segments: &'a [Segment],
    /// The bytes of the first segment that were handed out.
    used: u64,
    /// The position in the image.
    offset: u64,
}

impl<'a> RecipeReader<'a> {
    fn new(segments: &'a [Segment]) -> Self {
        Self {
            segments,
            used: 0,
            offset: 0,
        }
    }

    fn take(&mut self, max_bytes: u64) -> io::Result<Segment> {
        let first = self.segments.first().filter(|s| s.len() % PAGE == 0);
        let first = *first.ok_or_else(unusual_pages)?;
        let (skipped, len) = (self.used, (first.len() - self.used).min(max_bytes));
        self.offset += len;
        self.used += len;
        if self.used == first.len() {
            (self.segments, self.used) = (&self.segments[1..], 0);
        }
        Ok(match first {
            Segment::Hole { .. } => Segment::Hole { len },
            Segment::Data { chunk, offset, .. } => Segment::Data {
                chunk,
                offset: offset + skipped as u32,
                len: len as u32,
            },
        })
    }
}

fn unusual_pages() -> io::Error {
    io::Error::other("an image of pages does not consist of the pages that its map lists")
}

fn name_pagemap(pid: i32) -> String {
    format!("pagemap-{pid}.img")
}

fn name_pages(image: u32) -> String {
    format!("pages-{image}.img")
}

/// Leaves out stacks that grow, locked memory, code, and memory that a fork wipes.
fn can_be_lazy(area: &Message) -> bool {
    let len = area.number(mm::END).saturating_sub(area.number(mm::START));
    let plain_flags = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE;
    len >= LEAST_AREA_BYTES
        && area.number(mm::STATUS) & !mm::STATUS_HEAP == mm::STATUS_ANONYMOUS
        && area.number(mm::FLAGS) & !(plain_flags as u64) == 0
        && area.number(mm::PROTECTION) & libc::PROT_EXEC as u64 == 0
        && area.number(mm::ADVICE) & 1 << libc::MADV_WIPEONFORK == 0
}

fn cover_pages(address: u64, len: u64) -> Range<u64> {
    let end = address.saturating_add(len).saturating_add(PAGE - 1);
    address & !(PAGE - 1)..end & !(PAGE - 1)
}

/// Lists the pages that the kernel or the host touches where no fault can wait: before the
/// hand-over, and at the thread's end. Returns nothing for a thread that takes no injected calls.
fn list_thread_pages(entry: &Message) -> io::Result<Option<[Range<u64>; 4]>> {
    let (processor, state) = (
        entry.message(core::REGISTERS)?,
        entry.message(core::THREAD)?,
    );
    let registers = processor.message(thread::GENERAL_REGISTERS)?;
    let stack = registers.number(thread::STACK_POINTER);
    if stack == 0 || registers.number(thread::MODE) == thread::MODE_32_BITS {
        return Ok(None);
    }
    let sequence = state.message(thread::RESTARTABLE_SEQUENCE)?;
    let sequence_bytes = sequence.number(thread::SEQUENCE_BYTES);
    Ok(Some([
        cover_pages(sequence.number(thread::SEQUENCE_ADDRESS), sequence_bytes),
        cover_pages(stack & !7, STACK_BYTES),
        cover_pages(state.number(thread::ROBUST_LIST), 24),
        cover_pages(processor.number(thread::CLEARED_ADDRESS), 4),
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_split_at_the_lazy_addresses_and_zeros_are_not_owed() {
        let entry = |address: u64, pages| {
            let fields = [(1, address * PAGE), (2, pages), (4, pagemap::FLAG_PRESENT)];
            Message::from_numbers(&fields)
        };
        let entries = vec![Message::from_numbers(&[(1, 7)]), entry(10, 6)];
        let image = Image {
            magic: [1, 2],
            entries,
        };
        let data = |page: u32, pages: u32| Segment::Data {
            chunk: ChunkName([9; 32]),
            offset: page << 12,
            len: pages << 12,
        };
        let segments = vec![data(0, 2), Segment::Hole { len: PAGE }, data(20, 3)];
        let mut stored = StoredImages::default();
        stored.descriptions.insert(name_pagemap(5), image.encode());
        stored.pages.insert(name_pages(7), Recipe { segments });
        let lazy = Runs::from_iter([Run::of_range(&(11 * PAGE..15 * PAGE))]);

        let split = stored.split_pages(5, &lazy).unwrap();
        assert_eq!(split.kept.segments, [data(0, 1), data(22, 1)]);
        let kept = split.pagemap.entries[1..].iter();
        let kept = Vec::from_iter(kept.map(|e| [e.number(1) / PAGE, e.number(5)]));
        assert_eq!(kept, [[10, 1], [15, 1]]);
        let runs = split.process.runs.iter();
        let runs = Vec::from_iter(runs.map(|r| [r.address, r.len, r.offset].map(|n| n / PAGE)));
        assert_eq!(runs, [[11, 1, 1], [13, 2, 3]]);
        let slices = split.process.slices.iter();
        assert_eq!(Vec::from_iter(slices.map(|s| s.pack_offset >> 12)), [1, 20]);

        stored.pages.insert(name_pages(7), Recipe::default());
        assert!(
            stored.split_pages(5, &lazy).is_err(),
            "the pages are missing"
        );
    }
}
