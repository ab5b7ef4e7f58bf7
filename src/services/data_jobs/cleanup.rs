//! Expires ended jobs: first their undo windows, then their receipts, and last their records.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_client::{Client, Error};
use nodenomad_model::data::key::Key;
use nodenomad_model::jobs::data_job::{Cleanup, DataJob, progress_key, receipt_key};
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use tokio::time::timeout;

use crate::context::{Context, request_failed};

/// The pause between two steps, so that a series of flushes is cleaned up in batches.
const STEP_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node that is not the meta leader leaves overdue work to that leader.
const FOLLOWER_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of jobs in one step.
const STEP_JOBS_MAX: usize = 512;
/// Maximum number of rows that one request deletes.
const DELETED_ROWS_MAX: usize = 1024;

/// Runs on every node, and acts only on the meta leader. A task of the leader would need a timer on all nodes for as
/// long as a job is listed.
pub struct JobCleanup(pub Context);

impl Worker for JobCleanup {
    const NAME: &'static str = "job cleanup";
    type State = ();

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<()>>, WorkerError> {
        Ok(cluster.data_jobs.iter().next().map(|_| Task::on_every_node(())).into_iter().collect())
    }

    async fn ready(&self, (): &mut ()) {
        let mut views = self.0.node.view.watch();
        loop {
            let now_ms = self.0.node.clock.peek().ms();
            let due_ms =
                next_steps(&views.borrow_and_update(), now_ms).iter().map(|(due_ms, ..)| *due_ms).min();
            let wait_ms = due_ms.unwrap_or(u64::MAX).saturating_sub(now_ms);
            // The channel is closed only while the node stops.
            if wait_ms == 0
                || matches!(timeout(Duration::from_millis(wait_ms), views.changed()).await, Ok(Err(_)))
            {
                return;
            }
        }
    }

    async fn step(&self, (): &mut ()) -> Result<Step, WorkerError> {
        let node = &self.0.node;
        if node.requests.metadata.leader_term().is_none() {
            return Ok(Step::pause(FOLLOWER_INTERVAL));
        }
        let cluster = node.view.current();
        let now_ms = node.clock.peek().ms();
        let mut due = next_steps(&cluster, now_ms);
        due.retain(|(due_ms, ..)| *due_ms <= now_ms);
        // The oldest come first, so that a backlog shrinks from its end.
        let due = due.iter().rev().take(STEP_JOBS_MAX);
        let mut changes: Vec<(&DataJob, Option<DataJob>)> = Vec::new();
        let mut expired = Vec::new();
        for (_, job, step) in due {
            let mut after = DataJob::clone(job);
            match step {
                Cleanup::ExtendWindow(window_ms) => after.undo_window_ms = *window_ms,
                Cleanup::EndWindow(obstacle) => after.give_up_undo(obstacle),
                // The window ends in the record first, because an undo may be starting right now.
                Cleanup::DeleteRows if job.undo_obstacle.is_empty() => {
                    after.undo_obstacle = "its undo window has ended".to_owned()
                }
                Cleanup::DeleteRows => {
                    expired.push(DataJob::clone(job));
                    after.is_cleaned = true;
                }
                Cleanup::DeleteRecord => {}
            }
            changes.push((job, (*step != Cleanup::DeleteRecord).then_some(after)));
        }
        delete_rows(&self.0.client().await.in_background(), &expired).await.map_err(request_failed)?;
        let cleaned = node.requests.controller.clean_jobs(&changes).await;
        cleaned.map_err(|error| WorkerError::new("cannot update the records of ended jobs", error))?;
        Ok(Step::pause(STEP_INTERVAL))
    }
}

/// Returns the next step of each ended job, and when it is due. A raised setting first extends the open windows.
fn next_steps(cluster: &ClusterMetadata, now_ms: u64) -> Vec<(u64, &Arc<DataJob>, Cleanup)> {
    let window_ms = cluster.settings.data_undo_window_ms;
    let mut steps = cluster.data_jobs.cleanups();
    for (due_ms, job, step) in &mut steps {
        if *step == Cleanup::DeleteRows && job.can_extend_window(window_ms, now_ms) {
            *due_ms = 0;
            *step = Cleanup::ExtendWindow(window_ms);
        }
    }
    steps
}

async fn delete_rows(client: &Client, jobs: &[DataJob]) -> Result<(), Error> {
    let mut keys: Vec<Key> = Vec::new();
    for job in jobs {
        keys.push(progress_key(job.id));
        for number in 0..job.counts().receipts {
            keys.push(receipt_key(job.id, number));
            if keys.len() >= DELETED_ROWS_MAX {
                client.delete_hidden(std::mem::take(&mut keys)).await?;
            }
        }
    }
    client.delete_hidden(keys).await
}
