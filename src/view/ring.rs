//! The view model of the placement ring: the positions of shards, and each node's share of the replicas.

use prost::Message;
use serde::Serialize;

use nodenomad_model::wire::ShardRecord;
use nodenomad_net::wire::{MapReply, Row, StatusReply};

use super::cluster::Cluster;

#[derive(Serialize)]
pub struct RingView {
    pub map_epoch: u64,
    pub nodes: Vec<NodeShare>,
    pub shards: Vec<ShardPosition>,
}

/// A node's actual share of all user shard replicas, and its target share according to its weight.
#[derive(Serialize)]
pub struct NodeShare {
    pub node: u64,
    pub zone: String,
    pub weight: u32,
    pub replicas: u64,
    pub leaders: u64,
    pub share_percent: f64,
    pub want_percent: f64,
}

#[derive(Serialize)]
pub struct ShardPosition {
    /// 16 hexadecimal digits.
    pub position: String,
    pub shard: u64,
    pub nodes: Vec<u64>,
}

impl RingView {
    /// `stored` has the shard records, because the routing map does not include ring positions.
    pub fn new(map: &MapReply, status: &StatusReply, stored: &[Row]) -> RingView {
        let cluster = Cluster::new(map, status);
        let shards: Vec<_> = cluster.shards().into_iter().filter(|shard| shard.id != 0).collect();
        let replicas_on = |node: u64| {
            shards.iter().flat_map(|shard| &shard.replicas).filter(|r| r.node == node).count() as u64
        };
        let nodes = cluster.nodes();
        let replicas: u64 = nodes.iter().map(|node| replicas_on(node.id)).sum();
        let weights: u64 = nodes.iter().map(|node| u64::from(node.weight)).sum();
        let percent = |part: u64, whole: u64| (part * 1_000 / whole.max(1)) as f64 / 10.0;
        let shares = nodes.iter().map(|node| NodeShare {
            node: node.id,
            zone: node.locality(),
            weight: node.weight,
            replicas: replicas_on(node.id),
            leaders: shards.iter().filter(|shard| shard.leader == Some(node.id)).count() as u64,
            share_percent: percent(replicas_on(node.id), replicas),
            want_percent: percent(node.weight.into(), weights),
        });
        let mut records: Vec<ShardRecord> =
            stored.iter().filter_map(|row| ShardRecord::decode(row.value.clone()).ok()).collect();
        records.retain(|shard| shard.shard != 0);
        records.sort_by_key(|shard| (shard.ring_position, shard.shard));
        let positions = records.iter().map(|shard| ShardPosition {
            position: format!("{:016x}", shard.ring_position),
            shard: shard.shard,
            nodes: shard.replicas.iter().map(|replica| replica.node).collect(),
        });
        RingView { map_epoch: map.version, nodes: shares.collect(), shards: positions.collect() }
    }
}
