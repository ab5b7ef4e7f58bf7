//! Limits of the memory tier.

use nodenomad_memory_table::{BACKLOG_MAX_BYTES, RESULTS_MAX};
use nodenomad_model::memory::Budgets;
use nodenomad_model::shard::dedup::CLIENTS_MAX;
use nodenomad_replication::replica::TABLE_COPY_TIME;

use super::{Row, bytes, duration};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "keys on one node, at memory limits of 1, 4 and 32 GiB",
            [1, 4, 32].map(|gib| bytes(Budgets::of(gib << 30).memory_tier)).join("; "),
            "keys are evicted, or writes are refused if the class has `evict=no`",
            "node::memory_table::tables_share_the_budget_of_the_node",
        ),
        (
            "clients, and results that are stored for their retries, per shard",
            format!("{CLIENTS_MAX}; {RESULTS_MAX}"),
            "the least recently active clients are evicted; their retries report an unknown outcome",
            "node::memory_table::evicted_request_is_not_executed_again",
        ),
        (
            "time to copy a shard's keys to its next leader",
            duration(TABLE_COPY_TIME),
            "the remaining keys are lost",
            "cluster::memory_tier::moves::slow_copy_hands_over_a_part_of_the_keys",
        ),
        (
            "keys that have changed during that copy and wait to be copied again",
            bytes(BACKLOG_MAX_BYTES),
            "the next leader starts empty",
            "node::memory_table::copy_fails_if_its_backlog_overflows",
        ),
    ]
}
