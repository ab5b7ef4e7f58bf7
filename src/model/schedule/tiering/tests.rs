use super::*;
use crate::id::NodeId;
use crate::schedule::placement::tests::cluster::Cluster;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const AUTO: ShardId = ShardId(2);

/// A meta leader that observes three shards, of which the second has `tier=auto`.
struct Leader {
    cluster: Cluster,
    usage: Usage,
    now_ms: u64,
    requests: u64,
    /// The number of records that were written.
    writes: usize,
}

impl Leader {
    fn new() -> Leader {
        let mut cluster = Cluster::single_node(3);
        cluster.join_ranges(&[]);
        (2..=6).for_each(|node| cluster.join(node, ""));
        (4..=6).for_each(|node| cluster.label(node, &[label::COLD]));
        cluster.set_class("000002", &["tier=auto"]);
        cluster.converge();
        Leader { cluster, usage: Usage::default(), now_ms: 1_000 * DAY_MS, requests: 0, writes: 0 }
    }

    /// Runs a round every `step_ms`, while the second shard receives `per_step` requests between two rounds.
    fn run(&mut self, duration_ms: u64, step_ms: u64, per_step: u64) {
        for _ in 0..duration_ms / step_ms {
            (self.now_ms, self.requests) = (self.now_ms + step_ms, self.requests + per_step);
            let counts = (1..=3).map(|id| {
                let requests = if ShardId(id) == AUTO { self.requests } else { 0 };
                RequestCount {
                    shard: ShardId(id),
                    replica: ReplicaId(id),
                    requests,
                    total: requests,
                    uptime_ms: 1,
                }
            });
            let (map, Cluster { settings, liveness, .. }) = (self.cluster.map(), &self.cluster);
            self.usage.observe(&map, settings, counts, self.now_ms);
            let mut updates = self.usage.updates(&map, settings, self.now_ms);
            if updates.is_empty() {
                let change = self.usage.next_change(&map, settings, liveness, self.now_ms);
                updates.extend(change.map(|(shard, record)| (shard, Some(record))));
            }
            self.writes += updates.len();
            for (shard, record) in updates {
                self.cluster.tiers.remove(&shard);
                self.cluster.tiers.extend(record.map(|record| (shard, record)));
                self.cluster.converge();
            }
        }
    }

    fn idle(&mut self, days: u64) {
        self.run(days * DAY_MS, 6 * HOUR_MS, 0);
    }

    fn is_cold(&self) -> bool {
        let voters = self.cluster.voters(AUTO.0);
        assert!(voters == [1, 2, 3] || voters == [4, 5, 6], "{voters:?}");
        voters == [4, 5, 6]
    }
}

#[test]
fn idle_shard_becomes_cold_after_the_period() {
    let mut leader = Leader::new();
    leader.run(10 * DAY_MS, HOUR_MS, 1);
    assert!(leader.writes <= 3 + 10, "one record a day, but {} were written", leader.writes);
    leader.idle(30);
    assert!(!leader.is_cold());
    leader.idle(2);
    assert!(leader.is_cold());
    assert_eq!(leader.cluster.voters(1), [1, 2, 3], "a shard without tier=auto stays");
    let map = leader.cluster.map();
    let advised = leader.usage.idle_shards(&map, 30 * DAY_MS, leader.now_ms);
    assert_eq!(Vec::from_iter(advised.iter().map(|(shard, _)| shard.id.0)), [1, 3]);
}

#[test]
fn new_leader_continues_from_the_records() {
    let mut leader = Leader::new();
    leader.run(2 * HOUR_MS, HOUR_MS, 1);
    for _ in 0..6 {
        leader.usage = Usage::default();
        leader.idle(5);
    }
    assert!(!leader.is_cold());
    leader.idle(2);
    assert!(leader.is_cold());
}

#[test]
fn requests_after_a_restart_of_the_replica_count() {
    let mut leader = Leader::new();
    leader.run(2 * HOUR_MS, HOUR_MS, 1_000_000);
    leader.requests = 0;
    leader.run(40 * DAY_MS, DAY_MS, 1);
    assert!(!leader.is_cold());
}

#[test]
fn cold_shard_returns_after_sustained_use_and_the_interval() {
    let mut leader = Leader::new();
    leader.idle(31);
    leader.run(2 * HOUR_MS, 60_000, 120);
    assert!(leader.is_cold(), "it has moved less than seven days ago");
    leader.idle(7);
    leader.run(HOUR_MS / 2, 60_000, 100_000);
    leader.run(2 * HOUR_MS, 60_000, 0);
    leader.run(2 * HOUR_MS, 60_000, 60);
    assert!(leader.is_cold(), "neither a burst nor one request per second is enough");
    leader.run(HOUR_MS + HOUR_MS / 4, 60_000, 61);
    assert!(!leader.is_cold());
}

#[test]
fn shard_stays_unless_the_cold_nodes_can_hold_it() {
    let mut leader = Leader::new();
    leader.cluster.liveness.stored_bytes.insert(AUTO, 100);
    leader.cluster.liveness.room_bytes.insert(NodeId(6), 99);
    leader.idle(31);
    assert!(!leader.is_cold());
    leader.cluster.liveness.room_bytes.clear();
    leader.idle(1);
    assert!(leader.is_cold());
}

#[test]
fn records_exist_only_with_cold_nodes_or_an_automatic_class() {
    let mut leader = Leader::new();
    leader.idle(31);
    leader.cluster.classes.remove(b"000002");
    leader.idle(1);
    assert!(!leader.is_cold() && leader.cluster.tiers.values().all(|record| !record.cold));
    (4..=6).for_each(|node| leader.cluster.label(node, &[]));
    leader.run(2 * DAY_MS, DAY_MS, 1);
    assert_eq!(leader.cluster.tiers, BTreeMap::new());
}
