//! The states of background workers, which travel in each status report.
//!
//! The states of kind `storage` belong to no task. They report throttled writes, the compaction backlog and unconverted
//! replicas, and are listed only while there are any.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::store::StoreStats;
use nodenomad_model::id::NodeId;
use nodenomad_model::version::SORTED_RUNS_SINCE;
use nodenomad_model::wording::counted;
use nodenomad_net::trailer::{WorkerState, WorkerStatus};
use nodenomad_net::wire::NodeStatus;

use super::NodeReports;

/// Maximum number of workers in one node's report. Further workers are dropped.
const WORKERS_MAX: usize = 1024;
const STORAGE_KIND: &str = "storage";
const CONVERSION_SUBJECT: &str = "conversion";

impl NodeReports {
    /// Returns the states of this node's storage, and those of its workers, worst first.
    pub fn own_workers(&self) -> Vec<WorkerStatus> {
        let shards = &self.own.sources.shards;
        let replicas = shards.all();
        let stats: Vec<_> = replicas.iter().map(|replica| replica.store.stats()).collect();
        // All stores share one budget.
        let throttled_for = replicas.first().and_then(|replica| replica.store.budget().throttled_for());
        let mut workers =
            storage_states(&stats, throttled_for, shards.versions().cluster() >= SORTED_RUNS_SINCE);
        workers.extend(self.own.sources.requests.workers.statuses());
        workers.truncate(WORKERS_MAX);
        workers
    }

    /// Records the workers of a node whose report has just been recorded.
    pub fn record_workers(&self, node: NodeId, mut workers: Vec<WorkerStatus>) {
        workers.truncate(WORKERS_MAX);
        let mut received = self.received.lock();
        if received.nodes.contains_key(&node) {
            received.workers.insert(node, workers);
        }
    }

    /// Returns the nodes that still have to convert B-tree replicas, according to the last reports.
    pub fn unconverted_nodes(&self) -> BTreeSet<NodeId> {
        let converts =
            |worker: &WorkerStatus| worker.kind == STORAGE_KIND && worker.subject == CONVERSION_SUBJECT;
        let own = self.own_workers().iter().any(converts).then(|| self.node());
        let received = self.received.lock();
        let others = received.workers.iter().filter(|(_, workers)| workers.iter().any(converts));
        others.map(|(node, _)| *node).chain(own).collect()
    }

    /// Returns the workers of `nodes`: the current states for this node, and the last reported ones for the others.
    pub fn workers_of(&self, nodes: &[NodeStatus]) -> Vec<WorkerStatus> {
        let of_node = |node: NodeId| {
            let workers = match node == self.node() {
                true => self.own_workers(),
                false => self.received.lock().workers.get(&node).cloned().unwrap_or_default(),
            };
            workers.into_iter().map(move |worker| WorkerStatus { node: node.0, ..worker })
        };
        nodes.iter().flat_map(|status| of_node(NodeId(status.node))).collect()
    }
}

fn storage_states(
    stats: &[StoreStats],
    throttled_for: Option<Duration>,
    may_convert: bool,
) -> Vec<WorkerStatus> {
    let state = |subject: &str, detail: String| WorkerStatus {
        kind: STORAGE_KIND.to_owned(),
        subject: subject.to_owned(),
        state: WorkerState::WorkerBusy.into(),
        detail,
        ..WorkerStatus::default()
    };
    let mut states = Vec::new();
    if let Some(duration) = throttled_for {
        states.push(WorkerStatus { for_ms: duration.as_millis() as u64, ..state("throttle", String::new()) });
    }
    let runs = || stats.iter().filter_map(|stats| stats.runs);
    let backlog_mib = runs().map(|runs| runs.backlog_bytes).sum::<u64>() >> 20;
    if backlog_mib > 0 {
        let depth = runs().map(|runs| runs.depth).max().unwrap_or(0);
        states.push(state(
            "compaction",
            format!("{backlog_mib} MiB, up to {} deep", counted(depth, "run", "runs")),
        ));
    }
    // An empty B-tree file converts with its next flush, at no cost.
    let unconverted = stats.iter().filter(|stats| stats.runs.is_none() && stats.file_rows > 0).count();
    if may_convert && unconverted > 0 {
        states.push(state(CONVERSION_SUBJECT, counted(unconverted, "replica", "replicas")));
    }
    states
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::RunStats;

    #[test]
    fn storage_is_reported_only_while_it_has_work_or_throttles() {
        let tree = |file_rows| StoreStats { file_rows, ..StoreStats::default() };
        let runs = |mib: u64, depth| StoreStats {
            runs: Some(RunStats { backlog_bytes: mib << 20, depth, ..RunStats::default() }),
            ..tree(1)
        };
        assert_eq!(storage_states(&[tree(0), runs(0, 6)], None, true), []);
        assert_eq!(storage_states(&[tree(1)], None, false), []);
        let states =
            storage_states(&[tree(1), runs(100, 14), runs(20, 7)], Some(Duration::from_secs(2)), true);
        assert_eq!(
            states.iter().map(|one| (&*one.subject, &*one.detail, one.for_ms)).collect::<Vec<_>>(),
            [
                ("throttle", "", 2000),
                ("compaction", "120 MiB, up to 14 runs deep", 0),
                ("conversion", "1 replica", 0)
            ]
        );
    }
}
