//! Serves change feed (watch) requests for a shard by long polling. See [`nodenomad_model::data::feed`] for the
//! contents of a response.
//!
//! A request waits until one of its keys changes or its timeout expires. The node keeps no state about the
//! request afterwards, and does not track clients.
//!
//! A response is sent as soon as there is a change to report, and a request for idle keys causes no work. The
//! resolved timestamp is nevertheless advanced to the present from time to time. A watcher of an idle shard
//! therefore never falls behind the retained history, and it notices when this node is no longer the leader.
//!
//! Writes to other keys advance the shard's garbage collection, so they end a request too, with an empty page, once its
//! position is a few seconds old. Until then the request keeps the history after its position.

use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_machine::clock::Clock;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{ChangePage, VersionPage, VersionQuery};
use nodenomad_model::data::key::KeyRange;
use nodenomad_net::wire::Consistency;
use nodenomad_replication::raft::group::ConfirmError;
use nodenomad_replication::replica::{ReadError, ReadRequest, Replica};
use nodenomad_store::PendingChanges;
use tokio::time::{Instant, sleep, sleep_until};

use super::txn::TxnCoordinator;

/// If the resolved timestamp is older than this when a request times out, it is advanced to the present.
const RESOLVED_LAG_MAX_MS: u64 = 25_000;
/// A request ends when the shard applies a write that is this much later than the request's position. It is well
/// below the history that a busy shard keeps.
const POSITION_LAG_MAX_MS: u64 = 3_000;

/// A request for the changes to a key range.
#[derive(Clone, Debug)]
pub struct ChangeRequest {
    pub range: KeyRange,
    /// Return changes later than this timestamp.
    pub after: Timestamp,
    /// Resolve this timestamp, and respond at once with the changes up to it, or a page of them. With `None`,
    /// wait for a change.
    pub resolve_upto: Option<Timestamp>,
    /// The maximum time to wait for a change.
    pub wait: Duration,
}

/// Why a waiting request was woken.
enum WakeReason {
    /// The entry with this timestamp changed the keys. Zero means that the shard may no longer own them.
    Changed(Timestamp),
    /// A key's TTL may have expired.
    Expired(Timestamp),
    /// Writes to other keys have passed this timestamp.
    Overtaken(Timestamp),
    TimedOut,
}

/// Serves change feed requests.
pub struct ChangeFeedServer<'a> {
    pub transactions: &'a TxnCoordinator,
    pub clock: &'a Clock,
}

impl ChangeFeedServer<'_> {
    /// Returns the changes to the requested keys, waiting for one if necessary.
    ///
    /// # Errors
    /// Fails for the same reasons as a read.
    pub async fn changes(&self, replica: &Replica, request: &ChangeRequest) -> Result<ChangePage, ReadError> {
        let ChangeRequest { range, after, resolve_upto, wait } = request;
        let _position = replica.store.register_feed_position(*after);
        let overtaken_at = Timestamp(after.0.saturating_add(Timestamp::from_ms(POSITION_LAG_MAX_MS).0));
        if let Some(upto) = resolve_upto.filter(|upto| *upto > replica.resolved_upto(range)) {
            self.resolve(replica, range, upto).await?;
        }
        let until = Instant::now() + *wait;
        let (mut after, mut from) = (*after, Timestamp::ZERO);
        loop {
            // Register before reading, so that any later change wakes this request.
            let listener = replica.store.listen(range);
            let page = replica.changes(range, after, from).await?;
            if !page.changes.is_empty() || resolve_upto.is_some() {
                return Ok(page);
            }
            // Nothing has changed up to here. Continuing from here catches up with the store's cache of changes; a
            // request that stayed behind it would be woken again and again for an expiry time that has passed.
            after = after.max(page.settled);
            let PendingChanges { written, next_expiry } = replica.store.pending_changes(range, after)?;
            if let Some(stamp) = written {
                // An unresolved transaction blocks the change from being reported.
                self.resolve(replica, range, stamp).await?;
                continue;
            }
            let woken = async {
                tokio::select! {
                    biased;
                    entry = listener.woken() => WakeReason::Changed(entry),
                    end = self.wait_until(next_expiry) => WakeReason::Expired(end),
                    () = sleep_until(until) => WakeReason::TimedOut,
                    stamp = self.wait_for_write(replica, overtaken_at) => WakeReason::Overtaken(stamp),
                }
            };
            // A leader without a quorum would not learn of new changes.
            let woken = replica.group.unless_silent(woken).await;
            match woken.ok_or(ConfirmError::NotLeader { node: None })? {
                WakeReason::Changed(entry) => from = entry,
                WakeReason::Expired(end) => self.resolve(replica, range, end).await?,
                WakeReason::Overtaken(stamp) => {
                    // A lock on one of the keys holds the resolved timestamp back.
                    if replica.resolved_upto(range) < overtaken_at {
                        self.resolve(replica, range, stamp).await?;
                    }
                    return replica.changes(range, after, from).await;
                }
                WakeReason::TimedOut => {
                    if replica.resolved_upto(range).ms() + RESOLVED_LAG_MAX_MS < self.clock.peek().ms() {
                        self.resolve(replica, range, self.clock.now()).await?;
                    }
                    return replica.changes(range, after, from).await;
                }
            }
        }
    }

    /// Returns the versions written to the keys between two timestamps.
    ///
    /// # Errors
    /// Fails for the same reasons as a read.
    pub async fn versions(&self, replica: &Replica, query: VersionQuery) -> Result<VersionPage, ReadError> {
        self.resolve(replica, &query.range, query.upto).await?;
        replica.versions(query).await
    }

    /// Advances the resolved timestamp to `upto`, resolving the locks of conflicting transactions.
    async fn resolve(&self, replica: &Replica, range: &KeyRange, upto: Timestamp) -> Result<(), ReadError> {
        let at = Some(upto);
        let request = ReadRequest { consistency: Consistency::Linearizable, at, seen: Timestamp::ZERO };
        let attempt = |_| replica.resolve_changes(range, upto).boxed();
        self.transactions.read_resolving_locks(replica, request, attempt).await
    }

    /// Waits until the shard has applied a write at or after `time`, and returns the timestamp of its newest write.
    async fn wait_for_write(&self, replica: &Replica, time: Timestamp) -> Timestamp {
        // Sleeping first spares a busy shard from waking every request for every entry.
        self.wait_until(Some(time)).await;
        let newest = replica.applied().wait_for(|applied| applied.stamp >= time).await.map(|it| it.stamp);
        match newest {
            Ok(stamp) => stamp,
            Err(_) => std::future::pending().await,
        }
    }

    /// Waits until the clock reaches `time`, and returns it. With `None`, waits forever.
    async fn wait_until(&self, time: Option<Timestamp>) -> Timestamp {
        let Some(time) = time else { return std::future::pending().await };
        loop {
            match time.ms().saturating_sub(self.clock.peek().ms()) {
                0 => return time,
                left_ms => sleep(Duration::from_millis(left_ms)).await,
            }
        }
    }
}
