//! Limits on available writes.

use nodenomad_outbox::write::{ELEMENTS_MAX, WRITE_MAX_BYTES, WRITES_MAX};
use nodenomad_outbox::{MERGE_SOURCE_MAX_BYTES, MERGE_TIME_MAX, OUTBOX_MAX_BYTES, OVERLAY_MAX_BYTES};

use super::{NO_TEST, Row, bytes, duration};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "memory for a node's undelivered writes; the same again for its copies of other nodes' writes",
            format!("{}, and at most half of the memory for memtables", bytes(OUTBOX_MAX_BYTES)),
            "writes are refused; a write that cannot be copied is accepted with one copy",
            "cluster::outbox::requests::a_full_outbox_refuses_writes_until_it_is_delivered",
        ),
        (
            "available writes in one request; members, fields or items in one write; size of one write",
            format!("{WRITES_MAX}; {ELEMENTS_MAX}; {}", bytes(WRITE_MAX_BYTES)),
            "the request is refused",
            "cluster::outbox::requests::invalid_requests_change_nothing",
        ),
        (
            "elements of a set or hash that a late delete examines after a concurrent change",
            ELEMENTS_MAX.to_string(),
            "the delete becomes a dead letter",
            "cluster::outbox::conflicts::a_late_delete_removes_only_what_it_observed",
        ),
        (
            "size of a collection that is read without a leader",
            bytes(OVERLAY_MAX_BYTES),
            "the read is refused",
            NO_TEST,
        ),
        (
            "size of a merge function; its run time",
            format!("{}; {}", bytes(MERGE_SOURCE_MAX_BYTES), duration(MERGE_TIME_MAX)),
            "the function is refused; the conflict is handled as with `conflict=keep`",
            "outbox::merge::failures_are_described",
        ),
    ]
}
