//! Builds, advances and deletes materialized views ([`nodenomad_sql::views`]).
//!
//! ## Invariants and what guards each
//!
//! - A view that cannot advance is reported: guarded by `cluster::workers::a_view_that_overflows_is_reported`,
//!   `cluster::workers::a_view_stops_while_its_target_is_full`, `cluster::workers::a_view_without_a_quorum_lags`.

use std::time::Duration;

use nodenomad_backup::history_hold::HistoryHoldGuard;
use nodenomad_client::{Client, Error};
use nodenomad_model::wire::Owner;
use nodenomad_net::wire::ViewRecord;
use nodenomad_node::meta::controller::security::owners::Work;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use nodenomad_sql::QueryError;
use nodenomad_sql::views::Maintainer;

use crate::context::{Context, request_failed};

pub struct Views(pub Context);

pub struct ViewTask {
    view: ViewRecord,
    must_build: bool,
    /// How often in a row the history was too short. The first time, a new build is enough.
    too_old: u32,
    /// Keeps the history until the first step after a build has read at the build's timestamp.
    hold: Option<HistoryHoldGuard>,
}

impl Worker for Views {
    const NAME: &'static str = "view";
    /// An idle view advances every 10 s.
    const LAG_MAX: Duration = Duration::from_secs(60);
    type State = ViewTask;

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<ViewTask>>, WorkerError> {
        if !cluster.fences.guards().any(|guard| guard.owner() == Owner::View) {
            return Ok(Vec::new());
        }
        let views = self.0.node.requests.controller.views();
        let views =
            views.map_err(|error| WorkerError::new("cannot read the definitions of the views", error))?;
        // A view that has lost its progress stops. A new task builds it as soon as the cut's repair has reset it.
        let awaits_reset = cluster.cuts.open.iter().any(|cut| cut.rebuild.is_some());
        // The fence number changes when the view is dropped.
        let task = |view: ViewRecord| {
            let state = ViewTask { view: view.clone(), must_build: false, too_old: 0, hold: None };
            Task::on_meta_leader(&view.name, 2 * view.since + u64::from(awaits_reset), state)
        };
        let may_run = |view: &ViewRecord| view.dropping || Work::View(view.clone()).may_run(&cluster.access);
        Ok(views.into_iter().filter(may_run).map(task).collect())
    }

    async fn ready(&self, task: &mut ViewTask) {
        let ViewRecord { since, target, .. } = &task.view;
        let mut metadata = self.0.node.view.watch();
        // An error means that the node is stopping.
        _ = metadata
            .wait_for(|it| it.fences.number() >= *since && it.fences.is_in_force(target.as_bytes()))
            .await;
    }

    async fn step(&self, task: &mut ViewTask) -> Result<Step, WorkerError> {
        let client = self.0.client().await.in_background();
        let maintainer = Maintainer::new(&client, task.view.clone());
        if task.view.dropping {
            maintainer.clear().await.map_err(query_failed)?;
            let removed = self.0.node.requests.controller.remove_view(&task.view).await;
            removed.map_err(|error| WorkerError::new("cannot remove its definition", error))?;
            return Ok(Step::pause(Duration::MAX));
        }
        match self.advance(&client, &maintainer, task).await {
            Err(error) if needs_intervention(&error) => {
                task.hold = None;
                maintainer.record_error(&error).await.map_err(query_failed)?;
                Err(WorkerError { is_stopped: true, ..query_failed(error) })
            }
            Err(error @ QueryError::Cluster(Error::TooOld(_))) => {
                (task.must_build, task.too_old) = (true, task.too_old.saturating_add(1));
                Err(query_failed(error))
            }
            // The next build reads at a new timestamp. Keeping the hold would stop garbage collection during an outage.
            Err(error) if task.must_build => {
                task.hold = None;
                Err(query_failed(error))
            }
            result => result.map_err(query_failed),
        }
    }
}

impl Views {
    async fn advance(
        &self,
        client: &Client,
        maintainer: &Maintainer,
        task: &mut ViewTask,
    ) -> Result<Step, QueryError> {
        let node = &self.0.node;
        if task.too_old > 1 && task.hold.is_none() {
            let name = format!("view-{}", task.view.since);
            task.hold = Some(HistoryHoldGuard::acquire(client, node.exec, name).await?);
        }
        let advanced = maintainer.advance(task.must_build).await?;
        task.must_build = false;
        if !advanced.was_build {
            (task.too_old, task.hold) = (0, None);
        }
        let lag = Duration::from_millis(node.clock.agreed().ms().saturating_sub(advanced.at.ms()));
        Ok(Step { lag, ..Step::default() })
    }
}

/// Whether only a change of the data, of a class or of the disk can resolve an error.
fn needs_intervention(error: &QueryError) -> bool {
    match error {
        QueryError::Cluster(error) => {
            matches!(error, Error::Invalid(_) | Error::Full(_)) && !error.is_stale_claim()
        }
        _ => true,
    }
}

fn query_failed(error: QueryError) -> WorkerError {
    match error {
        QueryError::Cluster(error) if !matches!(error, Error::Invalid(_)) => request_failed(error),
        // These errors can quote keys and values.
        error => WorkerError::new("its query cannot be applied to the data", error),
    }
}
