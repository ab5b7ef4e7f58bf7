//! Early status reports, which shorten the last phases of a migration.
//!
//! The controller learns of a replica's digest, and of the new leader after a cutover, only from status reports. Each
//! would cost a migration up to one report interval. This task polls the local replicas of the shards that are in those
//! phases, and requests one report for each such event. It does nothing while there is no such migration.
//!
//! `cluster::migration::a_migration_does_not_wait_for_periodic_reports` guards the gain.

use std::collections::BTreeSet;
use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::wire::{Direction, JobPhase, JobRecord};
use nodenomad_replication::shards::Shards;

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
