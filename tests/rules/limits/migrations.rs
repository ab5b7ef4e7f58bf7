//! Limits on migrations and plans.

use nodenomad_model::jobs::job::{migration, plan};
use nodenomad_model::schedule::placement;

use super::{NO_TEST, Row, bytes};

pub fn rows() -> Vec<Row> {
    vec![
        (
            "migrations in progress, including those that can still be undone",
            migration::MOVES_MAX.to_string(),
            "rejected",
            "model::jobs::job::migration::concurrent_migrations_are_bounded",
        ),
        (
            "migrations per applied plan",
            plan::MOVES_MAX.to_string(),
            "rejected",
            "model::jobs::job::plan::invalid_or_outdated_plans_are_rejected",
        ),
        (
            "internal: concurrent automatic jobs on user shards",
            placement::JOBS_MAX.to_string(),
            "further jobs wait",
            NO_TEST,
        ),
        (
            "internal: concurrent automatic jobs that copy to the same node",
            placement::JOBS_PER_NODE_MAX.to_string(),
            "further jobs wait",
            "model::schedule::placement::running_jobs_count_toward_the_limits",
        ),
        (
            "internal: size from which a node sends one automatic copy at a time",
            bytes(placement::LARGE_COPY_BYTES),
            "further copies wait; no repair waits for a migration",
            "model::schedule::placement::a_node_sends_one_large_copy_at_a_time",
        ),
        (
            "finished migrations that are retained; plans that are retained",
            format!("{}; {}", migration::KEPT_MAX, plan::PLANS_MAX),
            "the oldest is pruned",
            NO_TEST,
        ),
    ]
}
