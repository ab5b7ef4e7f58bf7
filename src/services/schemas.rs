//! Reports the schema changes that have not finished.
//!
//! The client that changes a schema also checks the rows and builds the indexes. If that client is interrupted, the
//! change stays unfinished until a user repeats it, and unique fields are not enforced against the existing rows.

use std::time::Duration;

use nodenomad_node::meta::view::ClusterMetadata;
use nodenomad_node::worker::{Step, Task, Worker, WorkerError};

pub struct SchemaChanges;

impl Worker for SchemaChanges {
    const NAME: &'static str = "schema";
    /// A task lags for as long as its change is unfinished.
    const LAG_MAX: Duration = Duration::ZERO;
    type State = ();

    fn tasks(&self, cluster: &ClusterMetadata) -> Vec<Task<()>> {
        let unfinished = cluster.schemas.iter().filter(|schema| schema.has_work_left());
        unfinished.map(|schema| Task::on_meta_leader(&schema.record.name, schema.record.since, ())).collect()
    }

    async fn step(&self, _: &mut ()) -> Result<Step, WorkerError> {
        Ok(Step::pause(Duration::MAX))
    }
}
