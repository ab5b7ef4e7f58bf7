//! The states of background workers, which travel in each status report.
//!
//! The states of kind `storage` belong to no task. They report throttled writes and the compaction backlog, and are
//! listed only while there are any.

use std::time::Duration;

use nodenomad_model::id::NodeId;
use nodenomad_model::wording::counted;
use nodenomad_net::wire::{NodeStatus, WorkerState, WorkerStatus};
use nodenomad_store::StoreStats;

use super::NodeReports;

/// Maximum number of workers in one node's report. Further workers are dropped.
const WORKERS_MAX: usize = 1024;
const STORAGE_KIND: &str = "storage";

impl NodeReports {
    /// Returns the states of this node's storage, and those of its workers, worst first.
    pub fn own_workers(&self) -> Vec<WorkerStatus> {
        let replicas = self.own.sources.shards.all();
        let stats: Vec<_> = replicas.iter().map(|replica| replica.store.stats()).collect();
        // All stores share one budget.
        let throttled_for = replicas.first().and_then(|replica| replica.store.budget().throttled_for());
        let mut workers = storage_states(&stats, throttled_for);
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

fn storage_states(stats: &[StoreStats], throttled_for: Option<Duration>) -> Vec<WorkerStatus> {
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
    let runs = || stats.iter().map(|stats| stats.runs);
    let backlog_mib = runs().map(|runs| runs.backlog_bytes).sum::<u64>() >> 20;
    if backlog_mib > 0 {
        let depth = runs().map(|runs| runs.depth).max().unwrap_or(0);
        states.push(state(
            "compaction",
            format!("{backlog_mib} MiB, up to {} deep", counted(depth, "run", "runs")),
        ));
    }
    states
}

#[cfg(test)]
mod tests {
    use nodenomad_store::RunStats;

    use super::*;

    #[test]
    fn storage_is_reported_only_while_it_has_work_or_throttles() {
        let runs = |mib: u64, depth| StoreStats {
            runs: RunStats { backlog_bytes: mib << 20, depth, ..RunStats::default() },
            ..StoreStats::default()
        };
        assert_eq!(storage_states(&[runs(0, 6)], None), []);
        let states = storage_states(&[runs(100, 14), runs(20, 7)], Some(Duration::from_secs(2)));
        assert_eq!(
            states.iter().map(|one| (&*one.subject, &*one.detail, one.for_ms)).collect::<Vec<_>>(),
            [("throttle", "", 2000), ("compaction", "120 MiB, up to 14 runs deep", 0)]
        );
    }
}
