//! The topology that gateways report to Sentinel clients and, in cluster mode, to Redis Cluster clients.
//!
//! The topology is one shard with all slots. The live gateway with the lowest node ID is its primary, and the others are
//! its replicas. These roles only direct clients: every gateway serves every key, and none redirects. Clients send
//! commands such as `SCAN`, `DBSIZE` and `FUNCTION LOAD` to every primary and combine the replies, which is right only if
//! there is one.
//!
//! A gateway finds the others by querying all members on a client's request, so an idle cluster sends nothing. A member
//! that does not respond is waited for once, and then skipped until it responds again.
//!
//! ## Invariants and what guards each
//!
//! - Gateways that reach each other report the same topology, which a failed gateway leaves within seconds: guarded by
//!   `cluster::redis_gateways::the_topology_follows_the_live_gateways`.
//! - A gateway that is cut off reports no topology, because clients would drop the healthy gateways: guarded by
//!   `cluster::redis_gateways::the_topology_follows_the_live_gateways`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_gateway::{Caller, Host, ReadPurpose};
use nodenomad_model::id::NodeId;
use nodenomad_model::schedule::balance::split_points::hash_tag;
use nodenomad_resp::reply::Reply;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::peer_query::{PeerQuery, Unreachable};

/// The number of hash slots in Redis Cluster.
pub const SLOTS: u16 = 16_384;
/// How long a topology is reused. After a failure, all clients request it at once.
const TOPOLOGY_TTL: Duration = Duration::from_millis(200);
/// How long a gateway that has found few others waits for the meta shard, before it considers itself cut off.
const META_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a gateway that is cut off keeps to one guess of the primary.
const GUESS_SECONDS: u64 = 2;

/// A live gateway.
#[derive(Clone, PartialEq)]
pub struct Endpoint {
    pub node: NodeId,
    /// A name or an IP address, without brackets.
    pub host: String,
    pub port: u16,
}

/// The live gateways, starting with the primary. Not empty.
pub struct Topology(Vec<Endpoint>);

/// Finds the live gateways that respond to one kind of query.
pub struct Discovery {
    /// This gateway's address for clients, `HOST:PORT`.
    pub address: String,
    query: PeerQuery,
    last: Mutex<Option<Lookup>>,
    /// The other gateways of the last topology, except those that are cut off together with this one.
    others: parking_lot::Mutex<Vec<Endpoint>>,
}

struct Lookup {
    ended_at: Instant,
    found: Option<Arc<Topology>>,
}

impl Discovery {
    pub fn new(address: String, query: PeerQuery) -> Discovery {
        Discovery { address, query, last: Mutex::default(), others: parking_lot::Mutex::default() }
    }

    /// The current topology, or `None` if this node is cut off from the cluster.
    pub async fn topology(&self, caller: &Caller, host: &Host) -> Option<Arc<Topology>> {
        let mut last = self.last.lock().await;
        if last.as_ref().is_none_or(|last| last.ended_at.elapsed() > TOPOLOGY_TTL) {
            let found = self.query_members(caller, host).await;
            *last = Some(Lookup { ended_at: Instant::now(), found: found.map(Arc::new) });
        }
        last.as_ref()?.found.clone()
    }

    /// The gateways that probably still serve while this one is cut off. They take turns as the primary, because this
    /// node cannot tell which of them have failed.
    pub fn guess(&self, uptime: Duration) -> Option<Arc<Topology>> {
        let mut others = self.others.lock().clone();
        let turn = (uptime.as_secs() / GUESS_SECONDS).checked_rem(others.len() as u64)?;
        others.rotate_left(turn as usize);
        Some(Arc::new(Topology(others)))
    }

    async fn query_members(&self, caller: &Caller, host: &Host) -> Option<Topology> {
        let members = host.members();
        let found = join_all(members.iter().map(|node| self.query(*node, caller, host))).await;
        let responders = members.iter().zip(&found).filter(|(_, found)| found.is_ok());
        let responders: Vec<NodeId> = responders.map(|(node, _)| *node).collect();
        let mut live: Vec<Endpoint> = found.into_iter().flatten().flatten().collect();
        live.sort_unstable_by_key(|endpoint| endpoint.node);
        // The missing members may have no gateway, or this node may be on the wrong side of a partition.
        if 2 * live.len() <= members.len() {
            self.others.lock().retain(|other| !responders.contains(&other.node));
            timeout(META_TIMEOUT, caller.client(ReadPurpose::ForCaller).cluster_version())
                .await
                .ok()?
                .ok()?;
        }
        if live.is_empty() || host.is_cut_off() {
            return None;
        }
        *self.others.lock() = live.iter().filter(|other| other.node != host.node()).cloned().collect();
        Some(Topology(live))
    }

