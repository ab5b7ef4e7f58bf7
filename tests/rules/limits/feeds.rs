//! Limits on named feeds.

use nodenomad_model::jobs::named_feed::{BATCH_BYTES, BATCH_CHANGES, FEEDS_MAX, KEEP_MAX_MS};
use nodenomad_model::metadata::backup::{HELD_MAX_BYTES, HELD_MAX_TIMES};

use super::{Row, bytes, ms};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "feeds",
            FEEDS_MAX.to_string(),
            "rejected",
            "cluster::named_feeds::invalid_and_surplus_feeds_are_refused",
        ),
        (
            "time that a change waits for its consumer",
            format!("the feed's `--keep`, at most {}", ms(KEEP_MAX_MS)),
            "the feed breaks",
            "cluster::named_feeds::only_a_pending_change_breaks_a_feed_after_a_warning",
        ),
        (
            "history that a feed holds in one shard",
            format!(
                "{}, or {} times the shard's data if that is more",
                bytes(HELD_MAX_BYTES / 2),
                HELD_MAX_TIMES / 2
            ),
            "the feed breaks",
            "model::jobs::named_feed::a_feed_warns_and_then_breaks_at_each_limit",
        ),
        (
            "history that a feed holds on one node",
            "the node's remaining free disk space".to_owned(),
            "the feed breaks",
            "cluster::named_feeds::an_abandoned_feed_cannot_fill_a_disk",
        ),
        (
            "changes in a batch; their size",
            format!("{BATCH_CHANGES}; {}", bytes(BATCH_BYTES)),
            "the batch ends with the current write or transaction",
            "cluster::named_feeds::of_two_consumers_one_commits",
        ),
    ]
}
