//! Limits of admission control and of a node's diagnostics.

use nodenomad_machine::profiler;
use nodenomad_model::requests::admission::{
    CONCURRENCY_GROWTH_MAX, CONCURRENCY_MIN, LIGHT_RESERVE, LIGHT_WAITING_MAX, SLOT_BYTES, WAITING_MAX,
    WRITE_SLOTS_MAX,
};
use nodenomad_model::requests::turns::{QUEUE_MAX, TICKET_MAX_BYTES, TURN_MAX};
use nodenomad_node::counters::slow_log;
use nodenomad_node::features::txn::NODE_TURNS_MAX;
use nodenomad_node::serve;

use super::{NO_TEST, Row, duration};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "a transaction's turn",
            format!(
                "{} ms; the keys that fit in {TICKET_MAX_BYTES} bytes, starting with the contended one",
                TURN_MAX.as_millis()
            ),
            "other writes continue, and the commit may conflict",
            "cluster::turns::a_frozen_or_killed_client_delays_others_once",
        ),
        (
            "transactions that wait for a turn",
            format!("{QUEUE_MAX} per shard, {NODE_TURNS_MAX} per node"),
            "the transaction backs off, and runs without a turn",
            "model::requests::turns::the_queue_is_bounded",
        ),
        (
            "running reads, and running writes, per shard; running commits per processor",
            format!(
                "{} to {}, by latency, and {LIGHT_RESERVE} more for light callers; a write counts once per {} KiB, \
                 up to {WRITE_SLOTS_MAX} times",
                CONCURRENCY_MIN / 2,
                CONCURRENCY_MIN * CONCURRENCY_GROWTH_MAX,
                SLOT_BYTES >> 10
            ),
            "further requests wait for their turn, or get a busy error if they would miss their deadline",
            "cluster::overload::a_request_that_cannot_meet_its_deadline_is_refused_at_once",
        ),
        (
            "requests waiting for their turn per node; per connection and queue once half of those are waiting",
            format!("{WAITING_MAX}; {LIGHT_WAITING_MAX}"),
            "busy error; the client retries",
            "model::requests::admission::a_half_full_queue_keeps_its_space_for_light_callers",
        ),
        (
            "large pages of ranges that wait for their turn, per processor",
            format!("{} MiB", serve::WAITING_PAGES_MAX_BYTES >> 20),
            "the page is read again in its turn",
            "cluster::overload::pages_that_cannot_wait_in_memory_are_read_again",
        ),
        (
            "slow requests that a node keeps; writes to its log per second; queues for the trace exporter",
            format!(
                "{}; {}; {}",
                slow_log::RECORDS_MAX,
                slow_log::LINES_PER_SECOND_MAX,
                slow_log::EXPORT_QUEUE_MAX
            ),
            "the oldest is dropped; the line is skipped; the trace is dropped",
            "cluster::slow_requests::fast_requests_are_recorded_only_if_traced_and_the_log_is_bounded",
        ),
        (
            "CPU profiles in progress per node; duration of one",
            format!("1; {}", duration(serve::PROFILE_MAX)),
            "the request is rejected",
            "process::diagnostics::a_node_under_load_takes_one_profile_at_a_time",
        ),
        (
            "internal: stack frames in one CPU profile",
            profiler::FRAMES_MAX.to_string(),
            "later samples are only counted",
            NO_TEST,
        ),
    ]
}
