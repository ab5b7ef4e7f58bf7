//! Reports the schema changes and migrations that have not finished.
//!
//! The client that changes a schema also checks the rows and builds the indexes. If that client is interrupted, the
//! change stays unfinished until a user repeats it, and unique fields are not enforced against the existing rows.

use std::time::Duration;

use nodenomad_client::schema::{StoredSchema, UnfinishedMigration};
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};

use crate::context::Context;

/// How often the progress rows of migrations are read.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub struct SchemaChanges;

impl Worker for SchemaChanges {
    const NAME: &'static str = "schema";
    /// A task lags for as long as its change is unfinished.
    const LAG_MAX: Duration = Duration::ZERO;
    type State = ();

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<()>>, WorkerError> {
        let unfinished = cluster.schemas.iter().filter(|schema| schema.has_work_left());
        Ok(unfinished
            .map(|schema| Task::on_meta_leader(&schema.record.name, schema.record.since, ()))
            .collect())
    }

    async fn step(&self, _: &mut ()) -> Result<Step, WorkerError> {
        Ok(Step::pause(Duration::MAX))
    }
}

/// A migration that keeps the schema's version leaves the metadata unchanged, so only its progress row reveals it.
pub struct Migrations(pub Context);

impl Worker for Migrations {
    const NAME: &'static str = "schema migration";
    /// The schema, and its migrations at the last check.
    type State = (StoredSchema, Vec<UnfinishedMigration>);

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<Self::State>>, WorkerError> {
        let task = |schema: &StoredSchema| {
            Task::on_meta_leader(&schema.record.name, schema.record.since, (schema.clone(), Vec::new()))
        };
        let finished =
            cluster.schemas.iter().filter(|schema| !schema.has_work_left() && !schema.record.dropped);
        Ok(finished.map(task).collect())
    }

    async fn step(&self, (schema, before): &mut Self::State) -> Result<Step, WorkerError> {
        // An unavailable shard has its own warning, and says nothing about the migrations.
        let now = self.0.client().await.in_background().unfinished_migrations(schema).await;
        let earlier = std::mem::replace(before, now.unwrap_or_default());
        if before.iter().any(|migration| earlier.contains(migration)) {
            return Err(WorkerError {
                is_stopped: true,
                ..WorkerError::new("it is unfinished", "no progress")
            });
        }
        Ok(Step::pause(CHECK_INTERVAL))
    }
}
