//! Removes the edges of deleted vertices whose client has stopped doing so ([`Graph::finish_deletion`]).
//!
//! A removal counts as abandoned if it has not advanced between two checks. Helping a live client would be safe, but
//! the two would conflict on every batch.
//!
//! ## Invariants and what guards each
//!
//! - An interrupted removal finishes, but not during a restore: guarded by
//!   `cluster::workers::an_interrupted_vertex_removal_is_finished`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_graph::{Graph, GraphError};
use nodenomad_model::wire::{BackupRunKind, BackupRunState};
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};

use crate::context::{Context, request_failed};

const CHECK_INTERVAL: Duration = Duration::from_secs(30);

pub struct VertexRemoval(pub Context);

#[derive(Default)]
pub struct GraphTask {
    prefix: String,
    graph: Option<Graph>,
    /// The result of [`Graph::deletion_positions`] at the last check.
    positions: BTreeMap<String, Option<Bytes>>,
}

impl Worker for VertexRemoval {
    const NAME: &'static str = "vertex removal";
    type State = GraphTask;

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<GraphTask>>, WorkerError> {
        let graphs = cluster.schemas.iter().filter(|it| it.schema.graph().is_some() && !it.record.dropped);
        let tasks = graphs.map(|graph| {
            let prefix = String::from_utf8_lossy(&graph.record.prefix).into_owned();
            let state = GraphTask { prefix, ..GraphTask::default() };
            Task::on_meta_leader(&graph.record.name, graph.record.since, state)
        });
        Ok(tasks.collect())
    }

    async fn step(&self, task: &mut GraphTask) -> Result<Step, WorkerError> {
        self.finish_abandoned(task).await.map_err(|error| match error {
            GraphError::Client(error) => request_failed(error),
            error => WorkerError::new("cannot remove the edges of a deleted vertex", error),
        })?;
        Ok(Step::pause(CHECK_INTERVAL))
    }
}

impl VertexRemoval {
    async fn finish_abandoned(&self, task: &mut GraphTask) -> Result<(), GraphError> {
        let graph = match task.graph.clone() {
            Some(graph) => graph,
            None => Graph::open(&self.0.client().await.in_background(), &task.prefix).await?,
        };
        task.graph = Some(graph.clone());
        let positions = graph.deletion_positions().await?;
        for (id, position) in &positions {
            if task.positions.get(id) == Some(position) && !self.may_be_restoring() {
                graph.finish_deletion(id, |_| ()).await?;
            }
        }
        task.positions = positions;
        Ok(())
    }

    /// A restore can write the marker of a deletion long before the edges that the marker hides.
    fn may_be_restoring(&self) -> bool {
        let Ok(runs) = self.0.node.requests.controller.backup_runs() else { return true };
        runs.iter()
            .any(|run| run.kind() == BackupRunKind::RunRestore && run.state() == BackupRunState::RunRunning)
    }
}
