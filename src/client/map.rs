//! The client's cached shard map, which routes each key to a shard and its replicas.
//!
//! A map is built from a response only if the whole response is valid. Lookups take logarithmic time. The map
//! may be stale: a node rejects a request that was routed with an outdated map, and the client then fetches
//! the map again.

use std::collections::BTreeMap;
use std::sync::Arc;

use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::class::Classes;
use nodenomad_model::metadata::map::NodeState;
use nodenomad_model::wire::{ReplicaRole, RestoreRecord, ShardRecord};
use nodenomad_net::transport::Address;
use nodenomad_net::wire::{MapPlacement, MapReply};

/// One version of the shard map.
#[derive(Clone, Debug, Default)]
pub struct ClusterMap {
    /// The map's version, which increases with every change.
    pub version: u64,
    /// The ID of the cluster that the map describes.
    pub cluster_id: String,
    /// The cluster version that the member which sent the map knew.
    #[doc(hidden)]
    pub cluster_version: u32,
    created_at_ms: Option<u64>,
    restored: Option<RestoreRecord>,
    classes: Classes,
    placement: Option<Box<MapPlacement>>,
    members: BTreeMap<NodeId, Member>,
    hosts: BTreeMap<NodeId, String>,
    by_start: BTreeMap<Key, Arc<Route>>,
    by_shard: BTreeMap<ShardId, Arc<Route>>,
}

/// One member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The member's QUIC address.
    pub address: Address,
    /// The address of the member's HTTP listener.
    pub http: String,
    /// The member's failure zone, or `REGION/ZONE` if it has a region. See [`nodenomad_model::metadata::locality`].
    pub zone: String,
    /// The member's weight, which determines its relative share of the replicas.
    pub weight: u32,
    /// Whether the member is being drained: its replicas are migrating to other members.
    pub draining: bool,
}

/// A shard, its key range and its replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    /// The shard's ID.
    pub shard: ShardId,
    /// The keys that the shard holds.
    pub range: KeyRange,
    /// The shard's epoch, which increases when its range or its replicas change.
    pub epoch: u64,
    /// The shard's replicas, both voters and learners.
    pub replicas: Vec<RouteReplica>,
}

/// One replica of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteReplica {
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The node that hosts the replica.
    pub node: NodeId,
    /// Whether the replica is a Raft voter. Otherwise it is a learner.
    pub voter: bool,
}

impl ClusterMap {
    /// Builds a map from a response. The error describes the invalid part.
    pub(super) fn from_wire(reply: MapReply) -> Result<ClusterMap, &'static str> {
        // The map keeps the records of nodes that have left, including the first node.
        let created_at_ms = reply.nodes.iter().map(|node| node.joined_at_ms).min();
        let hosts = reply.nodes.iter().map(|node| (NodeId(node.node), node.host.clone())).collect();
        let members = reply.nodes.into_iter().filter(|node| node.state != NodeState::Left.name());
        let members = members.map(|node| {
            let (address, draining) = (Address(node.quic), node.state == NodeState::Draining.name());
            let (http, zone, weight) = (node.http, node.zone, node.weight);
            (NodeId(node.node), Member { address, http, zone, weight, draining })
        });
        let mut map = ClusterMap {
            version: reply.version,
            cluster_id: reply.cluster_id,
            cluster_version: reply.cluster_version,
            created_at_ms,
            restored: reply.restored,
            placement: reply.placement,
            classes: Classes::from_wire(reply.classes.as_ref()),
            members: members.collect(),
            hosts,
            ..ClusterMap::default()
        };
        for record in reply.shards {
            let route = Arc::new(Route::from_wire(record)?);
            map.by_start.insert(route.range.start.clone(), Arc::clone(&route));
            map.by_shard.insert(route.shard, route);
        }
        Ok(map)
    }

    /// Returns this map with an additional member, of which only the address is known.
    pub(super) fn with_member(&self, node: NodeId, address: Address) -> ClusterMap {
        let member = Member { address, http: String::new(), zone: String::new(), weight: 0, draining: false };
        let mut map = self.clone();
        map.members.insert(node, member);
        map
    }

    /// When the cluster was created, in milliseconds since 1970. None of its timestamps is older.
    pub fn created_at_ms(&self) -> Option<u64> {
        self.created_at_ms
    }

    /// Returns when some of `keys` were last restored from a backup of another cluster, in milliseconds since 1970.
    /// A watch that resumes from an earlier timestamp misses the changes that were made in that cluster.
    pub fn restored_at_ms(&self, keys: &KeyRange) -> Option<u64> {
        self.restored.as_ref()?.history_starts_ms(keys)
    }

    /// Returns the data classes of key prefixes.
    pub fn classes(&self) -> &Classes {
        &self.classes
    }

    /// Returns the labels of the nodes and the replica counts that classes set, if there are any.
    #[doc(hidden)]
    pub fn placement(&self) -> Option<&MapPlacement> {
        self.placement.as_deref()
    }

    /// Returns the shard that holds `key` according to this map.
    pub fn route(&self, key: &Key) -> Option<&Arc<Route>> {
        let (_, route) = self.by_start.range(..=key).next_back()?;
        route.range.contains(key).then_some(route)
    }

    /// Returns the shard that holds the keys just below `end`. If `end` is `None`, returns the shard that
    /// holds the highest keys.
    pub fn route_below(&self, end: Option<&Key>) -> Option<&Arc<Route>> {
        let (_, route) = match end {
            Some(end) => self.by_start.range(..end).next_back()?,
            None => self.by_start.last_key_value()?,
        };
        let reaches = match (&route.range.end, end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(found), Some(wanted)) => found >= wanted,
        };
        reaches.then_some(route)
    }

    /// Returns the shard with this ID.
    pub fn shard(&self, shard: ShardId) -> Option<&Arc<Route>> {
        self.by_shard.get(&shard)
    }

    /// Returns all shards in key order.
    pub fn shards(&self) -> impl Iterator<Item = &Arc<Route>> {
        self.by_start.values()
    }

    /// Returns all members, ordered by node ID.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members.iter().map(|(node, member)| (*node, member))
    }

    /// Returns the host name of a member, which is empty if it is unknown.
    #[doc(hidden)]
    pub fn host(&self, node: NodeId) -> &str {
        self.hosts.get(&node).map_or("", String::as_str)
    }

    /// Returns the member with this ID.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        self.members.get(&node)
    }
}

impl Route {
    fn from_wire(record: ShardRecord) -> Result<Route, &'static str> {
        let start = Key::from_internal(record.start).map_err(|_| "a shard has an invalid start key")?;
        let end = Some(record.end).filter(|end| !end.is_empty()).map(Key::from_internal).transpose();
        let range = KeyRange::new(start, end.map_err(|_| "a shard has an invalid end key")?);
        let replicas = record.replicas.iter().map(|replica| RouteReplica {
            replica: ReplicaId(replica.replica),
            node: NodeId(replica.node),
            voter: replica.role() == ReplicaRole::RoleVoter,
        });
        let replicas = replicas.collect();
        Ok(Route { shard: ShardId(record.shard), range, epoch: record.epoch, replicas })
    }
}
