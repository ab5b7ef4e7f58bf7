use super::*;

const MINUTE_MS: u64 = 60_000;
const MB: u64 = 1_000_000;

/// The growth in an hour of history, in which `used_mb(minute)` of a disk of 100 GB are used.
fn growth(used_mb: impl Fn(u64) -> Option<u64>) -> Option<DiskGrowth> {
    let point = |used: u64| LoadStep {
        covered_ms: MINUTE_MS,
        free_bytes: (100_000 - used) * MB,
        ..LoadStep::default()
    };
    let points: Vec<LoadStep> =
        (0..60).map(|minute| used_mb(minute).map(point).unwrap_or_default()).collect();
    DiskGrowth::of(&points, MINUTE_MS)
}

#[test]
fn steady_growth_is_found_despite_gaps_and_spikes() {
    let spike = |minute: u64| if minute % 10 == 9 { 20_000 } else { 0 };
    let found = growth(|minute| (minute % 7 != 3).then(|| minute * 60 + spike(minute))).unwrap();
    assert_eq!(found.bytes_per_ms, 1000.0);
    assert_eq!(found.full_in_ms(6_000 * MB), Some(100 * MINUTE_MS));
    assert_eq!(
        found.full_in_ms(200_000 * MB),
        None,
        "an hour of history says nothing about the day after tomorrow"
    );
}

#[test]
fn only_lasting_growth_is_extrapolated() {
    assert_eq!(growth(|_| Some(500)), None);
    assert_eq!(growth(|minute| Some(5_000 - minute)), None, "the data shrinks");
    assert_eq!(growth(|minute| Some(minute.min(30) * 900)), None, "an import has ended");
    assert_eq!(growth(|minute| (minute > 50).then_some(minute * 900)), None, "nine minutes are too few");
    for start in 0..60 {
        assert_eq!(growth(|minute| Some(if minute < start { 0 } else { 9_000 })), None, "one jump");
    }
}

#[test]
fn added_nodes_bring_usage_below_the_targets() {
    let disk = |data: u64| NodeUsage {
        data_bytes: data * MB,
        spare_bytes: (100 - data) * MB,
        processors: 4,
        ..NodeUsage::default()
    };
    assert_eq!(nodes_to_add(&[], 3, 0), None);
    assert_eq!(nodes_to_add(&[disk(79); 10], 3, 0), None);
    assert_eq!(nodes_to_add(&[disk(95); 10], 3, 0), Some((2, Resource::Disk)));
    assert_eq!(nodes_to_add(&[disk(95); 9], 3, 3), Some((3, Resource::Disk)), "one for each region");
    assert_eq!(nodes_to_add(&[disk(90)], 3, 0), Some((3, Resource::Disk)), "two nodes only take copies");
    // Another 60 MB by the end of the forecast.
    let growth = Some(DiskGrowth { bytes_per_ms: 2.0, observed_ms: 1_000_000 });
    assert_eq!(nodes_to_add(&[NodeUsage { growth, ..disk(50) }; 4], 3, 0), Some((2, Resource::Disk)));
    let busy = NodeUsage { busy_processors: 3.8, ..disk(85) };
    assert_eq!(nodes_to_add(&[busy; 6], 3, 0), Some((3, Resource::Processors)));
}

#[test]
fn processor_use_needs_enough_history() {
    let point = LoadStep { covered_ms: MINUTE_MS, cpu_ms: 90_000, ..LoadStep::default() };
    assert_eq!(busy_processors(&vec![point.clone(); POINTS_MIN - 1]), 0.0);
    assert_eq!(busy_processors(&[vec![point; POINTS_MIN], vec![LoadStep::default(); 50]].concat()), 1.5);
}

#[test]
fn shard_is_hot_if_leader_balancing_cannot_spread_its_load() {
    let hot = |rates: &[u64], nodes| {
        let loads: Vec<_> = (1..).map(ShardId).zip(rates.iter().copied()).collect();
        hot_shards(&loads, nodes).into_iter().map(|(shard, _)| shard.0).collect::<Vec<_>>()
    };
    assert_eq!(hot(&[9_000, 9_000, 9_000], 3), [0; 0]);
    assert_eq!(hot(&[900, 1, 1], 3), [0; 0]);
    assert_eq!(hot(&[1_000, 9_000, 1_000], 1), [2]);
    assert_eq!(hot(&[2_000, 3_000, 4_000, 5_000, 10], 100), [4, 3, 2]);
}

#[test]
fn hot_keys_are_the_few_with_a_large_share() {
    let key = |name: &str| Key::from_name(name.as_bytes()).unwrap();
    let sample: Vec<Key> = (0..500)
        .map(|n| match n % 10 {
            0..3 => key("counter"),
            3 => key("hash"),
            4 => key("hash").page(1, n),
            5 | 6 => Key::idempotency("ann", &[0; 32]),
            _ => key(&format!("cold/{n}")),
        })
        .collect();
    assert_eq!(hot_keys(&sample), [(key("counter"), 300), (key("hash"), 200)]);
    assert_eq!(hot_keys(&sample[..SAMPLES_MIN - 1]), []);
    let five: Vec<Key> = (0..500).map(|n| key(&format!("k{}", n % 5))).collect();
    assert_eq!(hot_keys(&five).len(), HOT_MAX);
}
