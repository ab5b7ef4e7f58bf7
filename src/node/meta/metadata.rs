//! Reads the cluster metadata and changes it with compare-and-set on the meta shard. Only the meta leader can
//! commit changes.

use std::fmt::Display;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::job::shard_record;
use nodenomad_model::metadata::map::{NodeState, ShardMap};
use nodenomad_model::metadata::system::{Counter, Listing, SystemKey, take_ids};
use nodenomad_model::shard::fence::Fences;
use nodenomad_model::version::{ClusterVersion, UpgradeStage, VersionRange, upgrade_stage};
use nodenomad_model::wire::{
    Check, Condition, Delete, FormationRecord, JobRecord, Membership, NodeRecord, Operation, Put,
    ShardRecord, VersionRecord, Write, condition, operation, outcome,
};
use nodenomad_net::compile_once;
use nodenomad_net::containment::OnPanic;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_replication::replica::{Replica, WriteError};
use nodenomad_replication::shards::Shards;
use nodenomad_store::StoreError;
use prost::Message;

/// Maximum size of one listing of records, in bytes.
const LIST_MAX_BYTES: usize = 8 << 20;

/// Maximum number of node records that are scanned.
const MEMBERS_MAX: usize = 10_000;

/// Why a metadata operation failed.
#[derive(Debug, thiserror::Error)]
pub enum MetaError {
    /// Another writer changed a record first. Read it again and retry.
    #[error("the cluster metadata was changed concurrently")]
    Conflict,
    #[error("this node has no replica of the meta shard yet")]
    NoLocalReplica,
    #[error(transparent)]
    Rejected(#[from] WriteError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot read a record of the cluster metadata: {0}")]
    Damaged(String),
}

/// A metadata record as it was read from the store.
#[derive(Clone, Debug)]
pub struct StoredRecord {
    pub key: SystemKey,
    pub value: Bytes,
    /// The record's timestamp, for a compare-and-set.
    pub stamp: Timestamp,
}

/// A batch of conditional metadata operations that commits atomically.
#[derive(Default)]
pub struct MetadataBatch(Vec<Operation>);

/// Reads and changes the cluster metadata. Cheap to clone; clones share their state.
#[derive(Clone)]
pub struct MetadataStore(Shards);

impl MetadataBatch {
    #[cfg(test)]
    pub(super) fn keys(&self) -> Vec<Bytes> {
        self.0.iter().map(|operation| operation.key.clone()).collect()
    }

    /// Sets a record, on the condition that its timestamp is still `expected`. With `None`, the record must
    /// not exist.
    pub fn put(
        mut self,
        key: &SystemKey,
        value: impl Into<Bytes>,
        expected: Option<Timestamp>,
    ) -> MetadataBatch {
        let put = operation::Change::Put(Put { value: value.into(), ttl_ms: 0, ..Default::default() });
        self.0.push(Operation {
            key: key.key().to_bytes(),
            condition: Some(unchanged(expected)),
            change: Some(put),
        });
        self
    }

    /// Adds the condition that a record does not exist.
    pub fn absent(self, key: &SystemKey) -> MetadataBatch {
        self.check(key, None)
    }

    /// Adds the condition that a record's timestamp is still `expected`.
    pub fn check(mut self, key: &SystemKey, expected: Option<Timestamp>) -> MetadataBatch {
        let check = operation::Change::Check(Check {});
        let condition = Some(unchanged(expected));
        self.0.push(Operation { key: key.key().to_bytes(), condition, change: Some(check) });
        self
    }

    /// Like [`MetadataBatch::check`], but does nothing if the batch already has a condition on the record.
    pub fn check_once(self, key: &SystemKey, expected: Option<Timestamp>) -> MetadataBatch {
        let stored = key.key().to_bytes();
        if self.0.iter().any(|operation| operation.key == stored) { self } else { self.check(key, expected) }
    }

    /// Deletes a record, on the condition that its timestamp is still `expected`.
    pub fn delete(mut self, key: &SystemKey, expected: Timestamp) -> MetadataBatch {
        let delete = operation::Change::Delete(Delete {});
        let condition = Some(unchanged(Some(expected)));
        self.0.push(Operation { key: key.key().to_bytes(), condition, change: Some(delete) });
        self
    }
}

fn unchanged(expected: Option<Timestamp>) -> Condition {
    let kind = match expected {
        None => condition::Kind::Absent(true),
        Some(stamp) => condition::Kind::Stamp(stamp.0),
    };
    Condition { kind: Some(kind) }
}

impl MetadataStore {
    pub fn new(shards: Shards) -> MetadataStore {
        MetadataStore(shards)
    }

