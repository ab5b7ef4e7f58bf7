//! A sample cluster for unit tests.

use nodenomad_model::wire::{NodeRecord, ReplicaRecord, ReplicaRole, ShardRecord};
use nodenomad_net::wire::{MapReply, MonitorReply, NodeStatus, ReplicaStatus};
use nodenomad_view::view_model::ViewModel;

use super::observer::Observation;

pub const NOW_MS: u64 = 1_800_000_000_000;
pub const GIB: u64 = 1 << 30;

/// A healthy cluster whose `shards` user shards and meta shard are on the first three nodes, after `change`.
pub fn cluster(nodes: u64, shards: u64, change: impl FnOnce(&mut MonitorReply)) -> Observation {
    let start = |shard: u64| match shard {
        0 => vec![0],
        _ if shard > shards => Vec::new(),
        _ => [&[0x10][..], format!("user/{shard:06}").as_bytes()].concat(),
    };
    let voter =
        |shard, node| ReplicaRecord { replica: shard * 10 + node, node, role: ReplicaRole::RoleVoter.into() };
    let record = |shard| ShardRecord {
        shard,
        start: start(shard).into(),
        end: start(shard + 1).into(),
        replicas: (1..=3).map(|node| voter(shard, node)).collect(),
        ..ShardRecord::default()
    };
    let member = |node| NodeRecord { node, state: "member".to_owned(), weight: 100, ..NodeRecord::default() };
    let map = MapReply {
        nodes: (1..=nodes).map(member).collect(),
        shards: (0..=shards).map(record).collect(),
        ..MapReply::default()
    };
    let replica = |shard, node| ReplicaStatus {
        shard,
        replica: shard * 10 + node,
        state: if node == 1 { "leader" } else { "follower" }.to_owned(),
        ..ReplicaStatus::default()
    };
    let status = |node| NodeStatus {
        node,
        state: "up".to_owned(),
        disk_bytes: 100 * GIB,
        free_bytes: 50 * GIB,
        replicas: (0..=shards).filter(|_| node <= 3).map(|shard| replica(shard, node)).collect(),
        ..NodeStatus::default()
    };
    let nodes = (1..=nodes).map(status).collect();
    let mut response =
        MonitorReply { node: 1, now_ms: NOW_MS, replicas: 3, nodes, ..MonitorReply::default() };
    change(&mut response);
    Observation { model: ViewModel::new(&map, &response) }
}
