//! Limits on locks and registrations.

use nodenomad_model::requests::lock::{
    CONTENDERS_MAX, HOLDER_MAX_BYTES, NAME_MAX_BYTES, PROCLAIMED_MAX_BYTES, SHORT_NAME_MAX_BYTES, TTL_MAX,
    TTL_MIN,
};

use super::{Row, bytes, duration};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "name of a lock; in REST and gRPC",
            format!("{}; {}", bytes(NAME_MAX_BYTES), bytes(SHORT_NAME_MAX_BYTES)),
            "rejected",
            "model::requests::lock::locks_with_similar_names_share_no_key",
        ),
        (
            "holder ID; value that a holder publishes",
            format!("{}; {}", bytes(HOLDER_MAX_BYTES), bytes(PROCLAIMED_MAX_BYTES)),
            "rejected",
            "model::requests::lock::the_largest_ticket_and_entry_are_read_back",
        ),
        (
            "time to live",
            format!("{} to {}", duration(TTL_MIN), duration(TTL_MAX)),
            "rejected",
            "http::locks::rest_locks_and_registrations_obey_permissions_and_classes",
        ),
        (
            "contenders in the queue of one lock",
            CONTENDERS_MAX.to_string(),
            "further contenders get a conflict, and retry without a place in the queue",
            "cluster::locks::waiters_that_give_up_or_die_do_not_block_the_queue",
        ),
    ]
}
