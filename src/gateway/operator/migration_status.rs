//! The status of a migration, and the actions that it allows.

use serde::Serialize;
use utoipa::ToSchema;

use nodenomad_admin::migrations::Control;
use nodenomad_view::migration::MigrationView;

use super::values::{MigrationName, NodeName, ShardName};

/// The move of one replica to another node.
#[derive(Debug, Serialize, ToSchema)]
pub struct Migration {
    pub id: MigrationName,
    pub shard: ShardName,
    pub source: NodeName,
    pub target: NodeName,
    /// `prepare`, `transfer`, `verify`, `update` or `cleanup`.
    pub stage: String,
    /// `running`, `paused`, `waiting`, `done`, `rolled_back`, `undone` or `failed`.
    pub state: &'static str,
    /// The shard has reached its final location, unless the migration is undone.
    pub settled: bool,
    pub bytes_done: u64,
    pub bytes_total: u64,
    pub bytes_per_s: u64,
    /// The estimated time until the transfer is complete.
    pub seconds_left: Option<u64>,
    /// The longest time that a write waited for the cutover.
    pub write_pause_us: Option<u64>,
    /// The transfer is throttled while p99 latency exceeds this.
    pub keep_p99_us: Option<u64>,
    /// The p99 latency on the migration's nodes before it started.
    pub p99_before_us: Option<u64>,
    /// The same, from the start until the cutover.
    pub p99_during_us: Option<u64>,
    /// The same, after the cutover.
    pub p99_after_us: Option<u64>,
    /// The check that the new replica has passed: `files`, `majority` or `full`.
    pub check: Option<String>,
    /// Why the migration is waiting, was rolled back or failed.
    pub reason: Option<String>,
    pub started_at_ms: u64,
    /// Null until all work has ended, which includes the undo window.
    pub ended_at_ms: Option<u64>,
    /// How much longer the migration can be undone.
    pub undo_left_ms: u64,
    /// The actions that its state allows.
    #[schema(value_type = Vec<MigrationAction>)]
    pub actions: Vec<&'static str>,
    /// The result, once the migration is settled.
    pub summary: Option<String>,
}

/// An action on a migration.
#[derive(ToSchema)]
#[schema(rename_all = "snake_case")]
#[expect(dead_code, reason = "only the derived description is used")]
enum MigrationAction {
    Pause,
    Resume,
    Cancel,
    Undo,
}

impl From<&MigrationView> for Migration {
    fn from(view: &MigrationView) -> Migration {
        Migration {
            id: MigrationName(view.id),
            shard: ShardName(view.shard),
            source: NodeName(view.source),
            target: NodeName(view.target),
            stage: view.stage.to_string(),
            state: view.state.word(),
            settled: view.is_settled(),
            bytes_done: view.bytes_done,
            bytes_total: view.bytes_total,
            bytes_per_s: view.bytes_per_s,
            seconds_left: view.seconds_left,
            write_pause_us: view.write_pause_us,
            keep_p99_us: view.keep_p99_us,
            p99_before_us: view.p99_before_us,
            p99_during_us: view.p99_during_us,
            p99_after_us: view.p99_after_us,
            check: view.check.clone(),
            reason: view.reason.clone(),
            started_at_ms: view.started_at_ms,
            ended_at_ms: view.ended_at_ms,
            undo_left_ms: view.undo_left_ms,
            actions: Control::allowed(view).iter().map(|action| action.name()).collect(),
            summary: view.is_settled().then(|| view.outcome()),
        }
    }
}
