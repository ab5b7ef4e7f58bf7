//! Limits of data classes.

use nodenomad_model::metadata::class;
use nodenomad_node::counters::class_activity;

use super::{NO_TEST, Row, bytes};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "prefixes with a class; those with their own shards",
            format!("{}; {}", class::CLASSES_MAX, class::OWN_SHARDS_MAX),
            "`class set` is refused",
            "model::metadata::class::the_number_of_classes_is_limited",
        ),
        (
            "length of a prefix with a class",
            bytes(class::PREFIX_MAX_BYTES),
            "`class set` is refused",
            "model::metadata::class::refusals_give_the_reason",
        ),
        (
            "internal: keys per node that wait for a renewal of their TTL",
            class_activity::RENEWALS_MAX.to_string(),
            "further keys are renewed by their next read",
            NO_TEST,
        ),
    ]
}
