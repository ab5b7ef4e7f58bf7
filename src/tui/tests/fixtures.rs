//! Sample clusters for the monitor's tests.

use nodenomad_model::wire::{NodeRecord, PlanRecord, PlannedMove, ReplicaRecord, ReplicaRole, ShardRecord};
use nodenomad_net::wire::{
    Event, EventKind, Link, LoadSample, MapReply, MigrationStatus, MonitorReply, NodeLoad, NodeStatus,
    RedisStatus, ReplicaStatus, ShardLoad,
};
use nodenomad_view::clients::{ClientList, ClientView};

pub const NOW_MS: u64 = 1_800_000_000_000;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// A healthy cluster after one minute of load. It has the meta shard and `shards` user shards, each on three
/// nodes.
pub fn healthy(nodes: u64, shards: u64) -> (MapReply, MonitorReply) {
    let ids = 1..=nodes;
    let on = |shard: u64| (0..nodes.min(3)).map(move |n| (shard + n) % nodes + 1);
    let record = |shard: u64| {
        let replica = |node: u64| ReplicaRecord {
            replica: shard * 100 + node,
            node,
            role: ReplicaRole::RoleVoter.into(),
        };
        let begin = |n: u64| [&[0x10][..], format!("user/{n:02}").as_bytes()].concat().into();
        ShardRecord {
            shard,
            start: match shard {
                0 => vec![0].into(),
                1 => vec![0x10].into(),
                _ => begin(shard - 1),
            },
            end: match shard {
                0 => vec![0x10].into(),
                last if last == shards => Default::default(),
                _ => begin(shard),
            },
            epoch: 4,
            replicas: on(shard).map(replica).collect(),
            ring_position: shard.wrapping_mul(0x9E37_79B9_7F4A_7C15),
            by_itself: false,
        }
    };
    let zones = ["a", "b", "c"];
    let map = MapReply {
        version: 118,
        cluster_id: "c0ffee".to_owned(),
        nodes: ids
            .clone()
            .map(|node| NodeRecord {
                node,
                quic: format!("10.0.0.{node}:7300"),
                zone: zones[(node as usize - 1) % 3].to_owned(),
                weight: 100,
                state: "member".to_owned(),
                ..NodeRecord::default()
            })
            .collect(),
        shards: (0..=shards).map(record).collect(),
        ..MapReply::default()
    };
    let replica = |shard: u64, node: u64| ReplicaStatus {
        shard,
        replica: shard * 100 + node,
        state: if on(shard).next() == Some(node) { "leader" } else { "follower" }.to_owned(),
        term: 9,
        applied_index: 91_000 + node,
        last_index: 91_004,
        flushed_index: 88_120,
        keys: 120_000 + shard,
        bytes: (40 + shard) * MIB,
        epoch: 4,
        watermark: (NOW_MS - 300_000) << 16,
        ..ReplicaStatus::default()
    };
    let status = |node: u64| NodeStatus {
        node,
        version: "0.1.0".to_owned(),
        state: "up".to_owned(),
        uptime_ms: 1_000_000 * node,
        free_bytes: 50 * GIB,
        reserve_bytes: 256 * MIB,
        disk_bytes: 100 * GIB,
        processors: 2,
        memory_bytes: 200 * MIB + node * MIB,
        certificate_until_ms: NOW_MS + 88 * 24 * 3_600_000,
        certificate_life_ms: 90 * 24 * 3_600_000,
        // The first two nodes have a Redis gateway.
        redis: (node <= 2)
            .then(|| RedisStatus { address: format!("10.0.0.{node}:7379"), ..RedisStatus::default() }),
        links: (1..=nodes)
            .filter(|to| *to != node)
            .map(|to| Link { node: to, round_trip_us: 300 * (to + node) })
            .collect(),
        replicas: (0..=shards)
            .filter(|shard| on(*shard).any(|on| on == node))
            .map(|shard| replica(shard, node))
            .collect(),
        ..NodeStatus::default()
    };
    let dip = |number: u64| (number % 24).abs_diff(12);
    let moment = |number: u64| LoadSample {
        number,
        at_ms: NOW_MS - (60 - number) * 1000,
        lasted_ms: 1000,
        read_counts: vec![0, 0, 12_000 - dip(number) * 900, 3_000, 200, 30 + number % 19 * 7],
        write_counts: vec![0, 0, 0, 400, 1_500 - dip(number + 7) * 110, 100, 5 + dip(number + 3)],
    };
    let response = MonitorReply {
        node: 1,
        term: 7,
        now_ms: NOW_MS,
        nodes: ids.clone().map(status).collect(),
        node_loads: ids
            .map(|node| NodeLoad {
                node,
                cpu_permille: 220 * node,
                clock_ahead_ms: node as i64 - 2,
                redis_per_s: 1_500 * node,
            })
            .collect(),
        shard_loads: (1..=shards)
            .map(|shard| ShardLoad { shard, operations_per_s: 100 * shard, p99_us: 2_000 + 300 * shard })
            .collect(),
        moments: (1..=60).map(moment).collect(),
        replicas: 3,
        ..MonitorReply::default()
    };
    (map, response)
}

