//! Limits on the client library.

use nodenomad_client::{IN_FLIGHT_MAX, PENDING_WATCHES_MAX, RANGE_MAX_BYTES};
use nodenomad_net::rpc::ServeLimits;
use nodenomad_net::transport::Class;

use super::{NO_TEST, Row, bytes};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "writes in progress per client and shard",
            IN_FLIGHT_MAX.to_string(),
            "further writes wait until their timeout",
            "client::request::session::writes_in_progress_are_bounded_per_shard",
        ),
        (
            "requests in progress per client and node",
            ServeLimits::for_class(Class::Client).calls_in_flight.to_string(),
            "further requests wait until their timeout; shards and a gateway's callers take turns",
            "client::tests::writes::writes_in_progress_are_bounded",
        ),
        (
            "internal: pending watch requests per client",
            PENDING_WATCHES_MAX.to_string(),
            "further watches poll at short intervals instead of waiting on the node",
            "cluster::feed::many_watches_do_not_block_a_clients_other_requests",
        ),
        ("bytes returned by one range scan in a transaction", bytes(RANGE_MAX_BYTES), "rejected", NO_TEST),
    ]
}
