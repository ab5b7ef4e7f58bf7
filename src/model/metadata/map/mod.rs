//! The shard map (routing table): the cluster's members, the shard that owns each key, and the locations of
//! its replicas.
//!
//! The map is built from the rows of the meta shard and updated one row at a time ([`ShardMap::set`]). Every
//! node and client holds a copy. A copy can be stale, so requests carry epochs that the shards check.
//!
//! Guarantees: the same rows produce the same map, in any order. Rows of kinds that this release does not
//! know are ignored. This module does not repair anything (see `job`), make decisions (see `placement`), or
//! hold secrets.
//!
//! ## Invariants and what guards each
//!
//! - A complete map has exactly one shard for each key, and gaps and overlaps are detected: guarded by
//!   `tests::complete_map_has_one_shard_for_each_key`, `tests::gaps_and_overlaps_are_detected`.
//! - An invalid row changes nothing and does not affect other rows: guarded by
//!   `tests::damaged_rows_are_errors_not_panics`, `tests::misfiled_records_and_unknown_states_are_rejected`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;

use super::class::{ClassError, Classes, PrefixClass};
use super::config::{ConfigError, Settings};
use super::locality::Locality;
use super::system::SystemKey;
use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyError, KeyRange};
use crate::id::{NodeId, PlanId, ReplicaId, ShardId};
use crate::version::{ClusterVersion, UpgradeStage, VersionRange, upgrade_stage};
use crate::wire::{
    ClassRecord, JobRecord, LabelsRecord, NodeRecord, PlanRecord, ReplicaRecord, ReplicaRole, ShardRecord,
    TierRecord, VersionRecord,
};

/// The weight of an ordinary node, and of a node whose record has no weight.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The maximum weight, ten times the default. Larger weights in records are clamped to it.
pub const WEIGHT_MAX: u32 = 1_000;

/// The cluster as its metadata describes it. Clones share unchanged data (copy-on-write).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ShardMap {
    version: Timestamp,
    cluster_id: String,
    nodes: Arc<BTreeMap<NodeId, Node>>,
    labels: Arc<BTreeMap<NodeId, LabelsRecord>>,
    tiers: Arc<BTreeMap<ShardId, TierRecord>>,
    shards: Arc<BTreeMap<ShardId, Shard>>,
    by_start: Arc<BTreeSet<(Key, ShardId)>>,
    jobs: BTreeMap<ShardId, JobRecord>,
    plans: BTreeMap<PlanId, PlanRecord>,
    retired: Arc<BTreeSet<ReplicaId>>,
    config: BTreeMap<String, String>,
    cluster_version: VersionRecord,
    classes: Classes,
}

/// A node that has joined the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    /// The node's ID.
    pub id: NodeId,
    /// The address for members and native clients, as `HOST:PORT`.
    pub quic: String,
    /// The HTTP address, as `HOST:PORT`.
    pub http: String,
    /// The host name that the node last reported, if any.
    pub host: String,
    /// The failure domain, as the label of a [`Locality`]. All nodes without a zone share the unnamed zone.
    pub zone: String,
    /// The node's share of the replicas, in percent of an ordinary node's share; from 1 to [`WEIGHT_MAX`].
    pub weight: u32,
    /// When the node joined, in milliseconds since the Unix epoch.
    pub joined_at_ms: u64,
    /// The node's membership state.
    pub state: NodeState,
    /// The ID of the meta shard replica that was reserved for the node when it joined.
    pub meta_replica: ReplicaId,
    /// The cluster versions that the node's release supported when it last reported them.
    pub versions: VersionRange,
}

/// A node's membership state. It does not say whether the node is reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// A regular member.
    Member,
    /// Still a member, but its user shards are to be moved to other nodes.
    Draining,
    /// No longer a member. Its replicas do not count, and it can never rejoin with this ID.
    Left,
}

