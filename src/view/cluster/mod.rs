//! View models of shards, nodes and cluster health, built from the shard map and the nodes' status reports.
//!
//! This module is pure and sends no requests. The last report of a silent node is never shown as current. The
//! field names are part of the stable `-o json` output.

pub mod regions;
pub mod problems;

use std::collections::{BTreeMap, HashMap, HashSet};

use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::locality::Locality;
use nodenomad_model::metadata::map::NodeState;
use nodenomad_model::reports::state::{NodeCondition, ReplicaState};
use nodenomad_model::schedule::placement::META_VOTERS_MAX;
use nodenomad_model::schedule::voters;
use nodenomad_model::wire::{NodeRecord, ReplicaRecord, ReplicaRole, ShardRecord};
use nodenomad_net::wire::{MapReply, NodeEvidence, NodeStatus, ReplicaStatus, StatusReply};
use serde::Serialize;

use super::classes::{self, ClassView};
use super::escape;
use super::message::HealthMessage;
use super::workers::WorkerView;
use problems::links::{RECONNECT_MS, unreachable_address};
use problems::{Evidence, Problem, ProblemKind};
use regions::{RegionView, regions};

/// A node that has not reported for longer than this is shown as silent.
pub const SILENT_AFTER_MS: u64 = 3_000;
/// Disk usage that triggers a warning, in percent.
pub(crate) const DISK_WARNING_PERCENT: u64 = 85;
/// Replicas that take less than this percentage of a disk are not what fills it.
const SMALL_DATA_PERCENT: u64 = 10;

/// One shard, as `shard ls` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ShardView {
    pub id: u64,
    /// The first key. A key that is not text is in `start_b64` instead.
    pub start: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_b64: Option<String>,
    /// The exclusive end key, or `None` if the range has no end.
    pub end: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_b64: Option<String>,
    pub epoch: u64,
    /// The leader's node, or `None` if the shard has no leader.
    pub leader: Option<u64>,
    pub replicas: Vec<ReplicaView>,
    /// The number of replicas that the shard's class asks for. `None` if the setting `replicas` applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<u64>,
    pub bytes: u64,
    pub keys: u64,
}

/// One replica of a shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReplicaView {
    pub node: u64,
    pub replica: u64,
    /// `voter` or `learner`.
    pub role: &'static str,
    pub state: ReplicaState,
    pub term: u64,
    pub applied_index: u64,
    pub last_index: u64,
    pub flushed_index: u64,
}

/// One node, as `node ls` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NodeView {
    pub id: u64,
    /// Unique among the members; see [`super::node_names`].
    pub name: String,
    pub addr: String,
    /// Why no peer reaches the node at `addr`. Absent unless that is the case.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address_failure: Option<String>,
    /// The node has reported that it reaches no quorum, or loses many packets.
    #[serde(skip)]
    pub is_cut_off: bool,
    pub http: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    pub zone: String,
    pub state: NodeCondition,
    pub leaders: u64,
    pub replicas: u64,
    /// The replicas that a drain has yet to move. Absent unless the node is draining. Every member keeps a replica of
    /// the meta shard until it is removed, so that one counts only while it votes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicas_to_drain: Option<u64>,
    pub bytes: u64,
    pub weight: u32,
    /// The labels, as `KEY=VALUE`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub labels: Vec<String>,
    pub version: String,
    pub uptime_ms: u64,
    pub silent_ms: Option<u64>,
    pub wal_bytes: u64,
    pub memtable_bytes: u64,
    /// Free disk space, including the reserve.
    pub free_bytes: u64,
    pub reserve_bytes: u64,
    /// The size of the data disk, or 0 if unknown.
    #[serde(skip)]
    pub disk_bytes: u64,
    /// The node's Redis gateway, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redis: Option<RedisView>,
}

/// The status of a node's Redis gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RedisView {
    /// HOST:PORT
    pub addr: String,
    pub connections: u64,
    /// Number of commands served since the node started.
    pub commands: u64,
    /// Number of those commands that returned an error.
    pub errors: u64,
}

