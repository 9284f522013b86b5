//! BLAKE3 at its full speed for input that comes in pieces of any length.

/// BLAKE3 hashes 16 of its chunks at once, but only if they begin at a multiple of this. A prefix
/// of a few bytes would halve its speed.
const STRIDE: usize = 16 << 10;

/// Gives the same hash as the hasher that it wraps.
pub struct AlignedHasher {
    hasher: blake3::Hasher,
    /// The input after the last whole stride.
    rest: Vec<u8>,
}

impl AlignedHasher {
    /// Wraps a hasher that has had no input.
    pub fn new(hasher: blake3::Hasher) -> Self {
        let rest = Vec::new();
        Self { hasher, rest }
    }

    /// Adds input.
    pub fn update(&mut self, mut input: &[u8]) {
        if !self.rest.is_empty() {
            let filling;
            (filling, input) = input.split_at(input.len().min(STRIDE - self.rest.len()));
            self.rest.extend_from_slice(filling);
            if self.rest.len() < STRIDE {
                return;
            }
            self.hasher.update(&self.rest);
            self.rest.clear();
        }
        let (whole, rest) = input.split_at(input.len() - input.len() % STRIDE);
        self.hasher.update(whole);
        self.rest.extend_from_slice(rest);
    }

    /// Returns the hash of all input.
    pub fn finalize(mut self) -> blake3::Hash {
        self.hasher.update(&self.rest).finalize()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_of_any_length_give_the_plain_hash() {
        let input = Vec::from_iter((0..5 * STRIDE as u32 + 3).map(|n| (n % 251) as u8));
        for len in [
            8,
            STRIDE - 1,
            STRIDE,
            STRIDE + 1,
            3 * STRIDE + 8,
            input.len(),
        ] {
            let mut hasher = AlignedHasher::new(blake3::Hasher::new());
            input.chunks(len).for_each(|piece| hasher.update(piece));
            assert_eq!(hasher.finalize(), blake3::hash(&input), "{len}");
        }
    }
}
