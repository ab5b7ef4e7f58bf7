//! Limits on keys, values, requests and transactions.

use nodenomad_model::clock::time::CLOCK_BOUND_MS;
use nodenomad_model::data::key::{KEY_MAX_BYTES, VALUE_MAX_BYTES};
use nodenomad_model::shard::evaluate::OPERATIONS_MAX;
use nodenomad_model::shard::{dedup, txn};
use nodenomad_node::serve;

use super::{NO_TEST, Row, bytes, ms, private_constant};

pub fn rows() -> Vec<Row> {
    const RULES: &str = "cluster::access::invalid_requests_fail_and_change_nothing";
    const PAGINATION: &str = "cluster::access::large_reads_are_paginated";
    const TRANSACTIONS: &str = "cluster::transactions::invalid_transactions_are_refused_and_change_nothing";
    let value = format!("{}; the `value_max_bytes` setting can lower it", bytes(VALUE_MAX_BYTES));
    vec![
        ("key size", bytes(KEY_MAX_BYTES), "rejected", RULES),
        ("value size", value, "rejected", RULES),
        ("operations per write request", OPERATIONS_MAX.to_string(), "rejected", RULES),
        ("size of a write request", bytes(serve::WRITE_MAX_BYTES), "rejected", RULES),
        ("keys per transaction", txn::KEYS_MAX.to_string(), "rejected", TRANSACTIONS),
        (
            "bytes written by a transaction; its total encoded size",
            format!("{}; {}", bytes(txn::WRITTEN_MAX_BYTES), bytes(txn::BYTES_MAX)),
            "rejected",
            TRANSACTIONS,
        ),
        (
            "size of one operation of a transaction, including the value in its condition",
            bytes(private_constant("src/node/serve/data/transactions.rs", "OPERATION_MAX_BYTES")),
            "rejected",
            TRANSACTIONS,
        ),
        (
            "bytes locked by transactions per shard",
            bytes(txn::HELD_MAX_BYTES),
            "busy error; the client retries",
            "model::shard::txn::locked_bytes_are_bounded",
        ),
        (
            "finished transactions whose status a shard retains",
            txn::ENDED_MAX.to_string(),
            "the oldest by start time is pruned; its status is then reported as unknown",
            "model::shard::txn::horizon_advances_when_too_many_outcomes_are_recorded",
        ),
        ("rows per page of results", serve::PAGE_MAX_ROWS.to_string(), "the result is paginated", PAGINATION),
        ("bytes per page of results", bytes(serve::PAGE_MAX_BYTES), "the result is paginated", PAGINATION),
        (
            "folders and keys that `nomad kv du` measures per shard",
            format!("the first {0}, and up to {0} large ones", nodenomad_store::SIZE_NAMES_MAX),
            "the others are summed up",
            "node::store::tests::read_path::sizes::a_large_folder_is_found_behind_many_small_ones",
        ),
        (
            "how far a timestamp may be ahead of a node's clock",
            ms(CLOCK_BOUND_MS),
            "the message that carries it is rejected",
            "model::clock::time::far_future_timestamp_is_rejected",
        ),
        (
            "clients per shard whose retries are deduplicated; size of their results",
            format!("{}; {}", dedup::CLIENTS_MAX, bytes(dedup::OUTCOMES_MAX_BYTES)),
            "the client that was idle longest is evicted; its retry gets an unknown outcome",
            "model::shard::dedup::evicted_client_gets_unknown_and_new_client_does_not",
        ),
        (
            "internal: unacknowledged writes per client ID",
            dedup::WINDOW_MAX.to_string(),
            "the oldest write is rejected; the NodeNomad client switches to a new ID",
            "model::shard::dedup::the_window_is_bounded",
        ),
        (
            "duration of a commit, regardless of the client's timeout",
            ms(txn::COMMIT_LIMIT_MS),
            "the commit fails, or its outcome is unknown",
            NO_TEST,
        ),
    ]
}
