//! Reports the views, feeds and backups that need an owner ([`nodenomad_model::jobs::work_owner`]).
//!
//! Work whose owner lacks a permission has no task of its own, so this task also stores the cause where the status of
//! the work shows it. Work from before cluster version 6 has no owner, and keeps running.

use std::time::Duration;

use nodenomad_backup::history_hold::send_backup_request;
use nodenomad_model::jobs::work_owner::WORK_OWNERS_SINCE;
use nodenomad_model::wire::{BackupDone, BackupLog};
use nodenomad_net::wire::backup_request::Body;
use nodenomad_node::meta::controller::security::owners::Work;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use nodenomad_sql::QueryError;
use nodenomad_sql::views::Maintainer;

use crate::context::{Context, request_failed};

pub struct Owners(pub Context);

impl Worker for Owners {
    const NAME: &'static str = "owner";
    /// The name of the work.
    type State = String;

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<String>>, WorkerError> {
        let task = |work: &Work| Task::on_meta_leader(&work.name(), 0, work.name());
        Ok(self.needing_an_owner(cluster)?.iter().map(task).collect())
    }

    async fn step(&self, name: &mut String) -> Result<Step, WorkerError> {
        let cluster = self.0.node.view.current();
        let Some(work) = self.needing_an_owner(&cluster)?.into_iter().find(|work| work.name() == *name)
        else {
            return Ok(Step::pause(Duration::from_secs(1)));
        };
        let summary = match work.obstacle(&cluster.access) {
            Some(obstacle) => {
                self.record(work, format!("{obstacle}; see nomad user assign --help"), &cluster).await?;
                format!("it has stopped, because {obstacle}")
            }
            None => "it has none, so no change of permissions stops it".to_owned(),
        };
        Err(WorkerError { is_stopped: true, ..WorkerError::new(summary, "") })
    }
}

impl Owners {
    fn needing_an_owner(&self, cluster: &ClusterMetadata) -> Result<Vec<Work>, WorkerError> {
        if !cluster.access.is_enforced() || cluster.map.cluster_version() < WORK_OWNERS_SINCE {
            return Ok(Vec::new());
        }
        let all = self.0.node.requests.controller.work(cluster);
        let mut all =
            all.map_err(|error| WorkerError::new("cannot read the definitions of the views", error))?;
        all.retain(|work| work.owner().is_none() || !work.may_run(&cluster.access));
        Ok(all)
    }

    async fn record(&self, work: Work, failed: String, cluster: &ClusterMetadata) -> Result<(), WorkerError> {
        let (client, last) = (self.0.client().await, cluster.backups.last.clone().unwrap_or_default());
        let report = match work {
            Work::View(view) => {
                let recorded = Maintainer::new(client, view).record_error(&QueryError::Refused(failed)).await;
                return recorded.map_err(|error| WorkerError::new("cannot record why it has stopped", error));
            }
            Work::Schedule(_) if last.failed != failed => Body::Done(BackupDone { failed, ..last }),
            Work::Log(log) if log.failed != failed => Body::Logged(BackupLog { failed, ..log }),
            Work::Feed(_) | Work::Schedule(_) | Work::Log(_) => return Ok(()),
        };
        send_backup_request(client, report).await.map_err(request_failed)
    }
}