/// A range of keys and the replicas that hold it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The shard's ID.
    pub id: ShardId,
    /// The keys that the shard owns.
    pub range: KeyRange,
    /// The version of the shard's configuration. Requests carry it so that a shard can detect a stale map.
    pub epoch: u64,
    /// The shard's voters and learners.
    pub replicas: Vec<Replica>,
    /// The position on the hash ring where the search for candidate nodes starts. It is chosen at random when
    /// the shard is created.
    pub ring_position: u64,
    /// True if the shard resulted from an automatic split, and can therefore be merged automatically.
    pub by_itself: bool,
}

/// One replica of a shard on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The replica's ID, which is also its Raft member ID.
    pub id: ReplicaId,
    /// The node that holds the replica.
    pub node: NodeId,
    /// The replica's Raft role.
    pub role: Role,
}

/// The Raft role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Votes and counts toward quorums.
    Voter,
    /// Replicates the log but does not vote.
    Learner,
}

/// The reason why a metadata record is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The record is not a valid protobuf message.
    #[error("the record cannot be decoded")]
    Decode(#[from] prost::DecodeError),
    /// The record contains an invalid key.
    #[error("the record contains an invalid key")]
    Key(#[from] KeyError),
    /// The record should be UTF-8 text but is not.
    #[error("the record is not UTF-8 text")]
    Text,
    /// The ID in the record does not match the record's key.
    #[error("the ID in the record does not match its key")]
    Misfiled,
    /// The record has an unknown node state.
    #[error("the node state `{0}` is unknown to this release")]
    NodeState(String),
    /// The record has an unknown replica role.
    #[error("a replica's role is unknown to this release")]
    Role,
    /// The record has an invalid class.
    #[error("the class is invalid: {0}")]
    Class(#[from] ClassError),
}

/// The error for an invalid row of the meta shard. The map is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the cluster metadata record {key:?} is damaged")]
pub struct MapError {
    /// The key of the row.
    pub key: Key,
    /// Why the row is invalid.
    pub source: RecordError,
}

/// A way in which the shards fail to cover every key exactly once.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CoverageProblem {
    /// No shard owns this range.
    #[error("no shard owns {0:?}")]
    Gap(KeyRange),
    /// Two shards own the same range.
    #[error("{first} and {second} both own {range:?}")]
    Overlap {
        /// One of the two shards.
        first: ShardId,
        /// The other shard.
        second: ShardId,
        /// The keys that both shards claim.
        range: KeyRange,
    },
    /// The shard's range is empty.
    #[error("{0} has an empty key range")]
    Empty(ShardId),
}

impl ShardMap {
    /// Builds the map from rows of the meta shard.
    ///
    /// # Errors
    ///
    /// Fails if a row of a known kind is invalid.
    pub fn from_rows<V: AsRef<[u8]>>(
        rows: impl IntoIterator<Item = (Key, V, Timestamp)>,
    ) -> Result<ShardMap, MapError> {
        let mut map = ShardMap::default();
        for (key, value, stamp) in rows {
            map.set(&key, Some(value.as_ref()), stamp)?;
        }
        Ok(map)
    }

    /// Applies the current value of one row, written at `stamp`; `None` means that the row was deleted.
    ///
    /// # Errors
    ///
    /// Fails if the row is of a known kind and is invalid. The map is then unchanged.
    pub fn set(&mut self, key: &Key, value: Option<&[u8]>, stamp: Timestamp) -> Result<(), MapError> {
        self.set_row(key, value, stamp).map_err(|source| MapError { key: key.clone(), source })?;
        self.raise_version(stamp);
        Ok(())
    }

    fn set_row(&mut self, key: &Key, value: Option<&[u8]>, stamp: Timestamp) -> Result<(), RecordError> {
        let text = || -> Result<String, RecordError> {
            let text = std::str::from_utf8(value.unwrap_or_default()).map_err(|_| RecordError::Text)?;
            Ok(text.to_owned())
        };
        match SystemKey::parse(key) {
            Some(SystemKey::ClusterId) => self.cluster_id = text()?,
            Some(SystemKey::ClusterVersion) => {
                self.cluster_version = VersionRecord::decode(value.unwrap_or_default())?;
            }
            Some(SystemKey::Config(name)) => {
                set_or_remove(&mut self.config, name, value.map(|_| text()).transpose()?)
            }
            Some(SystemKey::Node(id)) => {
                let node = value.map(NodeRecord::decode).transpose()?.map(Node::try_from).transpose()?;
                check_id_matches(node.as_ref().is_none_or(|node| node.id == id))?;
                set_or_remove(Arc::make_mut(&mut self.nodes), id, node);
            }
            Some(SystemKey::Labels(node)) => {
                let record = value.map(LabelsRecord::decode).transpose()?;
                set_or_remove(Arc::make_mut(&mut self.labels), node, record);
            }
            Some(SystemKey::Tier(shard)) => {
                let record = value.map(TierRecord::decode).transpose()?;
                set_or_remove(Arc::make_mut(&mut self.tiers), shard, record);
            }
            Some(SystemKey::Shard(id)) => {
                let shard = value.map(ShardRecord::decode).transpose()?.map(Shard::try_from).transpose()?;
                check_id_matches(shard.as_ref().is_none_or(|shard| shard.id == id))?;
                let start = |shard: &Shard| (shard.range.start.clone(), id);
                let (old, new) = (self.shards.get(&id).map(start), shard.as_ref().map(start));
                if old != new {
                    let by_start = Arc::make_mut(&mut self.by_start);
                    old.map(|old| by_start.remove(&old));
                    by_start.extend(new);
                }
                set_or_remove(Arc::make_mut(&mut self.shards), id, shard);
            }
            Some(SystemKey::Job(shard)) => {
                let job = value.map(JobRecord::decode).transpose()?;
                check_id_matches(job.as_ref().is_none_or(|job| job.shard == shard.0))?;
                set_or_remove(&mut self.jobs, shard, job);
            }
            Some(SystemKey::Plan(id)) => {
                let plan = value.map(PlanRecord::decode).transpose()?;
                check_id_matches(plan.as_ref().is_none_or(|plan| plan.id == id.0))?;
                set_or_remove(&mut self.plans, id, plan);
            }
            Some(SystemKey::Class(prefix)) => match value.map(ClassRecord::decode).transpose()? {
                Some(record) => {
                    check_id_matches(record.prefix == prefix)?;
                    self.classes.insert(PrefixClass::from_record(&record)?);
                }
                None => self.classes.remove(&prefix),
            },
            Some(SystemKey::ClassesVersion) => self.classes.set_version(stamp),
            Some(SystemKey::Retired(replica)) => {
                let retired = Arc::make_mut(&mut self.retired);
                _ = if value.is_some() { retired.insert(replica) } else { retired.remove(&replica) };
            }
            Some(
                SystemKey::Next(_)
                | SystemKey::SealedCa
                | SystemKey::Fence
                | SystemKey::Schema(_)
                | SystemKey::SchemaVersion(..)
                | SystemKey::Formation
                | SystemKey::Token(_)
                | SystemKey::Migration(_)
                | SystemKey::Access
                | SystemKey::User(_)
                | SystemKey::Role(_)
                | SystemKey::Script(_)
                | SystemKey::View(_)
                | SystemKey::Feed(_)
                | SystemKey::Hold(_)
                | SystemKey::BackupSchedule
                | SystemKey::BackupLog
                | SystemKey::BackupRuns
                | SystemKey::ConfigHistory
                | SystemKey::LastBackup
                | SystemKey::LastRestore
                | SystemKey::Credential(_)
                | SystemKey::UserIncarnation(_)
                | SystemKey::DataJob(_)
                | SystemKey::DataJobCounter
                | SystemKey::ScheduleHashes
                | SystemKey::LogHashes
                | SystemKey::Scrub(_)
                | SystemKey::Recovery(_)
                | SystemKey::LostNode(_)
                | SystemKey::LastRecovery
                | SystemKey::HistoryCuts,
            )
            | None => {}
        }
        Ok(())
    }

    /// Raises the map's version to at least `stamp`. After rebuilding a map from rows, call this with the
    /// meta shard's highest timestamp, because deleted rows leave no timestamp behind.
    pub fn raise_version(&mut self, stamp: Timestamp) {
        self.version = self.version.max(stamp);
    }

    /// Returns the highest timestamp seen. Of two maps of the same cluster, the one with the higher version
    /// is newer.
    pub fn version(&self) -> Timestamp {
        self.version
    }

    /// Returns the cluster ID, which is empty until it is known.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns the cluster version, which determines the behavior and the formats that all members use.
    pub fn cluster_version(&self) -> ClusterVersion {
        ClusterVersion::of_cluster(&self.cluster_version)
    }

    /// Returns true if the cluster version is pinned until an administrator releases it.
    pub fn is_version_held(&self) -> bool {
        self.cluster_version.held
    }

    /// Returns the progress of the upgrade to the next cluster version.
    pub fn upgrade(&self) -> UpgradeStage {
        let members = self.members().map(|node| (node.id, node.versions));
        upgrade_stage(self.cluster_version(), self.cluster_version.held, members)
    }

    /// Returns the data classes of key prefixes.
    pub fn classes(&self) -> &Classes {
        &self.classes
    }

    /// Returns this map with other classes, to predict the effects of a change.
    pub fn with_classes(&self, classes: Classes) -> ShardMap {
        ShardMap { classes, ..self.clone() }
    }

    /// Returns the shard that owns `key`.
    pub fn shard_of(&self, key: &Key) -> Option<&Shard> {
        let below = self.by_start.range(..=(key.clone(), ShardId(u64::MAX)));
        let shard = below.last().and_then(|(_, id)| self.shards.get(id));
        shard.filter(|shard| shard.range.contains(key))
    }

    /// Returns the shards that overlap `range`, in key order.
    pub fn shards_in<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Shard> {
        let first = self.shard_of(&range.start).map_or(&range.start, |shard| &shard.range.start);
        let shards = self.by_start.range((first.clone(), ShardId(0))..).map(|(_, id)| &self.shards[id]);
        let within = move |shard: &&Shard| range.end.as_ref().is_none_or(|end| shard.range.start < *end);
        shards.take_while(within).filter(|shard| !shard.range.intersection(range).is_empty())
    }

    /// Returns the shard with this ID.
    pub fn shard(&self, id: ShardId) -> Option<&Shard> {
        self.shards.get(&id)
    }

    /// Returns all shards, sorted by ID. The meta shard is first.
    pub fn shards(&self) -> impl Iterator<Item = &Shard> {
        self.shards.values()
    }

    /// Returns the node with this ID, even if it has left.
    pub fn node(&self, id: NodeId) -> Option<&Node> {
        self.nodes.get(&id)
    }

    /// Returns the region of a node. It is empty if the node has none or is unknown.
    pub fn region(&self, id: NodeId) -> &str {
        self.node(id).map_or("", |node| Locality::parse(&node.zone).region)
    }

    /// Returns the labels of a node, as `KEY=VALUE`, sorted by key.
    pub fn labels(&self, node: NodeId) -> &[String] {
        self.labels.get(&node).map_or(&[], |record| &record.labels)
    }

    /// Returns true if a node has this `KEY=VALUE` label.
    pub fn has_label(&self, node: NodeId, label: &str) -> bool {
        self.labels(node).iter().any(|known| known == label)
    }

    /// Returns the stored labels of a node, including those of its last start.
    pub fn labels_record(&self, node: NodeId) -> Option<&LabelsRecord> {
        self.labels.get(&node)
    }

    /// Returns the use and tier of the shards for which they are recorded.
    pub fn tiers(&self) -> &BTreeMap<ShardId, TierRecord> {
        &self.tiers
    }

    /// Returns all nodes, sorted by ID, including those that have left.
    pub fn nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.values()
    }

    /// Returns true if the two maps share the same node table, which means that one derives from the other
    /// and no node has changed. This only compares pointers.
    pub fn shares_nodes(&self, other: &ShardMap) -> bool {
        Arc::ptr_eq(&self.nodes, &other.nodes)
    }

    /// Returns the cluster's members, including draining nodes.
    pub fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes().filter(|node| node.state != NodeState::Left)
    }

    /// Returns the job that is in progress on `shard`.
    pub fn job(&self, shard: ShardId) -> Option<&JobRecord> {
        self.jobs.get(&shard)
    }

    /// Returns all jobs, sorted by shard.
    pub fn jobs(&self) -> impl Iterator<Item = &JobRecord> {
        self.jobs.values()
    }

    /// Returns all migration plans, oldest first, including finished plans.
    pub fn plans(&self) -> impl Iterator<Item = &PlanRecord> {
        self.plans.values()
    }

    /// Returns true if this replica was permanently removed, so that its data must be deleted. Mere absence
    /// from the map does not imply this.
    pub fn is_retired(&self, replica: ReplicaId) -> bool {
        self.retired.contains(&replica)
    }

    /// Returns the replicas that `node` should have open: those in the map and those that jobs are about to
    /// add.
    pub fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = (ShardId, ReplicaId)> {
        let listed = self.shards.values().flat_map(|shard| shard.replicas.iter().map(move |r| (shard.id, r)));
        let listed = listed.filter(move |(_, r)| r.node == node).map(|(shard, r)| (shard, r.id));
        let pending = self.jobs.values().filter_map(|job| Some((ShardId(job.shard), job.add.as_ref()?)));
        let pending = pending.filter(move |(_, add)| add.node == node.0);
        let all = listed.chain(pending.map(|(shard, add)| (shard, ReplicaId(add.replica))));
        all.filter(|(_, replica)| !self.is_retired(*replica)).collect::<BTreeSet<_>>().into_iter()
    }

    /// Returns the settings, and an error for each stored setting that is not understood.
    pub fn settings(&self) -> (Settings, Vec<ConfigError>) {
        Settings::from_rows(self.config.iter().map(|(name, value)| (name.as_str(), value.as_str())))
    }

    /// Returns the value of a setting if a user has set it, even to its default. An invalid row counts as missing.
    pub fn explicit_setting(&self, name: &str) -> Option<u64> {
        super::config::setting(name).ok()?.parse(self.config.get(name)?).ok()
    }

    /// Returns all gaps, overlaps and empty shards. The shards should cover every key, including system keys,
    /// exactly once.
    pub fn problems(&self) -> Vec<CoverageProblem> {
        let mut problems = Vec::new();
        // The furthest end of the shards so far (`None` if unbounded), and the shard that has that end.
        let (mut end, mut reaches) = (Some(Key::FIRST), None);
        for (start, id) in self.by_start.iter() {
            let range = &self.shards[id].range;
            if range.is_empty() {
                problems.push(CoverageProblem::Empty(*id));
                continue;
            }
            match (&end, reaches) {
                (Some(end), _) if end < start => {
                    problems.push(CoverageProblem::Gap(KeyRange::new(end.clone(), Some(start.clone()))));
                }
                (end, Some(first)) if end.as_ref().is_none_or(|end| end > start) => {
                    let range = KeyRange::new(start.clone(), end.clone()).intersection(range);
                    problems.push(CoverageProblem::Overlap { first, second: *id, range });
                }
                _ => {}
            }
            let further =
                range.end.is_none() || end.as_ref().is_some_and(|end| range.end.as_ref() > Some(end));
            if end.is_some() && further {
                (end, reaches) = (range.end.clone(), Some(*id));
            }
        }
        problems.extend(end.map(|end| CoverageProblem::Gap(KeyRange::new(end, None))));
        problems
    }
}

