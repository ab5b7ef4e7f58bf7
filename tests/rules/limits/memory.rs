//! Limits on the memory that each part of a node uses.

use nodenomad_model::memory::Budgets;

use super::{BACKLOG_FILE, Row, bytes, private_constant};

pub fn rows() -> Vec<Row> {
    const BUSY: &str = "busy error; the client retries";
    const STRESS: &str = "process::redis::memory::a_hundred_greedy_connections_stay_within_the_limit";
    let of =
        |budget: fn(&Budgets) -> u64| [1, 4, 32].map(|gib| bytes(budget(&Budgets::of(gib << 30)))).join("; ");
    vec![
        (
            "unflushed writes (the `memtable_bytes` setting can lower the limit)",
            of(|it| it.memtables),
            "writes are throttled, and block at twice the limit",
            "node::store::budget::pressure_grows_with_memory_and_runs",
        ),
        (
            "page cache for shard files",
            of(|it| it.page_cache),
            "pages are evicted and read again when needed",
            "node::runs::tests::resources::the_cache_stays_within_its_shares",
        ),
        (
            "native requests in progress",
            of(|it| it.requests),
            BUSY,
            "node::serve::request_limiter::requests_beyond_the_byte_limit_are_refused",
        ),
        (
            "large native responses that clients have not read yet",
            of(|it| it.responses),
            BUSY,
            "node::serve::request_limiter::large_responses_are_counted_until_dropped",
        ),
        (
            "published messages that subscribers have not read yet",
            of(|it| it.messages),
            "the slowest subscribers are disconnected",
            "node::features::pubsub::subscribers::past_the_budget_the_slowest_subscriber_is_evicted",
        ),
        (
            "gateway requests that are incomplete or queued",
            of(|it| it.gateway_requests),
            "the request waits, then is rejected",
            STRESS,
        ),
        (
            "data that gateway requests read, write and return",
            of(|it| it.gateway_execution),
            "the request waits, then is rejected",
            STRESS,
        ),
        ("running scripts", of(|it| it.gateway_scripts), "the next script waits", STRESS),
        (
            "backlogs (indexes of the old changes that watches have yet to receive)",
            of(|it| it.change_feeds.min(private_constant(BACKLOG_FILE, "BUDGET_MAX_BYTES"))),
            "the watch scans its range again",
            "node::store::tracking::backlog::pages_have_every_change_once_and_in_order_within_the_budget",
        ),
    ]
}
