//! Compiles the public gRPC messages without `protoc`, and keeps their descriptors for server reflection. `proto` in
//! this package is a link to the top-level folder.

use std::io::{Error, Result};
use std::path::PathBuf;

const FILES: [&str; 6] = [
    "nomad/v1/error.proto",
    "nomad/v1/kv.proto",
    "nomad/v1/cluster.proto",
    "nomad/v1/collections.proto",
    "nomad/v1/coordination.proto",
    "nomad/v1/pubsub.proto",
];

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed=proto/nomad");
    let mut compiler = protox::Compiler::new(["proto"]).map_err(Error::other)?;
    compiler.include_source_info(true).include_imports(true).open_files(FILES).map_err(Error::other)?;
    let out = PathBuf::from(std::env::var_os("OUT_DIR").ok_or_else(|| Error::other("OUT_DIR is not set"))?);
    std::fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    // `Bytes` fields share the memory of the request body.
    prost_build::Config::new().bytes(["."]).compile_fds(compiler.file_descriptor_set())
}