impl Shard {
    /// Returns the shard's replica with this ID.
    pub fn replica(&self, id: ReplicaId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.id == id)
    }

    /// Returns the shard's replica on `node`.
    pub fn replica_on(&self, node: NodeId) -> Option<&Replica> {
        self.replicas.iter().find(|replica| replica.node == node)
    }

    /// Returns the shard's voting replicas.
    pub fn voters(&self) -> impl Iterator<Item = &Replica> {
        self.replicas.iter().filter(|replica| replica.role == Role::Voter)
    }
}

impl NodeState {
    /// Returns the name of the state as it is stored in a node record.
    pub fn name(self) -> &'static str {
        match self {
            NodeState::Member => "member",
            NodeState::Draining => "draining",
            NodeState::Left => "left",
        }
    }
}

impl TryFrom<NodeRecord> for Node {
    type Error = RecordError;

    fn try_from(record: NodeRecord) -> Result<Node, RecordError> {
        let known = [NodeState::Member, NodeState::Draining, NodeState::Left];
        let state = known.into_iter().find(|state| state.name() == record.state);
        let weight = if record.weight == 0 { WEIGHT_DEFAULT } else { record.weight };
        Ok(Node {
            id: NodeId(record.node),
            quic: record.quic,
            http: record.http,
            host: record.host,
            zone: record.zone,
            weight: weight.min(WEIGHT_MAX),
            joined_at_ms: record.joined_at_ms,
            meta_replica: ReplicaId(record.meta_replica),
            versions: VersionRange::from_wire(record.versions),
            state: state.ok_or(RecordError::NodeState(record.state))?,
        })
    }
}

