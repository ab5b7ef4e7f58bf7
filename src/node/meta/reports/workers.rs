//! The states of background workers, which travel in the trailer of each status report.

use nodenomad_model::id::NodeId;
use nodenomad_net::trailer::WorkerStatus;
use nodenomad_net::wire::NodeStatus;

use super::NodeReports;

/// Maximum number of workers in one node's report. Further workers are dropped.
const WORKERS_MAX: usize = 1024;

impl NodeReports {
    /// Returns the states of this node's workers, worst first.
    pub fn own_workers(&self) -> Vec<WorkerStatus> {
        let mut workers = self.own.sources.requests.workers.statuses();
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
