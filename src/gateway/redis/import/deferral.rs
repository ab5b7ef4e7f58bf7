//! Deferred expiry: while the cluster follows a source, only the source expires keys and fields.
//!
//! Otherwise a key could expire here before its renewal arrives. So every expiry time is stored about 1,100 years late.
//! It remains an ordinary expiry time, which is durable, and which every command moves, keeps or clears as it should.
//! Times keep their order, so the conditions `GT` and `LT` give the same results as on the source.
//!
//! After the switch, a pass shifts the deferred times back. It recognizes them by their range, so it is idempotent and
//! leaves alone the times that clients have set since. Each change is a transaction, so it loses no concurrent write.
//! A client can rename a key to a place that the pass has left behind, so the pass repeats until it finds nothing.
//!
//! Rewriting all keys takes much longer than listing them. So the first passes take only what is due soon, or overdue
//! because the source deletes lazily. A lock or a session then does not wait for the other keys.

use std::cell::Cell;
use std::future::ready;
use std::ops::Range;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::{Error, Row, Txn};
use nodenomad_model::data::collection::Collection;
use nodenomad_model::data::collection::dict::Hash;
use nodenomad_model::data::collection::field_expiry::{EXPIRY_MAX_MS, first_expiry_ms, has_expiring_fields};
use nodenomad_model::data::key::Database;
use tokio::time::{Instant, sleep};

use super::error::ImportError;
use super::piece::Piece;
use super::target::Import;
use super::writer::{OUTAGE_MAX, RETRY_DELAY, is_outage};
use crate::collections::view::{CommandError, KeyContent, WriteBuffer};
use crate::commands::keyspace::StoredValue;
use crate::values::dump::element::Element;

/// The stored times that are deferred: the years 3079 to 3617. Both ends are whole seconds.
const DEFERRED: Range<u64> = 35_000_000_000_000..52_000_000_000_000;
const _: () = assert!(DEFERRED.end < EXPIRY_MAX_MS && DEFERRED.end <= 2 * DEFERRED.start);

/// Each of the first passes takes what expires within this time.
const HORIZONS_MS: [u64; 2] = [10_000, 600_000];
/// The number of keys in a transaction of the pass, and (below) of concurrent transactions.
const KEYS_PER_TRANSACTION: usize = 512;
const CONCURRENT_TRANSACTIONS: usize = 4;
/// The number of fields that the first transaction examines in each hash, and (below) that any transaction does.
const FIRST_FIELDS: u64 = 16;
const FIELDS_MAX: u64 = 1024;

/// The time to store for an expiry time or a time to live of the source. A time after the year 2508 is not shifted, but
/// is kept out of the deferred range.
pub fn defer(ms: u64) -> u64 {
    if ms < DEFERRED.end - DEFERRED.start { ms + DEFERRED.start } else { ms.max(DEFERRED.end) }
}

/// The time at which something expires, given its stored time.
pub fn undefer(ms: u64) -> u64 {
    if DEFERRED.contains(&ms) { ms - DEFERRED.start } else { ms }
}

/// Whether a stored time is deferred, and takes effect at or before `until_ms`.
fn is_deferred_until(ms: u64, until_ms: u64) -> bool {
    DEFERRED.contains(&ms) && undefer(ms) <= until_ms
}

pub fn defer_piece(mut piece: Piece) -> Piece {
    piece.expires_at_ms = piece.expires_at_ms.map(defer);
    for element in &mut piece.elements {
        if let Element::Field(_, _, Some(ms)) = element {
            *ms = defer(*ms);
        }
    }
    piece
}

/// A key that may have deferred times, and the part of its fields to examine next.
#[derive(Clone)]
struct Visit {
    database: Database,
    key: Bytes,
    cursor: u64,
    fields: u64,
    /// A hash is left to a later pass if no field expires until this time.
    until_ms: u64,
}

/// What one transaction has done.
#[derive(Default)]
struct Visited {
    changed_keys: u64,
    /// The hashes with more fields.
    unfinished: Vec<Visit>,
}

impl Import {
    /// Puts all deferred expiry times into effect.
    pub(super) async fn end_deferral(&self) -> Result<(), ImportError> {
        let mut horizons = HORIZONS_MS.into_iter();
        loop {
            let horizon_ms = horizons.next();
            let until_ms = horizon_ms.map_or(u64::MAX, |ms| self.clock.now_ms() + ms);
            if self.pass_with_retries(until_ms).await? == 0 && horizon_ms.is_none() {
                return Ok(());
            }
        }
    }

