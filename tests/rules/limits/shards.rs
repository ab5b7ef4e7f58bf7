//! Limits on the number and size of shards, and on merges.

use nodenomad_model::jobs::job::merge;
use nodenomad_model::jobs::recovery;
use nodenomad_model::reports::capacity;
use nodenomad_model::schedule::sizing;
use nodenomad_node::counters::request_origins;
use nodenomad_replication::raft::snapshot;
use nodenomad_replication::shards;

use super::{NO_TEST, Row, bytes, ms, private_constant};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "shards per cluster",
            sizing::SHARDS_MAX.to_string(),
            "shards are no longer split automatically",
            NO_TEST,
        ),
        (
            "shards; lost nodes in one `shard recover`",
            format!("{}; {}", recovery::SHARDS_MAX, recovery::LOST_MAX),
            "rejected",
            NO_TEST,
        ),
        (
            "internal: pairs of shard and region whose requests a node counts",
            request_origins::ORIGINS_MAX.to_string(),
            "further requests do not attract leaders",
            "node::counters::request_origins::number_of_origins_is_bounded",
        ),
        (
            "internal: hot shards in capacity advice, and hot keys of each",
            capacity::HOT_MAX.to_string(),
            "only the hottest are named",
            "model::reports::capacity::hot_keys_are_the_few_with_a_large_share",
        ),
        (
            "internal: findings of damage that a node keeps",
            shards::DAMAGE_EVENTS_MAX.to_string(),
            "the oldest is dropped",
            "node::replication::damage::events_are_bounded_survive_a_restart_and_expire",
        ),
        (
            "replicas per node",
            shards::REPLICAS_MAX.to_string(),
            "the node logs an error and opens no further replica",
            NO_TEST,
        ),
        (
            "size of a shard's files that are copied to another node",
            format!("{} GiB", snapshot::FILE_MAX_BYTES >> 30),
            "the receiving node rejects the snapshot",
            "node::replication::raft::snapshot::runs_that_differ_from_the_offer_are_rejected",
        ),
        (
            "internal: size of a snapshot's manifest, with the deduplication table and the locks",
            bytes(snapshot::runs::MANIFEST_MAX_BYTES),
            "the receiving node rejects the snapshot",
            "node::replication::raft::snapshot::runs_that_differ_from_the_offer_are_rejected",
        ),
        (
            "size of a shard that a merge copies instead of linking, including history",
            bytes(sizing::MERGED_MAX_BYTES),
            "the merge is rejected or aborted",
            "model::jobs::job::merge::freeze_waits_until_all_replicas_are_clean",
        ),
        (
            "time for which a merge freezes a shard",
            ms(merge::FROZEN_MAX_MS),
            "the merge is aborted",
            "model::jobs::job::merge::merge_aborts_when_frozen_too_long",
        ),
        (
            "history of one key in a shard that a merge copies",
            bytes(private_constant("src/node/store/files/merge.rs", "KEY_HISTORY_MAX_BYTES")),
            "the merge cannot finish until the old versions expire",
            "node::store::tests::read_costs::a_long_history_of_large_values_is_read_only_as_far_as_needed",
        ),
    ]
}
