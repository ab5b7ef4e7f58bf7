//! Compiles the network messages without `protoc`. `proto` in this package is a link to the top-level folder.

use std::io::{Error, Result};

/// The files that no other file imports.
const MESSAGES: [&str; 8] = [
    "proto/channels.proto",
    "proto/client.proto",
    "proto/endorsement.proto",
    "proto/failover.proto",
    "proto/join.proto",
    "proto/link_merge.proto",
    "proto/member.proto",
    "proto/relay.proto",
];

/// Messages with secrets that must not reach a log. Their `Debug` implementations are in `wire.rs`.
const SECRET: [&str; 5] = [
    ".nodenomad.net.AdminReply",
    ".nodenomad.net.JoinRequest",
    ".nodenomad.net.PasswordProof",
    ".nodenomad.net.Secret",
    ".nodenomad.net.TokenProof",
];

fn main() -> Result<()> {
    println!("cargo::rerun-if-changed=proto");
    let files = protox::compile(MESSAGES, ["proto"]).map_err(Error::other)?;
    prost_build::Config::new()
        // `Bytes` fields share the memory of the frame they were decoded from.
        .bytes(["."])
        .skip_debug(SECRET)
        // These fields are large and rarely set. Unboxed, they would enlarge every response.
        .boxed(".nodenomad.net.AccessReply.authority")
        .boxed(".nodenomad.net.AccessReply.token")
        .boxed(".nodenomad.net.AdminReply.class")
        .boxed(".nodenomad.net.AdminReply.config")
        .boxed(".nodenomad.net.AdminReply.schema")
        .boxed(".nodenomad.net.AdminReply.placement")
        .boxed(".nodenomad.net.MapReply.placement")
        .boxed(".nodenomad.net.AdminRequest.on_behalf_of")
        .boxed(".nodenomad.net.DebugRequest.query.disconnect")
        .boxed(".nodenomad.net.NodeStatus.outbox")
        .boxed(".nodenomad.net.Reply.body.outbox")
        .boxed(".nodenomad.net.Request.body.outbox")
        .boxed(".nodenomad.net.NodeStatus.region")
        .boxed(".nodenomad.net.ReplicaStatus.memory")
        .boxed(".nodenomad.net.Request.extension.jobs")
        .boxed(".nodenomad.net.Request.extension.catalog")
        .boxed(".nodenomad.net.Request.extension.claim")
        .boxed(".nodenomad.net.Request.extension.credentials")
        .boxed(".nodenomad.net.Reply.jobs")
        .boxed(".nodenomad.net.Reply.catalog")
        .boxed(".nodenomad.net.Request.extension.scrub")
        .boxed(".nodenomad.net.Reply.scrub")
        .boxed(".nodenomad.net.Request.extension.recover")
        .boxed(".nodenomad.net.Reply.recover")
        .boxed(".nodenomad.net.Reply.stop_evidence")
        .boxed(".nodenomad.net.Reply.key_space")
        .boxed(".nodenomad.net.SizesReply.disk")
        .extern_path(".nodenomad.data_job", "::nodenomad_model::jobs::data_job::wire")
        .extern_path(".nodenomad.model", "::nodenomad_model::wire")
        .compile_fds(files)
}
