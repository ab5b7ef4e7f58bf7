//! The source of cryptographically secure random bytes for secrets: the operating system.
//!
//! A simulated cluster derives its secrets from its seed instead. They protect nothing there, and they are
//! written to logs and files, which must be identical when a run is repeated.

use crate::rng::Rng;

/// A source of secrets. Cheap to clone.
#[derive(Clone)]
pub enum Secrets {
    /// The operating system's random number generator.
    System,
    /// A seeded generator, for simulations only. The secrets are predictable from the seed.
    Simulated(Rng),
}

impl Secrets {
    /// Fills `bytes` with random bytes.
    pub fn fill(&self, bytes: &mut [u8]) {
        match self {
            Secrets::System => {
                getrandom::fill(bytes).expect("the operating system must provide random bytes")
            }
            Secrets::Simulated(rng) => bytes.fill_with(|| rng.number() as u8),
        }
    }

    /// Returns `N` random bytes.
    pub fn generate<const N: usize>(&self) -> [u8; N] {
        let mut bytes = [0; N];
        self.fill(&mut bytes);
        bytes
    }
}