/// A summary of the cluster's health, as `status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Health {
    pub cluster_id: String,
    pub healthy: bool,
    /// False if no leader of the meta shard has a quorum. The figures then come from the members' own reports.
    pub quorum: bool,
    /// Why the cluster is not healthy.
    #[serde(skip)]
    pub problems: Vec<Problem>,
    pub nodes: u64,
    pub nodes_up: u64,
    pub shards: u64,
    pub leaderless: u64,
    pub under_replicated: u64,
    pub map_epoch: u64,
    /// Empty if no node has a region.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub regions: Vec<RegionView>,
    /// The writes that nodes have accepted and not delivered. Absent if there are none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbox: Option<OutboxView>,
    /// The prefixes that have a data class.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<ClassView>,
    /// Nodes whose disks are full. They reject writes that add data.
    pub full_disks: Vec<u64>,
    /// Time until the first node certificate expires, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub certificate_left_ms: Option<u64>,
    /// The addresses of the Redis gateways on nodes that are up.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub redis: Vec<String>,
    /// The snapshot time of the latest backup, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_time_ms: Option<u64>,
    /// The snapshot time of the oldest backup, in milliseconds since 1970.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_oldest_ms: Option<u64>,
    /// The first and last time to which the backup log can restore.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_log_ms: Option<(u64, u64)>,
    /// The background tasks of the nodes that are up. Their problems do not affect `healthy`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub workers: Vec<WorkerView>,
}

/// The outboxes of all nodes, according to their last reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct OutboxView {
    /// A write with two copies counts twice.
    pub writes: u64,
    pub bytes: u64,
    pub oldest_ms: u64,
}

/// The shard map and the nodes' reports, indexed for lookup.
pub struct Cluster<'a> {
    map: &'a MapReply,
    statuses: BTreeMap<u64, &'a NodeStatus>,
    /// Each node's report on each of its replicas.
    reports: HashMap<(u64, u64), &'a ReplicaStatus>,
    /// The leader of each shard according to the map.
    leader_hints: HashMap<u64, u64>,
    /// The observations of the nodes that are up.
    observed: BTreeMap<u64, &'a NodeEvidence>,
    /// Each node with the voters that it reports as lagging.
    lagging: HashSet<(u64, u64)>,
}

