//! Early status reports, which shorten the last phases of a migration.
//!
//! The controller learns of a replica's digest, and of the new leader after a cutover, only from status reports. Each
//! would cost a migration up to one report interval. This task polls the local replicas of the shards that are in those
//! phases, and requests one report for each such event. It does nothing while there is no such migration.
//!
//! The task also sets the priority of a migration's digests.
//!
//! `cluster::migration::a_migration_does_not_wait_for_periodic_reports` guards the gain.

use std::collections::BTreeSet;
use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::wire::{Direction, JobPhase, JobRecord};
use nodenomad_replication::shards::Shards;
use nodenomad_store::DigestPace;

use crate::meta::reports::NodeReports;
use crate::metadata_view::ClusterView;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A state of a local replica that a migration waits for.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Milestone {
    /// The replica has computed the digest that this log entry requested.
    Digest { shard: ShardId, index: u64 },
    /// The replica is the leader in this term.
    Leader { shard: ShardId, term: u64 },
}

/// Requests early reports for as long as the node follows the cluster metadata.
pub async fn run(view: ClusterView, shards: Shards, reports: NodeReports) {
    let mut changes = view.watch();
    let mut reported = BTreeSet::new();
    loop {
        let cluster = changes.borrow_and_update().clone();
        let reached: BTreeSet<Milestone> =
            waiting_jobs(&cluster.map).filter_map(|job| milestone(job, &shards)).collect();
        if !reached.is_subset(&reported) {
            reports.report_now();
        }
        reported = reached;
        for job in waiting_jobs(&cluster.map) {
            if let Some(replica) = shards.get(ShardId(job.shard)) {
                replica.store.set_digest_pace(digest_pace(job, replica.id.0, reports.is_saturated()));
            }
        }
        let is_involved = waiting_jobs(&cluster.map).any(|job| shards.get(ShardId(job.shard)).is_some());
        if is_involved {
            tokio::time::sleep(POLL_INTERVAL).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

/// The migrations whose next step can depend on a status report.
fn waiting_jobs(map: &ShardMap) -> impl Iterator<Item = &JobRecord> {
    map.jobs().filter(|job| {
        matches!(job.phase(), JobPhase::JobVerify | JobPhase::JobPromote)
            && job.migration.as_ref().is_some_and(|migration| migration.direction() != Direction::Paused)
    })
}

/// The source's digest is needed only if another voter fails or differs. On a saturated node, a digest of low priority
/// would get little processor time, and could take longer than the copy.
fn digest_pace(job: &JobRecord, replica: u64, is_node_saturated: bool) -> DigestPace {
    match (spare_replica(job) == Some(replica), is_node_saturated) {
        (true, _) => DigestPace::Spare,
        (false, true) => DigestPace::Urgent,
        (false, false) => DigestPace::Background,
    }
}

/// The source of a migration, if the other voters are a majority without it.
fn spare_replica(job: &JobRecord) -> Option<u64> {
    let migration = job.migration.as_ref().filter(|migration| migration.voters_before.len() > 2)?;
    migration.source.map(|source| source.replica)
}

fn milestone(job: &JobRecord, shards: &Shards) -> Option<Milestone> {
    let shard = ShardId(job.shard);
    let replica = shards.get(shard)?;
    if job.phase() == JobPhase::JobVerify {
        let report = replica.store.digest_report();
        return report.digest.is_some().then_some(Milestone::Digest { shard, index: report.asked_index });
    }
    let leadership = replica.group.leadership();
    leadership.here.then_some(Milestone::Leader { shard, term: leadership.term })
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::{Migration, ReplicaRecord};

    #[test]
    fn source_is_spare_only_if_the_other_voters_are_a_majority() {
        let spare = |voters: u64| {
            let source = Some(ReplicaRecord { replica: 1, ..Default::default() });
            let migration = Migration { source, voters_before: (1..=voters).collect(), ..Default::default() };
            spare_replica(&JobRecord { migration: Some(migration), ..Default::default() })
        };
        assert_eq!([1, 2, 3, 5].map(spare), [None, None, Some(1), Some(1)]);
    }

    #[test]
    fn only_a_needed_digest_on_a_saturated_node_competes_with_requests() {
        let source = Some(ReplicaRecord { replica: 1, ..Default::default() });
        let migration = Migration { source, voters_before: vec![1, 2, 3], ..Default::default() };
        let job = JobRecord { migration: Some(migration), ..Default::default() };
        let paces = |replica| [false, true].map(|is_saturated| digest_pace(&job, replica, is_saturated));
        assert_eq!(paces(1), [DigestPace::Spare, DigestPace::Spare]);
        assert_eq!(paces(2), [DigestPace::Background, DigestPace::Urgent]);
    }
}
