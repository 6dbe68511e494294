//! The random numbers of a simulation, which all depend on one seed.

use std::fmt;
use std::time::Duration;

use crate::base::time::nanos;

/// The initial value of a 64-bit FNV hash.
pub const FNV_BASIS: u64 = 0xcbf2_9ce4_8422_2325;

/// The multiplier in each step of a 64-bit FNV hash.
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// The seed of a simulation.
///
/// Two runs of the same program with the same seed are identical, byte for byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seed(u64);

impl Seed {
    /// Creates a seed from any number.
    pub const fn new(number: u64) -> Self {
        Self(number)
    }

    /// Returns the number of the seed.
    pub const fn get(self) -> u64 {
        self.0
    }
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A random number generator.
///
/// Each part of a simulation that needs random numbers has its own generator. Drawing an additional
/// number in one part therefore does not change the numbers of the other parts.
#[derive(Clone, Debug)]
pub struct SimRng(fastrand::Rng);

impl SimRng {
    pub fn new(seed: Seed) -> Self {
        Self(fastrand::Rng::with_seed(seed.0))
    }

    /// Creates the generator for one part of a simulation.
    ///
    /// Parts with different names get different numbers from the same seed.
    pub fn for_component(seed: Seed, part: &str) -> Self {
        let name = part
            .bytes()
            .fold(FNV_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME));
        Self(fastrand::Rng::with_seed(seed.0.wrapping_add(name)))
    }

    /// Creates an independent generator, seeded from `self`.
    pub fn fork(&mut self) -> Self {
        Self(self.0.fork())
    }

    /// Returns a random 64-bit number.
    pub fn number(&mut self) -> u64 {
        self.0.u64(..)
    }

    /// Returns a number below `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        if bound == 0 { 0 } else { self.0.u64(..bound) }
    }

    /// Returns a list index below `bound`, or 0 if `bound` is 0.
    pub fn position(&mut self, bound: usize) -> usize {
        if bound == 0 { 0 } else { self.0.usize(..bound) }
    }

    /// Returns true with a probability of `per_million` in a million.
    pub fn chance(&mut self, per_million: u32) -> bool {
        per_million > 0 && self.0.u32(..1_000_000) < per_million
    }

    /// Returns a duration of at least `from` and less than `to`, or `from` if `to <= from`.
    pub fn duration(&mut self, from: Duration, to: Duration) -> Duration {
        from.saturating_add(Duration::from_nanos(self.below(nanos(to.saturating_sub(from)))))
    }

    /// Returns a random element, or `None` if the slice is empty.
    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> Option<&'a T> {
        from.get(self.position(from.len()))
    }
}