    /// Clients are using the keys, so a failover in the cluster must not leave them without expiry.
    async fn pass_with_retries(&self, until_ms: u64) -> Result<u64, ImportError> {
        let mut deadline = None;
        loop {
            match self.pass(until_ms).await {
                Err(ImportError::Cluster(error)) if is_outage(&error) => {
                    if Instant::now() >= *deadline.get_or_insert(Instant::now() + OUTAGE_MAX) {
                        return Err(error.into());
                    }
                    tracing::warn!(%error, "cannot put the expiry times into effect; retrying");
                    sleep(RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Visits the keys with deferred times up to `until_ms`. Returns the sum of [`Import::visit_all`].
    async fn pass(&self, until_ms: u64) -> Result<u64, ImportError> {
        let found = &Cell::new(0);
        let may_be_deferred = |(_, row): &(Database, Row)| {
            ready(
                row.expires_at_ms.is_some_and(|ms| is_deferred_until(ms, until_ms))
                    || has_expiring_fields(&row.value),
            )
        };
        let visits = self.stored_keys().await?.try_filter(may_be_deferred).map_ok(|(database, row)| Visit {
            database,
            key: Bytes::copy_from_slice(&row.key),
            cursor: 0,
            fields: FIRST_FIELDS,
            until_ms,
        });
        let visit_all = |visits: Vec<Result<Visit, Error>>| async move {
            let changed = self.visit_all(visits.into_iter().collect::<Result<_, _>>()?).await?;
            found.set(found.get() + changed);
            Ok::<_, ImportError>(())
        };
        let chunks = visits.chunks(KEYS_PER_TRANSACTION).map(Ok::<_, ImportError>);
        chunks.try_for_each_concurrent(CONCURRENT_TRANSACTIONS, visit_all).await?;
        Ok(found.get())
    }

    /// Returns the number of keys that were changed, or that are left to the next pass.
    async fn visit_all(&self, visits: Vec<Visit>) -> Result<u64, ImportError> {
        let mut queue: Vec<Vec<Visit>> =
            visits.chunk_by(|a, b| a.database == b.database).map(<[_]>::to_vec).collect();
        let mut found = 0;
        while let Some(mut visits) = queue.pop() {
            match self.commit_visits(&visits).await {
                Ok(Visited { changed_keys, unfinished }) => {
                    found += changed_keys;
                    queue.extend(unfinished.into_iter().map(|visit| vec![visit]));
                }
                // Halving separates the keys that clients keep writing, and those that are very large.
                Err(ImportError::Cluster(Error::Conflict(_) | Error::Invalid(_))) if visits.len() > 1 => {
                    let later = visits.split_off(visits.len() / 2);
                    queue.extend([later, visits]);
                }
                Err(ImportError::Cluster(Error::Invalid(_))) if visits[0].fields > 1 => {
                    visits[0].fields /= 2;
                    queue.push(visits);
                }
                Err(ImportError::Cluster(Error::Conflict(_) | Error::Unknown(_))) => found += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// Only a single key is worth retrying after a conflict.
    async fn commit_visits(&self, visits: &[Visit]) -> Result<Visited, ImportError> {
        if visits.len() == 1 {
            return self.client.txn(|txn| self.visit(txn, visits)).await;
        }
        let txn = self.client.begin();
        let visited = self.visit(txn.clone(), visits).await?;
        txn.commit().await?;
        Ok(visited)
    }

    /// `visits` are in one database.
    async fn visit(&self, txn: Txn, visits: &[Visit]) -> Result<Visited, ImportError> {
        let mut keyspace = self.keyspace(&txn, visits[0].database);
        keyspace.prefetch(&visits.iter().map(|visit| visit.key.clone()).collect::<Vec<_>>()).await?;
        let mut visited = Visited::default();
        for visit in visits {
            let next = keyspace.run_direct(|keys| undefer_fields(visit, keys)).await?;
            let cursor = next.map_err(|why| ImportError::Key { key: visit.key.clone(), why })?;
            if cursor != 0 {
                visited.unfinished.push(Visit {
                    cursor,
                    fields: FIELDS_MAX.min(4 * visit.fields),
                    ..visit.clone()
                });
            }
            let stored = keyspace.get(&visit.key).await?;
            if let Some(stored) =
                stored.filter(|it| it.expires_at_ms.is_some_and(|ms| DEFERRED.contains(&ms)))
            {
                keyspace.put(
                    &visit.key,
                    StoredValue { expires_at_ms: stored.expires_at_ms.map(undefer), ..stored },
                );
            }
            visited.changed_keys += u64::from(keyspace.is_written(&visit.key));
        }
        keyspace.finish().await?;
        Ok(visited)
    }
}

/// Handles one page of a hash, and returns the cursor of the next one, or 0.
fn undefer_fields(visit: &Visit, keys: &mut WriteBuffer) -> Result<u64, CommandError> {
    let first_ms = match keys.row(&visit.key)?.map(|row| row.content) {
        Some(KeyContent::Collection { head, .. }) => first_expiry_ms(&head),
        _ => None,
    };
    // A first time that is in effect says nothing about the deferred ones.
    if first_ms.is_none_or(|ms| ms >= DEFERRED.start && !is_deferred_until(ms, visit.until_ms)) {
        return Ok(0);
    }
    let mut hash: Hash = keys.open(&visit.key)?;
    let (next, fields) = hash.scan(visit.cursor, visit.fields)?;
    let names: Vec<Bytes> = fields.into_iter().map(|(name, _)| name).collect();
    hash.prefetch(&names)?;
    let mut is_changed = false;
    for (name, time) in names.iter().zip(hash.expiry_times(&names)?) {
        if time.is_some_and(|ms| DEFERRED.contains(&ms)) {
            is_changed |= hash.set_expiry(name, time.map(undefer))?;
        }
    }
    if is_changed {
        keys.update(&visit.key, hash.finish()?)?;
    }
    Ok(next)
}

#[cfg(test)]
mod tests {
    use nodenomad_resp::reply::Reply;

    use super::*;
    use crate::collections::view::{MemoryView, attempt};
    use crate::values::dump::element::replace;

    #[test]
    fn deferral_keeps_the_order_and_is_undone_only_once() {
        let times =
            [0, 1_800_000_000_000, 16_999_999_999_999, 17_000_000_000_000, DEFERRED.start, EXPIRY_MAX_MS];
        assert!(times.map(defer).is_sorted());
        for ms in times {
            let restored = undefer(defer(ms));
            assert!(restored == ms || restored == DEFERRED.end && ms < restored, "{ms} became {restored}");
            assert_eq!(undefer(restored), restored);
        }
    }

    #[test]
    fn pass_shifts_only_deferred_fields_and_removes_those_that_are_due() {
        let visit =
            Visit { database: Database::default(), key: "h".into(), cursor: 0, fields: 16, until_ms: 20 };
        let names = ["due", "later", "renewed", "permanent"].map(Bytes::from);
        let times = [Some(defer(5)), Some(defer(50)), Some(70), None];
        let fields =
            names.iter().zip(times).map(|(name, time)| Element::Field(name.clone(), "v".into(), time));
        let fields: Vec<Element> = fields.collect();
        let mut view = MemoryView::default();
        view.now_ms = 10;
        let reply = attempt(&mut view, |keys| {
            replace(keys, &visit.key, &fields, None)?;
            assert_eq!(undefer_fields(&visit, keys)?, 0);
            let mut hash: Hash = keys.open(&visit.key)?;
            assert_eq!((hash.len(), hash.expiry_times(&names)?), (3, vec![None, Some(50), Some(70), None]));
            Ok(Reply::OK)
        });
        assert_eq!(reply, Ok(Reply::OK));
    }

    #[test]
    fn early_pass_leaves_a_hash_whose_fields_expire_later() {
        for (until_ms, expected) in [(49, defer(50)), (50, 50)] {
            let visit =
                Visit { database: Database::default(), key: "h".into(), cursor: 0, fields: 16, until_ms };
            let reply = attempt(&mut MemoryView::default(), |keys| {
                replace(keys, &visit.key, &[Element::Field("f".into(), "v".into(), Some(defer(50)))], None)?;
                undefer_fields(&visit, keys)?;
                let mut hash: Hash = keys.open(&visit.key)?;
                assert_eq!(hash.expiry_times(&[Bytes::from("f")])?, [Some(expected)], "{until_ms}");
                Ok(Reply::OK)
            });
            assert_eq!(reply, Ok(Reply::OK));
        }
    }
}
