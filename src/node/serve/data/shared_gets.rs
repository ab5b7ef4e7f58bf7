//! Serves a get whose keys have separate callers. `src/client/request/shared_get.rs` describes the protocol.
//!
//! A request for one shard waits for admission and for a quorum like any get. A request across shards takes one
//! slot of each shard's gate, and confirms all leaderships with one vote check. It *skips* the keys of a shard that has no
//! free slot, is not led here, is in the memory tier, or is confirmed much later than the first. The client sends
//! those gets again alone. Such a request lets its shards hibernate, because heartbeats cost more with each shard.
//!
//! ## Invariants and what guards each
//!
//! - A stalled shard delays the others only briefly: guarded by `tests::only_a_success_starts_the_wait_for_stragglers`,
//!   `cluster::shared_gets::a_shard_without_a_quorum_or_a_slot_leaves_the_requests_of_its_node`.
//! - A hibernating leader serves these gets only until it is replaced: guarded by
//!   `cluster::shared_gets::gets_across_shards_let_groups_hibernate`,
//!   `cluster::shared_gets::a_replaced_hibernating_leader_confirms_no_read`.
//! - Each get counts for its own shard: guarded by `cluster::shared_gets::gets_of_many_shards_share_requests`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::ShardId;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::wire::{Failure, Get, GetReply};
use nodenomad_replication::raft::group::Wake;
use nodenomad_replication::replica::{ConfirmedReads, Replica};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::reads::{PAGE_MAX_BYTES, PARALLEL_READS_MAX, readable_key, row, value_bytes};
use crate::serve::NodeRequestHandler;
use crate::serve::failures::invalid;

/// How long confirmed shards wait for the others. Shards can depend on different peers, and a peer with a CPU quota
/// pauses for tens of milliseconds.
const STRAGGLER_WAIT: Duration = Duration::from_millis(50);

/// The rows of the leading keys, up to a full page, and the positions of the skipped keys among them.
type SharedRows = (GetReply, Vec<u32>);

impl NodeRequestHandler {
    /// Reads keys of one shard.
    pub(crate) async fn get_each(&self, get: &Get) -> Result<SharedRows, Failure> {
        let keys = shared_keys(get)?;
        let replica = self.shard(get.shard)?;
        let confirmed =
            replica.confirm_reads(Wake::Always).await.map_err(|error| self.read_failure(error))?;
        let reads: Vec<_> = keys.iter().map(|key| read(&confirmed, key)).collect();
        Ok(fill_page(reads).await)
    }

    /// Reads each key from the shard at its position in `shards`.
    pub(crate) async fn get_across_shards(
        &self,
        get: &Get,
        shards: &[u64],
        deadline: Instant,
    ) -> Result<SharedRows, Failure> {
        let keys = shared_keys(get)?;
        if shards.len() != keys.len() || get.options.is_some() {
            return Err(invalid("a shared get needs one shard for each key, and cannot have options"));
        }
        let mut replicas = Vec::with_capacity(shards.len());
        let mut slots = Vec::with_capacity(shards.len());
        let mut until = deadline;
        for shard in BTreeSet::from_iter(shards) {
            if let Some(replica) = self.shards.get(ShardId(*shard))
                && !replica.memory.is_active()
                && let Some(slot) = replica.read_gate.admit_without_waiting(1, deadline).pop()
            {
                until = until.min(slot.expires);
                replicas.push(replica);
                slots.push((*shard, slot));
            }
        }
        let rounds: FuturesUnordered<_> = replicas.iter().map(|replica| confirm(replica)).collect();
        let confirmed = BTreeMap::from_iter(without_stragglers(rounds, until).await);
        let reads: Vec<_> = keys
            .iter()
            .zip(shards)
            .map(|(key, shard)| read_until(confirmed.get(shard), key, until))
            .collect();
        let rows = fill_page(reads).await;
        for (shard, slot) in slots {
            if confirmed.contains_key(&shard) {
                slot.complete();
            }
        }
        Ok(rows)
    }
}

async fn confirm(replica: &Replica) -> Option<(u64, ConfirmedReads<'_>)> {
    let confirmed = replica.confirm_reads(Wake::IfNeeded).await.ok()?;
    Some((replica.shard.0, confirmed))
}

/// Returns the successes that arrive by `until`, and within [`STRAGGLER_WAIT`] of the first.
async fn without_stragglers<T>(
    mut rounds: FuturesUnordered<impl Future<Output = Option<T>>>,
    mut until: Instant,
) -> Vec<T> {
    let mut successes = Vec::with_capacity(rounds.len());
    while let Ok(Some(result)) = timeout_at(until, rounds.next()).await {
        if successes.is_empty() && result.is_some() {
            until = until.min(Instant::now() + STRAGGLER_WAIT);
        }
        successes.extend(result);
    }
    successes
}

/// Returns `None` if the key must be skipped, because it is locked or would cause an error.
async fn read(confirmed: &ConfirmedReads<'_>, key: &Key) -> Option<GetReply> {
    match confirmed.get(key).await.ok()? {
        Some(version) if version.kind != RowKind::Value => None,
        found => Some(GetReply { row: found.map(|version| row(key, version)), more: Vec::new() }),
    }
}

/// A confirmed shard can still stall, because the read of an expired key may need a commit.
async fn read_until(confirmed: Option<&ConfirmedReads<'_>>, key: &Key, until: Instant) -> Option<GetReply> {
    let confirmed = confirmed?;
    tokio::select! {
        biased;
        found = read(confirmed, key) => found,
        // Few reads wait, and only those create a timer.
        () = async { Box::pin(sleep_until(until)).await } => None,
    }
}

/// `reads` must not be empty.
async fn fill_page(reads: Vec<impl Future<Output = Option<GetReply>>>) -> SharedRows {
    let mut rows = Vec::with_capacity(reads.len());
    let mut results = stream::iter(reads).buffered(PARALLEL_READS_MAX);
    let mut skipped = Vec::new();
    let mut bytes = 0;
    while let Some(result) = results.next().await {
        if result.is_none() {
            skipped.push(rows.len() as u32);
        }
        let found = result.unwrap_or_default();
        bytes += value_bytes(&found.row);
        rows.push(found);
        if bytes >= knob(Knob::ReplyBytes, PAGE_MAX_BYTES) {
            break;
        }
    }
    let first = rows.remove(0);
    (GetReply { row: first.row, more: rows }, skipped)
}

fn shared_keys(get: &Get) -> Result<Vec<Key>, Failure> {
    let keys = std::iter::once(&get.key).chain(&get.more).take(PARALLEL_READS_MAX);
    keys.map(|key| readable_key(key.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn round((ms, succeeds): (u64, bool)) -> Option<u64> {
        tokio::time::sleep(Duration::from_millis(ms)).await;
        succeeds.then_some(ms)
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_success_starts_the_wait_for_stragglers() {
        for (rounds, expected, took_ms) in [
            (vec![(1, true), (2, true)], vec![1_u64, 2], 2),
            (vec![(1, false), (100, true), (140, true), (160, true)], vec![100, 140], 150),
            (vec![(240, true), (260, true)], vec![240], 250),
            (vec![(900, true)], vec![], 250),
        ] {
            let begin = Instant::now();
            let rounds: FuturesUnordered<_> = rounds.into_iter().map(round).collect();
            assert_eq!(without_stragglers(rounds, begin + Duration::from_millis(250)).await, expected);
            assert_eq!(begin.elapsed(), Duration::from_millis(took_ms));
        }
    }
}
