//! Timestamp selection by a transaction's first read, with a read refresh if only some shards are available.
//!
//! The first read sends two requests at once. One asks for a snapshot of all shards. The other asks the read's own shards
//! for their time, which also commits their read ceilings, so the read itself needs no further round. A gateway that leads
//! those shards, and whose recent writes have committed such ceilings, sends the second request only if the first is late.
//!
//! If the first request fails or is late, the transaction continues with a *partial snapshot*, which is fresh only for
//! the keys that it has named. Each later read checks whether its keys have changed. If so, the timestamp advances,
//! provided that the earlier reads have the same results at the new timestamp. Otherwise the transaction restarts, and
//! names all those keys in its first read. After [`RESTARTS_MAX`] restarts it waits for all shards, so it cannot starve.
//!
//! ## Invariants and what guards each
//!
//! - A partial snapshot is consistent and has every acknowledged write, whatever the clocks do: guarded by
//!   `cluster::first_read::a_partial_snapshot_advances_or_restarts`,
//!   `cluster::first_read::a_later_shard_with_a_faster_clock_advances_the_timestamp`.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::{Either, select};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::compile_once;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::{ReadTimestampRequest, reply, request};
use tokio::time::{Instant, timeout};

use super::Txn;
use super::snapshot::Snapshot;
use crate::data::range::RangeQuery;
use crate::error::{Cause, Error};
use crate::kv::{Client, ReadOptions};
use crate::request::failover::Attempt;
use crate::request::retry::{Retry, RetryKind};

/// Maximum number of restarts of one transaction.
pub(super) const RESTARTS_MAX: u32 = 8;
/// The slower of the two requests gets as long again as the faster one took, and at least this time.
const GRACE_MIN: Duration = Duration::from_millis(50);
/// A partial snapshot with more keys and ranges restarts instead of advancing, and names only so many in its next run.
pub(super) const RANGES_MAX: usize = 1000;
/// A partial snapshot with more rows restarts instead of advancing.
const ROWS_MAX: u64 = 10_000;

/// One read of a transaction. Rows beyond the limit do not affect its result, so they need not be fresh.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reading {
    /// The keys.
    pub range: KeyRange,
    /// How many plain values a scan reads at most.
    pub limit: Option<u64>,
    /// Whether the limit counts from the end of the range.
    pub reverse: bool,
}

impl From<KeyRange> for Reading {
    fn from(range: KeyRange) -> Reading {
        Reading { range, limit: None, reverse: false }
    }
}

/// The timestamp that a first read has chosen.
pub struct FirstTimestamp {
    /// The timestamp at which to read.
    pub at: Timestamp,
    /// Whether reads of other keys need [`Client::extend_snapshot`].
    pub is_partial: bool,
}

impl Client {
    /// Chooses the timestamp of a transaction that is about to read `reading`. Needs only the shards of those keys.
    #[doc(hidden)]
    #[compile_once]
    pub async fn first_timestamp(&self, reading: &[KeyRange]) -> Result<FirstTimestamp, Error> {
        let near = reading.first().map(|range| &range.start);
        let mut all = pin!(self.try_timestamp_of_all(near));
        let local = self.0.local_node.as_ref();
        let is_prepared = local.is_some_and(|it| reading.iter().all(|keys| it.member.has_read_ceiling(keys)));
        if is_prepared {
            match timeout(GRACE_MIN, &mut all).await {
                Ok(Some(at)) => return Ok(FirstTimestamp { at, is_partial: false }),
                Ok(None) => all.set(self.try_timestamp_of_all(near)),
                Err(_) => {}
            }
        }
        let begin = Instant::now();
        let grace = || begin.elapsed().max(if is_prepared { Duration::ZERO } else { GRACE_MIN });
        let own = pin!(self.0.fresh_timestamp(self.0.timeout, reading));
        let (all, own) = match select(all, own).await {
            Either::Left((Some(at), own)) => {
                // A read that overtook this request would commit a second ceiling.
                let _ = timeout(grace(), own).await;
                return Ok(FirstTimestamp { at, is_partial: false });
            }
            // After a failover, the second attempt goes to a node that responds.
            Either::Left((None, own)) => {
                let own = own.await;
                let again = Box::pin(self.try_timestamp_of_all(near));
                (timeout(GRACE_MIN, again).await, own)
            }
            Either::Right((own, all)) => (timeout(grace(), all).await, own),
        };
        match all {
            Ok(Some(at)) => Ok(FirstTimestamp { at, is_partial: false }),
            _ => Ok(FirstTimestamp { at: own?, is_partial: true }),
        }
    }

    /// Makes only one attempt, because retries would delay every transaction while a shard has no quorum.
    async fn try_timestamp_of_all(&self, near: Option<&Key>) -> Option<Timestamp> {
        let retry = Retry::new(RetryKind::Read, self.0.timeout);
        let within = retry.attempt().ok()?;
        let attempt = Attempt { node: self.0.nearest(near, 0)?, shard: self.0.shard_near(near), within };
        let body = request::Body::Fresh(ReadTimestampRequest::default());
        let response = self.0.exchange_or_fail_over(attempt, body, &retry).await;
        let Some(reply::Body::Fresh(fresh)) = response.ok()?.body else { return None };
        self.0.session.observe(Timestamp(fresh.at));
        Some(Timestamp(fresh.at))
    }

