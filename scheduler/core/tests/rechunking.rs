//! Chunking only the changed blocks of a file, on a simulated disk.

use std::collections::BTreeMap;
use std::ops::Range;

use proptest::prelude::*;
use tidepool_proto::tree::Content;
use tidepool_proto::{ChunkName, DomainKey};
use tidepool_scheduler_core::chunking::{BLOCK, Chunker};
use tidepool_scheduler_core::rechunking::{
    BlockMap, Extent, FileChange, StoredRecipe, rechunk_file,
};

type Chunks = BTreeMap<ChunkName, Vec<u8>>;

/// The kind of each block is its place in one of these patterns: new bytes, the same bytes
/// as all of its kind, stored zeros, or a hole.
const PATTERNS: [&[u8]; 6] = [b"n-", b"n0", b"n", b"s-", b"-", b"nnnnnn0"];

#[derive(Default)]
struct File {
    bytes: Vec<u8>,
    /// The place of each block, unless it is a hole.
    places: Vec<Option<u64>>,
    last_place: u64,
}

impl File {
    fn replace_blocks(&mut self, range: Range<usize>, count: usize, pattern: &[u8]) {
        let (mut bytes, mut places) = (vec![0; count * BLOCK], Vec::new());
        for (block, kind) in bytes.chunks_mut(BLOCK).zip(pattern.iter().cycle()) {
            self.last_place += BLOCK as u64;
            places.push((*kind != b'-').then_some(self.last_place));
            let mut noise = match kind {
                b'n' => self.last_place,
                b's' => 1,
                _ => continue,
            };
            for word in block.chunks_mut(8) {
                noise = (noise ^ (noise >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
                word.copy_from_slice(&noise.to_le_bytes());
            }
        }
        let (before, after) = (..range.start * BLOCK, range.end * BLOCK..);
        self.bytes = [&self.bytes[before], &bytes, &self.bytes[after]].concat();
        self.places.splice(range, places);
    }

    fn map_blocks(&self) -> BlockMap {
        let len = BLOCK as u64;
        let extents = (0..).zip(&self.places).filter_map(|(number, place)| {
            let logical = number * len;
            place.map(|physical| Extent {
                logical,
                physical,
                len,
            })
        });
        BlockMap::new(self.bytes.len() as u64, extents.collect()).unwrap()
    }

    fn chunk_whole(&self, key: &DomainKey) -> (Content, Chunks) {
        let (mut chunker, mut chunks) = (Chunker::new(key), Chunks::new());
        chunker
            .push(&self.bytes, &mut collect(&mut chunks))
            .unwrap();
        let content = chunker.finish_content(&mut collect(&mut chunks)).unwrap();
        (content, chunks)
    }
}

fn collect(chunks: &mut Chunks) -> impl FnMut(ChunkName, &[u8], &[ChunkName]) -> Result<(), !> {
    |name, plain, _| {
        chunks.insert(name, plain.to_vec());
        Ok(())
    }
}

/// Each edit has a place, the blocks that go and come there, and the pattern of the new ones.
fn check_edits(edits: &[(usize, usize, usize, usize)]) {
    let (key, mut file) = (DomainKey::new([7; 32]), File::default());
    for (count, pattern) in [(1500, 0), (300, 2), (700, 3), (1500, 1)] {
        file.replace_blocks(0..0, count, PATTERNS[pattern]);
    }
    let (Content::Stored { recipe: blob, .. }, mut stored) = file.chunk_whole(&key) else {
        panic!("the recipe is short");
    };
    assert!(blob.chunks.len() > 1);
    let plaintexts: Vec<_> = blob.chunks.iter().map(|c| stored[c].clone()).collect();
    let mut recipe = StoredRecipe::decode(&blob, &plaintexts).unwrap();
    for &(at, gone, new, pattern) in edits {
        let (old_blocks, blocks) = (file.map_blocks(), file.places.len());
        file.replace_blocks(
            at.min(blocks)..(at + gone).min(blocks),
            new,
            PATTERNS[pattern],
        );
        let change = FileChange {
            old_recipe: &recipe,
            old_blocks: &old_blocks,
            new_blocks: &file.map_blocks(),
        };
        let mut read_bytes = 0;
        let mut read = |at: u64, buf: &mut [u8]| {
            read_bytes += buf.len();
            buf.copy_from_slice(&file.bytes[at as usize..][..buf.len()]);
            Ok(())
        };
        recipe = rechunk_file(&key, &change, &mut read, &mut collect(&mut stored)).unwrap();
        let (content, needed) = file.chunk_whole(&key);
        assert_eq!(recipe.to_content(), content);
        assert!(needed.keys().all(|name| stored.contains_key(name)));
        assert!(read_bytes < new * BLOCK + (2 << 20), "{read_bytes}");
        stored = needed;
    }
}

#[test]
fn recipe_that_becomes_short_and_long_again_equals_that_of_a_whole_read() {
    check_edits(&[(100, 4000, 0, 0), (4, 4000, 900, 4), (2, 0, 1200, 0)]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1))]

    #[test]
    fn recipe_after_edits_equals_that_of_a_whole_read(
        edits in prop::collection::vec((0..4200usize, 0..8usize, 0..8usize, 0..6usize), 24),
    ) {
        check_edits(&edits);
    }
}
