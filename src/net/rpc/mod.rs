//! Remote procedure calls and payload streams, multiplexed over any [`crate::transport`].
//!
//! Every stream starts with one byte that gives its type, followed by payloads. A payload is a `u32` length
//! and that many bytes. All numbers are little-endian.
//!
//! | first byte | the caller writes | the server writes |
//! |---|---|---|
//! | 1, calls | any number of frames, with bodies up to [`inline_max_bytes`] | one frame per call, in any order |
//! | 2, one call | one frame, with a body up to [`call_max_bytes`] | one frame |
//! | 3, stream | a `u16` kind and a header, then payloads | payloads |
//!
//! A frame is a payload that contains a `u64` call ID, a `u16` kind and a body. A response has the ID and
//! kind of its call, and a body of up to [`FRAME_MAX_BYTES`] on either type of call stream. A payload stream
//! ends with the length `0xFFFF_FFFF`. A stream that ends without this marker is an error, so that a
//! truncated scan is never mistaken for a complete one.
//!
//! ## Invariants and what guards each
//!
//! - Small calls reach the service in the order in which [`Caller::call`] was first polled. Large calls are
//!   not ordered relative to other calls: guarded by
//!   `tests::calls_arrive_in_order_and_responses_return_when_ready`.
//! - [`CallError::NotSent`] means that the service will never see the call, and [`CallError::Lost`] means
//!   that the outcome is unknown: guarded by `tests::partition_reports_only_sent_calls_as_lost`,
//!   `tests::call_cancelled_before_sending_is_never_sent`,
//!   `tests::partly_written_large_call_is_reported_as_not_sent`,
//!   `tests::server_crash_during_a_call_reports_it_as_lost`.
//! - Memory is allocated for received bytes, not for an announced length: guarded by
//!   `tests::memory_is_allocated_only_for_received_bytes`.
//! - Every queue is bounded ([`ServeLimits`], [`CALLS_IN_FLIGHT_MAX`], [`CALLS_QUEUED_MAX_BYTES`]): guarded
//!   by `tests::the_server_stops_reading_above_its_limit`, `tests::queued_calls_are_bounded_in_bytes`,
//!   `tests::cancelled_calls_release_their_permits`.
//! - Large and small calls share the connection's flow control window without blocking each other: guarded by
//!   `tests::caller_respects_the_servers_large_call_limit`,
//!   `tests::large_calls_block_neither_each_other_nor_small_calls`.
//! - A peer that violates the protocol or the limits is disconnected: guarded by
//!   `tests::malformed_input_closes_the_connection`, `tests::peer_that_reads_no_responses_is_disconnected`,
//!   `tests::too_many_unread_response_bytes_close_the_connection`,
//!   `tests::response_with_unknown_call_id_closes_the_connection`.
//! - A truncated stream is never mistaken for a complete one: guarded by
//!   `tests::truncated_stream_is_an_error`.
//!
//! This module does not retry, route, interpret messages, or time out calls. To time out a call, drop its
//! future; the server still executes the call. Bodies share the buffer into which they were read, so copy a
//! small part of a body before keeping it for a long time.

mod counts;
mod frame;
mod gather;
mod stream;
mod caller;
mod output;
mod serve;
#[cfg(test)]
mod tests;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::shard::txn;

use crate::transport::{Class, Connection};

pub use caller::Caller;
pub use counts::ServeCounts;
pub use serve::serve;
pub use stream::{FrameStream, open_stream};

/// The maximum size of a frame body, in bytes.
pub const FRAME_MAX_BYTES: usize = 20 * 1024 * 1024;
/// The maximum body size of a client call, in bytes. The largest transaction fits into one call.
pub const CLIENT_CALL_MAX_BYTES: usize = txn::BYTES_MAX + 1024 * 1024;
/// The maximum body size of a call on the shared stream, in bytes. A larger call gets its own stream, so that
/// it does not delay the other calls.
pub const INLINE_MAX_BYTES: usize = 256 * 1024;
/// The maximum body size of a call on the shared stream of a bulk connection, where all calls are large.
pub const BULK_INLINE_MAX_BYTES: usize = 8 * 1024 * 1024;
/// The maximum number of calls of one [`Caller`] that are waiting for a response.
pub const CALLS_IN_FLIGHT_MAX: usize = 8 * 1024;
/// The maximum total size of the bodies that one [`Caller`] has accepted but not handed to the transport.
pub const CALLS_QUEUED_MAX_BYTES: usize = 96 * 1024 * 1024;
/// The maximum number of concurrent large calls of one [`Caller`], unless the server's limit is lower.
/// Further large calls wait.
pub const LARGE_CALLS_MAX: usize = 8;

