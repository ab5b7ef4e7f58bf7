//! The messages of the package `nomad.v1`, generated from `proto/nomad/v1`.

#![allow(clippy::doc_lazy_continuation, clippy::large_enum_variant, reason = "generated code")]

include!(concat!(env!("OUT_DIR"), "/nomad.v1.rs"));

/// The encoded `FileDescriptorSet` of the package, for server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
