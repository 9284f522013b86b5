//! Stores the memory and the disk of a microVM as pages, by their written ranges. The result is the
//! tree of a dump, which [`crate::dump_tree`] reads.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;
use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::{Entry, Kind, Meta, TreeNode};
use tidepool_proto::{DomainKey, TreeId};
use tidepool_scheduler_core::chunking::{build_content, store_blob};
use tidepool_scheduler_core::pages::{PageIndex, PagePacker};
use tidepool_scheduler_core::slicing::SlicedRecipe;

use crate::capture::emitter;
use crate::chunks::ChunkSink;
use crate::file_parts::FilePart;

const PART_BYTES: u64 = 256 << 10;

/// A new version of a file: these ranges come from `file`, and all else from `base`.
pub struct Patch {
    pub base: SlicedRecipe,
    pub file: File,
    /// In any order. They may overlap.
    pub ranges: Vec<Range<u64>>,
}

impl Patch {
    pub fn of_whole(file: File) -> io::Result<Self> {
        let len = file.metadata()?.len();
        let base = SlicedRecipe::new(Recipe {
            segments: vec![Segment::Hole { len }],
        });
        Ok(Self {
            base,
            file,
            ranges: std::iter::once(0..len).collect(),
        })
    }

    fn join_ranges(&self) -> Vec<Range<u64>> {
        let mut ranges = self.ranges.clone();
        ranges.sort_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            kept.end = kept.end.max(if touches { next.end } else { 0 });
            touches
        });
        ranges
    }

    /// `new` has the bytes of all ranges in a row.
    fn splice(&self, new: &SlicedRecipe) -> Option<Recipe> {
        let (mut whole, mut at, mut taken) = (Recipe::default(), 0, 0);
        let end = self.base.count_bytes();
        for range in self
            .join_ranges()
            .into_iter()
            .chain(std::iter::once(end..end))
        {
            let (kept, len) = (
                self.base.slice(at, range.start.checked_sub(at)?)?,
                range.end - range.start,
            );
            kept.chain(new.slice(taken, len)?)
                .for_each(|segment| whole.push(segment));
            (at, taken) = (range.end, taken + len);
        }
        Some(whole)
    }
}

/// The file may get and lose holes meanwhile.
fn read_range(
    file: &File,
    range: Range<u64>,
    mut consume: impl FnMut(u64, FilePart<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let (mut at, mut buffer) = (
        range.start,
        vec![0; PART_BYTES.min(range.end - range.start) as usize],
    );
    while at < range.end {
        let data = match seek(file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => range.end,
            data => data?.min(range.end),
        };
        if data > at {
            consume(at, FilePart::Hole { len: data - at })?;
            at = data;
        } else {
            let bytes = &mut buffer[..PART_BYTES.min(range.end - at) as usize];
            file.read_exact_at(bytes, at)?;
            consume(at, FilePart::Data { at, bytes })?;
            at += bytes.len() as u64;
        }
    }
    Ok(())
}

/// Copies ranges to the same places of another file, holes as holes.
pub fn copy_ranges(from: &File, ranges: &[Range<u64>], to: &File) -> io::Result<()> {
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    ranges.iter().try_for_each(|range| {
        read_range(from, range.clone(), |at, part| match part {
            FilePart::Hole { len } => Ok(fallocate(to, punch, at, len)?),
            FilePart::Data { bytes, .. } => to.write_all_at(bytes, at),
        })
    })
}

/// Packs the new pages of all files together, and returns the whole recipe of each.
pub fn pack_patches(
    patches: &[Patch],
    key: &DomainKey,
    pages: &mut PageIndex,
    sink: &mut dyn ChunkSink,
) -> io::Result<Vec<Recipe>> {
    let (mut packer, mut emit) = (PagePacker::new(key, pages), emitter(sink));
    for patch in patches {
        packer.begin_image(&mut emit).map_err(io::Error::other)?;
        for range in patch.join_ranges() {
            read_range(&patch.file, range, |_, part| {
                let pushed = match part {
                    FilePart::Hole { len } => packer.push_hole(len, &mut emit),
                    FilePart::Data { bytes, .. } => packer.push(bytes, &mut emit),
                };
                pushed.map_err(io::Error::other)
            })?;
        }
    }
    let (recipes, _) = packer.finish(&mut emit).map_err(io::Error::other)?;
    let spliced = patches
        .iter()
        .zip(recipes)
        .map(|(patch, new)| patch.splice(&SlicedRecipe::new(new)));
    spliced
        .collect::<Option<_>>()
        .ok_or_else(|| io::Error::other("a written range lies beyond its file"))
}

/// Stores a directory of files that every user may read.
pub fn store_files<'a>(
    files: impl Iterator<Item = (&'a str, Recipe)>,
    key: &DomainKey,
    sink: &mut dyn ChunkSink,
) -> io::Result<TreeId> {
    let (mut emit, mut node) = (emitter(sink), TreeNode::default());
    let meta = |mode| Meta {
        mode,
        ..Meta::default()
    };
    for (name, recipe) in files {
        let content = build_content(key, recipe, &mut emit).map_err(io::Error::other)?;
        let kind = Kind::File {
            content,
            link_group: None,
        };
        node.entries.push(Entry {
            name: name.into(),
            meta: meta(0o644),
            kind,
        });
    }
    node.entries.sort_by(|a, b| a.name.cmp(&b.name));
    let children = store_blob(key, &node.encode_linked(), &mut emit).map_err(io::Error::other)?;
    let root = TreeNode::root(meta(0o755), Some(children)).encode_linked();
    let links = root.within(0..root.bytes.len());
    let name = key.name_linked(&root.bytes, &links);
    emit(name, &root.bytes, &links).map_err(io::Error::other)?;
    Ok(TreeId(name.0))
}
