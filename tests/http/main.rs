//! Tests of the HTTP gateway against real processes: REST, gRPC and the server loop.
//!
//! To run one topic, name its module: `cargo test --test http changes::`.

mod support;
