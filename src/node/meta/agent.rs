//! The node agent: reconciliation loops that make this node match the cluster metadata. The agent applies
//! addresses and settings, opens the replicas that a job has reserved for this node, and removes retired
//! replicas. It also monitors the local replicas: it persists a marker for each replica that is its shard's
//! only voter, and sets damaged replicas aside.
//!
//! A replica is opened only if the shard map lists it (in a job, or as a learner), never because a peer asked
//! for it. A replica is removed only if its ID is listed as retired, never because it is missing from the
//! map.
//!
//! ## Invariants and what guards each
//!
//! - The agent opens only replicas that have never voted: guarded by
//!   `tests::only_replicas_that_never_voted_are_opened`.
//! - A replica of a user shard is removed only after its retirement is durable in this node's copy of the map: guarded
//!   by `cluster::node::a_replica_is_removed_only_once_its_retirement_is_on_this_disk`.
//! - A member whose replica of the meta shard was retired gets a new one: guarded by
//!   `cluster::stalled_jobs::node_whose_join_was_abandoned_joins_when_it_returns`.
//! - When a replica stops, either it is set aside or its node stops: guarded by
//!   `cluster::node::read_errors_cause_no_wrong_result`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::disk::is_out_of_space;
use nodenomad_machine::member::MembershipStore;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::backup::Holds;
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::metadata::map::{Role, ShardMap};
use nodenomad_model::schedule::background::copy_debt;
use nodenomad_model::wire::JobPhase;
use nodenomad_net::scheduler::WorkClass;
use nodenomad_replication::replica::ReplicaError;
use nodenomad_replication::shards::Shards;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::addresses::AddressBook;
use crate::liveness::handshake::NodeHandshake;
use crate::metadata_view::{ClusterMetadata, ClusterView};

