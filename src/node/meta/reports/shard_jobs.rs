//! The running and recent shard jobs with their reasons, which are among the observations of the meta leader.
//!
//! A job's record does not say which load made the planner start it, so the planner's note is kept here.

use std::collections::BTreeMap;

use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::job::JobReason;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::reports::job_summary;
use nodenomad_model::schedule::balance::Note;
use nodenomad_model::wire::JobRecord;
use nodenomad_net::wire::ShardJob;

use super::NodeReports;

/// Maximum number of reported jobs. Those that have ended are dropped first.
const REPORTED_MAX: usize = 64;

impl NodeReports {
    /// Updates the jobs from the map of one controller round. `waits` has the obstacles by job ID.
    pub fn record_shard_jobs(&self, term: u64, map: &ShardMap, waits: &BTreeMap<u64, JobReason>) {
        let mut guard = self.received.lock();
        let received = &mut *guard;
        if received.term != term {
            return;
        }
        let jobs = &mut received.shard_jobs;
        for known in jobs.iter_mut().filter(|known| !known.step.is_empty()) {
            known.step.clear();
            let has_other = map.shard(ShardId(known.other)).is_some();
            known.is_rolled_back =
                matches!((known.kind.as_str(), has_other), ("split", false) | ("merge", true));
        }
        // A merge has a job for each of its shards.
        let running = map.jobs().filter(|job| job.merge.as_ref().is_none_or(|merge| merge.left == job.shard));
        for job in running.take(REPORTED_MAX) {
            let known = match jobs.iter().position(|known| known.id == job.id) {
                Some(at) => jobs.swap_remove(at),
                None => describe(job, map, &received.balance_notes),
            };
            let step = waits.get(&job.id).map_or(job_summary::step(job).to_owned(), ToString::to_string);
            jobs.push(ShardJob { step, is_rolled_back: false, ..known });
        }
        keep_reported(jobs);
    }

    pub(super) fn shard_jobs(&self) -> Vec<ShardJob> {
        self.received_as_leader().map_or(Vec::new(), |received| received.shard_jobs.clone())
    }
}

fn keep_reported(jobs: &mut Vec<ShardJob>) {
    jobs.sort_by_key(|job| (job.step.is_empty(), std::cmp::Reverse(job.id)));
    jobs.truncate(REPORTED_MAX);
}

fn describe(job: &JobRecord, map: &ShardMap, notes: &[Note]) -> ShardJob {
    let (kind, other) = job_summary::subject(job, map);
    let cause = notes
        .iter()
        .filter(|note| note.shard == Some(ShardId(job.shard)) && job_summary::relieves(job, note.node))
        .find_map(|note| note.cause.as_deref());
    ShardJob {
        id: job.id,
        kind: kind.to_owned(),
        shard: job.shard,
        other,
        started_at_ms: job.started_at_ms,
        reason: cause.map_or_else(|| job_summary::reason(job, map), str::to_owned),
        ..ShardJob::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_drops_the_oldest_ended_job() {
        let mut jobs: Vec<_> =
            (0..=REPORTED_MAX as u64).map(|id| ShardJob { id, ..ShardJob::default() }).collect();
        jobs[0].step.push_str("copying");
        keep_reported(&mut jobs);
        assert!(jobs.len() == REPORTED_MAX && jobs.iter().all(|job| job.id != 1));
    }
}
