//! Seeded random choices for tests, benches and fuzzers. A seed repeats the choices of a run, but
//! not its timing.

use std::time::{SystemTime, UNIX_EPOCH};

use tidepool_store_testing::rng::mix;

/// SplitMix64.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Starts the choices of a fuzzer's seed. The constant is "tidepool" in ASCII.
    pub fn for_fuzzer(seed: u64) -> Self {
        Self(seed ^ 0x7469_6465_706f_6f6c)
    }

    /// Takes the seed from an environment variable, or from the clock, and prints it.
    pub fn from_env(variable: &str) -> Self {
        let given = std::env::var(variable).ok();
        let seed = given
            .map(|s| s.parse().expect("a decimal seed"))
            .unwrap_or_else(|| {
                let now = SystemTime::now().duration_since(UNIX_EPOCH);
                now.map_or(1, |d| d.as_nanos() as u64)
            });
        eprintln!("{variable}={seed}");
        Self(seed)
    }

    pub fn number(&mut self) -> u64 {
        let number = mix(self.0);
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        number
    }

    /// Returns a number below `bound`, or 0 if that is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.number() % bound.max(1)
    }

    /// Returns true in one of `of` cases.
    pub fn one_in(&mut self, of: u64) -> bool {
        self.below(of) == 0
    }

    /// Chooses from a list, which must not be empty.
    pub fn pick<'a, T>(&mut self, list: &'a [T]) -> &'a T {
        &list[self.below(list.len() as u64) as usize]
    }

    pub fn fill(&mut self, bytes: &mut [u8]) {
        for part in bytes.chunks_mut(8) {
            part.copy_from_slice(&self.number().to_le_bytes()[..part.len()]);
        }
    }
}
