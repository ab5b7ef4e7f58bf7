//! Writes that need no read before their commit, and the group commit of such writes.
//!
//! A blind write is a shortcut with one attempt. If it does not commit, nothing has changed, and the caller runs the
//! general transaction, which retries, reloads the schema and explains errors.
//!
//! Concurrent single writes to the same shards share one ordinary transaction, so the nodes apply the same fence, locks
//! and permissions to them. The result equals that of the writes in some serial order, because no two of them write the
//! same row, and none of them can make the requirement of another one false: they only put vertices and edges. The unique
//! indexes of a graph would break this argument, so callers must not pass indexed vertices to [`GroupCommit`].
//!
//! Whatever stops a shared commit may concern only one of its writes: a permission, the schema, a lock or a frozen range.
//! It is therefore never retried, and is aborted if it waits too long. All its callers then continue alone.
//!
//! ## Invariants and what guards each
//!
//! - A write fails only for a reason of its own, unless the cluster is unavailable, and a shared commit skips no check:
//!   guarded by `cluster::graph::sharing::concurrent_operations_share_requests_but_not_failures`,
//!   `cluster::graph::sharing::shared_requests_obey_permissions_and_schemas`.
//! - A locked key delays the other writes only briefly: guarded by
//!   `cluster::graph::sharing::a_locked_vertex_does_not_block_the_other_writes_of_its_commit`.
//! - A frozen key is not written, and delays no other write: guarded by
//!   `cluster::graph::sharing::a_lock_or_a_freeze_holds_back_only_its_own_caller`.
//! - After a split, writes to different shards stop sharing a commit: guarded by
//!   `cluster::graph::sharing::shared_requests_follow_a_split`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::join;
use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::shard::txn::span_of;
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::read_set_entry::What;
use nodenomad_model::wire::{Check, Condition, Operation, Put, ReadSetEntry, Transaction, condition};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::batches::{Batches, Results};

/// The maximum number of writes in a shared commit.
const WRITES_MAX: usize = 64;
/// How long a shared commit within one shard can wait for a lock. A commit across shards does not wait for locks, and its
/// two phases can take longer than this.
const LOCK_WAIT_TIMEOUT: Duration = Duration::from_millis(200);
/// How often shared commits fetch the shard map. No commit reports a split, and after one, writes that need one shard
/// each would keep sharing a two-phase commit.
const MAP_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// How long such a fetch can delay the result of its commit.
const MAP_REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

/// Rows to write, and the requirements for writing them.
#[derive(Default)]
pub(crate) struct BlindWrite {
    /// Values without a TTL. The keys must differ.
    pub rows: Vec<(Key, Bytes)>,
    /// Keys that must exist.
    pub present: Vec<Key>,
    /// Keys that must not exist. They must differ.
    pub absent: Vec<Key>,
    /// A range that must not have changed since a timestamp. Such a write cannot share a commit.
    pub unchanged: Option<(KeyRange, Timestamp)>,
}

