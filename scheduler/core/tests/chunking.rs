//! Chunking depends on the bytes alone, keeps holes, and reuses unchanged chunks.

use std::collections::{BTreeMap, HashSet};

use proptest::prelude::*;
use tidepool_proto::codec::Linked;
use tidepool_proto::recipe::{Recipe, Segment};
use tidepool_proto::tree::Content;
use tidepool_proto::{ChunkName, DomainKey};
use tidepool_scheduler_core::chunking::{
    BLOCK, Chunker, ChunkingError, MAX_CHUNK, MIN_CHUNK, build_content, is_zero, store_blob,
};

fn key() -> DomainKey {
    DomainKey::new([1; 32])
}

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut out = vec![0; len];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.finalize_xof().fill(&mut out);
    out
}

#[derive(Default)]
struct Emitted(BTreeMap<ChunkName, Vec<u8>>);

impl Emitted {
    fn emit(&mut self) -> impl FnMut(ChunkName, &[u8], &[ChunkName]) -> Result<(), !> + '_ {
        |name, plain, links| {
            assert_eq!(key().name_linked(plain, links), name);
            self.0.insert(name, plain.to_vec());
            Ok(())
        }
    }

    fn bytes(&self, recipe: &Recipe) -> Vec<u8> {
        let mut out = Vec::new();
        for s in &recipe.segments {
            match s {
                Segment::Hole { len } => out.resize(out.len() + *len as usize, 0),
                Segment::Data { chunk, offset, len } => {
                    let at = *offset as usize;
                    out.extend_from_slice(&self.0[chunk][at..at + *len as usize]);
                }
            }
        }
        out
    }
}

fn chunk_whole(bytes: &[u8]) -> (Recipe, Emitted) {
    let key = key();
    let mut emitted = Emitted::default();
    let mut chunker = Chunker::new(&key);
    let mut emit = emitted.emit();
    chunker.push(bytes, &mut emit).unwrap();
    let recipe = chunker.finish(&mut emit).unwrap();
    drop(emit);
    (recipe, emitted)
}

/// Bytes with stretches of zeros of all sizes.
fn content() -> impl Strategy<Value = Vec<u8>> {
    let part = prop_oneof![
        (any::<u64>(), 0..100_000usize).prop_map(|(s, n)| noise(s, n)),
        (0..30_000usize).prop_map(|n| vec![0; n]),
        (any::<u8>(), 0..20_000usize).prop_map(|(b, n)| vec![b; n]),
        Just(vec![0; BLOCK]),
        Just(vec![7; BLOCK]),
    ];
    proptest::collection::vec(part, 0..6).prop_map(|parts| parts.concat())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn recipe_reproduces_the_bytes(bytes in content()) {
        let (recipe, emitted) = chunk_whole(&bytes);
        prop_assert_eq!(recipe.len(), bytes.len() as u64);
        prop_assert!(emitted.bytes(&recipe) == bytes);
        // Zero blocks, and nothing else, are holes.
        let mut at = 0u64;
        for s in &recipe.segments {
            let end = at + s.len();
            if let Segment::Hole { .. } = s {
                prop_assert_eq!(at % BLOCK as u64, 0);
                prop_assert!(end.is_multiple_of(BLOCK as u64) || end == bytes.len() as u64);
            } else {
                let first = (at as usize).next_multiple_of(BLOCK);
                for block in bytes[first.min(end as usize)..end as usize].as_chunks::<BLOCK>().0 {
                    prop_assert!(!is_zero(block));
                }
            }
            at = end;
        }
        prop_assert!(emitted.0.values().all(|c| c.len() <= MAX_CHUNK));
    }

    #[test]
    fn recipe_does_not_depend_on_input_pieces(bytes in content(), cuts in proptest::collection::vec(0..50_000usize, 0..20)) {
        let (expected, _) = chunk_whole(&bytes);
        let key = key();
        let mut chunker = Chunker::new(&key);
        let mut none = |_: ChunkName, _: &[u8], _: &[ChunkName]| Ok::<(), !>(());
        let (mut left, mut cuts) = (&bytes[..], cuts.into_iter().cycle());
        while !left.is_empty() {
            let n = cuts.next().unwrap_or(left.len()).clamp(1, left.len());
            let (part, rest) = left.split_at(n);
            // Zeros may come as a hole that was not read.
            match is_zero(part) {
                true => chunker.push_hole(n as u64, &mut none).unwrap(),
                false => chunker.push(part, &mut none).unwrap(),
            }
            left = rest;
        }
        prop_assert_eq!(chunker.len(), bytes.len() as u64);
        prop_assert_eq!(chunker.finish(&mut none).unwrap(), expected);
    }

    #[test]
    fn blob_is_the_concatenation_of_its_chunks(bytes in content()) {
        let mut emitted = Emitted::default();
        let value = Linked { bytes: bytes.clone(), links: Vec::new() };
        let blob = store_blob(&key(), &value, &mut emitted.emit()).unwrap();
        let back: Vec<u8> = blob.chunks.iter().flat_map(|c| emitted.0[c].clone()).collect();
        prop_assert!(back == bytes);
        prop_assert_eq!(blob.len, bytes.len() as u64);
    }
}

