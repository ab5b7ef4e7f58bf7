//! A local cache of the cluster metadata: the meta shard's rows, read from the local replica and parsed.
//!
//! Every member replicates the meta shard, so reading the view needs no network request. The view may lag, so
//! any action based on it must be conditional on the state that was read.
//!
//! Every node updates its view on every change, so updates are incremental. All rows are read again only if a
//! change may have been flushed to the file before the view saw it.
//!
//! A node that starts with a new or damaged replica has no metadata, and then replays old states of the cluster. These
//! snapshots are marked as history. The view never goes back, even if the replica is replaced, so history ends once
//! in each process. It ends on every member that receives the log, because a record names each replica before the
//! replica joins the shard, and the metadata then lists it or retires it permanently.
//!
//! ## Invariants and what guards each
//!
//! - A snapshot is history only until the metadata mentions this node's replica: guarded by
//!   `tests::only_metadata_from_before_the_own_replica_is_history`,
//!   `cluster::replay::node_without_its_metadata_serves_no_user_until_it_has_replayed_it`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::data_job::DataJobs;
use nodenomad_model::jobs::history_cut::HistoryCuts;
use nodenomad_model::metadata::access::Directory;
use nodenomad_model::metadata::backup::{Backups, UndoHold};
use nodenomad_model::metadata::class::Classes;
use nodenomad_model::metadata::config::Settings;
use nodenomad_model::metadata::map::{NodeState, ShardMap};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::schedule::membership;
use nodenomad_model::shard::fence::Fences;
use nodenomad_model::shard::txn::range_of;
use nodenomad_model::wire::{FeedRecord, FormationRecord};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::wire::ShardRecovery;
use nodenomad_replication::replica::Replica;
use nodenomad_replication::shards::Shards;
use nodenomad_schema::Schemas;
use nodenomad_store::{RecentChanges, ScanOptions, StoreError};
use prost::Message;
use tokio::sync::watch;

/// Interval between checks for a local replica of the meta shard, while there is none.
const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of rows read per page.
const PAGE_ROWS: usize = 4096;
/// Maximum number of bytes read per page.
const PAGE_BYTES: usize = 4 << 20;

/// A snapshot of the cluster metadata: the shard map, settings, users and backups.
#[derive(Clone, Default)]
pub struct ClusterMetadata {
    pub map: ShardMap,
    pub settings: Settings,
    pub access: Directory,
    /// When each user was created. Users from before cluster version 4 are missing.
    pub user_incarnations: Arc<BTreeMap<String, Timestamp>>,
    pub backups: Backups,
    pub fences: Fences,
    pub schemas: Schemas,
    pub data_jobs: DataJobs,
    pub feeds: Arc<BTreeMap<String, FeedRecord>>,
    /// When each shard last passed a scrub.
    pub scrubbed: Arc<BTreeMap<ShardId, Timestamp>>,
    /// The unfinished recoveries of shards.
    pub recoveries: Arc<BTreeMap<ShardId, ShardRecovery>>,
    /// The nodes that a recovery has declared destroyed.
    pub lost_nodes: Arc<BTreeSet<NodeId>>,
    /// When the newest recovery of shards or of all disks was recorded.
    pub recovered_at: Timestamp,
    pub cuts: Arc<HistoryCuts>,
    /// `None` if the cluster has no shared secret.
    pub formation: Option<Arc<FormationRecord>>,
    /// Whether the snapshot is empty, or from before this node's replica of the meta shard was created. Its credentials
    /// and permissions can then be arbitrarily old.
    pub is_history: bool,
}

/// A handle to this node's latest snapshot of the cluster metadata. Cheap to clone; clones share their state.
#[derive(Clone)]
pub struct ClusterView(watch::Receiver<Arc<ClusterMetadata>>);

impl ClusterView {
    /// Follows the local replica of the meta shard, or its replacement if the replica is lost, until `stop`
    /// becomes true.
    pub fn follow(shards: Shards, exec: Exec, mut stop: watch::Receiver<bool>) -> ClusterView {
        let meta = shards.get(ShardId::META);
        let found = meta.as_ref().and_then(|replica| read_all(replica).ok());
        let (mut cluster, mut known) = found.unwrap_or_default();
        cluster.is_history = meta.is_none_or(|meta| is_history(&cluster.map, shards.parts().node, meta.id));
        let _ = shards.versions().observe(cluster.map.cluster_version());
        let (sender, receiver) = watch::channel(Arc::new(cluster));
        exec.spawn(async move {
            let follow = async {
                loop {
                    match shards.get(ShardId::META) {
                        Some(replica) => publish(&shards, replica, &mut known, &sender).await,
                        None => tokio::time::sleep(REPLICA_POLL_INTERVAL).await,
                    }
                }
            };
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => {}
                () = follow => {}
            }
        });
        ClusterView(receiver)
    }

    /// Returns the latest snapshot.
    pub fn current(&self) -> Arc<ClusterMetadata> {
        self.0.borrow().clone()
    }

    /// Returns the data classes of the latest snapshot.
    pub fn classes(&self) -> Classes {
        self.0.borrow().map.classes().clone()
    }

    /// Subscribes to every change.
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterMetadata>> {
        self.0.clone()
    }
}