    async fn query(
        &self,
        node: NodeId,
        caller: &Caller,
        host: &Host,
    ) -> Result<Option<Endpoint>, Unreachable> {
        if node == host.node() {
            return Ok(Endpoint::parse(node, &self.address));
        }
        let address = self.query.clone().send(node, caller, host).await?;
        Ok(address.and_then(|address| Endpoint::parse(node, std::str::from_utf8(&address).ok()?)))
    }
}

impl Endpoint {
    fn parse(node: NodeId, address: &str) -> Option<Endpoint> {
        let (host, port) = address.rsplit_once(':')?;
        Some(Endpoint { node, host: host.trim_matches(['[', ']']).to_owned(), port: port.parse().ok()? })
    }
}

impl Topology {
    pub fn endpoints(&self) -> &[Endpoint] {
        &self.0
    }

    fn primary(&self) -> NodeId {
        self.0[0].node
    }

    /// The reply to `CLUSTER SLOTS`.
    pub fn slots(&self) -> Reply {
        let nodes = self.0.iter().map(|endpoint| {
            Reply::Array(vec![
                Reply::bulk(&endpoint.host),
                Reply::Integer(endpoint.port.into()),
                Reply::bulk(cluster_node_id(endpoint.node)),
                Reply::Map(Vec::new()),
            ])
        });
        Reply::Array(vec![Reply::Array(slot_bounds().into_iter().chain(nodes).collect())])
    }

    /// The reply to `CLUSTER SHARDS`. A gateway accepts TLS and plain TCP on the same port.
    pub fn shards(&self) -> Reply {
        let nodes = self.0.iter().map(|endpoint| {
            Reply::fields([
                ("id", Reply::bulk(cluster_node_id(endpoint.node))),
                ("port", Reply::Integer(endpoint.port.into())),
                ("tls-port", Reply::Integer(endpoint.port.into())),
                ("ip", Reply::bulk(&endpoint.host)),
                ("endpoint", Reply::bulk(&endpoint.host)),
                ("role", Reply::bulk(if endpoint.node == self.primary() { "master" } else { "replica" })),
                ("replication-offset", Reply::Integer(0)),
                ("health", Reply::bulk("online")),
            ])
        });
        let shard = [("slots", Reply::Array(slot_bounds().into())), ("nodes", Reply::Array(nodes.collect()))];
        Reply::Array(vec![Reply::fields(shard)])
    }

    /// A gateway's line in `CLUSTER NODES`, as the node `own` reports it. There is no cluster bus, so its port is 0.
    pub fn line(&self, endpoint: &Endpoint, own: NodeId) -> String {
        let Endpoint { node, host, port } = endpoint;
        let myself = if *node == own { "myself," } else { "" };
        let state = match *node == self.primary() {
            true => format!("master - 0 0 0 connected 0-{}", SLOTS - 1),
            false => format!("slave {} 0 0 0 connected", cluster_node_id(self.primary())),
        };
        format!("{} {host}:{port}@0 {myself}{state}", cluster_node_id(*node))
    }
}

fn slot_bounds() -> [Reply; 2] {
    [Reply::Integer(0), Reply::Integer((SLOTS - 1).into())]
}

/// A node's ID in the form of Redis Cluster.
pub fn cluster_node_id(node: NodeId) -> String {
    format!("{:040x}", node.0)
}

/// A key's hash slot: the CRC-16/XMODEM of its hash tag, or of the whole key if it has no tag.
pub fn key_slot(key: &[u8]) -> u16 {
    let shift = |crc: u16| if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
    let add = |crc: u16, byte: &u8| (0..8).fold(crc ^ (u16::from(*byte) << 8), |crc, _| shift(crc));
    hash_tag(key).map_or(key, |tag| &key[tag]).iter().fold(0, add) % SLOTS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_the_slots_of_redis() {
        let slots = ["foo", "x{foo}{y}", "{}a", "a{{b}}", ""].map(|key| key_slot(key.as_bytes()));
        assert_eq!(slots, [12182, 12182, 10875, 6215, 0]);
    }

    #[test]
    fn the_first_gateway_is_the_primary_of_the_others() {
        let endpoint = |(node, address)| Endpoint::parse(NodeId(node), address).unwrap();
        let topology = Topology([(2, "db2:7379"), (11, "[fd00::1]:7380")].map(endpoint).into());
        let zeros = "0".repeat(39);
        assert_eq!(
            Vec::from_iter(topology.endpoints().iter().map(|endpoint| topology.line(endpoint, NodeId(11)))),
            [
                format!("{zeros}2 db2:7379@0 master - 0 0 0 connected 0-16383"),
                format!("{zeros}b fd00::1:7380@0 myself,slave {zeros}2 0 0 0 connected"),
            ]
        );
    }
}
