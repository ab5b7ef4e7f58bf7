//! Finds a random place among the keys without counting them, for `RANDOMKEY`.
//!
//! The range is bisected at the first byte in which its first and last key differ, and a random half is kept, until
//! few keys remain. Keys with few neighbors are therefore chosen more often than others.

use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use nodenomad_client::{Error, ListedKey, RangeQuery, name_between};
use nodenomad_model::data::key::KeyRange;
use nodenomad_net::rng::Rng;

/// A range with fewer keys is not divided further.
pub const CANDIDATES: u64 = 64;
/// Each step takes two requests.
const STEPS_MAX: usize = 64;

/// Returns a random part of `range`, and the first keys in that part. There are none only if the whole range is empty.
pub async fn candidates(
    list: impl Fn(RangeQuery) -> BoxStream<'static, Result<ListedKey, Error>>,
    mut range: KeyRange,
    rng: &Rng,
) -> Result<(KeyRange, Vec<ListedKey>), Error> {
    let mut found = (range.clone(), Vec::new());
    for _ in 0..STEPS_MAX {
        let query = RangeQuery { limit: Some(CANDIDATES), ..RangeQuery::new(range.clone()) };
        let keys: Vec<ListedKey> = list(query.clone()).try_collect().await?;
        // Another client may have deleted the keys of this half.
        let Some(first) = keys.first().map(|listed| listed.key.clone()) else { break };
        found = (range.clone(), keys);
        if (found.1.len() as u64) < CANDIDATES {
            break;
        }
        let last = list(RangeQuery { limit: Some(1), reverse: true, ..query }).try_next().await?;
        let Some(last) = last.map(|listed| listed.key).filter(|last| *last > first) else { break };
        let middle = range.start.sibling(&name_between(&first, &last));
        match rng.between(0, 2) {
            0 => range.end = Some(middle),
            _ => range.start = middle,
        }
    }
    Ok(found)
}
