//! Counts the keys of a range exactly, with parallel scans, for `DBSIZE`.
//!
//! The range is first divided by shard. Each task counts a bounded number of keys and returns the rest of its part.
//! While fewer tasks are left than may run, a task also bisects that rest, so that one large shard is read in parallel
//! too. The parts never overlap, and are read from one snapshot. The memory tier has no snapshots, so a range that
//! includes it is counted without one, as is a range so large that its snapshot expires.

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt, future};

use crate::commands::random_key;
use nodenomad_client::{Cause, Client, Error, RangeQuery, ReadOptions};
use nodenomad_model::class::{PrefixClass, Storage};
use nodenomad_model::key::KeyRange;
use nodenomad_net::exec::Exec;

/// The number of scans that run at once.
const TASKS_MAX: usize = 4;
/// The number of keys that one task counts.
const TASK_KEYS: u64 = 8192;

pub async fn count(client: &Client, range: KeyRange, exec: &Exec) -> Result<u64, Error> {
    let is_in_memory = |owner: &PrefixClass| {
        owner.class.storage == Storage::Memory && !owner.range.intersection(&range).is_empty()
    };
    if !client.classes().iter().any(|owner| is_in_memory(owner)) {
        let at = client.fresh_snapshot_of(std::slice::from_ref(&range)).await?.at();
        match count_with(client, range.clone(), ReadOptions { at: Some(at), ..ReadOptions::default() }, exec)
            .await
        {
            Err(Error::TooOld(_)) => {}
            result => return result,
        }
    }
    count_with(client, range, ReadOptions::default(), exec).await
}

async fn count_with(
    client: &Client,
    range: KeyRange,
    options: ReadOptions,
    exec: &Exec,
) -> Result<u64, Error> {
    let (mut parts, mut tasks, mut total) = (by_shard(client, range), FuturesUnordered::new(), 0);
    loop {
        let bisects = parts.len() + tasks.len() < TASKS_MAX;
        while tasks.len() < TASKS_MAX
            && let Some(part) = parts.pop()
        {
            tasks.push(exec.spawn(count_some(client.clone(), part, options, bisects)));
        }
        let Some(joined) = tasks.next().await else { return Ok(total) };
        let (count, rest) = joined.map_err(|_| Error::Internal(Cause::Abandoned))??;
        total += count;
        parts.extend(rest);
    }
}

/// Divides a range at the boundaries of the cached shard map. The result covers the range even if the map is stale.
fn by_shard(client: &Client, mut range: KeyRange) -> Vec<KeyRange> {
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
    let middle = range.start.sibling(&random_key::between(&reached, &last.key));
    let end = range.start.sibling(&last.key).successor();
    Ok((count, vec![KeyRange::new(middle.clone(), Some(end)), KeyRange::new(range.start, Some(middle))]))
}