impl<'a> Cluster<'a> {
    pub fn new(map: &'a MapReply, status: &'a StatusReply) -> Cluster<'a> {
        Cluster::from_statuses(map, &status.nodes)
    }

    /// Like [`Cluster::new`], from the nodes' individual reports.
    pub fn from_statuses(map: &'a MapReply, nodes: &'a [NodeStatus]) -> Cluster<'a> {
        let reports = nodes
            .iter()
            .flat_map(|node| node.replicas.iter().map(|replica| ((node.node, replica.replica), replica)));
        let reports = reports.collect();
        let statuses = nodes.iter().map(|node| (node.node, node)).collect();
        let hints = map.leaders.iter().filter(|hint| hint.node != 0);
        let leader_hints = hints.map(|hint| (hint.shard, hint.node)).collect();
        Cluster { map, statuses, reports, leader_hints, observed: BTreeMap::new(), lagging: HashSet::new() }
    }

    /// Adds the nodes' observations. Those of a silent node are out of date, and are ignored.
    pub fn with_evidence(self, evidence: &'a [NodeEvidence]) -> Cluster<'a> {
        let current = evidence.iter().filter(|evidence| self.is_up(evidence.node));
        let observed: BTreeMap<u64, &'a NodeEvidence> =
            current.map(|evidence| (evidence.node, evidence)).collect();
        let mut lagging = HashSet::new();
        for (node, evidence) in &observed {
            lagging.extend(evidence.lagging_replicas.iter().map(|replica| (*node, *replica)));
        }
        Cluster { observed, lagging, ..self }
    }

    /// The observations of the nodes that are up, by node.
    pub fn observed(&self) -> &BTreeMap<u64, &'a NodeEvidence> {
        &self.observed
    }

    /// All shards ordered by ID, starting with the meta shard.
    pub fn shards(&self) -> Vec<ShardView> {
        let mut shards: Vec<ShardView> = self.map.shards.iter().map(|shard| self.shard(shard)).collect();
        shards.sort_by_key(|shard| shard.id);
        shards
    }

    /// All nodes ordered by ID, except those that have left.
    pub fn nodes(&self) -> Vec<NodeView> {
        self.nodes_with(&self.shards())
    }

    /// Like [`Cluster::nodes`], with the shards already computed.
    pub fn nodes_with(&self, shards: &[ShardView]) -> Vec<NodeView> {
        let counts = ReplicaCounts::of(shards);
        let present = self.map.nodes.iter().filter(|node| node.state != NodeState::Left.name());
        let names = super::node_names::all(self.map);
        let mut nodes: Vec<NodeView> =
            present.map(|node| self.node(node, &names[&node.node], &counts)).collect();
        nodes.sort_by_key(|node| node.id);
        nodes
    }

    /// Computes the cluster's health. `replicas` is the replication factor.
    pub fn health(&self, replicas: u64) -> Health {
        let shards = self.shards();
        self.health_with(Evidence {
            outage: None,
            replicas,
            nodes: &self.nodes_with(&shards),
            shards: &shards,
            observed: &self.observed,
        })
    }

    /// Like [`Cluster::health`], with the shards and nodes already computed.
    pub fn health_with(&self, evidence: Evidence<'_>) -> Health {
        let Evidence { nodes, shards, .. } = evidence;
        let problems = problems::find(evidence);
        let full_disks = problems.iter().filter(|problem| problem.kind == ProblemKind::DiskFull);
        let full_disks = full_disks.filter_map(Problem::node).map(|node| node.0).collect();
        Health {
            cluster_id: self.map.cluster_id.clone(),
            healthy: !nodes.is_empty() && problems.is_empty(),
            quorum: evidence.outage.is_none(),
            nodes: nodes.len() as u64,
            nodes_up: nodes.len() as u64 - ProblemKind::NodeDown.count_in(&problems),
            shards: shards.len() as u64,
            leaderless: ProblemKind::ShardWithoutLeader.count_in(&problems),
            under_replicated: ProblemKind::ShardUnderReplicated.count_in(&problems),
            problems,
            map_epoch: self.map.version,
            regions: regions(nodes, shards),
            classes: classes::views(self.map, &self.nodes_up()),
            full_disks,
            outbox: self.outbox(),
            certificate_left_ms: self.certificate_left_ms(),
            redis: nodes
                .iter()
                .filter(|node| node.is_up())
                .filter_map(|node| node.redis.as_ref().map(|redis| redis.addr.clone()))
                .collect(),
            backup_time_ms: None,
            backup_oldest_ms: None,
            backup_log_ms: None,
            workers: Vec::new(),
        }
    }

    fn outbox(&self) -> Option<OutboxView> {
        let outboxes = || self.statuses.values().filter_map(|status| status.outbox.as_deref());
        Some(OutboxView {
            writes: outboxes().map(|outbox| outbox.pending + outbox.copies).sum(),
            bytes: outboxes().map(|outbox| outbox.bytes).sum(),
            oldest_ms: outboxes().map(|outbox| outbox.oldest_ms).max()?,
        })
    }

    /// The reports of the nodes that are up.
    pub fn nodes_up(&self) -> Vec<&'a NodeStatus> {
        self.statuses.values().copied().filter(|status| self.is_up(status.node)).collect()
    }

    /// Time until the first certificate expires, measured by each node's own clock.
    fn certificate_left_ms(&self) -> Option<u64> {
        let with_one = self.statuses.values().filter(|status| status.certificate_until_ms > 0);
        with_one.map(|status| status.certificate_until_ms.saturating_sub(status.wall_ms)).min()
    }

    fn shard(&self, shard: &ShardRecord) -> ShardView {
        let mut replicas: Vec<ReplicaView> =
            shard.replicas.iter().map(|replica| self.replica(shard.shard, replica)).collect();
        replicas.sort_by_key(|replica| (replica.node, replica.replica));
        let leader = self.leader(shard);
        for replica in &mut replicas {
            if leader.is_some_and(|leader| self.is_lagging(leader, replica)) {
                replica.state = ReplicaState::Silent;
            }
        }
        let reports = || shard.replicas.iter().filter_map(|replica| self.report(shard.shard, replica));
        let leader_report = reports().find(|report| report.is_leader());
        let bytes = leader_report.map_or_else(|| reports().map(|r| r.bytes).max().unwrap_or(0), |r| r.bytes);
        let keys = leader_report.map_or_else(|| reports().map(|r| r.keys).max().unwrap_or(0), |r| r.keys);
        let (start, start_b64) = bound(&shard.start).unwrap_or_default();
        let (end, end_b64) = bound(&shard.end).unwrap_or_default();
        let id = shard.shard;
        let copies = self.map.placement.as_ref().and_then(|placement| {
            let index = placement.shards.binary_search_by_key(&id, |known| known.shard).ok()?;
            Some(placement.shards[index].copies)
        });
        ShardView {
            id,
            start,
            start_b64,
            end,
            end_b64,
            epoch: shard.epoch,
            leader,
            replicas,
            copies,
            bytes,
            keys,
        }
    }

    /// Whether a replica seems healthy to its own node, but makes no progress according to its leader.
    fn is_lagging(&self, leader: u64, replica: &ReplicaView) -> bool {
        self.lagging.contains(&(leader, replica.replica))
            && replica.state.is_healthy()
            && self.statuses.get(&replica.node).is_some_and(|status| status.uptime_ms >= RECONNECT_MS)
    }

    /// The shard's leader: the replica that claims leadership in the highest term, or else the leader in the
    /// map if that node is up. A shard without a quorum has no leader.
    fn leader(&self, shard: &ShardRecord) -> Option<u64> {
        let voters = || shard.replicas.iter().filter(|replica| replica.role() != ReplicaRole::RoleLearner);
        if 2 * voters().filter(|replica| self.is_up(replica.node)).count() <= voters().count() {
            return None;
        }
        let claims_leadership = |replica: &&ReplicaRecord| {
            self.report(shard.shard, replica).is_some_and(ReplicaStatus::is_leader)
        };
        let term =
            |replica: &&ReplicaRecord| self.report(shard.shard, replica).map_or(0, |report| report.term);
        let claimed =
            shard.replicas.iter().filter(claims_leadership).max_by_key(term).map(|replica| replica.node);
        claimed.or_else(|| self.leader_hints.get(&shard.shard).copied().filter(|node| self.is_up(*node)))
    }

    fn replica(&self, shard: u64, replica: &ReplicaRecord) -> ReplicaView {
        let report = self.report(shard, replica);
        let state = match report {
            Some(report) => report.condition(),
            None if self.is_up(replica.node) => ReplicaState::Missing,
            None => ReplicaState::Silent,
        };
        let role = match replica.role() {
            ReplicaRole::RoleLearner => "learner",
            ReplicaRole::RoleVoter | ReplicaRole::RoleUnspecified => "voter",
        };
        let known = |of: fn(&ReplicaStatus) -> u64| report.map_or(0, of);
        ReplicaView {
            node: replica.node,
            replica: replica.replica,
            role,
            state,
            term: known(|r| r.term),
            applied_index: known(|r| r.applied_index),
            last_index: known(|r| r.last_index),
            flushed_index: known(|r| r.flushed_index),
        }
    }

    fn node(&self, record: &NodeRecord, name: &str, counts: &ReplicaCounts) -> NodeView {
        let status = self.statuses.get(&record.node);
        let state = match status {
            Some(status) if self.is_up(record.node) => match status.condition() {
                NodeCondition::Up if record.state == NodeState::Draining.name() => NodeCondition::Draining,
                condition => condition,
            },
            _ => NodeCondition::Silent,
        };
        let observed = self.observed.get(&record.node).copied();
        let stored = status.map_or(0, |status| status.replicas.iter().map(|replica| replica.bytes).sum());
        let mut labelled = self.map.placement.iter().flat_map(|placement| &placement.nodes);
        let Locality { region, zone } = Locality::parse(&record.zone);
        let replicas = counts.replicas.get(&record.node).copied().unwrap_or(0);
        NodeView {
            id: record.node,
            name: name.to_owned(),
            addr: record.quic.clone(),
            address_failure: observed.and_then(unreachable_address).map(|address| address.failure.clone()),
            is_cut_off: observed.is_some_and(|observed| !observed.cut_off.is_empty()),
            http: record.http.clone(),
            region: (!region.is_empty()).then(|| region.to_owned()),
            zone: zone.to_owned(),
            state,
            leaders: counts.leaders.get(&record.node).copied().unwrap_or(0),
            replicas,
            replicas_to_drain: (record.state == NodeState::Draining.name())
                .then(|| replicas - u64::from(counts.meta_learners.contains(&record.node))),
            bytes: stored,
            weight: record.weight,
            labels: labelled
                .find(|known| known.node == record.node)
                .map_or_else(Vec::new, |known| known.labels.clone()),
            version: status.map_or(String::new(), |status| status.version.clone()),
            uptime_ms: status.map_or(0, |status| status.uptime_ms),
            silent_ms: status.map(|status| status.silent_ms),
            wal_bytes: status.map_or(0, |status| status.wal_bytes),
            memtable_bytes: status.map_or(0, |status| status.memtable_bytes),
            free_bytes: status.map_or(0, |status| status.free_bytes),
            reserve_bytes: status.map_or(0, |status| status.reserve_bytes),
            disk_bytes: status.map_or(0, |status| status.disk_bytes),
            redis: status.and_then(|status| status.redis.as_ref()).map(|redis| RedisView {
                addr: redis.address.clone(),
                connections: redis.connections,
                commands: redis.commands,
                errors: redis.errors,
            }),
        }
    }

    pub fn is_up(&self, node: u64) -> bool {
        self.statuses.get(&node).is_some_and(|status| {
            status.silent_ms < SILENT_AFTER_MS && status.condition() != NodeCondition::Silent
        })
    }

    /// A node's report on its replica of a shard, if the node is up.
    fn report(&self, shard: u64, replica: &ReplicaRecord) -> Option<&'a ReplicaStatus> {
        let report = self.reports.get(&(replica.node, replica.replica))?;
        (report.shard == shard && self.is_up(replica.node)).then_some(*report)
    }
}