    /// Returns a timestamp that is fresh for `reading`, and at which `earlier` has the same rows as at `at`. Returns
    /// `None` if the transaction must restart.
    #[doc(hidden)]
    #[compile_once]
    pub async fn extend_snapshot(
        &self,
        at: Timestamp,
        earlier: &BTreeSet<Reading>,
        reading: &BTreeSet<Reading>,
    ) -> Result<Option<Timestamp>, Error> {
        let ranges: Vec<KeyRange> = reading.iter().map(|read| read.range.clone()).collect();
        if ranges.iter().all(KeyRange::is_empty) {
            return Ok(Some(at));
        }
        let fresh = self.0.fresh_timestamp(self.0.timeout, &ranges).await?;
        if fresh <= at || self.has_same_rows(reading, [at, fresh]).await? {
            return Ok(Some(at));
        }
        if earlier.len() > RANGES_MAX {
            return Ok(None);
        }
        let is_valid = planted(Bug::ReadsNotRefreshed) || self.has_same_rows(earlier, [at, fresh]).await?;
        Ok(is_valid.then_some(fresh))
    }

    /// Unlike validation, a read at the later timestamp notices expiry, and keeps the shards from committing below it.
    async fn has_same_rows(&self, reads: &BTreeSet<Reading>, times: [Timestamp; 2]) -> Result<bool, Error> {
        let mut rows = 0;
        for read in reads {
            let [mut before, mut after] = times.map(|at| {
                let options = ReadOptions { at: Some(at), ..ReadOptions::default() };
                let query = RangeQuery {
                    range: read.range.clone(),
                    limit: read.limit,
                    reverse: read.reverse,
                    options,
                };
                // The scan has skipped the collections, so they must not use up its limit.
                if read.limit.is_some() {
                    self.range_without_values(query)
                } else {
                    self.range_with_types(query)
                }
            });
            loop {
                let row = before.try_next().await?;
                if row != after.try_next().await? || rows > ROWS_MAX {
                    return Ok(false);
                }
                if row.is_none() {
                    break;
                }
                rows += 1;
            }
        }
        Ok(true)
    }
}

impl Txn {
    /// Returns a snapshot that is fresh for the keys that `reading` returns.
    pub(super) async fn snapshot_for(
        &self,
        reading: impl FnOnce() -> Vec<Reading>,
    ) -> Result<Snapshot, Error> {
        if self.0.named.is_some() && !self.0.at.initialized() {
            let partial = self.partial_timestamp(reading()).await;
            if let Some(at) = partial.map_err(|error| self.record_if_too_old(error))? {
                return Ok(self.0.client.snapshot(at));
            }
        }
        self.snapshot().await
    }

    /// Returns `None` unless the snapshot is partial. A read names its keys before it starts, so its result remains
    /// valid if a concurrent read advances the timestamp.
    #[compile_once]
    async fn partial_timestamp(&self, reading: Vec<Reading>) -> Result<Option<Timestamp>, Error> {
        let Some(named) = &self.0.named else { return Ok(None) };
        let mut named = named.lock().await;
        let ticket = self.first_ticket(reading.iter().map(|it| &it.range));
        self.queue_with(ticket).await;
        if self.0.at.initialized()
            || reading.len() > RANGES_MAX
            || !reading.iter().all(|read| is_listable(&read.range))
        {
            return Ok(None);
        }
        let added: BTreeSet<Reading> = reading.into_iter().filter(|read| !named.contains(read)).collect();
        let current = self.with_draft(|draft| Ok(draft.snapshot()))?;
        let at = match current {
            Some(at) => self.0.client.extend_snapshot(at, &named, &added).await?,
            None => {
                let ranges: Vec<KeyRange> =
                    added.iter().chain(named.iter()).map(|read| read.range.clone()).collect();
                let first = self.0.client.first_timestamp(&ranges).await?;
                if !first.is_partial {
                    let _ = self.0.at.set(first.at); // A concurrent explicit snapshot takes precedence.
                    return Ok(None);
                }
                Some(first.at)
            }
        };
        named.extend(added);
        let at = at.ok_or_else(|| self.restart())?;
        self.with_draft(|draft| {
            if self.0.at.initialized() {
                return Ok(None);
            }
            draft.at = at;
            Ok(Some(at))
        })
    }

    /// Ends this run, and makes [`Client::txn`] start another, however its closure handles the returned error.
    pub(super) fn restart(&self) -> Error {
        let error = Error::Conflict(Cause::Aborted);
        // A run whose commit has begun must not be repeated. The lock orders this call with that commit.
        let mut draft = self.0.draft.lock();
        if draft.take().is_some() {
            *self.0.restart_cause.lock() = Some(error.clone());
        }
        error
    }
}

/// Whether a scan reveals the changes of these keys.
pub(super) fn is_listable(range: &KeyRange) -> bool {
    !range.start.is_hidden() && !range.start.is_system() && range.start.owner_of_page().is_none()
}
