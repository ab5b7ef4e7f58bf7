//! Divides the key space into the rows of the heat map, and sums the load of each row.
//!
//! Rows start at the bounds of shards. Spare rows divide busy shards by key prefix, shortest prefixes first. The sampled
//! quantiles would be useless as bounds: they move with every report, and give each row the same load.

use std::collections::{BTreeMap, BTreeSet};

use super::samples::{Bound, ShardHeat, busiest};

/// Maximum number of remembered prefixes.
const PREFIXES_MAX: usize = 1024;
/// A prefix keeps its row for this long after its last sampled request.
const PREFIX_TTL_MS: u64 = 300_000;

/// The prefixes of recently requested keys, each with the time at which it was last seen.
#[derive(Default)]
pub struct Prefixes(BTreeMap<Bound, u64>);

impl Prefixes {
    pub fn record(&mut self, now_ms: u64, shards: &[ShardHeat]) {
        for pair in shards.iter().flat_map(|shard| shard.shares.windows(2)) {
            self.0.insert(Bound::from(separator(&pair[0].0, &pair[1].0)), now_ms);
        }
        self.0.retain(|_, seen_ms| now_ms.abs_diff(*seen_ms) < PREFIX_TTL_MS);
        while self.0.len() > PREFIXES_MAX {
            let longest = self.0.keys().map(|prefix| prefix.len()).max().unwrap_or(0);
            self.0.retain(|prefix, _| prefix.len() < longest);
        }
    }
}

fn common_length(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}

/// The shortest prefix of `key` that is above `lower`, extended to a whole character or the whole name of a folder.
fn separator<'a>(lower: &[u8], key: &'a [u8]) -> &'a [u8] {
    let length = (common_length(lower, key) + 1).min(key.len());
    let rest = &key[length..];
    let letters = rest.iter().take_while(|byte| byte.is_ascii_alphabetic()).count();
    let extension = match rest.get(letters) {
        Some(b'/' | b':') => letters + 1,
        _ => rest.iter().take_while(|byte| matches!(**byte, 0x80..=0xbf)).count(),
    };
    &key[..length + extension]
}

/// Returns the first keys of at most `count` rows, ascending. `count` must not be 0.
pub fn choose(shards: &[ShardHeat], prefixes: &Prefixes, count: usize) -> Vec<Bound> {
    if shards.len() > count {
        return group_shards(shards, count);
    }
    let mut starts: BTreeSet<Bound> = shards.iter().map(|shard| shard.start.clone()).collect();
    let mut by_depth: BTreeMap<usize, Vec<Bound>> = BTreeMap::new();
    let mut lower: &[u8] = &[];
    for prefix in prefixes.0.keys() {
        if !starts.contains(prefix) {
            by_depth.entry(common_length(lower, prefix)).or_default().push(prefix.clone());
        }
        lower = &prefix[..];
    }
    for level in by_depth.into_values() {
        let spare = count - starts.len();
        if level.len() > spare {
            // Part of a level makes uneven rows, which are only better than a half-empty map.
            if spare > count / 2 {
                starts.extend(level.iter().step_by(level.len().div_ceil(spare)).cloned());
            }
            break;
        }
        starts.extend(level);
    }
    starts.into_iter().collect()
}

/// Gives the shards with more than twice the average load their own rows, and groups the others evenly.
fn group_shards(shards: &[ShardHeat], count: usize) -> Vec<Bound> {
    let average = shards.iter().map(|shard| shard.per_s).sum::<u64>() / shards.len() as u64;
    let hot = busiest(shards, count / 4).into_iter().filter(|at| shards[*at].per_s > 2 * average);
    let mut firsts: BTreeSet<usize> = hot.flat_map(|at| [at, at + 1]).collect();
    let groups = count - firsts.len();
    firsts.extend((0..groups).map(|group| group * shards.len() / groups));
    firsts.into_iter().filter_map(|at| shards.get(at)).map(|shard| shard.start.clone()).collect()
}

/// The index of the row that contains `key`.
pub fn row_of(starts: &[Bound], key: &Bound) -> usize {
    starts.partition_point(|start| start <= key).saturating_sub(1)
}

/// The load of a row's busiest shard within that row. In a sum, many quiet shards would outweigh a hot one.
#[derive(Clone, Copy, Default)]
pub struct RowLoad {
    pub per_s: u64,
    pub shard: u64,
    pub leader: Option<u64>,
    /// The number of shards that overlap the row. It is 0 if the load is unknown.
    pub shards: usize,
}

/// Returns the load of each row. A shard without sampled keys counts equally for all its rows.
pub fn loads(starts: &[Bound], shards: &[ShardHeat]) -> Vec<RowLoad> {
    let mut shares = vec![0.0_f32; starts.len().max(1)];
    let mut loads = vec![RowLoad::default(); starts.len()];
    for shard in shards {
        let first = row_of(starts, &shard.start);
        let end = shard.end.as_ref().map_or(starts.len(), |end| starts.partition_point(|start| start < end));
        for (key, share) in &shard.shares {
            shares[row_of(starts, key)] += share;
        }
        for (load, share) in loads.iter_mut().zip(&mut shares).take(end).skip(first) {
            let share =
                if shard.shares.is_empty() { 1.0 / (end - first) as f32 } else { std::mem::take(share) };
            let per_s = (shard.per_s as f32 * share).round() as u64;
            load.shards += 1;
            if load.shards == 1 || per_s > load.per_s {
                *load = RowLoad { per_s, shard: shard.id, leader: shard.leader, shards: load.shards };
            }
        }
    }
    loads
}
