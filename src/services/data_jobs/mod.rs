//! Runs data jobs on the meta leader. [`nodenomad_model::jobs::data_job`] describes the protocol.
//!
//! Each generation of a job is one task. After an interruption, the task runs the job's steps again from the first.
//! The steps before and after the page loop are idempotent, and the loop continues at its progress row.
//!
//! | module | content |
//! |---|---|
//! | `run` | the clients of a running job, its progress row and its status |
//! | `sweep` | the page loop |
//! | `delete`, `schemas`, `restore`, `undo` | the steps of each kind of job |
//! | `receipts`, `undo_check` | what an undo reverts, and whether the result is allowed |
//! | `cleanup` | the expiry of ended jobs |

mod run;
mod sweep;
mod delete;
mod schemas;
mod receipts;
mod undo_check;
mod restore;
mod undo;
mod cleanup;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Semaphore;

pub use cleanup::JobCleanup;

use nodenomad_client::job_error;
use nodenomad_client::schema::SchemaError;
use nodenomad_model::jobs::data_job::wire::JobError;
use nodenomad_model::jobs::data_job::{DataJob, JobKind, JobState};
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};

use crate::context::{Context, request_failed};
use run::{Interruption, JobResult, Run};

/// Number of jobs that check or rewrite rows at a time. The check of a migration can take 128 MiB.
const HEAVY_JOBS_MAX: usize = 4;

pub struct DataJobs {
    context: Context,
    turns: Semaphore,
}

impl DataJobs {
    pub fn new(context: Context) -> DataJobs {
        DataJobs { context, turns: Semaphore::new(HEAVY_JOBS_MAX) }
    }
}

impl Worker for DataJobs {
    const NAME: &'static str = "job";
    type State = Arc<DataJob>;

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<Arc<DataJob>>>, WorkerError> {
        if self.context.has_unrecorded_cut(cluster) {
            return Ok(Vec::new());
        }
        let jobs = &cluster.data_jobs;
        let has_task = |job: &&Arc<DataJob>| match job.state() {
            _ if job.is_halting => true,
            JobState::Running => jobs.predecessor(job).is_none(),
            // The task only reports that the job has stopped.
            JobState::Stopped => true,
            _ => false,
        };
        let version = |job: &DataJob| 2 * job.generation + u64::from(!job.is_halting);
        let tasks = jobs.unfinished().filter(has_task);
        Ok(tasks.map(|job| Task::on_meta_leader(&job.id.to_string(), version(job), job.clone())).collect())
    }

    async fn step(&self, job: &mut Arc<DataJob>) -> Result<Step, WorkerError> {
        if !job.is_active() {
            return Err(WorkerError {
                is_stopped: true,
                ..WorkerError::new("it needs an operator", "see nomad job show")
            });
        }
        let run = Run::new(&self.context, job.clone()).await;
        let result = match job.is_halting {
            true => halt(&run).boxed().await,
            false => match self.work(&run).boxed().await {
                Err(Interruption::Stopped(error)) => {
                    run.update(&|job, now| job.stop(JobError::clone(&error), now)).await
                }
                other => other,
            },
        };
        match result {
            Ok(()) | Err(Interruption::Superseded) => Ok(Step::pause(Duration::MAX)),
            Err(Interruption::Transient(error)) => {
                run.report_failure(&error);
                Err(request_failed(*error))
            }
            Err(Interruption::Stopped(error)) => Err(WorkerError::new("it cannot halt", error.message)),
        }
    }
}

impl DataJobs {
    async fn work(&self, run: &Run) -> JobResult<()> {
        let job = &run.job;
        // Neither a flush nor a freeze may wait for long migrations. The worker of a restore from a backup only watches.
        let _turn = if job.is_deletion() || job.freezes || job.is_client_driven() {
            None
        } else {
            self.turns.acquire().await.ok()
        };
        if job.is_frozen {
            run.raise_fence().await?;
        }
        match job.kind() {
            Some(JobKind::Delete(_)) => delete::keys(run).boxed().await,
            Some(JobKind::DropGraph(prefix)) => delete::graph(run, prefix).boxed().await,
            Some(JobKind::DropView(name)) => delete::view(run, name).boxed().await,
            Some(JobKind::Migrate(request)) => schemas::migrate(run, request).boxed().await,
            Some(JobKind::ApplySchema(request)) => schemas::apply(run, request).boxed().await,
            Some(JobKind::DropSchema(name)) => schemas::remove(run, name).boxed().await,
            Some(JobKind::RestoreHistory(request)) => restore::from_history(run, request).boxed().await,
            Some(JobKind::RestoreBackup(_)) => return restore::watch_client(run).boxed().await,
            Some(JobKind::Undo(request)) => undo::revert(run, *request).boxed().await,
            None => {
                let error =
                    run.member.refusal("this node's release does not know the kind of the job".to_owned());
                Err(Interruption::Stopped(Box::new(job_error(&SchemaError::Request(error)))))
            }
        }?;
        run.complete().await
    }
}

/// Makes sure that no write of an earlier generation can follow, and then records that the job has halted.
async fn halt(run: &Run) -> JobResult<()> {
    let progress = match run.job.is_client_driven() {
        true => restore::after_client(run).await?,
        false => sweep::fence_off_pages(run).await?,
    };
    if let Some(JobKind::Migrate(request)) = run.job.kind().filter(|_| run.job.is_cut) {
        schemas::cut(run, request).boxed().await?;
    }
    run.update(&|job, now| job.finish_halting(progress.clone(), now)).await
}
