//! Executes the decisions about shards: placement, migrations, splits, merges, leadership and recovery.

pub mod placement_client;
pub mod migration_progress;
pub(super) mod stalls;
pub mod map_repair;
pub mod placement;
pub mod migrations;
pub mod forecasts;
pub mod tiering;
pub mod plans;
pub mod splits;
pub(super) mod link_steps;
pub mod merges;
pub mod classes;
pub mod membership_changes;
pub mod jobs;
pub mod recoveries;
pub mod recovery_plans;
pub mod leadership;
pub(super) mod planning;
pub mod damage;
