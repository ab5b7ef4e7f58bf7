//! Quantiles of a shard's sampled requests: the keys at which a split divides its load.
//!
//! A key qualifies if it divides both the older and the newer half of the sample, and few transactions cross it. No key
//! is within a collection or among the keys of one Redis hash tag, so a job queue stays in one shard.

use std::ops::Range;

use super::boundary::{Boundaries, TOLERANCE_DIVISOR};
use crate::data::key::Key;

/// The number of quantiles. It allows 2, 3, 4, 5, 6, 10 or 12 equal parts.
pub const QUANTILES: usize = 60;
/// Minimum number of sampled requests.
const SAMPLES_MIN: usize = 256;
/// Each half of the sample must have this share of its expected requests on either side of a key.
const STABLE_SHARE: f64 = 0.5;
/// A split makes the transactions that cross it several times as expensive, so they must be below this share.
const CROSSING_MAX: f64 = 0.1;
/// Split keys travel in every status report, so longer ones are truncated.
pub const KEY_MAX_BYTES: usize = 256;

/// One requested key.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The key.
    pub key: Key,
    /// The lowest and the highest key of its transaction, if that has written several.
    pub span: Option<Box<(Key, Key)>>,
}

/// A key at which a shard can be split.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitPoint {
    /// The first key of the upper part.
    pub key: Key,
    /// The share of the shard's requests that are for lower keys.
    pub below: f64,
}

/// The reason why no split divides a shard's load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// One key, collection or hash tag receives most requests.
    HotKey,
    /// The requested keys ascend or descend.
    MovingKeys,
    /// Many transactions would cross any split key.
    Transactions,
    /// The shard is in the memory tier, where a split would lose half of its keys.
    InMemory,
}

/// Returns the split points in ascending order, or none if the sample is too small. `samples` are oldest first.
///
/// # Errors
///
/// Fails if the load cannot be divided.
pub fn find(samples: &[Sample]) -> Result<Vec<SplitPoint>, Obstacle> {
    let count = samples.len();
    if count < SAMPLES_MIN {
        return Ok(Vec::new());
    }
    let sorted = sorted_groups(samples);
    if sorted.chunk_by(|one, other| one.0 == other.0).any(|same| same.len() * 3 > count * 2) {
        return Err(Obstacle::HotKey);
    }
    let spans: Vec<&(Key, Key)> = samples.iter().filter_map(|sample| sample.span.as_deref()).collect();
    let mut points: Vec<SplitPoint> = Vec::new();
    let mut obstacle = Obstacle::MovingKeys;
    let mut below = 0;
    let mut older_below = 0;
    let boundaries = Boundaries::new((0..).zip(sorted.iter().map(|(group, _)| *group)));
    for quantile in 1..QUANTILES {
        let target = quantile * count / QUANTILES;
        // An index entry contains a field's value, which many rows can share.
        let divisor =
            if Key::is_hidden_bytes(sorted[target].0) { TOLERANCE_DIVISOR } else { 2 * QUANTILES as u64 };
        let Some(key) = boundaries.shortest_near(target as u64, count as u64 / divisor) else { continue };
        let position = sorted.partition_point(|(group, _)| *group < key.as_bytes());
        if position <= below {
            continue;
        }
        older_below += sorted[below..position].iter().filter(|(_, is_older)| *is_older).count();
        below = position;
        let is_mixed =
            |older: usize, all: usize| 2.0 * older.min(all - older) as f64 >= STABLE_SHARE * all as f64;
        if !is_mixed(older_below, below) || !is_mixed(count / 2 - older_below, count - below) {
            continue;
        }
        let crossing = spans.iter().filter(|(first, last)| *first < key && key <= *last).count();
        match crossing as f64 > CROSSING_MAX * count as f64 {
            true => obstacle = Obstacle::Transactions,
            false => points.push(SplitPoint { key, below: below as f64 / count as f64 }),
        }
    }
    let divides = points.iter().any(|point| (0.15..=0.85).contains(&point.below));
    if divides { Ok(points) } else { Err(obstacle) }
}

