//! Counts the keys of a range exactly, with parallel scans.
//!
//! The range is first divided by shard. Each task counts a bounded number of keys and returns the rest of its part.
//! While fewer tasks are left than may run, a task also bisects that rest, so that one large shard is read in parallel
//! too. The parts never overlap, and are read from one snapshot. The memory tier has no snapshots, so a range that
//! includes it is counted without one, as is a range so large that its snapshot expires.

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt, future};
use nodenomad_model::data::key::KeyRange;
use nodenomad_net::compile_once;

use super::range::RangeQuery;
use crate::error::{Cause, Error};
use crate::kv::{Client, ReadOptions};

/// The number of scans that run at once.
const TASKS_MAX: usize = 4;
/// The number of keys that one task counts.
const TASK_KEYS: u64 = 8192;

impl Client {
    /// Returns the exact number of keys in a range, including collections and the keys of the memory tier. It scans the
    /// keys without their values, and the client's timeout applies to each page.
    ///
    /// The count is that of one snapshot, unless the range has a memory prefix or the snapshot expires during the count.
    pub async fn count(&self, range: KeyRange) -> Result<u64, Error> {
        let range = range.within_keyspace();
        if range.is_empty() {
            return Ok(0);
        }
        let is_on_disk = || self.memory_prefixes(&range).is_empty();
        if is_on_disk() {
            let at = Some(self.fresh_snapshot_of(std::slice::from_ref(&range)).await?.at());
            let counted = count_with(self, range.clone(), ReadOptions { at, ..ReadOptions::default() }).await;
            // During the scan, the client may have learned of a memory prefix, which the snapshot has skipped.
            if is_on_disk() && !matches!(counted, Err(Error::TooOld(_))) {
                return counted;
            }
        }
        count_with(self, range, ReadOptions::default()).await
    }
}

#[compile_once]
async fn count_with(client: &Client, range: KeyRange, options: ReadOptions) -> Result<u64, Error> {
    let (mut parts, mut tasks, mut total) = (by_shard(client, range), FuturesUnordered::new(), 0);
    loop {
        let bisects = parts.len() + tasks.len() < TASKS_MAX;
        while tasks.len() < TASKS_MAX
            && let Some(part) = parts.pop()
        {
            tasks.push(client.0.exec.spawn(count_some(client.clone(), part, options, bisects)));
        }
        let Some(joined) = tasks.next().await else { return Ok(total) };
        let (count, rest) = joined.map_err(|_| Error::Internal(Cause::Abandoned))??;
        total += count;
        parts.extend(rest);
    }
}

/// Divides a range at the boundaries of the cached shard map. The result covers the range even if the map is stale.
pub(super) fn by_shard(client: &Client, mut range: KeyRange) -> Vec<KeyRange> {
    let (map, mut parts) = (client.map(), Vec::new());
    while let Some(end) = map.route(&range.start).and_then(|route| route.range.end.clone())
        && range.contains(&end)
    {
        parts.push(KeyRange::new(std::mem::replace(&mut range.start, end.clone()), Some(end)));
    }
    parts.push(range);
    parts
}

/// Counts the first keys of a range, and returns what remains of it.
async fn count_some(
    client: Client,
    mut range: KeyRange,
    options: ReadOptions,
    bisects: bool,
) -> Result<(u64, Vec<KeyRange>), Error> {
    let keys = client.keys(RangeQuery { limit: Some(TASK_KEYS), options, ..RangeQuery::new(range.clone()) });
    let counted = keys.try_fold((0, None), |(count, _), listed| future::ok((count + 1, Some(listed.key))));
    let (count, reached) = counted.await?;
    let Some(reached) = reached.filter(|_| count == TASK_KEYS) else { return Ok((count, Vec::new())) };
    range.start = range.start.sibling(&reached).successor();
    if !bisects {
        return Ok((count, vec![range]));
    }
    let query = RangeQuery { limit: Some(1), reverse: true, options, ..RangeQuery::new(range.clone()) };
    let Some(last) = client.keys(query).try_next().await? else { return Ok((count, Vec::new())) };
    let middle = range.start.sibling(&name_between(&reached, &last.key));
    let end = range.start.sibling(&last.key).successor();
    Ok((count, vec![KeyRange::new(middle.clone(), Some(end)), KeyRange::new(range.start, Some(middle))]))
}

/// A name about halfway between two names: above `first`, and at most `last`. `first` must be below `last`.
#[doc(hidden)]
pub fn name_between(first: &[u8], last: &[u8]) -> Vec<u8> {
    let shared = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    let byte = first.get(shared).map_or(last[shared], |low| low + (last[shared] - low).div_ceil(2));
    [&last[..shared], &[byte]].concat()
}
