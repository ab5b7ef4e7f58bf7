//! # RESP, the Redis serialization protocol
//!
//! [`request`] parses commands, [`reply`] encodes replies in RESP2 and RESP3, and [`number`] parses and formats
//! numbers as Redis does. The Redis gateway and the Lua sandbox both use this crate. It performs no I/O.

#![forbid(unsafe_code)]

pub mod number;
pub mod reply;
pub mod request;
pub mod fuzzing;

/// The Redis release whose behavior the supported commands follow.
pub const REDIS_VERSION: &str = "7.4.0";