/// Merges concurrent writes of one vertex or edge each.
#[derive(Default)]
pub(crate) struct GroupCommit {
    batches: Batches<GroupKey, BlindWrite, Result<bool, Error>, WRITES_MAX>,
    map_refreshed_at: Mutex<Option<Instant>>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct GroupKey {
    schema_since: u64,
    /// A write must not come to depend on a further shard, which may be unavailable.
    shards: BTreeSet<ShardId>,
}

impl BlindWrite {
    /// Returns false if nothing was changed and the general transaction may succeed.
    pub async fn commit(self, writer: &Client) -> Result<bool, Error> {
        match writer.forward_commit(self.into_transaction()).await {
            Ok(committed) => Ok(!committed.otherwise),
            Err(Error::Conflict(_) | Error::TooOld(_)) => Ok(false),
            Err(error) if error.is_stale_claim() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Like [`BlindWrite::commit`], for the merged writes of several callers.
    async fn commit_shared(self, writer: &Client, abort_after: Option<Duration>) -> Result<bool, Error> {
        let has_conditions = !self.absent.is_empty();
        match writer.try_commit(self.into_transaction(), abort_after).await {
            Ok(committed) => Ok(committed.is_some_and(|committed| !committed.otherwise)),
            // The transaction also counts as committed if another caller's condition has failed, and nothing was
            // written. Its ID would therefore mislead a caller that queries the outcome.
            Err(Error::Unknown(Cause::Undecided { source, .. })) if has_conditions => {
                Err(Error::Unknown(*source))
            }
            Err(
                error @ (Error::Unknown(_) | Error::Internal(_) | Error::TimedOut(_) | Error::Unreachable(_)),
            ) => Err(error),
            Err(_) => Ok(false),
        }
    }

    fn into_transaction(mut self) -> Transaction {
        self.rows.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        self.present.sort_unstable();
        self.present.dedup();
        let puts = self.rows.into_iter().map(|(key, value)| Operation {
            key: key.to_bytes(),
            condition: None,
            change: Some(Change::Put(Put { value, ..Put::default() })),
        });
        let conditions = self.absent.iter().map(|key| Operation {
            key: key.to_bytes(),
            condition: Some(Condition { kind: Some(condition::Kind::Absent(true)) }),
            change: Some(Change::Check(Check {})),
        });
        let read = |what, there| ReadSetEntry { what: Some(what), there, ends_at_ms: 0 };
        let keys = self.present.iter().map(|key| read(What::Key(key.to_bytes()), true));
        let ranges = self.unchanged.iter().map(|(range, _)| read(What::Span(span_of(range)), false));
        Transaction {
            snapshot: self.unchanged.as_ref().map_or(0, |(_, since)| since.0),
            relies_on: keys.chain(ranges).collect(),
            conditions: conditions.collect(),
            then: puts.collect(),
            ..Transaction::default()
        }
    }

    /// The shards of the keys, according to the client's map. An outdated map only makes the commit slower.
    fn shards(&self, client: &Client) -> BTreeSet<ShardId> {
        let map = client.map();
        let keys = self.rows.iter().map(|(key, _)| key).chain(&self.present).chain(&self.absent);
        keys.filter_map(|key| map.route(key).map(|route| route.shard)).collect()
    }
}

impl GroupCommit {
    /// Like [`BlindWrite::commit`]. `schema_since` is the version of the schema that `writer` names.
    pub async fn commit(&self, write: BlindWrite, writer: &Client, schema_since: u64) -> Result<bool, Error> {
        let key = GroupKey { schema_since, shards: write.shards(writer) };
        let abort_after = (key.shards.len() == 1).then_some(LOCK_WAIT_TIMEOUT);
        let send = |writes: Vec<BlindWrite>| {
            let writer = writer.clone();
            match <[BlindWrite; 1]>::try_from(writes) {
                Ok([only]) => async move { vec![Some(only.commit(&writer).await)] }.boxed(),
                Err(writes) => commit_together(writes, writer, abort_after, self.take_map_refresh()).boxed(),
            }
        };
        self.batches.join(key, write, send).await.unwrap_or(Ok(false))
    }

    /// Whether the caller should fetch the shard map now.
    fn take_map_refresh(&self) -> bool {
        let mut refreshed_at = self.map_refreshed_at.lock();
        let is_due = refreshed_at.is_none_or(|at| at.elapsed() >= MAP_REFRESH_INTERVAL);
        if is_due {
            *refreshed_at = Some(Instant::now());
        }
        is_due
    }
}

async fn commit_together(
    writes: Vec<BlindWrite>,
    writer: Client,
    abort_after: Option<Duration>,
    refreshes_map: bool,
) -> Results<Result<bool, Error>> {
    let (merged, included) = merge(writes);
    let refresh = async {
        if refreshes_map {
            // Boxed, so that the other commits don't carry this future. A failure leaves the old map in use.
            let _ = Box::pin(timeout(MAP_REFRESH_TIMEOUT, writer.refresh())).await;
        }
    };
    let (result, ()) = join(merged.commit_shared(&writer, abort_after), refresh).await;
    included.into_iter().map(|is_included| is_included.then(|| result.clone())).collect()
}

/// Also returns which writes are included. A second write of an element is left out, because every acknowledged write
/// must be validated, and must appear in the history.
fn merge(writes: Vec<BlindWrite>) -> (BlindWrite, Vec<bool>) {
    let mut merged = BlindWrite::default();
    let mut included = Vec::with_capacity(writes.len());
    let mut elements = BTreeSet::new();
    for write in writes {
        assert!(write.unchanged.is_none(), "a shared commit has no snapshot");
        let is_new = write.rows.first().is_some_and(|(key, _)| elements.insert(key.clone()));
        included.push(is_new);
        if is_new {
            merged.rows.extend(write.rows);
            merged.present.extend(write.present);
            merged.absent.extend(write.absent);
        }
    }
    (merged, included)
}
