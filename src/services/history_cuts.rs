//! Records that all disks were restored, and rebuilds derived data after each cut ([`nodenomad_model::jobs::history_cut`]).
//!
//! Every step is idempotent, so a new meta leader starts a rebuild again.

use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_backup::graphs::repair_graphs;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::jobs::history_cut::{CutCause, HistoryCut};
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_model::wire::Owner;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use nodenomad_sql::views::Maintainer;

use crate::context::{Context, request_failed};

pub struct CutRepair(pub Context);

impl Worker for CutRepair {
    const NAME: &'static str = "history cut";
    /// `None` for the cut that is not recorded yet.
    type State = Option<HistoryCut>;

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<Self::State>>, WorkerError> {
        if self.0.has_unrecorded_cut(cluster) {
            return Ok(vec![Task::on_meta_leader("", 0, None)]);
        }
        let oldest =
            cluster.cuts.open.iter().find(|cut| cut.rebuild.is_some() && cluster.recoveries.is_empty());
        // A merge of cuts changes `at`.
        let task = oldest.map(|cut| Task::on_meta_leader(&cut.id.to_string(), cut.at, Some(cut.clone())));
        Ok(task.into_iter().collect())
    }

    async fn step(&self, state: &mut Self::State) -> Result<Step, WorkerError> {
        let controller = &self.0.node.requests.controller;
        let recorded = match state.as_ref() {
            None => controller.record_restored_disks(self.0.restored_at).await,
            Some(cut) => {
                let findings = self.rebuild(cut).boxed().await?;
                let finish = |stored: &mut HistoryCut| {
                    if stored.rebuild == cut.rebuild {
                        stored.rebuild = None;
                        stored.findings.extend_from_slice(&findings);
                    }
                };
                controller.update_cut(cut.id, &finish).await
            }
        };
        recorded.map_err(|error| WorkerError::new("cannot update its record", error))?;
        Ok(Step::pause(Duration::MAX))
    }
}

impl CutRepair {
    /// Returns what only an operator can repair.
    async fn rebuild(&self, cut: &HistoryCut) -> Result<Vec<String>, WorkerError> {
        let client = self.0.client().await.in_background();
        let schemas = client.schemas().await.map_err(request_failed)?;
        let mut findings = Vec::new();
        for stored in schemas {
            let is_affected = !stored.record.dropped && stored.has_indexes() && cut.affects(&stored.range());
            if is_affected && !client.repair_indexes(&stored).await.map_err(request_failed)? {
                let name = &stored.record.name;
                findings.push(format!("rows of {name} share a unique value (see nomad schema check {name})"));
            }
        }
        // A repair would delete edges that a restore can complete, so a shard recovery only lists the graphs.
        let cluster = self.0.node.view.current();
        let has_graphs = cut.cause() == CutCause::RestoredDisks
            && cluster.fences.guards().any(|it| it.owner() == Owner::Graph);
        if has_graphs && cluster.cuts.open.iter().any(|other| other.awaits_restore(&KeyRange::user())) {
            findings.push("graphs need nomad graph check --repair after the pending restores".to_owned());
        } else if has_graphs {
            for warning in repair_graphs(&client, &KeyRange::user()).await.map_err(request_failed)? {
                tracing::warn!(%warning, "the repair of a graph has left a problem");
            }
        }
        let views = self.0.node.requests.controller.views();
        for view in
            views.map_err(|error| WorkerError::new("cannot read the definitions of the views", error))?
        {
            // A view whose source alone is affected rebuilds itself, because the history of that source is gone.
            if !view.dropping && prefix_range(view.target.as_bytes()).is_ok_and(|keys| cut.affects(&keys)) {
                let reset = Maintainer::new(&client, view).reset().await;
                reset.map_err(|error| WorkerError::new("cannot rebuild a view", error))?;
            }
        }
        Ok(findings)
    }
}