/// How many replicas and leaders each node has.
#[derive(Default)]
struct ReplicaCounts {
    replicas: BTreeMap<u64, u64>,
    leaders: BTreeMap<u64, u64>,
    /// The nodes whose replica of the meta shard does not vote.
    meta_learners: HashSet<u64>,
}

impl ReplicaCounts {
    fn of(shards: &[ShardView]) -> ReplicaCounts {
        let mut counts = ReplicaCounts::default();
        for shard in shards {
            shard.replicas.iter().for_each(|replica| *counts.replicas.entry(replica.node).or_default() += 1);
            shard.leader.into_iter().for_each(|leader| *counts.leaders.entry(leader).or_default() += 1);
            if shard.id == 0 {
                let learners = shard.replicas.iter().filter(|replica| replica.role == "learner");
                counts.meta_learners.extend(learners.map(|replica| replica.node));
            }
        }
        counts
    }
}

impl Health {
    /// Whether the meta leader has supplied the reports, so that further requests to it can succeed.
    pub fn is_from_leader(&self) -> bool {
        self.quorum && ProblemKind::LeaderOutOfReach.count_in(&self.problems) == 0
    }

    /// Says why no leader of the meta shard has a quorum, if none has.
    pub fn outage(&self) -> Option<&HealthMessage> {
        self.problems.iter().find(|problem| problem.kind == ProblemKind::NoQuorum)?.message()
    }
}

