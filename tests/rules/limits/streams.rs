//! Limits on the calls and streams of one connection.

use nodenomad_net::rpc::{self, ServeLimits};
use nodenomad_net::transport::Class;
use nodenomad_net::transport::quic::{UNKNOWN, windows};

use super::{NO_TEST, Row, bytes, duration, ms};

pub fn rows() -> Vec<Row> {
    let of = |show: fn(&ServeLimits) -> usize| {
        let each = [Class::Control, Class::Bulk, Class::Client, Class::Join]
            .map(|class| show(&ServeLimits::for_class(class)));
        format!(
            "members: {}, members' bulk transfers: {}, clients: {}, joining nodes: {}",
            each[0], each[1], each[2], each[3]
        )
    };
    let client_limits = ServeLimits::for_class(Class::Client);
    let windows = format!(
        "unauthenticated peers: {}, clients: {}, members: {}, members' bulk transfers: {}",
        bytes(UNKNOWN.window_bytes),
        bytes(windows(Class::Client).window_bytes),
        bytes(windows(Class::Control).window_bytes),
        bytes(windows(Class::Bulk).window_bytes)
    );
    vec![
        (
            "internal: size of a frame; of a client's call; of a call on a shared stream; of a bulk call on a shared \
             stream; of a frame from a joining node",
            format!(
                "{}; {}; {}; {}; {}",
                bytes(rpc::FRAME_MAX_BYTES),
                bytes(rpc::CLIENT_CALL_MAX_BYTES),
                bytes(rpc::INLINE_MAX_BYTES),
                bytes(rpc::BULK_INLINE_MAX_BYTES),
                bytes(ServeLimits::for_class(Class::Join).frame_max_bytes)
            ),
            "the connection is closed",
            "net::rpc::malformed_input_closes_the_connection",
        ),
        (
            "internal: memory allocated for a declared length before the data arrives",
            "none".to_owned(),
            "memory is allocated as the bytes arrive",
            "net::rpc::memory_is_allocated_only_for_received_bytes",
        ),
        (
            "internal: calls in progress",
            of(|limits| limits.calls_in_flight),
            "the node stops reading from the connection",
            "net::rpc::tests::limits::calls_above_the_limit_wait",
        ),
        (
            "internal: large calls in progress",
            of(|limits| limits.large_calls),
            "the next call waits",
            "net::rpc::tests::limits::large_calls_above_the_limit_wait",
        ),
        (
            "internal: streams",
            of(|limits| limits.streams),
            "the next stream waits",
            "net::rpc::tests::limits::streams_above_the_limit_wait",
        ),
        (
            "internal: bytes received but not yet read (flow control window)",
            windows,
            "the sender waits",
            "process::hostile::a_cluster_withstands_hostile_clients",
        ),
        (
            "internal: bytes of responses that the peer has not read",
            format!("{}, {}", bytes(client_limits.output_pause_bytes), bytes(client_limits.output_max_bytes)),
            "at the first limit the node stops reading requests; at the second it closes the connection",
            "net::rpc::too_many_unread_response_bytes_close_the_connection",
        ),
        (
            "time for which the peer reads nothing of a pending response",
            ms(client_limits.stall_ms),
            "the connection is closed",
            "net::rpc::peer_that_reads_no_responses_is_disconnected",
        ),
        (
            "time within which a native subscriber must read a batch of messages, besides 1 s per 64 KiB",
            duration(nodenomad_gateway::FRAME_TIMEOUT),
            "the subscription reports a gap",
            NO_TEST,
        ),
        (
            "internal: lifetime of a joining node's connection",
            ms(ServeLimits::for_class(Class::Join).lifetime_ms),
            "the connection is closed",
            "net::rpc::join_connections_expire",
        ),
        (
            "internal: outstanding calls per caller; their unsent bytes",
            format!("{}; {}", rpc::CALLS_IN_FLIGHT_MAX, bytes(rpc::CALLS_QUEUED_MAX_BYTES)),
            "the call fails immediately and is not sent",
            "net::rpc::queued_calls_are_bounded_in_bytes",
        ),
    ]
}