    /// The local replica of the meta shard.
    pub fn replica(&self) -> Result<Arc<Replica>, MetaError> {
        self.0.get(ShardId::META).ok_or(MetaError::NoLocalReplica)
    }

    /// Returns the current term if this node leads the meta shard.
    pub fn leader_term(&self) -> Option<u64> {
        let leadership = self.replica().ok()?.group.leadership();
        leadership.here.then_some(leadership.term)
    }

    /// Reads a record from the local replica, with its timestamp for a compare-and-set.
    pub fn read(&self, key: &SystemKey) -> Result<Option<(Bytes, Timestamp)>, MetaError> {
        let version = self.replica()?.store.get(&key.key(), None)?;
        Ok(version.and_then(|version| Some((version.value?, version.stamp))))
    }

    /// Reads only the timestamp of a record.
    pub fn stamp(&self, key: &SystemKey) -> Result<Option<Timestamp>, MetaError> {
        Ok(self.read(key)?.map(|(_, stamp)| stamp))
    }

    /// Returns the timestamp of a record if it still equals `known`, which was taken from a view that may be stale.
    pub fn stamp_if_equal(
        &self,
        key: &SystemKey,
        known: &impl Message,
    ) -> Result<Option<Timestamp>, MetaError> {
        Ok(self.read(key)?.filter(|(stored, _)| *stored == known.encode_to_vec()).map(|(_, stamp)| stamp))
    }

    /// Reads and decodes a record. `name` identifies the record in [`MetaError::Damaged`].
    pub fn record<R: Message + Default>(
        &self,
        key: &SystemKey,
        name: impl Display,
    ) -> Result<Option<(R, Timestamp)>, MetaError> {
        let Some((stored, stamp)) = self.read(key)? else { return Ok(None) };
        let record = R::decode(stored).map_err(|_| MetaError::Damaged(name.to_string()))?;
        Ok(Some((record, stamp)))
    }

    pub fn node(&self, node: NodeId) -> Result<Option<(NodeRecord, Timestamp)>, MetaError> {
        self.record(&SystemKey::Node(node), node)
    }

    pub fn shard(&self, shard: ShardId) -> Result<Option<(ShardRecord, Timestamp)>, MetaError> {
        self.record(&SystemKey::Shard(shard), shard)
    }

    pub fn job(&self, shard: ShardId) -> Result<Option<(JobRecord, Timestamp)>, MetaError> {
        self.record(&SystemKey::Job(shard), shard)
    }

    /// Returns the state of cluster formation and its timestamp, if the cluster has a shared secret.
    pub fn formation(&self) -> Result<Option<(FormationRecord, Timestamp)>, MetaError> {
        self.record(&SystemKey::Formation, "the state of cluster formation")
    }

    /// Returns the state of the write fence, and its timestamp for a compare-and-set.
    pub fn fences(&self) -> Result<(Fences, Option<Timestamp>), MetaError> {
        let (stored, stamp) = self.read(&SystemKey::Fence)?.unzip();
        let damaged = |_| MetaError::Damaged("the state of the write fence".to_owned());
        Ok((Fences::decode(stored.as_deref()).map_err(damaged)?, stamp))
    }

    /// Adds a new job to `change`, on the condition that its shard is still as in `map`, from which the job
    /// was planned.
    ///
    /// # Errors
    /// `Conflict` if the shard's record has changed, or the shard is being recovered. A newly elected leader may have a stale map.
    pub fn add_job(
        &self,
        change: MetadataBatch,
        map: &ShardMap,
        job: &JobRecord,
    ) -> Result<MetadataBatch, MetaError> {
        let shard = ShardId(job.shard);
        let known = ShardRecord::from(map.shard(shard).ok_or(MetaError::Conflict)?);
        let stamp = self.stamp_if_equal(&SystemKey::Shard(shard), &known)?.ok_or(MetaError::Conflict)?;
        if self.is_recovering(shard)? {
            return Err(MetaError::Conflict);
        }
        let change = change.check(&SystemKey::Shard(shard), Some(stamp));
        Ok(change.put(&SystemKey::Job(shard), job.encode_to_vec(), None))
    }

