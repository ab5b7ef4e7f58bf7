use super::*;
use crate::schedule::leadership::TRANSFER_BATCH_MAX;
use crate::schedule::placement::tests::cluster::Cluster;

const PASS_MS: u64 = 5_000;
const MINUTE_MS: u64 = 60_000;
const SHARDS: u64 = 6;

/// The balancing passes of a cluster with node 1 in `us`, node 2 in `eu` and node 3 in `ap`.
struct Passes {
    cluster: Cluster,
    round_trip_us: u64,
    preferences: Preferences,
    loads: Vec<ShardLoad>,
    now_ms: u64,
}

impl Passes {
    fn new(round_trip_ms: u64) -> Passes {
        let mut cluster = Cluster::single_node(SHARDS);
        (1..).zip(["us/", "eu/", "ap/"]).for_each(|(node, label)| cluster.join(node, label));
        cluster.converge();
        let load = |shard| ShardLoad {
            shard: ShardId(shard),
            leader: NodeId(shard % 3 + 1),
            per_s: 50,
            stays: false,
        };
        let (preferences, loads) = (Preferences::default(), (1..=SHARDS).map(load).collect());
        Passes { cluster, round_trip_us: round_trip_ms * 1000, preferences, loads, now_ms: 0 }
    }

    /// Runs the passes of some minutes in which every shard receives `rates`. Returns the number of transfers.
    fn run(&mut self, minutes: u64, rates: &[(&'static str, f64)]) -> usize {
        let (map, Cluster { settings, liveness, .. }) = (self.cluster.map(), &self.cluster);
        let rates = (1..=SHARDS).map(|shard| (ShardId(shard), rates.iter().copied().collect())).collect();
        let pairs = (1..=3).flat_map(|from| (1..=3).map(move |to| (NodeId(from), NodeId(to))));
        let round_trips = pairs.map(|pair| (pair, self.round_trip_us)).collect();
        let mut count = 0;
        for _ in 0..minutes * MINUTE_MS / PASS_MS {
            self.now_ms += PASS_MS;
            self.preferences.observe(&map, settings, &self.loads, &rates, self.now_ms);
            let network = (liveness, &round_trips);
            for it in
                self.preferences.plan_transfers(&map, settings, network, &self.loads, TRANSFER_BATCH_MAX)
            {
                self.loads[it.shard.0 as usize - 1].leader = it.to;
                count += 1;
            }
        }
        count
    }

    fn led_by(&self, node: u64) -> usize {
        self.loads.iter().filter(|load| load.leader == NodeId(node)).count()
    }
}

#[test]
fn region_is_preferred_after_it_has_dominated_for_the_period() {
    let (mut passes, rates) = (Passes::new(80), [("eu", 70.0), ("us", 30.0)]);
    assert_eq!(passes.run(10, &rates), 0);
    assert_eq!((passes.run(1, &rates), passes.led_by(2)), (4, 6));
}

#[test]
fn alternating_or_sparse_requests_earn_no_preference() {
    let mut passes = Passes::new(80);
    for _ in 0..10 {
        assert_eq!(passes.run(8, &[("eu", 100.0)]) + passes.run(8, &[("us", 100.0)]), 0);
    }
    for rates in [&[("eu", 60.0), ("us", 40.0)][..], &[("eu", 0.5)], &[("", 90.0), ("eu", 10.0)]] {
        assert_eq!(Passes::new(80).run(30, rates), 0, "{rates:?}");
    }
}

#[test]
fn leaders_move_to_the_preferred_region_and_stay() {
    let mut passes = Passes::new(80);
    assert_eq!(passes.run(30, &[("eu", 100.0)]), 4);
    passes.preferences = Preferences::default();
    assert_eq!(passes.run(5, &[("eu", 100.0)]), 0, "a new meta leader keeps the leaders in place");
    assert_eq!(passes.run(30, &[("eu", 55.0), ("us", 45.0)]), 0, "half of the requests keeps the preference");
    assert_eq!(passes.run(5, &[]), 0, "so does a pause");
    assert_eq!(passes.run(30, &[("eu", 100.0)]), 0);
    assert_eq!((passes.run(30, &[("ap", 100.0)]), passes.led_by(3)), (6, 6), "each leader moves once");
    assert_eq!((passes.run(30, &[]), passes.led_by(3)), (4, 2), "idle shards are balanced by count again");
    assert!(passes.preferences.shards.is_empty());
}

#[test]
fn leaders_stay_if_the_region_is_near_or_silent_or_the_setting_is_off() {
    let (near, mut silent, mut off) = (Passes::new(10), Passes::new(80), Passes::new(80));
    silent.cluster.silence(2);
    off.cluster.settings.follow_workload_after_ms = 0;
    for mut passes in [near, silent, off] {
        assert_eq!(passes.run(30, &[("eu", 100.0)]), 0);
    }
}

#[test]
fn performance_leaders_follow_sooner_and_the_busiest_first() {
    let mut passes = Passes::new(80);
    passes.cluster.join_ranges(&[]);
    (1..=3).for_each(|node| passes.cluster.label(node, &["disk=ssd"]));
    for prefix in ["000002", "000003"] {
        passes.cluster.set_class(prefix, &["placement=performance"]);
    }
    passes.loads[2].per_s = 60;
    let before = passes.loads.clone();
    passes.run(2, &[("eu", 50.0)]);
    let has_followed = [2, 3, 5, 6].map(|shard| passes.loads[shard - 1].leader == NodeId(2));
    assert_eq!(has_followed, [true, true, false, false]);

    passes.run(10, &[("eu", 50.0)]);
    let (map, Cluster { settings, liveness, .. }) = (passes.cluster.map(), &passes.cluster);
    let round_trips = [1, 3].map(|from| ((NodeId(from), NodeId(2)), 80_000)).into();
    let transfers = passes.preferences.plan_transfers(&map, settings, (liveness, &round_trips), &before, 9);
    assert_eq!(Vec::from_iter(transfers.iter().map(|transfer| transfer.shard.0)), [3, 2, 5, 6]);
}

#[test]
fn leaders_leave_a_node_that_their_shards_have_spilled_to() {
    let mut passes = Passes::new(0);
    passes.cluster.label(3, &[crate::metadata::label::COLD]);
    passes.run(5, &[]);
    assert!(passes.loads.iter().all(|load| load.leader != NodeId(3)), "{:?}", passes.loads);
}
