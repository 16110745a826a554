//! Random choices that a seed reproduces.

use std::ops::Range;

/// A small xorshift64* generator.
#[derive(Debug)]
pub struct Rng(u64);

impl Rng {
    /// Creates a generator from any seed.
    pub fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9E37_79B9_7F4A_7C15) | 1)
    }

    /// Returns a number below `bound`, which must be from 1 to 2^31.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) % bound
    }

    /// Returns a number in `range`, which must not be empty.
    pub fn pick(&mut self, range: Range<usize>) -> usize {
        range.start + usize::try_from(self.below(range.len() as u64)).unwrap_or_default()
    }
}