    /// The start of a recovery rewrites the shard's record, so a false result holds while that record is unchanged.
    fn is_recovering(&self, shard: ShardId) -> Result<bool, MetaError> {
        Ok(self.read(&SystemKey::Recovery(shard))?.is_some())
    }

    /// Allocates `count` new IDs as part of `change`, and returns the first.
    pub fn allocate_ids(
        &self,
        change: MetadataBatch,
        counter: Counter,
        count: u64,
    ) -> Result<(u64, MetadataBatch), MetaError> {
        let key = SystemKey::Next(counter);
        let stored = self.read(&key)?;
        let expected = stored.as_ref().map(|(_, stamp)| *stamp);
        let allocated = take_ids(stored.as_ref().map(|(value, _)| &value[..]), count);
        let (first, next) = allocated.map_err(|error| MetaError::Damaged(error.to_string()))?;
        Ok((first, change.put(&key, next, expected)))
    }

    /// Allocates the ID of a new replica as part of `change`.
    pub fn allocate_replica_id(
        &self,
        map: &ShardMap,
        change: MetadataBatch,
    ) -> Result<(ReplicaId, MetadataBatch), MetaError> {
        if planted(Bug::IdReused)
            && let Some(free) = (1..100).map(ReplicaId).find(|id| map.is_retired(*id))
            && let Some((_, stamp)) = self.read(&SystemKey::Retired(free))?
        {
            return Ok((free, change.delete(&SystemKey::Retired(free), stamp)));
        }
        let (replica, change) = self.allocate_ids(change, Counter::Replica, 1)?;
        Ok((ReplicaId(replica), change))
    }

    /// Marks replicas as permanently retired, as part of `change`.
    pub fn retire(
        &self,
        mut change: MetadataBatch,
        shard: ShardId,
        replicas: &[ReplicaId],
    ) -> Result<MetadataBatch, MetaError> {
        for replica in replicas {
            let key = SystemKey::Retired(*replica);
            if self.read(&key)?.is_none() {
                change = change.put(&key, shard.0.to_string(), None);
            }
        }
        Ok(change)
    }

    /// Returns the change that makes the shard map agree with a shard's own log, as computed by
    /// [`shard_record::map_repair`]. Returns `None` if the map already agrees, or must not be changed now.
    pub fn repair_shard_record(
        &self,
        shard: ShardId,
        membership: &Membership,
        epoch: u64,
        bounds: Option<&KeyRange>,
    ) -> Result<Option<MetadataBatch>, MetaError> {
        let name = SystemKey::Shard(shard);
        let Some((record, stamp)) = self.shard(shard)? else { return Ok(None) };
        if self.is_recovering(shard)? {
            return Ok(None);
        }
        let repaired = shard_record::map_repair(&record, membership, epoch, bounds);
        let Some(repaired) = repaired else { return Ok(None) };
        let mut change = MetadataBatch::default().put(&name, repaired.encode_to_vec(), Some(stamp));
        // While the shard has a job, leave its bounds to that job: a split updates the parent and adds the
        // child in one write.
        if (&repaired.start, &repaired.end) != (&record.start, &record.end) {
            if self.read(&SystemKey::Job(shard))?.is_some() {
                return Ok(None);
            }
            change = change.absent(&SystemKey::Job(shard));
        }
        self.retire(change, shard, &shard_record::dropped(&record, &repaired)).map(Some)
    }

    /// Lists the records of one kind in key order. Records whose key cannot be parsed are skipped.
    pub fn list(&self, listing: Listing, limit: usize) -> Result<Vec<StoredRecord>, MetaError> {
        let rows = self.replica()?.store.first_rows(&listing.range(), limit, LIST_MAX_BYTES)?;
        let stored = rows.into_iter().filter_map(|(key, version)| {
            let (key, stamp) = (SystemKey::parse(&key)?, version.stamp);
            Some(StoredRecord { key, value: version.value?, stamp })
        });
        Ok(stored.collect())
    }

    /// Replaces a job's record, on the condition that its timestamp is still `expected`.
    pub async fn rewrite_job(&self, job: &JobRecord, expected: Timestamp) -> Result<(), MetaError> {
        self.write(&SystemKey::Job(ShardId(job.shard)), job, Some(expected)).await
    }

