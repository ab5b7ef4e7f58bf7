use super::super::placement::tests::cluster::Cluster;
use super::*;

const MIB: u64 = 1 << 20;

fn key(n: u64) -> Key {
    Key::from_name(format!("{n:06}").as_bytes()).unwrap()
}

/// Halves one shard until no limit is exceeded, and returns the number of shards.
fn shards_after_splits(live_bytes: u64, per_s: u64, nodes: u64, stays: bool) -> usize {
    let mut cluster = Cluster::single_node(1);
    (2..=nodes).for_each(|node| cluster.join(node, ""));
    let Settings { split_bytes: limit_bytes, split_per_s, .. } = cluster.settings;
    let mut sizes = vec![ShardSize { shard: ShardId(1), live_bytes, limit_bytes, per_s, stays }];
    while let Some((shard, _)) = shards_to_split(&cluster.map(), split_per_s, &sizes).pop() {
        let child = ShardId(sizes.len() as u64 + 1);
        let size = &mut sizes[shard.0 as usize - 1];
        (size.live_bytes, size.per_s) = (size.live_bytes / 2, size.per_s / 2);
        let child = ShardSize { shard: child, ..*size };
        sizes.push(child);
        assert!(sizes.len() < 1000, "splitting terminates");
    }
    sizes.len()
}

#[test]
fn shards_are_split_at_the_size_limit() {
    let limit = Settings::default().split_bytes;
    assert_eq!(shards_after_splits(limit - 1, 0, 3, false), 1);
    assert_eq!(shards_after_splits(limit * 4, 0, 3, false), 8, "eighths are the first parts below the limit");
}

#[test]
fn load_splits_stop_once_leaders_can_be_balanced() {
    let per_s = Settings::default().split_per_s;
    assert_eq!(shards_after_splits(MIB, per_s - 1, 3, false), 1);
    assert_eq!(
        shards_after_splits(MIB, per_s * 50, 3, false),
        4,
        "four shards can be spread over three nodes"
    );
    assert_eq!(shards_after_splits(MIB, per_s * 50, 1, false), 1, "there is no other node to take the load");
    assert_eq!(shards_after_splits(MIB, per_s * 50, 3, true), 1);
}

#[test]
fn split_key_divides_the_requests_in_half() {
    assert_eq!(load_split_key(&[]), None);
    let spread: Vec<Key> = (0..512).map(|n| key(n * 7919 % 512)).collect();
    let at = load_split_key(&spread).unwrap();
    let below = spread.iter().filter(|sampled| **sampled < at).count();
    assert!((192..=320).contains(&below), "{below} of 512");
    assert_eq!(load_split_key(&spread[..SAMPLES_MIN - 1]), None, "too few samples");
    // With two equally hot keys, the second key starts the upper half.
    let two: Vec<Key> = (0..256).map(|n| key(n % 2)).collect();
    assert_eq!(load_split_key(&two), Some(key(1)));
}

#[test]
fn one_hot_key_and_ascending_keys_are_not_split() {
    let hot: Vec<Key> = (0..512).map(|n| if n % 10 == 0 { key(n) } else { key(300) }).collect();
    assert_eq!(load_split_key(&hot), None);
    let ascending: Vec<Key> = (0..512).map(key).collect();
    assert_eq!(load_split_key(&ascending), None, "all newer requests are above the earlier median");
}
