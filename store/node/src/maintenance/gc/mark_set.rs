//! The marked chunks of one collection, in bounded memory. The marker fills it for the sweep.
//!
//! This is a Bloom filter: a marked chunk is always found, so no needed chunk is swept. About one
//! in a hundred unmarked chunks looks marked too and stays. The next collection has another salt
//! and finds it.
//!
//! If the filter for all chunks would take too much memory, the names are divided into *slices*.
//! Each slice gets a pass of its own.

use tidepool_proto::ChunkName;

const BITS_PER_CHUNK: u64 = 10;
/// Bits set for each chunk; the best number for [`BITS_PER_CHUNK`].
const PROBES: u64 = 7;
const MIN_BITS: u64 = 1 << 16;
/// The planned number of chunks sets half of the bits. With this share, 3 % of the garbage stays.
const MAX_FILL_PERCENT: u64 = 60;

/// The size of a filter, and the number of slices.
#[derive(Debug, Clone, Copy)]
pub(super) struct MarkPlan {
    bits: u64,
    pub(super) slices: u64,
    max_bytes: u64,
    salt: u64,
}

impl MarkPlan {
    /// Plans for about `chunks` chunks. `salt` is random for each collection.
    pub(super) fn new(chunks: u64, max_bytes: u64, salt: u64) -> Self {
        let all_bits = chunks.saturating_mul(BITS_PER_CHUNK).max(MIN_BITS);
        let slices = all_bits.div_ceil(max_bytes.saturating_mul(8).max(MIN_BITS));
        Self {
            bits: (all_bits / slices).max(MIN_BITS),
            slices,
            max_bytes,
            salt,
        }
    }

    /// Plans for twice as many chunks.
    pub(super) fn double(self) -> Self {
        let chunks = self.bits.saturating_mul(self.slices) / BITS_PER_CHUNK;
        Self::new(chunks.saturating_mul(2), self.max_bytes, self.salt)
    }
}

/// The marks of one slice.
pub(super) struct MarkSet {
    plan: MarkPlan,
    slice: u64,
    words: Vec<u64>,
    set_bits: u64,
}

impl MarkSet {
    pub(super) fn new(plan: MarkPlan, slice: u64) -> Self {
        Self {
            plan,
            slice,
            words: vec![0; plan.bits.div_ceil(64) as usize],
            set_bits: 0,
        }
    }

    /// Returns whether the chunk belongs to this slice and is new. May wrongly return false.
    pub(super) fn insert(&mut self, name: &ChunkName) -> bool {
        let before = self.set_bits;
        for at in self.bits_of(name).into_iter().flatten() {
            let (word, bit) = (&mut self.words[(at / 64) as usize], 1 << (at % 64));
            self.set_bits += u64::from(*word & bit == 0);
            *word |= bit;
        }
        self.set_bits > before
    }

    /// Whether a chunk belongs to this slice and was not marked. May wrongly return false.
    pub(super) fn is_garbage(&self, name: &ChunkName) -> bool {
        let mut bits = self.bits_of(name).into_iter().flatten();
        bits.any(|at| self.words[(at / 64) as usize] & (1 << (at % 64)) == 0)
    }

    /// Whether so many chunks are marked that too much garbage would stay.
    pub(super) fn is_overfull(&self) -> bool {
        self.set_bits > self.plan.bits / 100 * MAX_FILL_PERCENT
    }

    /// Returns `None` for a chunk of another slice.
    fn bits_of(&self, name: &ChunkName) -> Option<impl Iterator<Item = u64> + use<>> {
        // All probes derive from two hashes. The salt gives each collection other collisions.
        let MarkPlan {
            bits, slices, salt, ..
        } = self.plan;
        let (words, _) = name.0.as_chunks::<8>();
        let fold = |seed: u64| {
            words
                .iter()
                .fold(seed, |h, w| mix(h ^ u64::from_le_bytes(*w)))
        };
        let (a, b) = (fold(salt), fold(!salt) | 1);
        let probes = (0..PROBES).map(move |i| a.wrapping_add(b.wrapping_mul(i)) % bits);
        (mix(a ^ b) % slices == self.slice).then_some(probes)
    }
}

/// The finaliser of SplitMix64.
fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(i: u32) -> ChunkName {
        ChunkName(*blake3::hash(&i.to_le_bytes()).as_bytes())
    }

    /// Marks the names below 20,000, and returns those of the next 20,000 that no slice sweeps.
    fn find_spared(plan: MarkPlan) -> Vec<u32> {
        let mut spared: Vec<u32> = (20_000..40_000).collect();
        for slice in 0..plan.slices {
            let mut marks = MarkSet::new(plan, slice);
            for i in 0..20_000 {
                marks.insert(&name(i));
            }
            assert!(!marks.is_overfull());
            assert!(!(0..20_000).any(|i| marks.is_garbage(&name(i))));
            spared.retain(|i| !marks.is_garbage(&name(*i)));
        }
        spared
    }

    #[test]
    fn marked_chunk_is_always_found_and_unmarked_one_rarely() {
        let spared = find_spared(MarkPlan::new(20_000, 1 << 20, 7));
        assert!(spared.len() < 400, "{} of 20000", spared.len());
        // Another salt has other false positives.
        let other = find_spared(MarkPlan::new(20_000, 1 << 20, 8));
        assert!(spared.iter().filter(|i| other.contains(i)).count() < 20);
    }

    #[test]
    fn slices_in_little_memory_find_as_much_garbage() {
        let plan = MarkPlan::new(20_000, 8 << 10, 7);
        assert_eq!(plan.slices, 4);
        assert!(find_spared(plan).len() < 400);
    }

    #[test]
    fn plan_for_billions_of_chunks_keeps_its_bits_per_chunk_and_its_memory() {
        for chunks in [1_000_000_000, 2_500_000_000, 100_000_000_000] {
            let plan = MarkPlan::new(chunks, 256 << 20, 7);
            assert!(plan.bits / 8 <= 256 << 20, "{plan:?}");
            assert!(
                (plan.bits + 1) * plan.slices > chunks * BITS_PER_CHUNK,
                "{plan:?}"
            );
        }
    }

    #[test]
    fn set_that_was_planned_too_small_is_overfull_until_it_has_doubled_enough() {
        let is_overfull = |plan| {
            let mut marks = MarkSet::new(plan, 0);
            for i in 0..20_000 {
                marks.insert(&name(i));
            }
            marks.is_overfull()
        };
        let small = MarkPlan::new(1, 1 << 20, 7);
        assert!(is_overfull(small) && is_overfull(small.double()));
        assert!(!is_overfull(small.double().double()));
    }
}