/// Returns, for each sample, the prefix that its key shares with the keys that belong in the same shard, and whether it
/// is in the older half.
fn sorted_groups(samples: &[Sample]) -> Vec<(&[u8], bool)> {
    let groups = samples.iter().map(|Sample { key, .. }| {
        let bytes = key.as_bytes();
        let owner = key.owner_of_page().map(|(owner, _)| owner.as_bytes().len());
        let tag = hash_tag(bytes).map(|tag| tag.end + 1);
        let ends = owner.into_iter().chain(tag).filter(|_| !key.is_hidden());
        &bytes[..ends.fold(bytes.len().min(KEY_MAX_BYTES), usize::min)]
    });
    let mut sorted: Vec<_> = groups.enumerate().map(|(n, group)| (group, n < samples.len() / 2)).collect();
    sorted.sort_unstable();
    sorted
}

/// Returns the position of a key's Redis hash tag, without its braces.
pub fn hash_tag(key: &[u8]) -> Option<Range<usize>> {
    let start = key.iter().position(|byte| *byte == b'{')? + 1;
    let length = key[start..].iter().position(|byte| *byte == b'}')?;
    (length > 0).then_some(start..start + length)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: String) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    /// `of` receives the number of the request and an evenly scattered number below 1,000.
    fn points(of: impl Fn(u64, u64) -> Key) -> Result<Vec<SplitPoint>, Obstacle> {
        find(&(0..2000).map(|n| Sample { key: of(n, n * 617 % 1000), span: None }).collect::<Vec<_>>())
    }

    #[test]
    fn points_are_the_quantiles_of_a_stable_load() {
        let all = points(|_, any| key(format!("{any:03}:secret"))).unwrap();
        assert_eq!(all.len(), QUANTILES - 1);
        for (quantile, point) in (1..).zip(all) {
            assert_eq!(point.key, key(format!("{:03.0}", point.below * 1000.0).trim_end_matches('0').into()));
            assert!((point.below * QUANTILES as f64 - f64::from(quantile)).abs() < 0.55, "{point:?}");
        }
        assert_eq!(find(&[]), Ok(Vec::new()));
    }

    #[test]
    fn hot_and_moving_keys_have_no_points() {
        assert_eq!(points(|_, any| key(format!("{:03}", any.max(800)))), Err(Obstacle::HotKey));
        assert_eq!(points(|n, _| key(format!("{n:04}"))), Err(Obstacle::MovingKeys));
        assert_eq!(points(|n, _| key(format!("{:04}", 5000 - n))), Err(Obstacle::MovingKeys));
    }

    #[test]
    fn collections_and_hash_tags_stay_whole() {
        assert_eq!(points(|_, any| key("list".into()).page(7, any)), Err(Obstacle::HotKey));
        assert_eq!(points(|_, any| key(format!("bull:{{mail}}:{any}"))), Err(Obstacle::HotKey));
        let two = points(|n, any| key(format!("bull:{{q{}}}:{any}", n % 2)));
        assert_eq!(two, Ok(vec![SplitPoint { key: key("bull:{q1".into()), below: 0.5 }]));
    }

    #[test]
    fn points_lie_between_the_keys_of_different_transactions() {
        let of_queues = |queues: u64| {
            let sample = |n: u64| {
                let part = |part: u64| key(format!("q{}:{part}", n % queues));
                Sample { key: part(n % 7), span: Some(Box::new((part(0), part(6)))) }
            };
            find(&(0..2000).map(sample).collect::<Vec<_>>())
        };
        assert_eq!(of_queues(1), Err(Obstacle::Transactions));
        assert_eq!(of_queues(2), Ok(vec![SplitPoint { key: key("q1".into()), below: 0.5 }]));
    }
}
