//! The marked chunks of one collection, in bounded memory. The marker fills it for the sweep.
//!
//! This is a Bloom filter: a marked chunk is always found, so no needed chunk is swept. About one
//! in a hundred unmarked chunks looks marked too and stays. The next collection has another salt
//! and finds it.

use tidepool_proto::ChunkName;

/// Bits per chunk. Large stores get fewer, see [`MAX_BYTES`].
const BITS_PER_CHUNK: u64 = 10;
/// Bits set for each chunk; the best number for [`BITS_PER_CHUNK`].
const PROBES: u64 = 7;
const MIN_BITS: u64 = 1 << 16;
/// Memory limit, enough for 200 million chunks. Beyond that, more garbage stays.
const MAX_BYTES: u64 = 256 << 20;

pub(super) struct MarkSet {
    bits: Vec<u64>,
    salt: u64,
}

impl MarkSet {
    /// Creates a set for about `chunks` chunks. `salt` is random for each collection. If `chunks`
    /// is far too low, the set fills up and nothing is swept, whatever the salt.
    pub(super) fn new(chunks: u64, salt: u64) -> Self {
        let bits = chunks
            .saturating_mul(BITS_PER_CHUNK)
            .clamp(MIN_BITS, MAX_BYTES * 8);
        Self {
            bits: vec![0; bits.div_ceil(64) as usize],
            salt,
        }
    }

    pub(super) fn insert(&mut self, name: &ChunkName) {
        for at in self.bits_of(name) {
            self.bits[(at / 64) as usize] |= 1 << (at % 64);
        }
    }

    /// Whether a chunk was marked. May wrongly return true.
    pub(super) fn contains(&self, name: &ChunkName) -> bool {
        self.bits_of(name)
            .all(|at| self.bits[(at / 64) as usize] & (1 << (at % 64)) != 0)
    }

    fn bits_of(&self, name: &ChunkName) -> impl Iterator<Item = u64> + use<> {
        // All probes derive from two hashes. The salt gives each collection other collisions.
        let (words, _) = name.0.as_chunks::<8>();
        let fold = |seed: u64| {
            words
                .iter()
                .fold(seed, |h, w| mix(h ^ u64::from_le_bytes(*w)))
        };
        let (a, b) = (fold(self.salt), fold(!self.salt) | 1);
        let n = self.bits.len() as u64 * 64;
        (0..PROBES).map(move |i| a.wrapping_add(b.wrapping_mul(i)) % n)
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

    #[test]
    fn marked_chunk_is_always_found_and_unmarked_one_rarely() {
        let mut marks = MarkSet::new(20_000, 7);
        (0..20_000).for_each(|i| marks.insert(&name(i)));
        assert!((0..20_000).all(|i| marks.contains(&name(i))));
        let false_ones = (20_000..40_000)
            .filter(|i| marks.contains(&name(*i)))
            .count();
        assert!(false_ones < 400, "{false_ones} of 20000");
        // Another salt has other false positives.
        let mut other = MarkSet::new(20_000, 8);
        (0..20_000).for_each(|i| other.insert(&name(i)));
        let both =
            (20_000..40_000).filter(|i| marks.contains(&name(*i)) && other.contains(&name(*i)));
        assert!(both.count() < 20);
    }
}
