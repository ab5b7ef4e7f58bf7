use std::collections::{BTreeMap, BTreeSet};

use prost::Message;

use super::repair::{self, Planning};
use super::*;
use crate::clock::time::Timestamp;
use crate::id::ShardId;
use crate::jobs::job::verify::DigestReport;
use crate::metadata::map::ShardMap;
use crate::metadata::system::SystemKey;
use crate::schedule::placement::tests::cluster::Cluster;
use crate::schedule::placement::{JOBS_MAX, Proposal, Reason};
use crate::wire::{Membership, Migration, ReplicaRecord};

const TARGET: Member = Member { replica: 9, node: 4 };

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

/// Records a sample of a copy to [`TARGET`], which has not responded yet.
fn record_copy(timer: &mut Timer, transfer: Transfer, second: u64) {
    let job = JobRecord::default();
    let step = Step::AddLearner(TARGET);
    let sample = Sample::of_membership_change(&job, Some(&Observation::default()), &step, |_| transfer);
    timer.record(&job, sample, seconds(second));
}

#[test]
fn slow_copy_is_not_stalled() {
    let mut timer = Timer::default();
    // The copy gains a byte every 10 s, and starts again from zero once.
    for second in (0..=600).step_by(10) {
        record_copy(&mut timer, Transfer { bytes: second % 400 / 10, ..Transfer::default() }, second);
        assert_eq!(timer.stall(), None, "after {second} s");
    }
    let stopped = Transfer { bytes: 20, ..Transfer::default() };
    record_copy(&mut timer, stopped, 629);
    assert_eq!(timer.stall(), None);
    record_copy(&mut timer, stopped, 630);
    let stall = timer.stall().unwrap();
    assert_eq!((stall.duration, stall.target), (STALLED_AFTER, Some(NodeId(4))));
    assert_eq!(stall.cause(), "n4 receives no data from the shard's leader");
}

#[test]
fn installation_of_a_snapshot_gets_more_time() {
    let mut timer = Timer::default();
    for (second, is_stalled) in [(0, false), (129, false), (130, true)] {
        record_copy(&mut timer, Transfer { bytes: 7, installation: seconds(100) }, second);
        assert_eq!(timer.stall().is_some(), is_stalled, "after {second} s");
    }
}

#[test]
fn verification_is_stalled_only_when_no_replica_computes() {
    let target = ReplicaRecord { replica: TARGET.replica, node: TARGET.node, role: 0 };
    let migration = Migration { target: Some(target), ..Migration::default() };
    let job = JobRecord { migration: Some(migration), ..JobRecord::default() };
    // The target has computed its digest. The voter is computing, and clients keep writing.
    let stall_with = |alive: &[u64]| {
        let mut timer = Timer::default();
        for second in [0, 500] {
            let computing = DigestReport { applied_index: 10 + second, asked_index: 10, digest: None };
            let done = DigestReport { digest: Some([1; 32]), ..computing };
            let members = vec![Member { replica: 1, node: 1 }, TARGET];
            let observed = Observation {
                membership: Membership { members, ..Membership::default() },
                alive: alive.iter().copied().map(NodeId).collect(),
                asked_index: 10,
                words: BTreeMap::from([(ReplicaId(1), computing), (ReplicaId(TARGET.replica), done)]),
                ..Observation::default()
            };
            let step = Step::Wait(JobReason::Verifying);
            let sample = Sample::of_membership_change(&job, Some(&observed), &step, |_| Transfer::default());
            timer.record(&job, sample, seconds(second));
        }
        timer.stall().map(|stall| (stall.target, stall.cause()))
    };
    assert_eq!(stall_with(&[1, 4]), None);
    assert_eq!(stall_with(&[4]), Some((None, "a voter has not reported its digest".to_owned())));
}

#[test]
fn split_is_stalled_in_one_phase_unless_it_is_copying() {
    let mut timer = Timer::default();
    let mut cause_after = |second, phase: JobPhase, reason| {
        let job = JobRecord { phase: phase.into(), ..JobRecord::default() };
        timer.record(&job, Sample::of_resharding(Some(reason)), seconds(second));
        timer.stall().map(|stall| stall.cause())
    };
    assert_eq!(cause_after(0, JobPhase::JobLearn, JobReason::Preparing), None);
    assert_eq!(cause_after(100, JobPhase::JobLearn, JobReason::Preparing), None);
    let cause = cause_after(130, JobPhase::JobLearn, JobReason::NoLeader);
    assert_eq!(cause, Some(JobReason::NoLeader.to_string()));
    assert_eq!(cause_after(131, JobPhase::JobRemove, JobReason::NoLeader), None);
}