impl NodeView {
    /// The zone, or `REGION/ZONE` if the node has a region.
    pub fn locality(&self) -> String {
        Locality { region: self.region.as_deref().unwrap_or_default(), zone: &self.zone }.to_string()
    }

    /// The number of replicas in tables and messages, which is 0 for a drained node.
    pub fn shown_replicas(&self) -> u64 {
        self.replicas_to_drain.unwrap_or(self.replicas)
    }

    /// Whether a report of the node is known. Otherwise its sizes, version and uptime are unknown.
    pub fn has_report(&self) -> bool {
        self.silent_ms.is_some()
    }

    /// Whether the node is serving requests.
    pub fn is_up(&self) -> bool {
        matches!(self.state, NodeCondition::Up | NodeCondition::Draining)
    }

    /// Whether an optional request to the node is likely to get a response, instead of delaying a report until its timeout.
    pub fn is_responsive(&self) -> bool {
        self.is_up() && !self.is_cut_off
    }

    /// Whether the node's free disk space is below its reserve.
    pub fn is_full(&self) -> bool {
        self.is_up() && self.reserve_bytes > 0 && self.free_bytes < self.reserve_bytes
    }

    /// The free disk space beyond the reserve.
    pub fn spare_bytes(&self) -> u64 {
        self.free_bytes.saturating_sub(self.reserve_bytes)
    }