impl From<&Node> for NodeRecord {
    fn from(node: &Node) -> NodeRecord {
        NodeRecord {
            node: node.id.0,
            quic: node.quic.clone(),
            http: node.http.clone(),
            host: node.host.clone(),
            zone: node.zone.clone(),
            weight: node.weight,
            joined_at_ms: node.joined_at_ms,
            state: node.state.name().to_owned(),
            meta_replica: node.meta_replica.0,
            versions: node.versions.to_wire(),
            last_action: None,
        }
    }
}

impl TryFrom<ShardRecord> for Shard {
    type Error = RecordError;

    fn try_from(record: ShardRecord) -> Result<Shard, RecordError> {
        let end = Some(record.end).filter(|end| !end.is_empty()).map(Key::from_internal).transpose()?;
        let replicas: Result<_, _> = record.replicas.iter().map(Replica::try_from).collect();
        Ok(Shard {
            id: ShardId(record.shard),
            range: KeyRange::new(Key::from_internal(record.start)?, end),
            epoch: record.epoch,
            replicas: replicas?,
            ring_position: record.ring_position,
            by_itself: record.by_itself,
        })
    }
}

impl From<&Shard> for ShardRecord {
    fn from(shard: &Shard) -> ShardRecord {
        ShardRecord {
            shard: shard.id.0,
            start: shard.range.start.to_bytes(),
            end: shard.range.end.as_ref().map(Key::to_bytes).unwrap_or_default(),
            epoch: shard.epoch,
            replicas: shard.replicas.iter().map(ReplicaRecord::from).collect(),
            ring_position: shard.ring_position,
            by_itself: shard.by_itself,
        }
    }
}