/// Marks a node as unresponsive for several seconds.
pub fn mark_silent(response: &mut MonitorReply, node: u64) {
    let status = response.nodes.iter_mut().find(|status| status.node == node).expect("it is there");
    (status.silent_ms, status.state) = (7_000, "silent".to_owned());
}

/// A cluster of five nodes, one of which is draining, with migrations in every state and some events.
pub fn busy() -> (MapReply, MonitorReply) {
    let (mut map, mut response) = healthy(5, 12);
    map.nodes[3].state = "draining".to_owned();
    response.nodes[2].free_bytes = 9 * GIB;
    let migration = |id: u64, shard: u64, stage: &str, state: &str, percent: u64| MigrationStatus {
        id,
        shard,
        source_node: 4,
        target_node: 3,
        stage: stage.to_owned(),
        state: state.to_owned(),
        bytes_done: percent * 12 * MIB,
        bytes_total: 1200 * MIB,
        bytes_per_s: if state == "running" { 48 * MIB } else { 0 },
        left_ms: if state == "running" { (100 - percent) * 250 } else { 0 },
        started_at_ms: NOW_MS - 40_000 - id * 1000,
        ..MigrationStatus::default()
    };
    response.migrations = vec![
        MigrationStatus {
            ended_at_ms: NOW_MS - 9_000,
            write_pause_us: 12_300,
            undo_left_ms: 51_000,
            p99_before_us: 4_000,
            p99_during_us: 6_100,
            ..migration(39, 2, "cleanup", "done", 100)
        },
        migration(40, 3, "transfer", "running", 71),
        migration(41, 4, "transfer", "paused", 28),
        MigrationStatus {
            reason: "n3 receives 2 already".to_owned(),
            ..migration(42, 6, "prepare", "waiting", 0)
        },
    ];
    let moves = |over| PlannedMove { shard: 3, from_node: 4, to_node: 3, migration: 40, over };
    response.plans = vec![PlanRecord {
        id: 8,
        moves: vec![moves(true), moves(false), moves(false)],
        ..PlanRecord::default()
    }];
    let event = |number: u64, kind: EventKind, shard: u64, node: u64, node_before: u64| Event {
        number,
        at_ms: NOW_MS - 30_000 + number * 1000,
        kind: kind.into(),
        shard,
        node,
        node_before,
    };
    response.events = vec![
        event(1, EventKind::EventSilent, 0, 5, 0),
        event(2, EventKind::EventLeader, 5, 1, 5),
        event(3, EventKind::EventBack, 0, 5, 0),
    ];
    (map, response)
}

/// One client with costly scans, and nineteen light ones.
pub fn clients() -> ClientList {
    let scanner = ClientView {
        user: "etl".to_owned(),
        address: "10.0.1.9".to_owned(),
        protocol: "redis".to_owned(),
        requests_per_s: 42.0,
        bytes_per_s: 4e7,
        work: 1.62,
        share: 0.81,
        p99_us: 93_000,
        in_progress: 4,
        prefix: Some("events/".to_owned()),
        ..ClientView::default()
    };
    let light = |n: usize| ClientView {
        user: format!("web{n}"),
        address: format!("10.0.2.{n}"),
        protocol: ["native", "grpc"][n % 2].to_owned(),
        requests_per_s: 900.0,
        bytes_per_s: 2e5,
        work: 0.02,
        share: 0.01,
        p99_us: 1_100,
        prefix: Some(["user/", "cart/", "order/"][n % 3].to_owned()),
        ..ClientView::default()
    };
    ClientList { clients: [scanner].into_iter().chain((1..20).map(light)).collect(), unknown: Vec::new() }
}