/// Publishes the replica's current contents if they are newer than the last snapshot. Returns when the
/// replica has applied more entries or was closed. The published snapshot includes everything up to the
/// timestamp `known`.
async fn publish(
    shards: &Shards,
    replica: Arc<Replica>,
    known: &mut Timestamp,
    sender: &watch::Sender<Arc<ClusterMetadata>>,
) {
    let mut applied = replica.applied();
    applied.mark_unchanged();
    let newer = match replica.store.changes_since(*known) {
        // A recreated replica is behind the published snapshot until it has caught up.
        Some(changes) if changes.highest_stamp <= *known => Ok(None),
        Some(changes) => Ok(Some(with_changes(&sender.borrow(), changes))),
        None => read_all(&replica).map(Some),
    };
    match newer {
        Ok(None) => {}
        Ok(Some((mut cluster, highest))) => {
            *known = highest;
            let was_history = sender.borrow().is_history;
            cluster.is_history = was_history && is_history(&cluster.map, shards.parts().node, replica.id);
            // If this binary does not support the cluster version, the task that runs the node stops it.
            let _ = shards.versions().observe(cluster.map.cluster_version());
            sender.send_replace(Arc::new(cluster));
        }
        Err(error) => tracing::error!(%error, "cannot read the local replica of the meta shard"),
    }
    drop(replica);
    if applied.changed().await.is_err() {
        tokio::time::sleep(REPLICA_POLL_INTERVAL).await;
    }
}

/// Whether `map` is from before `meta_replica` was assigned to the node `own`.
fn is_history(map: &ShardMap, own: NodeId, meta_replica: ReplicaId) -> bool {
    let Some(node) = map.node(own) else { return true };
    // The node's record names only its first replica.
    let is_mentioned = node.meta_replica == meta_replica
        || map.is_retired(meta_replica)
        || map.replicas_on(own).any(|(_, replica)| replica == meta_replica);
    !is_mentioned && node.state != NodeState::Left
}

/// Returns a copy of `known` with `changes` applied.
fn with_changes(known: &ClusterMetadata, changes: RecentChanges) -> (ClusterMetadata, Timestamp) {
    let mut next = known.clone();
    next.apply_rows(&changes.rows);
    (next.complete(changes.highest_stamp), changes.highest_stamp)
}

/// Reads all metadata. Also returns the timestamp up to which the result is complete.
fn read_all(replica: &Replica) -> Result<(ClusterMetadata, Timestamp), StoreError> {
    // Read the timestamp before any row, because changes applied during the scan may or may not be included.
    let highest = replica.store.state(|state| state.highest_stamp);
    let mut cluster = ClusterMetadata::default();
    let mut range = KeyRange::system();
    let bounds = ScanOptions::newest(knob(Knob::MetadataRows, PAGE_ROWS), PAGE_BYTES);
    loop {
        let page = replica.store.range(&range, &bounds)?;
        cluster.apply_rows(&page.rows);
        match page.next {
            Some(next) => range.start = next,
            None => break,
        }
    }
    Ok((cluster.complete(highest), highest))
}

impl ClusterMetadata {
    /// Returns true for a former member that must stop. The replicas of a lost node could serve the keys of a
    /// recovered shard, so it must stop even while other shards list them.
    pub fn is_released(&self, node: NodeId) -> bool {
        self.lost_nodes.contains(&node) || membership::is_gone(&self.map, node)
    }