/// Returns the maximum body size of a call on the shared stream, for a connection of this class.
pub fn inline_max_bytes(class: Class) -> usize {
    if class == Class::Bulk { BULK_INLINE_MAX_BYTES } else { INLINE_MAX_BYTES }
}

/// Returns the maximum body size of a call on its own stream, for a connection of this class.
pub fn call_max_bytes(class: Class) -> usize {
    if class == Class::Client { CLIENT_CALL_MAX_BYTES } else { FRAME_MAX_BYTES }
}

/// The reason why a call returned no response.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// The server has not seen the call and never will, so the call is safe to retry.
    #[error("the call was not sent")]
    NotSent(#[source] Arc<io::Error>),
    /// The connection failed after the call was sent. The server may have executed the call.
    #[error("the connection failed before the response arrived")]
    Lost(#[source] Arc<io::Error>),
    /// The call was not sent because its body exceeds the size limit. Retrying does not help.
    #[error("a call of {bytes} bytes exceeds the connection's size limit")]
    TooLarge {
        /// The size of the rejected body.
        bytes: usize,
    },
    /// The call was not sent because too many calls or bytes are queued on this connection.
    #[error("too many calls are waiting for this connection")]
    Busy,
}

/// The server-side handler of calls and streams. All connections share one instance.
pub trait Service: Send + Sync + 'static {
    /// Handles a call and returns the response body. The future is polled once before the next frame is read,
    /// so the work before its first suspension happens in call order. The future runs to completion even if
    /// the caller disconnects.
    fn call(&self, from: &Arc<dyn Connection>, kind: u16, body: Bytes) -> BoxFuture<'static, Bytes>;

    /// Handles a stream that the other side opened.
    fn stream(
        &self,
        from: &Arc<dyn Connection>,
        kind: u16,
        head: Bytes,
        frames: FrameStream,
    ) -> BoxFuture<'static, ()>;
}

/// Limits on the server resources that one connection can use.
#[derive(Clone, Copy, Debug)]
pub struct ServeLimits {
    /// The maximum number of calls whose responses have not been handed to the transport. At this limit, the
    /// server stops reading calls.
    pub calls_in_flight: usize,
    /// The maximum number of large calls that are read or handled concurrently.
    pub large_calls: usize,
    /// The maximum number of open streams.
    pub streams: usize,
    /// The maximum size of the body of a large call, and of each payload of a stream.
    pub frame_max_bytes: usize,
    /// The server stops reading calls while the peer has more than this many bytes of unread responses.
    pub output_pause_bytes: usize,
    /// The server closes the connection if the unread responses exceed this many bytes.
    pub output_max_bytes: usize,
    /// The server closes the connection if the peer stops reading a response for this many milliseconds.
    pub stall_ms: u64,
    /// The server closes the connection after this many milliseconds. 0 means no limit.
    pub lifetime_ms: u64,
}

impl ServeLimits {
    /// Returns the limits for connections of this class.
    pub fn for_class(class: Class) -> ServeLimits {
        let defaults = ServeLimits {
            calls_in_flight: 4 * 1024,
            large_calls: 4,
            streams: 256,
            frame_max_bytes: call_max_bytes(class),
            output_pause_bytes: 16 * 1024 * 1024,
            output_max_bytes: 256 * 1024 * 1024,
            stall_ms: 10_000,
            lifetime_ms: 0,
        };
        match class {
            Class::Control | Class::Append => defaults,
            Class::Bulk => ServeLimits { calls_in_flight: 16, ..defaults },
            Class::Client => ServeLimits { calls_in_flight: 1024, large_calls: 2, streams: 64, ..defaults },
            Class::Join => ServeLimits {
                calls_in_flight: 1,
                large_calls: 1,
                streams: 2,
                frame_max_bytes: 16 * 1024,
                lifetime_ms: 30_000,
                ..defaults
            },
        }
    }
}
