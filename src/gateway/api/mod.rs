//! # What the REST and gRPC APIs share
//!
//! An endpoint is an axum handler. It takes a [`Call`], which exists only for an authenticated request, and returns a
//! [`Problem`] if it fails. The server renders the problem as JSON or as a gRPC status.
//!
//! | module | contents |
//! |---|---|
//! | [`proto`] | the public gRPC messages, which are also the arguments and results of [`data`] |
//! | [`problem`] | errors, and their statuses in both protocols |
//! | `leader_hint` | which node leads a key, as far as the caller is allowed to know |
//! | [`call`] | the context of one request: its caller, time limit and memory |
//! | [`upload_queue`] | the bound on the uploads of a connection that wait for memory |
//! | [`extract`] | strict extractors for query strings, paths and bodies |
//! | [`json`] | timestamps and binary data in JSON |
//! | `undo` | the request that reverts a change |
//! | [`etag`] | entity tags, and the lists of them in conditions |
//! | [`gzip`] | compression, and decompression of a known length |
//! | [`grpc`] | gRPC's framing, as adapters from functions to routes |
//! | [`data`] | reads, writes and transactions, with one implementation for both protocols |

#![forbid(unsafe_code)]

pub mod proto;
pub mod problem;
mod leader_hint;
pub mod call;
pub mod upload_queue;
pub mod extract;
pub mod json;
mod undo;
pub mod etag;
pub mod gzip;
pub mod grpc;
pub mod grpc_stream;
pub mod data;

pub use call::Call;
pub use extract::{Json, Path, Query};
pub use json::Ts;
pub use problem::{Code, OrProblem, Problem};
pub use undo::{UndoRequest, Undoable};