    /// Applies rows to the snapshot. A row that this binary cannot parse is logged and does not affect the
    /// others.
    fn apply_rows(&mut self, rows: &[(Key, Version)]) {
        let mut has_holds = false;
        for (key, version) in rows {
            let value = version.value.as_deref();
            if let Err(error) = self.map.set(key, value, version.stamp) {
                tracing::error!(%error, "cannot parse a record of the cluster metadata");
            }
            let Some(system) = SystemKey::parse(key) else { continue };
            if let Err(error) = self.access.set(&system, value) {
                tracing::error!(?key, %error, "cannot parse an access control record");
            }
            if let Err(error) = self.backups.set(&system, value) {
                tracing::error!(?key, %error, "cannot parse a backup record");
            }
            has_holds |=
                matches!(system, SystemKey::DataJob(_) | SystemKey::HistoryCuts | SystemKey::Recovery(_));
            match system {
                SystemKey::UserIncarnation(user) => {
                    let incarnations = Arc::make_mut(&mut self.user_incarnations);
                    match value {
                        Some(_) => incarnations.insert(user, version.stamp),
                        None => incarnations.remove(&user),
                    };
                }
                SystemKey::DataJob(job) => {
                    if let Err(error) = self.data_jobs.set(job, value) {
                        tracing::error!(job, %error, "cannot parse the record of a data job");
                    }
                }
                SystemKey::Scrub(shard) => {
                    let scrubbed = Arc::make_mut(&mut self.scrubbed);
                    match value {
                        Some(_) => scrubbed.insert(shard, version.stamp),
                        None => scrubbed.remove(&shard),
                    };
                }
                SystemKey::Feed(name) => {
                    match value.map(FeedRecord::decode).transpose() {
                        Ok(Some(feed)) => _ = Arc::make_mut(&mut self.feeds).insert(name, feed),
                        Ok(None) => _ = Arc::make_mut(&mut self.feeds).remove(&name),
                        Err(error) => tracing::error!(feed = name, %error, "cannot parse a feed"),
                    }
                    self.backups
                        .holds
                        .set_feed_holds(self.feeds.values().filter_map(FeedRecord::hold).collect());
                }
                SystemKey::DataJobCounter => self.data_jobs.set_last_id(value),
                SystemKey::Recovery(shard) => match value.map(ShardRecovery::decode).transpose() {
                    Ok(Some(record)) => _ = Arc::make_mut(&mut self.recoveries).insert(shard, record),
                    Ok(None) => _ = Arc::make_mut(&mut self.recoveries).remove(&shard),
                    Err(error) => tracing::error!(%shard, %error, "cannot parse the record of a recovery"),
                },
                SystemKey::LastRecovery => self.recovered_at = version.stamp,
                SystemKey::HistoryCuts => match HistoryCuts::decode(value.unwrap_or_default()) {
                    Ok(cuts) => self.cuts = Arc::new(cuts),
                    Err(error) => tracing::error!(%error, "cannot parse the record of history cuts"),
                },
                SystemKey::LostNode(node) => _ = Arc::make_mut(&mut self.lost_nodes).insert(node),
                SystemKey::Schema(name) => {
                    if let Err(error) = self.schemas.set(&name, value) {
                        tracing::error!(schema = name, %error, "cannot parse a schema");
                    }
                }
                SystemKey::Fence => match Fences::decode(value) {
                    Ok(fences) => self.fences = fences,
                    Err(error) => tracing::error!(%error, "cannot parse the state of the write fence"),
                },
                SystemKey::Formation => match value.map(FormationRecord::decode).transpose() {
                    Ok(record) => self.formation = record.map(Arc::new),
                    Err(error) => tracing::error!(%error, "cannot parse the state of cluster formation"),
                },
                _ => {}
            }
        }
        if has_holds {
            // A rebuilt shard must hold its history before the end of its recovery tells the cut where that starts.
            let rebuilt =
                self.recoveries.values().filter(|record| record.stamp != 0).map(|record| UndoHold {
                    since: Timestamp(record.stamp),
                    until_ms: u64::MAX,
                    ranges: record.range.iter().filter_map(|span| range_of(span.clone()).ok()).collect(),
                });
            let holds = self.data_jobs.holds().into_iter().chain(self.cuts.holds()).chain(rebuilt);
            self.backups.holds.set_undo_holds(holds.collect());
        }
    }

    fn complete(mut self, highest: Timestamp) -> ClusterMetadata {
        self.map.raise_version(highest);
        let (settings, bad) = self.map.settings();
        for error in bad {
            tracing::warn!(%error, "cannot parse a setting; using its default");
        }
        ClusterMetadata { settings, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::{JobRecord, NodeRecord, ReplicaRecord, ReplicaRole};

    #[test]
    fn only_metadata_from_before_the_own_replica_is_history() {
        let mut map = ShardMap::default();
        let mut set = |key: SystemKey, value: Vec<u8>| {
            map.set(&key.key(), Some(value.as_slice()), Timestamp(1)).unwrap();
            [10, 20, 30].map(|replica| is_history(&map, NodeId(4), ReplicaId(replica)))
        };
        let record = |node: u64, state: &str| {
            NodeRecord { node, state: state.to_owned(), meta_replica: node + 6, ..NodeRecord::default() }
                .encode_to_vec()
        };
        assert_eq!(set(SystemKey::Node(NodeId(1)), record(1, "member")), [true; 3]);
        assert_eq!(set(SystemKey::Node(NodeId(4)), record(4, "member")), [false, true, true]);
        let add = ReplicaRecord { replica: 20, node: 4, role: ReplicaRole::RoleLearner.into() };
        let job = JobRecord { id: 1, shard: 0, add: Some(add), ..JobRecord::default() };
        assert_eq!(set(SystemKey::Job(ShardId::META), job.encode_to_vec()), [false, false, true]);
        assert_eq!(set(SystemKey::Retired(ReplicaId(20)), Vec::new()), [false, false, true]);
        assert_eq!(set(SystemKey::Node(NodeId(4)), record(4, "left")), [false; 3]);
    }
}
