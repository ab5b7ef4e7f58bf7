//! Limits on the HTTP server.

use nodenomad_node::run::http;

use super::{Row, bytes, ms};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "connections; connections per IP address",
            format!("{}; {}", http::CONNECTIONS_MAX, http::CONNECTIONS_PER_ADDRESS_MAX),
            "status 503",
            "node::run::http::connections_are_limited_in_total_and_per_address",
        ),
        (
            "size of the request line and headers; number of headers",
            format!("{}; {}", bytes(http::HEAD_MAX_BYTES), http::HEADERS_MAX),
            "status 431",
            "node::run::http::oversized_and_malformed_requests_are_rejected",
        ),
        (
            "internal: time to send the request line and headers",
            ms(http::HEAD_TIMEOUT_MS),
            "the connection is closed",
            "node::run::http::slow_requests_are_limited_and_time_out",
        ),
        (
            "internal: lifetime of a connection, which carries one request",
            ms(http::CONNECTION_TIMEOUT_MS),
            "the connection is closed",
            "node::run::http::client_that_never_reads_times_out",
        ),
    ]
}
