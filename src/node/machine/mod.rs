//! # Operating system abstractions
//!
//! Abstractions of the disk, the clocks and the process. The rest of the node builds on them.
//!
//! | subject | modules |
//! |---|---|
//! | files, real or simulated | [`disk`] |
//! | encryption at rest, and a separate directory for the log | [`storage`] |
//! | time | [`wall_clock`], real or simulated; [`clock`], the hybrid logical clock |
//! | resource usage | [`process`], [`heap`], [`histogram`], [`profiler`] |
//! | the data directory's identity and the cluster version | [`member`], [`versions`] |
//!
//! All of a node's `unsafe` code is in this crate: system calls and calls to the allocator.

pub mod process;
pub mod profiler;
pub mod histogram;
pub mod wall_clock;
pub mod clock;
pub mod disk;
pub mod versions;
pub mod member;
pub mod storage;
pub mod heap;
