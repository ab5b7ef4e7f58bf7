use super::super::placement::tests::cluster::Cluster;
use super::*;
use crate::data::key::KeyRange;

const MIB: u64 = 1 << 20;

fn key(n: u64) -> Key {
    Key::from_name(format!("{n:06}").as_bytes()).unwrap()
}

/// A simulation of shards that tracks only their key ranges, sizes and loads.
struct Shards {
    cluster: Cluster,
    sizes: Vec<ShardSize>,
}

impl Shards {
    fn one(live_bytes: u64, per_s: u64, nodes: u64) -> Shards {
        let mut cluster = Cluster::single_node(1);
        (2..=nodes).for_each(|node| cluster.join(node, ""));
        Shards { cluster, sizes: vec![ShardSize { shard: ShardId(1), live_bytes, per_s, stays: false }] }
    }

    fn size(&mut self, shard: ShardId) -> &mut ShardSize {
        self.sizes.iter_mut().find(|size| size.shard == shard).unwrap()
    }

    fn split(&mut self, shard: ShardId) {
        let id = ShardId(self.cluster.shards.keys().last().unwrap().0 + 1);
        let size = self.size(shard);
        (size.live_bytes, size.per_s) = (size.live_bytes / 2, size.per_s / 2);
        let child = ShardSize { shard: id, ..*size };
        self.sizes.push(child);
        let parent = self.cluster.shards.get_mut(&shard).unwrap();
        let from: u64 = std::str::from_utf8(parent.range.start.name()).unwrap().parse().unwrap();
        let end = parent.range.end.as_ref();
        let to = end.map_or(1 << 16, |end| std::str::from_utf8(end.name()).unwrap().parse().unwrap());
        let at = key(from.midpoint(to));
        let end = parent.range.end.replace(at.clone());
        let child = Shard { id, range: KeyRange::new(at, end), by_itself: true, ..parent.clone() };
        self.cluster.shards.insert(id, child);
    }

    fn merge(&mut self, left: ShardId, right: ShardId) {
        let gone = *self.size(right);
        self.sizes.retain(|size| size.shard != right);
        let size = self.size(left);
        (size.live_bytes, size.per_s) = (size.live_bytes + gone.live_bytes, size.per_s + gone.per_s);
        let gone = self.cluster.shards.remove(&right).unwrap();
        self.cluster.shards.get_mut(&left).unwrap().range.end = gone.range.end;
    }

    /// Applies splits and merges until no more are proposed, and returns the number of each.
    fn converge(&mut self) -> (usize, usize) {
        let (mut splits, mut merges) = (0, 0);
        loop {
            let (map, settings) = (self.cluster.map(), self.cluster.settings.clone());
            let large = shards_to_split(&map, &settings, &self.sizes);
            let small = shards_to_merge(&map, &settings, &self.sizes);
            if large.is_empty() && small.is_empty() {
                return (splits, merges);
            }
            splits += large.len();
            merges += small.len();
            assert!(splits + merges < 1000, "splitting and merging terminates");
            large.iter().for_each(|(shard, _)| self.split(*shard));
            small.iter().for_each(|(left, right)| self.merge(*left, *right));
        }
    }
}

#[test]
fn shards_are_split_at_the_size_limit() {
    let limit = Settings::default().split_bytes;
    let mut below = Shards::one(limit - 1, 0, 3);
    assert_eq!(below.converge(), (0, 0));
    let mut large = Shards::one(limit * 4, 0, 3);
    assert_eq!(large.converge(), (7, 0), "eighths are the first parts below the limit");
    assert!(large.sizes.iter().all(|size| size.live_bytes >= limit / 2));
}

#[test]
fn load_splits_stop_once_leaders_can_be_balanced() {
    let per_s = Settings::default().split_per_s;
    assert_eq!(Shards::one(MIB, per_s - 1, 3).converge(), (0, 0));
    let mut busy = Shards::one(MIB, per_s * 50, 3);
    assert_eq!(busy.converge(), (3, 0), "four shards can be spread over three nodes");
    assert_eq!(Shards::one(MIB, per_s * 50, 1).converge(), (0, 0), "there is no other node to take the load");
    busy.sizes[0].stays = true;
    busy.sizes[0].per_s *= 100;
    let first = busy.sizes[0].shard;
    assert!(
        shards_to_split(&busy.cluster.map(), &busy.cluster.settings, &busy.sizes)
            .iter()
            .all(|(shard, _)| *shard != first)
    );
}

#[test]
fn splits_and_merges_do_not_oscillate() {
    let settings = Settings::default();
    for scale in [1, 3, 10, 100, 1000] {
        let mut shards = Shards::one(settings.split_bytes * scale / 10, settings.split_per_s * scale / 10, 5);
        let (_, merges) = shards.converge();
        assert_eq!(merges, 0, "a split does not trigger a merge");
        let count = shards.sizes.len();
        // Keys are deleted, and the load stops.
        for size in &mut shards.sizes {
            (size.live_bytes, size.per_s) = (size.live_bytes / 10_000, 0);
        }
        let (splits, merges) = shards.converge();
        assert_eq!(splits, 0, "a merge does not trigger a split");
        assert_eq!(merges, count - 1, "small idle shards end up as one shard");
    }
}

#[test]
fn only_adjacent_automatically_split_shards_are_merged() {
    let mut shards = Shards::one(0, 0, 3);
    shards.split(ShardId(1));
    shards.split(ShardId(2));
    let map = shards.cluster.map();
    let settings = shards.cluster.settings.clone();
    assert_eq!(shards_to_merge(&map, &settings, &shards.sizes), [(ShardId(1), ShardId(2))]);
    let off = Settings { merge_after_ms: 0, ..settings.clone() };
    assert_eq!(shards_to_merge(&map, &off, &shards.sizes), []);
    shards.cluster.shards.get_mut(&ShardId(2)).unwrap().by_itself = false;
    let map = shards.cluster.map();
    assert_eq!(shards_to_merge(&map, &settings, &shards.sizes), [(ShardId(2), ShardId(3))]);
    shards.size(ShardId(3)).stays = true;
    assert_eq!(shards_to_merge(&map, &settings, &shards.sizes), []);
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

#[test]
fn growth_is_limited_only_while_a_split_is_due() {
    let limit_mib =
        |live_mib: u64| growth_limit_bytes_per_s(100 << 20, live_mib << 20).map(|bytes| bytes >> 20);
    assert_eq!(
        [99, 100, 130, 160, 299, 300].map(limit_mib),
        [None, Some(16), Some(8), Some(1), Some(1), None]
    );
    assert_eq!(growth_limit_bytes_per_s(0, u64::MAX), None, "splitting is disabled");
}
