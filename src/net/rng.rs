//! A seedable random number generator, the only source of non-secret randomness.
//!
//! Each member or client is given an [`Rng`]. A simulation seeds the generator, so that a run is
//! reproducible. Secrets such as keys and tokens come from `identity::Secrets` instead.

use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// A shared random number generator. Cloning is cheap, and all clones advance the same sequence.
#[derive(Clone)]
pub struct Rng(Arc<Mutex<StdRng>>);

impl Rng {
    /// Creates a generator that is seeded by the operating system.
    pub fn system() -> Rng {
        let mut seed = [0u8; 32];
        getrandom::fill(&mut seed).expect("the operating system must provide random bytes");
        Rng(Arc::new(Mutex::new(StdRng::from_seed(seed))))
    }

    /// Creates a generator whose sequence is determined by `seed`.
    pub fn from_seed(seed: u64) -> Rng {
        Rng(Arc::new(Mutex::new(StdRng::seed_from_u64(seed))))
    }

    /// Returns a uniformly distributed 64-bit number.
    pub fn number(&self) -> u64 {
        self.0.lock().random()
    }

    /// Returns a number from `low` (inclusive) to `high` (exclusive). `low` must be less than `high`.
    pub fn between(&self, low: u64, high: u64) -> u64 {
        self.0.lock().random_range(low..high)
    }

    /// Creates an independent generator that is seeded with the next number of this generator.
    pub fn fork(&self) -> Rng {
        Rng::from_seed(self.number())
    }
}
