//! # The Lua sandbox
//!
//! Runs Lua 5.1 scripts with the libraries that Redis provides, under limits on time and memory.
//!
//! | subject | modules |
//! |---|---|
//! | a script and its digest, and the globals that it needs | [`source`], [`globals`] |
//! | a function library and its declarations | [`functions`] |
//! | the pool of interpreters | [`engine`] |
//! | one interpreter | [`interpreter`], its [`sandbox`] and [`time_limit`]; functions written against Lua's C API: `natives`, `overrides`, `matching`, `registration` |
//! | libraries | [`library`] registers `cjson` ([`json`]), `cmsgpack` ([`msgpack`]), `struct` ([`packing`]), `bit` ([`bits`]), and Lua's string ([`strings`], [`pattern`]) and [`random`] functions |
//! | passing values between Rust and Lua | [`value`], [`conversion`], [`numeral`], [`stack`] |
//!
//! A script reaches the database only through [`library::ScriptHost`], which the gateway implements. All
//! `unsafe` code of the gateways is in this crate, which calls Lua's C API.

pub mod numeral;
pub mod value;
pub mod globals;
pub mod source;
pub mod functions;
pub mod json;
pub mod msgpack;
pub mod packing;
pub mod bits;
pub mod pattern;
pub mod strings;
pub mod random;
pub mod conversion;
pub mod time_limit;
pub mod library;
pub mod stack;
mod natives;
mod overrides;
mod matching;
mod registration;
pub mod sandbox;
pub mod interpreter;
pub mod engine;
pub mod fuzzing;

#[cfg(test)]
mod tests;
