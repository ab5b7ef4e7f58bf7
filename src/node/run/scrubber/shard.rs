//! The scrub of one shard: all replicas verify their files in parallel, and then their digests are compared.
//!
//! A replica that finds corruption marks itself. Digests are then not compared, because computing one would read the
//! corrupt block. The comparison uses the verification entry of migrations ([`nodenomad_model::jobs::job::verify`]), and is
//! repeated once unless all replicas agree. In the memory tier, only the replicated state has files and a digest.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::jobs::job::verify::{Digest, DigestReport, Verdict, compare_digests};
use nodenomad_model::jobs::scrub::confirmed;
use nodenomad_model::metadata::map::{Replica, Shard};
use nodenomad_model::schedule::shard_size::scaled_timeout;
use nodenomad_net::wire::scrub_step::Action;
use nodenomad_net::wire::{Integrity, ReplicaScrub, ScrubPosition, ScrubStepReply};
use nodenomad_replication::scrub::describe;
use tokio::time::{Instant, sleep};

use crate::meta::controller::shards::damage::leader_among;
use crate::meta::reports::leaders::leaders;
use crate::serve::NodeRequestHandler;

/// The maximum average rate at which a node verifies files.
const BYTES_PER_S: f64 = (16 << 20) as f64;
/// The first and the longest pause between two requests for the digests.
const POLL_MIN: Duration = Duration::from_millis(20);
const POLL_MAX: Duration = Duration::from_secs(1);
/// How long a replica has to apply the verification entry, and to compute the digest of a small shard.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
const DIGEST_TIMEOUT: Duration = Duration::from_secs(1800);

const HAS_JOB: &str = "a migration, split or merge is changing the shard";

type Verdicts = BTreeMap<ReplicaId, Verdict>;

/// Scrubs a shard, and returns a result for each replica, in the order of the shard map.
pub(super) async fn scrub(node: &NodeRequestHandler, shard: &Shard) -> Vec<ReplicaScrub> {
    let mut verifications = Vec::new();
    for replica in &shard.replicas {
        verifications.push(verify_files(node, shard.id, replica));
    }
    let mut results = join_all(verifications).await;
    let verdicts = if results.iter().any(|result| result.integrity() == Integrity::Corrupt) {
        Err("its files are intact, but a corrupt replica prevents the comparison")
    } else if let [only] = &shard.replicas[..] {
        Ok(Verdicts::from([(only.id, Verdict::Same)]))
    } else {
        compare_twice(node, shard).await
    };
    for (replica, found) in shard.replicas.iter().zip(&mut results) {
        if found.integrity() != Integrity::Sound {
            continue;
        }
        let integrity = match verdicts.as_ref().map(|verdicts| verdicts.get(&replica.id)) {
            Ok(Some(Verdict::Same)) => Integrity::Sound,
            Ok(Some(Verdict::Differs)) => Integrity::Diverged,
            Ok(Some(Verdict::Split)) => Integrity::Disputed,
            Ok(_) => {
                *found = result(replica, Integrity::Unchecked, "too few replicas have computed a digest");
                continue;
            }
            Err(cause) => {
                *found = result(replica, Integrity::Unchecked, cause);
                continue;
            }
        };
        *found = result(replica, integrity, describe(integrity));
        node.controller.send_scrub_step(shard.id, replica, Some(Action::Conclude(integrity.into()))).await;
    }
    results
}

/// The results for a shard that cannot be scrubbed because of its job.
pub(super) fn blocked_by_job(shard: &Shard) -> Vec<ReplicaScrub> {
    shard.replicas.iter().map(|replica| result(replica, Integrity::Unchecked, HAS_JOB)).collect()
}

fn result(replica: &Replica, integrity: Integrity, detail: &str) -> ReplicaScrub {
    ReplicaScrub {
        replica: replica.id.0,
        node: replica.node.0,
        integrity: integrity.into(),
        detail: detail.to_owned(),
    }
}

