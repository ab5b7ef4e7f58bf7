//! Load and size balancing by local search: the search behind [`super::planner`].
//!
//! A node's *load* is the [work] of its replicas divided by its processor capacity. Its *fullness* is the size of its
//! replicas divided by its share of the data. [`plan`] lowers the highest of each with the cheapest steps:
//!
//! 1. It transfers leaders, which copies nothing.
//! 2. It moves the replicas that have the most work per byte.
//! 3. It splits shards only if a node is busy and the parts can be spread clearly better than whole shards. Each Raft
//!    group has a fixed cost per log entry, so fewer shards are faster.
//!
//! The planner searches on a model of the cluster in which all running jobs are complete, and returns the steps that
//! can start now. It is called again as they finish. For example, three busy nodes with one shard get three shards and
//! one leader each. If three more nodes join, each of those receives a leading replica.
//!
//! A large copy costs a saturated node much of its throughput, so it has stricter rules:
//!
//! - The replica that leaves becomes the leader first, and sends the copy. Verification then need not read the rows.
//! - Copies keep their direction: a node that has given a replica takes none, and vice versa, unless the opposite clearly
//!   lowers the highest load. So hardly any replica is copied twice.
//! - Whole shards move first. Meanwhile, only a shard that no node could lead is split.
//!
//! Load takes priority over fullness only while a node is busy. Repairs, zones, classes and manual choices take
//! priority over both. Small, idle shards are left to [`super::placement::rebalance`] and [`super::leadership`], which
//! spread them by count.
//!
//! ## Invariants and what guards each
//!
//! - Each step lowers the higher of its two nodes, so planning converges, and noise causes no further step: guarded by
//!   `model::schedule::planner::tests::balancing::random_clusters_converge_and_then_ignore_noise`,
//!   `model::schedule::planner::tests::balancing::a_hundred_nodes_converge`.
//! - No step violates the zone constraint or a class, or changes a pinned shard: guarded by
//!   `model::schedule::planner::tests::balancing::random_clusters_converge_and_then_ignore_noise`,
//!   `model::schedule::planner::tests::balancing::pins_classes_and_settings_take_priority`.
//! - Nothing is split for one hot key, or for nodes that share saturated processors: guarded by
//!   `model::schedule::planner::tests::balancing::splits_need_a_divisible_load_and_a_node_with_spare_capacity`.
//! - A merged shard is not split again: guarded by
//!   `model::schedule::planner::tests::balancing::shards_merge_back_after_nodes_leave`.

pub mod work;
pub mod boundary;
pub mod split_points;
mod facts;
mod layout;
mod search;
mod splitting;
mod planner;
mod merging;
mod average;
mod schedule;
mod explain;

pub use explain::{Note, explain};
pub use facts::{Facts, Inputs, NodeFacts, Phase, ShardFacts};
pub use merging::{colocating_move, is_worth_merging, merge_candidates, needs_colocation, waiting_periods};
pub use planner::{Action, Goal, Step, forecast, is_even_by_count, plan, rebalance_by_count};
pub use schedule::Schedule;