    /// Whether the disk is nearly full, but not with replicas or the log. Deleting keys or adding nodes frees little.
    pub fn is_filled_by_other_files(&self) -> bool {
        let percent = self.disk_bytes / 100;
        self.spare_bytes() < (100 - DISK_WARNING_PERCENT) * percent
            && self.bytes < SMALL_DATA_PERCENT * percent
            && !self.is_filled_by_log()
    }

    /// Whether the write-ahead log takes more than a third of the used disk space. Its unflushed rows can count as
    /// another third or more.
    pub(crate) fn is_filled_by_log(&self) -> bool {
        self.wal_bytes > self.disk_bytes.saturating_sub(self.free_bytes) / 3
    }
}

impl ShardView {
    /// The number of voters that are running, and that their leader does not report as lagging.
    pub fn healthy_voters(&self) -> u64 {
        let is_healthy = |replica: &&ReplicaView| replica.role == "voter" && replica.state.is_healthy();
        self.replicas.iter().filter(is_healthy).count() as u64
    }

    /// The target number of voters in a cluster with `members` nodes and the replication factor `replicas`.
    pub fn target_voters(&self, replicas: u64, members: u64) -> u64 {
        let wanted = if self.id == 0 { META_VOTERS_MAX } else { self.copies.unwrap_or(replicas) as usize };
        let current = self.replicas.iter().filter(|replica| replica.role == "voter").count();
        voters::target(wanted, members as usize, current) as u64
    }

    /// The first key, formatted for display.
    pub fn display_start(&self) -> String {
        display_bound(self.start.as_deref(), self.start_b64.as_deref())
    }

    /// The end key, formatted for display.
    pub fn display_end(&self) -> String {
        display_bound(self.end.as_deref(), self.end_b64.as_deref())
    }
}

fn display_bound(text: Option<&str>, b64: Option<&str>) -> String {
    match (text, b64) {
        (Some(text), _) if !text.is_empty() => escape::short(text.as_bytes(), 24),
        (None, Some(b64)) => format!("b64:{}", escape::short(b64.as_bytes(), 20)),
        _ => "-".to_owned(),
    }
}

/// Converts a shard boundary to the key that users see, as text or as base64. Returns `None` for an unbounded
/// end.
fn bound(internal: &[u8]) -> Option<(Option<String>, Option<String>)> {
    if internal.is_empty() {
        return None;
    }
    if let Some(key) = Key::from_internal(internal.to_vec().into()).ok().filter(Key::is_hidden) {
        return Some((Some(String::from_utf8_lossy(&key.display_name()).into_owned()), None));
    }
    // User keys start where system keys end. In the notation for system keys, that is after all keys with the
    // prefix `_/`.
    let name: &[u8] = match internal {
        start if start == Key::FIRST.as_bytes() => nodenomad_model::data::key::SYSTEM_PREFIX,
        end => &end[1..],
    };
    Some(escape::text_or_b64(name))
}

#[cfg(test)]
mod tests;