async fn verify_files(node: &NodeRequestHandler, shard: ShardId, replica: &Replica) -> ReplicaScrub {
    let mut next = Some(ScrubPosition::default());
    while let Some(position) = next {
        let action = Some(Action::VerifyFiles(position));
        let Some(reply) = node.controller.send_scrub_step(shard, replica, action).await else {
            return result(replica, Integrity::Unchecked, "its node does not respond");
        };
        if !reply.corruption.is_empty() {
            return result(replica, Integrity::Corrupt, &reply.corruption);
        }
        if !reply.failure.is_empty() {
            return result(replica, Integrity::Unchecked, &reply.failure);
        }
        node.counts.scrubs.add_bytes(shard, reply.bytes);
        sleep(Duration::from_secs_f64(reply.bytes as f64 / BYTES_PER_S)).await;
        next = reply.next;
    }
    result(replica, Integrity::Sound, "")
}

/// Returns the verdicts that are proven.
async fn compare_twice(node: &NodeRequestHandler, shard: &Shard) -> Result<Verdicts, &'static str> {
    let first = compare(node, shard).await;
    if first.as_ref().is_ok_and(|first| first.values().all(|verdict| *verdict == Verdict::Same)) {
        return first;
    }
    // An election may have interrupted the first comparison.
    sleep(POLL_MAX).await;
    let second = compare(node, shard).await?;
    let first = first.unwrap_or_default();
    let confirm = |(id, second): (ReplicaId, Verdict)| {
        Some((id, confirmed(first.get(&id).copied().unwrap_or(Verdict::Ask), second)?))
    };
    Ok(second.into_iter().filter_map(confirm).collect())
}

async fn compare(node: &NodeRequestHandler, shard: &Shard) -> Result<Verdicts, &'static str> {
    // A migration has its own verification entry, which another one would supersede.
    if node.view.current().map.job(shard.id).is_some() {
        return Err(HAS_JOB);
    }
    let states = node.controller.replica_states(shard).await;
    let leader = leader_among(shard, &states).ok_or("the shard has no leader")?;
    let requested =
        node.controller.send_scrub_step(shard.id, leader, Some(Action::RequestDigests(true))).await;
    let requested =
        requested.filter(|reply| reply.failure.is_empty()).ok_or("the shard accepts no writes")?;
    let asked_index = requested.asked_index;
    let configs = requested.membership.unwrap_or_default().configs;
    let voters: BTreeSet<ReplicaId> =
        configs.into_iter().flat_map(|set| set.replicas).map(ReplicaId).collect();
    let timeout = scaled_timeout(DIGEST_TIMEOUT, reported_bytes(node, shard.id).unwrap_or(0));
    let start = Instant::now();
    let mut pause = POLL_MIN;
    loop {
        sleep(pause).await;
        pause = (2 * pause).min(POLL_MAX);
        let states = node.controller.replica_states(shard).await;
        let min_applied_index = if start.elapsed() < APPLY_TIMEOUT { 0 } else { asked_index };
        let report = |id: ReplicaId| {
            let state = states.get(&id).filter(|state| state.applied_index >= min_applied_index);
            (id, digest_report(state))
        };
        let members = voters.iter().copied().chain(shard.replicas.iter().map(|replica| replica.id));
        let reports: BTreeMap<ReplicaId, DigestReport> = members.map(report).collect();
        let verdicts: Verdicts =
            reports.keys().map(|id| (*id, compare_digests(asked_index, 0, &voters, *id, &reports))).collect();
        if verdicts.values().all(|verdict| *verdict != Verdict::Wait) || start.elapsed() >= timeout {
            return Ok(verdicts);
        }
    }
}

fn reported_bytes(node: &NodeRequestHandler, shard: ShardId) -> Option<u64> {
    let statuses = node.controller.reports.last(node.controller.metadata.leader_term()?);
    leaders(&statuses).get(&shard).map(|report| report.status.bytes)
}

/// A replica that does not respond is treated like one that has lost its digest, so that no verdict waits for it.
fn digest_report(state: Option<&ScrubStepReply>) -> DigestReport {
    match state.filter(|state| state.failure.is_empty()) {
        Some(state) => DigestReport {
            applied_index: state.applied_index,
            asked_index: state.asked_index,
            digest: Digest::try_from(&state.digest[..]).ok(),
        },
        None => DigestReport::LOST,
    }
}