impl TryFrom<&ReplicaRecord> for Replica {
    type Error = RecordError;

    fn try_from(record: &ReplicaRecord) -> Result<Replica, RecordError> {
        let role = match record.role() {
            ReplicaRole::RoleVoter => Role::Voter,
            ReplicaRole::RoleLearner => Role::Learner,
            ReplicaRole::RoleUnspecified => return Err(RecordError::Role),
        };
        Ok(Replica { id: ReplicaId(record.replica), node: NodeId(record.node), role })
    }
}

impl From<&Replica> for ReplicaRecord {
    fn from(replica: &Replica) -> ReplicaRecord {
        let role = match replica.role {
            Role::Voter => ReplicaRole::RoleVoter,
            Role::Learner => ReplicaRole::RoleLearner,
        };
        ReplicaRecord { replica: replica.id.0, node: replica.node.0, role: role.into() }
    }
}

fn set_or_remove<K: Ord, V>(rows: &mut BTreeMap<K, V>, key: K, value: Option<V>) {
    match value {
        Some(value) => _ = rows.insert(key, value),
        None => _ = rows.remove(&key),
    }
}

fn check_id_matches(id_matches: bool) -> Result<(), RecordError> {
    id_matches.then_some(()).ok_or(RecordError::Misfiled)
}

#[cfg(test)]
mod tests;
