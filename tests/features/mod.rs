//! What the tests of several crates share. This package exists mainly for its dependencies; see its `Cargo.toml`.

pub mod memory;
