//! A file that is stored by its written ranges comes back whole.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, fallocate};
use tidepool_fs::dump_tree::DumpTree;
use tidepool_fs::page_files::{Patch, copy_ranges, pack_patches, store_files};
use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_scheduler_core::pages::{PAGE, PageIndex};
use tidepool_scheduler_core::slicing::SlicedRecipe;

use crate::common::{Chunks, Scratch, key, noise};
use crate::ext4::Random;

#[test]
fn overlapping_writes_and_holes_add_up_to_the_file() {
    let (dir, random, len) = (
        Scratch::new("pages"),
        &mut Random::new(7),
        512 * PAGE as u64,
    );
    let (mut chunks, mut index) = (Chunks::default(), PageIndex::default());
    let disk = File::create_new(dir.join("disk")).unwrap();
    disk.set_len(len).unwrap();
    let mut recipe = Recipe {
        segments: vec![Segment::Hole { len }],
    };
    for _ in 0..12 {
        let mut patch = Patch {
            base: SlicedRecipe::new(recipe),
            file: tempfile::tempfile().unwrap(),
            ranges: Vec::new(),
        };
        patch.file.set_len(len).unwrap();
        for _ in 0..random.below(6) {
            let (at, bytes) = (
                (random.below(433) * PAGE) as u64,
                (1 + random.below(80)) * PAGE,
            );
            match random.below(4) {
                0 => fallocate(
                    &disk,
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                    at,
                    bytes as u64,
                )
                .unwrap(),
                seed => disk.write_all_at(&noise(seed as u64, bytes), at).unwrap(),
            }
            patch.ranges.push(at..at + bytes as u64);
            copy_ranges(&disk, &patch.ranges, &patch.file).unwrap();
        }
        recipe = pack_patches(&[patch], &key(), &mut index, &mut chunks)
            .unwrap()
            .remove(0);
    }
    let tree = store_files([("disk", recipe)].into_iter(), &key(), &mut chunks).unwrap();
    DumpTree::load(tree, chunks)
        .unwrap()
        .restore(&key(), &dir.dir("copy"))
        .unwrap();
    assert!(fs::read(dir.join("copy/disk")).unwrap() == fs::read(dir.join("disk")).unwrap());
}
