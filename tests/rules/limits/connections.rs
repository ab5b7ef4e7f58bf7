//! Limits on the QUIC connections of a node.

use nodenomad_net::peers;
use nodenomad_net::transport::{CONNECT_TIMEOUT_MS, IDLE_TIMEOUT_MS, quic};

use super::{Row, ms};

pub fn rows() -> Vec<Row> {
    const CONNECTION_SLOTS: &str =
        "net::transport::quic::limiter::connections_are_limited_per_address_and_reserved_for_members";
    vec![
        ("connections", quic::CONNECTIONS_MAX.to_string(), "rejected", CONNECTION_SLOTS),
        (
            "connections per IP address (IPv6: per /64)",
            quic::CONNECTIONS_PER_ADDRESS_MAX.to_string(),
            "rejected",
            CONNECTION_SLOTS,
        ),
        (
            "client connections",
            quic::CLIENTS_MAX.to_string(),
            "rejected; the remaining connections are reserved for cluster members",
            CONNECTION_SLOTS,
        ),
        (
            "unauthenticated connections",
            quic::UNAUTHENTICATED_MAX.to_string(),
            "rejected",
            "net::transport::quic::unauthenticated_connections_are_limited",
        ),
        (
            "handshakes in progress",
            quic::HANDSHAKES_MAX.to_string(),
            "rejected",
            "net::transport::quic::limiter::handshakes_are_limited_per_address_and_in_total",
        ),
        (
            "handshakes in progress per IP address",
            quic::HANDSHAKES_PER_ADDRESS_MAX.to_string(),
            "rejected",
            "process::hostile::a_cluster_withstands_hostile_clients",
        ),
        (
            "internal: handshakes from unvalidated addresses; the same per address",
            format!("{}; {}", quic::HANDSHAKES_UNCHECKED_MAX, quic::HANDSHAKES_UNCHECKED_PER_ADDRESS_MAX),
            "the peer must first pass address validation",
            "net::transport::quic::limiter::address_validation_is_required_above_the_handshake_thresholds",
        ),
        (
            "internal: duration of a handshake",
            ms(quic::HANDSHAKE_TIMEOUT_MS),
            "the handshake is aborted",
            "process::hostile::a_cluster_withstands_hostile_clients",
        ),
        (
            "internal: time without any packet on a connection",
            ms(IDLE_TIMEOUT_MS),
            "the connection is dropped",
            "net::transport::sim::crash_is_detected_after_the_idle_timeout",
        ),
        (
            "internal: duration of a connection attempt",
            format!(
                "{}, then a backoff of {} to {}",
                ms(CONNECT_TIMEOUT_MS),
                ms(peers::BACKOFF_MIN_MS),
                ms(peers::BACKOFF_MAX_MS)
            ),
            "the attempt is retried",
            "net::peers::requests_fail_fast_during_backoff",
        ),
    ]
}
