//! Compiles the stored messages without `protoc`. The files in this package are links to those at the top level.

use std::io::{Error, Result};

/// Messages with secrets that must not reach a log. Their `Debug` implementations are in `wire.rs`.
const SECRET: [&str; 3] =
    [".nodenomad.model.AuthorityRecord", ".nodenomad.model.CredentialRecord", ".nodenomad.model.TokenRecord"];

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed=proto/model.proto");
    println!("cargo::rerun-if-changed=proto/data_job.proto");
    let files =
        protox::compile(["proto/model.proto", "proto/data_job.proto"], ["proto"]).map_err(Error::other)?;
    prost_build::Config::new()
        // `Bytes` fields share the memory of the frame they were decoded from.
        .bytes(["."])
        .skip_debug(SECRET)
        .type_attribute(".nodenomad.data_job.RestoreReport", "#[derive(serde::Serialize)]")
        // These fields are large and rarely set. Unboxed, they would enlarge every message of their type.
        .boxed(".nodenomad.model.Result.found")
        .boxed(".nodenomad.model.Write.fence")
        .boxed(".nodenomad.model.Transaction.fence")
        .boxed(".nodenomad.model.Outcome.kind.locked")
        .boxed(".nodenomad.model.JobRecord.split")
        .boxed(".nodenomad.model.JobRecord.merge")
        .boxed(".nodenomad.model.JobRecord.last_action")
        .boxed(".nodenomad.model.NodeRecord.last_action")
        .compile_fds(files)
}