/// An encoded recipe is itself cut into chunks. Each links to the data chunks whose names start in
/// its bytes. Inserting a segment changes only a few of the recipe's chunks.
#[test]
fn recipe_chunks_link_to_the_chunks_they_name() {
    let names: Vec<ChunkName> = (0..5000u32).map(|i| key().name(&i.to_le_bytes())).collect();
    let pieces = |names: &[ChunkName]| {
        let mut recipe = Recipe::default();
        for chunk in names {
            recipe.push(Segment::Data {
                chunk: *chunk,
                offset: 0,
                len: 16_384,
            });
        }
        let mut links: BTreeMap<ChunkName, Vec<ChunkName>> = BTreeMap::new();
        let mut emit = |name: ChunkName, plain: &[u8], of: &[ChunkName]| {
            assert_eq!(key().name_linked(plain, of), name);
            links.insert(name, of.to_vec());
            Ok::<(), !>(())
        };
        store_blob(&key(), &recipe.encode_linked(), &mut emit).unwrap();
        links
    };
    let before = pieces(&names);
    let all: HashSet<ChunkName> = before.values().flatten().copied().collect();
    assert_eq!(all, names.iter().copied().collect());
    assert_eq!(before.values().map(Vec::len).sum::<usize>(), names.len());
    let mut more = names.clone();
    more.insert(2500, key().name(b"new"));
    let after = pieces(&more);
    let new = after.keys().filter(|n| !before.contains_key(n)).count();
    assert!(new <= 4, "{new} of {} are new", after.len());
}

#[test]
fn inserted_bytes_change_few_chunks() {
    let bytes = noise(9, 4 << 20);
    let (_, before) = chunk_whole(&bytes);
    let mut changed = bytes.clone();
    changed.splice(1_000_000..1_000_000, noise(10, 100));
    let (_, after) = chunk_whole(&changed);
    let known: HashSet<_> = before.0.keys().collect();
    let new = after.0.keys().filter(|n| !known.contains(n)).count();
    assert!(new <= 4, "{new} new chunks");
    let average = bytes.len() / before.0.len();
    assert!((8_000..32_000).contains(&average), "{average}");
    assert!(before.0.values().filter(|c| c.len() < MIN_CHUNK).count() <= 1);
}

#[test]
fn content_is_inline_recipe_or_stored_by_size() {
    let key = key();
    let content = |bytes: &[u8]| {
        let mut emitted = Emitted::default();
        let mut chunker = Chunker::new(&key);
        let mut emit = emitted.emit();
        for part in bytes.chunks(100) {
            chunker.push(part, &mut emit).unwrap();
        }
        let content = chunker.finish_content(&mut emit).unwrap();
        drop(emit);
        (content, emitted.0.len())
    };
    assert_eq!(content(b""), (Content::Inline(Vec::new()), 0));
    let short = noise(1, 512);
    assert_eq!(content(&short), (Content::Inline(short.clone()), 0));
    // Short content is stored inline, zeros too.
    assert_eq!(content(&[0; 300]), (Content::Inline(vec![0; 300]), 0));
    assert!(matches!(content(&noise(1, 513)), (Content::Recipe(_), 1)));
    assert!(matches!(content(&[0; 100_000]), (Content::Recipe(r), 0) if r.segments.len() == 1));
    let (stored, chunks) = content(&noise(2, 2 << 20));
    assert!(matches!(stored, Content::Stored { len, .. } if len == 2 << 20));
    assert!(chunks > 50);
}

#[test]
fn large_hole_emits_no_chunk() {
    let key = key();
    let mut chunker = Chunker::new(&key);
    let mut emitted = Emitted::default();
    let mut emit = emitted.emit();
    chunker.push_hole(1 << 50, &mut emit).unwrap();
    chunker.push(b"end", &mut emit).unwrap();
    let recipe = chunker.finish(&mut emit).unwrap();
    assert_eq!((recipe.len(), recipe.segments.len()), ((1 << 50) + 3, 2));
    assert!(matches!(
        build_content(&key, recipe, &mut emit).unwrap(),
        Content::Recipe(_)
    ));
}

#[test]
fn failed_sink_ends_chunking() {
    let key = key();
    let mut chunker = Chunker::new(&key);
    let mut full = |_: ChunkName, _: &[u8], _: &[ChunkName]| Err("full");
    let e = chunker.push(&noise(1, 1 << 20), &mut full).unwrap_err();
    assert_eq!(e, ChunkingError::Sink("full"));
}
