//! The stalled jobs, which are among the observations of the meta leader.

use nodenomad_net::wire::StalledJob;

use super::NodeReports;

impl NodeReports {
    /// Sets the jobs that the controller has found to be stalled in `term`.
    pub fn set_stalled_jobs(&self, term: u64, jobs: Vec<StalledJob>) {
        let mut received = self.received.lock();
        if received.term == term {
            received.stalled_jobs = jobs;
        }
    }

    /// Returns the stalled jobs, or none if this node has lost the leadership in which it found them.
    pub(super) fn stalled_jobs(&self) -> Vec<StalledJob> {
        self.received_as_leader().map_or(Vec::new(), |received| received.stalled_jobs.clone())
    }
}