    /// Commits one record, on the condition of [`MetadataBatch::put`].
    pub async fn write(
        &self,
        key: &SystemKey,
        record: &impl Message,
        expected: Option<Timestamp>,
    ) -> Result<(), MetaError> {
        self.commit(MetadataBatch::default().put(key, record.encode_to_vec(), expected)).await.map(drop)
    }

    /// Deletes one record. Returns whether it existed.
    pub async fn remove(&self, key: &SystemKey) -> Result<bool, MetaError> {
        let Some(stamp) = self.stamp(key)? else { return Ok(false) };
        self.commit(MetadataBatch::default().delete(key, stamp)).await?;
        Ok(true)
    }

    /// Extends `change` so that it deletes a record, if the record exists.
    pub fn delete_if_present(
        &self,
        change: MetadataBatch,
        key: &SystemKey,
    ) -> Result<MetadataBatch, MetaError> {
        Ok(match self.stamp(key)? {
            Some(stamp) => change.delete(key, stamp),
            None => change,
        })
    }

    /// Commits a batch atomically.
    #[compile_once]
    pub async fn commit(&self, change: MetadataBatch) -> Result<Timestamp, MetaError> {
        let write = Write { identity: None, epoch: 0, operations: change.0, ..Default::default() };
        let replica = self.replica()?;
        // A background task may be the caller, but the proposal modifies the replica's state.
        let outcome = OnPanic::Exit.apply_async(pin!(replica.write(write))).await?;
        match outcome.kind {
            Some(outcome::Kind::Applied(_)) => Ok(Timestamp(outcome.stamp)),
            Some(outcome::Kind::ConditionFailed(_)) => Err(MetaError::Conflict),
            other => Err(MetaError::Damaged(format!("a change was refused: {other:?}"))),
        }
    }
}

/// The cluster version. [`nodenomad_model::version`] describes the protocol.
impl MetadataStore {
    /// Returns the cluster version, and its timestamp for a compare-and-set. If the stored version is below the supported
    /// ones, the first [`MetadataStore::with_supported`] stores the lowest of them, despite a hold or absent members.
    pub fn version(&self) -> Result<(VersionRecord, Option<Timestamp>), MetaError> {
        let (record, stamp) = self.record(&SystemKey::ClusterVersion, "the cluster's version")?.unzip();
        let record: VersionRecord = record.unwrap_or_default();
        Ok((VersionRecord { version: ClusterVersion::of_cluster(&record).0, ..record }, stamp))
    }

    pub(super) async fn set_version(
        &self,
        record: &VersionRecord,
        expected: Option<Timestamp>,
    ) -> Result<(), MetaError> {
        self.write(&SystemKey::ClusterVersion, record, expected).await
    }

    /// Extends `change`, which records that a node supports these versions, so that it also rewrites the
    /// cluster version. If the version is raised concurrently, the whole change then fails. Returns the
    /// cluster version as the inner error if the node does not support it.
    pub fn with_supported(
        &self,
        change: MetadataBatch,
        supported: VersionRange,
    ) -> Result<Result<MetadataBatch, ClusterVersion>, MetaError> {
        let (record, expected) = self.version()?;
        let version = ClusterVersion(record.version);
        if !supported.contains(version) {
            return Ok(Err(version));
        }
        Ok(Ok(change.put(&SystemKey::ClusterVersion, record.encode_to_vec(), expected)))
    }

    /// Returns the stage of the upgrade to the next version, according to the latest stored records.
    pub(super) fn upgrade_stage(&self, record: &VersionRecord) -> Result<UpgradeStage, MetaError> {
        let nodes = self.list(Listing::Nodes, MEMBERS_MAX)?.into_iter();
        let nodes = nodes.map(|row| {
            let damaged = |_| MetaError::Damaged("a node".to_owned());
            NodeRecord::decode(row.value).map_err(damaged)
        });
        let members = nodes.filter(|node| !matches!(node, Ok(node) if node.state == NodeState::Left.name()));
        let supported =
            members.map(|node| node.map(|of| (NodeId(of.node), VersionRange::from_wire(of.versions))));
        let supported = supported.collect::<Result<Vec<_>, _>>()?;
        Ok(upgrade_stage(ClusterVersion(record.version), record.held, supported))
    }
}
