//! # The HTTP gateway: REST, gRPC and the web console on one TCP port
//!
//! A request passes through these modules, in order:
//!
//! | module | step |
//! |---|---|
//! | [`connection`] | detects TLS and the HTTP version, and closes slow and idle connections |
//! | `origin` | finds the client behind a proxy, and refuses plaintext, foreign hosts and foreign origins |
//! | `authenticate` | identifies the caller by token, certificate, cookie or guest user |
//! | `admission` | applies the rate limit of the caller's user, and bounds the open requests |
//! | `preconditions` | refuses a precondition, `Content-Range` or `Idempotency-Key` that the route does not declare |
//! | `routes` | runs the endpoint: [`rest`], `grpc`, `multiplex`, `console`, or one of `nodenomad-operator` |
//! | `respond` | renders an error, adds the common headers and compresses |
//! | [`sending`] | keeps the request's memory reserved until the client has read the response |
//!
//! The gateway has no privileges of its own. The node authorizes everything that an endpoint does for a caller.
//!
//! ## Invariants and what guards each
//!
//! - A web page of another site can neither read nor change anything: guarded by
//!   `origin::tests::foreign_hosts_and_origins_are_refused`.
//! - Credentials do not cross a network in plaintext: guarded by `origin::tests::plaintext_needs_loopback_or_a_proxy`.

#![forbid(unsafe_code)]
// The future of a request nests deeply, and the compiler recurses to compute its layout.
#![recursion_limit = "256"]

pub mod options;
mod origin;
mod cookie;
mod authenticate;
mod admission;
pub mod sending;
pub mod respond;
pub mod rest;
mod grpc;
mod multiplex;
mod console;
mod openapi;
mod preconditions;
mod routes;
mod pipeline;
pub mod connection;

use std::sync::Arc;

use nodenomad_gateway::Host;

pub use admission::ANONYMOUS_REQUESTS_MAX;
pub use multiplex::{MULTIPLEX_IDLE_TIMEOUT, MULTIPLEX_PENDING_MAX, MULTIPLEXED_CALLS_MAX};
pub use openapi::description;
pub use options::HttpOptions;
pub use pipeline::REQUEST_ID_MAX_BYTES;

/// Starts the gateway on the node's HTTP port.
pub fn open(host: &Host, options: HttpOptions) {
    let gateway = Arc::new(pipeline::Gateway::new(host, options));
    let exec = host.exec();
    host.share_http_port(move |stream, permit| {
        drop(exec.spawn(connection::serve(gateway.clone(), stream, permit)))
    });
}