/// Returns a cluster of `nodes` nodes whose user shards are all on the first three.
fn cluster_with_spares(shards: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::single_node(shards);
    for id in 2..=nodes {
        cluster.join(id, "");
        cluster.converge();
    }
    cluster
}

/// Returns the cluster's map, in which each of `shards` has a job that moves its replica from n3 to n4.
fn map_with_jobs(cluster: &Cluster, shards: impl Iterator<Item = u64>) -> ShardMap {
    let mut map = cluster.map();
    for id in shards {
        let shard = &cluster.shards[&ShardId(id)];
        let remove = shard.replica_on(NodeId(3)).map(|replica| replica.id);
        let voters = shard.voters().map(|voter| voter.id).filter(|voter| Some(*voter) != remove).collect();
        let add = Some(NodeId(4));
        let proposal =
            Proposal { shard: shard.id, add, remove, voters, add_votes: true, reason: Reason::Repair };
        let job = proposal.job(id, ReplicaId(1000 + id), 0).encode_to_vec();
        map.set(&SystemKey::Job(shard.id).key(), Some(&job[..]), Timestamp(2)).unwrap();
    }
    map
}

/// Returns the shards whose jobs end if all jobs are stalled by n4.
fn blocking(cluster: &Cluster, map: &ShardMap) -> Vec<ShardId> {
    let stalled: BTreeMap<ShardId, NodeId> = map.jobs().map(|job| (ShardId(job.shard), NodeId(4))).collect();
    let avoided = BTreeSet::new();
    let planning =
        Planning { map, settings: &cluster.settings, liveness: &cluster.liveness, avoided: &avoided };
    repair::blocking(planning, &stalled)
}

fn damage(cluster: &mut Cluster, shard: u64) {
    let replica = cluster.shards[&ShardId(shard)].replica_on(NodeId(2)).unwrap().id;
    cluster.liveness.damaged.insert(replica);
}

#[test]
fn job_ends_only_for_a_repair_that_does_not_need_its_target() {
    for (nodes, expected) in [(4, vec![]), (5, vec![ShardId(1)])] {
        let mut cluster = cluster_with_spares(1, nodes);
        let map = map_with_jobs(&cluster, 1..=1);
        assert_eq!(blocking(&cluster, &map), vec![], "nothing needs a repair");
        cluster.silence(3);
        // The meta shard replaces its voter, and the user shard still has its replica on n3.
        let meta = cluster.plan().into_iter().find(|proposal| proposal.shard == ShardId::META);
        meta.iter().for_each(|proposal| cluster.apply(proposal));
        let map = map_with_jobs(&cluster, 1..=1);
        assert_eq!(blocking(&cluster, &map), expected, "with {nodes} nodes");
        damage(&mut cluster, 1);
        assert_eq!(blocking(&cluster, &map), [ShardId(1)], "n2 can rebuild its replica");
    }
}

#[test]
fn one_job_ends_for_each_repair_that_the_limit_blocks() {
    let jobs = JOBS_MAX as u64;
    let mut cluster = cluster_with_spares(jobs + 2, 4);
    let map = map_with_jobs(&cluster, 1..=jobs);
    damage(&mut cluster, jobs + 1);
    damage(&mut cluster, jobs + 2);
    assert_eq!(crate::schedule::placement::plan(&map, &cluster.settings, &cluster.liveness), vec![]);
    assert_eq!(blocking(&cluster, &map), [ShardId(1), ShardId(2)]);
}

#[test]
fn avoided_node_is_the_last_resort_of_a_repair() {
    let mut cluster = cluster_with_spares(1, 5);
    cluster.silence(3);
    let map = cluster.map();
    let targets = |avoided: &[u64]| -> Vec<Option<NodeId>> {
        let avoided: BTreeSet<NodeId> = avoided.iter().copied().map(NodeId).collect();
        let Cluster { settings, liveness, .. } = &cluster;
        let proposals = crate::schedule::placement::plan_required(&map, settings, liveness, &avoided);
        proposals.iter().map(|proposal| proposal.add).collect()
    };
    assert_eq!(targets(&[4]), [Some(NodeId(5))]);
    assert_eq!(targets(&[5]), [Some(NodeId(4))]);
    assert_eq!(targets(&[4, 5]).len(), 1);
}