/// Interval between checks for damaged replicas.
const DAMAGE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between updates of the sole-voter markers, and thus the longest time that a shard's only voter
/// lacks its marker.
const SOLE_VOTER_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before retrying after a failure to open or remove a replica.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Keeps this node's addresses, settings and history holds in sync with the cluster metadata. The addresses
/// are also persisted. `applied` receives the timestamp up to which that is done.
pub async fn follow_addresses(
    view: ClusterView,
    addresses: Arc<AddressBook>,
    settings: watch::Sender<Settings>,
    holds: watch::Sender<Holds>,
    applied: watch::Sender<Timestamp>,
) {
    let mut changes = view.watch();
    let mut learned: Option<Arc<ClusterMetadata>> = None;
    loop {
        let cluster = changes.borrow_and_update().clone();
        if !learned.as_ref().is_some_and(|learned| learned.map.shares_nodes(&cluster.map)) {
            // If the addresses cannot be persisted, the next metadata change retries.
            if addresses.apply_map(learned.as_ref().map(|learned| &learned.map), &cluster.map) {
                learned = Some(cluster.clone());
            }
        }
        settings.send_if_modified(|settings| {
            let differs = *settings != cluster.settings;
            settings.clone_from(&cluster.settings);
            differs
        });
        holds.send_if_modified(|holds| {
            let differs = *holds != cluster.backups.holds;
            holds.clone_from(&cluster.backups.holds);
            differs
        });
        applied.send_replace(cluster.map.version());
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Notifies this node that it was removed from the cluster, as soon as its own copy of the shard map says so.
pub async fn watch_own_removal(view: ClusterView, own: NodeId, handshake: NodeHandshake) {
    let is_gone = |cluster: &Arc<ClusterMetadata>| cluster.is_released(own);
    if view.watch().wait_for(is_gone).await.is_ok() {
        handshake.on_removed(own);
    }
}

/// Opens and removes replicas to match the shard map, and retries after failures. Also sets the share of their copies.
pub async fn follow_placement(view: ClusterView, shards: Shards, own: NodeId) {
    let mut changes = view.watch();
    loop {
        let cluster = changes.borrow_and_update().clone();
        shards.parts().store.scheduler.set_debt(WorkClass::Copy, copy_debt(&cluster.map));
        let retry_at = match reconcile_replicas(&cluster.map, &shards, own).await {
            true => None,
            false => Some(Instant::now() + RETRY_DELAY),
        };
        let retry = async {
            match retry_at {
                Some(retry_at) => sleep_until(retry_at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            changed = changes.changed() => if changed.is_err() { return },
            () = retry => {}
        }
    }
}

/// Opens and removes replicas once. Returns true if the local replicas now match the map.
async fn reconcile_replicas(map: &ShardMap, shards: &Shards, own: NodeId) -> bool {
    let mut done = true;
    for replica in shards.all().iter() {
        if map.is_retired(replica.id) && replica.shard != ShardId::META {
            done &= log_failure(remove(shards, replica.shard, replica.id).await, replica.shard);
        }
    }
    for (shard, id) in shards.closed() {
        if map.is_retired(id) {
            done &= log_failure(remove(shards, shard, id).await, shard);
        }
    }
    for (shard, replica) in replicas_to_open(map, own).into_iter().filter(|(_, id)| !map.is_retired(*id)) {
        if shards.get(shard).is_none() {
            done &= log_failure(shards.open(shard, replica).await.map(|_| ()), shard);
        }
        // Another replica of the shard can be set aside without a change to the map.
        done &= shards.get(shard).is_none_or(|open| open.id == replica);
    }
    done
}

/// Removes a retired replica, after flushing its retirement to this node's file of the meta shard. After a
/// restart, the node relies on that file until it hears from other members, and an older file could still
/// list the replica as one to open.
async fn remove(shards: &Shards, shard: ShardId, id: ReplicaId) -> Result<(), ReplicaError> {
    let Some(meta) = shards.get(ShardId::META) else { return Ok(()) };
    meta.flush().await?;
    shards.destroy(shard, id).await
}

/// Opens the replacement for this node's damaged or retired replica of the meta shard, once the meta leader has
/// assigned one.
pub async fn follow_meta_replacement(
    mut replacement: watch::Receiver<Option<ReplicaId>>,
    shards: Shards,
    membership: Arc<MembershipStore>,
) {
    loop {
        let assigned = *replacement.borrow_and_update();
        // An open replica gets a successor only if it is retired, which it cannot learn from its own log. It is removed
        // first, because a node does not start with another meta replica than the one in `member.json`.
        let open = shards.get(ShardId::META).map(|open| open.id);
        if let Some(retired) = open.filter(|open| Some(*open) < assigned) {
            log_failure(shards.destroy(ShardId::META, retired).await, ShardId::META);
        }
        if let Some(replica) = assigned
            && shards.get(ShardId::META).is_none()
            && shards.damaged().iter().all(|damaged| damaged.id != replica)
        {
            match membership.update(|member| member.meta_replica = replica) {
                Ok(()) => {
                    _ = log_failure(shards.open(ShardId::META, replica).await.map(|_| ()), ShardId::META)
                }
                Err(error) => {
                    tracing::error!(%error, "cannot persist the ID of the new replica of the meta shard")
                }
            }
        }
        if replacement.changed().await.is_err() {
            return;
        }
    }
}

/// Marks or sets aside replicas that turn out to be damaged. Returns only when the node must stop, with the reason: a
/// damaged replica cannot be set aside, or a replica has stopped because of a disk error.
pub async fn watch_damage(shards: Shards) -> String {
    loop {
        tokio::time::sleep(DAMAGE_CHECK_INTERVAL).await;
        for replica in shards.all().iter() {
            let (shard, id) = (replica.shard, replica.id);
            // Read the failure first: a replica is marked as damaged before it fails, so the check below sees
            // the mark.
            let failure = replica.failure();
            let Some(cause) = shards.check_damage(replica).await else {
                // A replica that was closed in the meantime has stopped too, even if it has been reopened.
                let is_open = || shards.get(shard).is_some_and(|open| Arc::ptr_eq(&open, replica));
                match failure.filter(|_| is_open()) {
                    Some(why) => return format!("replica {id} of shard {shard} has stopped: {why}"),
                    None => continue,
                }
            };
            match shards.set_aside(replica, cause).await {
                Ok(true) => {}
                Ok(false) => {
                    return format!("replica {id} is damaged and is the only voter of shard {shard}");
                }
                Err(error) => {
                    return format!(
                        "replica {id} of shard {shard} is damaged and cannot be set aside: {error}"
                    );
                }
            }
        }
    }
}

/// Keeps the on-disk marker of each replica that is its shard's only voter up to date. Returns only when a
/// disk error prevents that and the node must stop, with the reason.
pub async fn maintain_sole_voter_markers(shards: Shards) -> String {
    // Shards whose marker could not be written for lack of disk space. The warning is logged once, not at
    // every check.
    let mut warned = BTreeSet::new();
    loop {
        tokio::time::sleep(SOLE_VOTER_CHECK_INTERVAL).await;
        for replica in shards.all().iter() {
            let shard = replica.shard;
            match replica.maintain_sole_voter_marker().await {
                Ok(()) => _ = warned.remove(&shard),
                Err(error) if is_out_of_space(&error) => {
                    if warned.insert(shard) {
                        tracing::warn!(%shard, "not enough disk space to persist the marker that this replica is the shard's \
                             only voter");
                    }
                }
                Err(error) => {
                    return format!("cannot update the sole-voter marker of shard {shard}: {error}");
                }
            }
        }
    }
}

/// Returns the replicas that this node should open: those that a job is creating, and learners whose job has
/// ended.
///
/// Voters are never included. A voter has acknowledged log entries, so a missing voter means that its data
/// was lost, and it must not come back empty under the same ID.
fn replicas_to_open(map: &ShardMap, own: NodeId) -> Vec<(ShardId, ReplicaId)> {
    let from_jobs = map.jobs().filter_map(|job| {
        let add = job.add.as_ref().filter(|add| add.node == own.0 && job.phase() == JobPhase::JobLearn)?;
        Some((ShardId(job.shard), ReplicaId(add.replica)))
    });
    let learners = map.shards().flat_map(|shard| {
        let here =
            shard.replicas.iter().filter(|replica| replica.node == own && replica.role == Role::Learner);
        here.map(|replica| (shard.id, replica.id))
    });
    from_jobs.chain(learners).collect()
}

/// Logs the error, if any. Returns true on success.
fn log_failure(done: Result<(), ReplicaError>, shard: ShardId) -> bool {
    if let Err(error) = &done {
        tracing::error!(%shard, %error, "cannot open or remove a replica");
    }
    done.is_ok()
}

#[cfg(test)]
mod tests {
    use nodenomad_model::data::key::Key;
    use nodenomad_model::metadata::system::SystemKey;
    use nodenomad_model::wire::{JobRecord, ReplicaRecord, ReplicaRole, ShardRecord};
    use prost::Message;

    use super::*;

    const OWN: NodeId = NodeId(3);

    fn map(role: ReplicaRole, phase: JobPhase) -> ShardMap {
        let here = |replica: u64| ReplicaRecord { replica, node: OWN.0, role: role.into() };
        let start = Key::FIRST_USER.to_bytes();
        let replicas = vec![here(10)];
        let shard = ShardRecord { shard: 1, start, epoch: 1, replicas, ..ShardRecord::default() };
        let job = JobRecord { shard: 2, add: Some(here(20)), phase: phase.into(), ..JobRecord::default() };
        let mut map = ShardMap::default();
        let records = [
            (SystemKey::Shard(ShardId(1)), shard.encode_to_vec()),
            (SystemKey::Job(ShardId(2)), job.encode_to_vec()),
        ];
        for (name, record) in records {
            map.set(&name.key(), Some(&record[..]), Timestamp(1)).unwrap();
        }
        map
    }

    #[test]
    fn only_replicas_that_never_voted_are_opened() {
        let job = (ShardId(2), ReplicaId(20));
        let learner = (ShardId(1), ReplicaId(10));
        for phase in [JobPhase::JobPromote, JobPhase::JobRemove, JobPhase::JobDone] {
            assert_eq!(replicas_to_open(&map(ReplicaRole::RoleVoter, phase), OWN), []);
        }
        assert_eq!(replicas_to_open(&map(ReplicaRole::RoleVoter, JobPhase::JobLearn), OWN), [job]);
        assert_eq!(replicas_to_open(&map(ReplicaRole::RoleLearner, JobPhase::JobLearn), OWN), [job, learner]);
        assert_eq!(replicas_to_open(&map(ReplicaRole::RoleLearner, JobPhase::JobLearn), NodeId(4)), []);
    }
}
