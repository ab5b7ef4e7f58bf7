//! Checks that the keys of a restore fit into the `max` of their classes.
//!
//! A full prefix with `evict=lru` accepts every write and then deletes keys, both restored and live ones. The check is
//! therefore the only way for a restore to notice. It takes no lock, so concurrent writers can still fill the prefix.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, Snapshot, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::class::{Classes, PrefixClass};
use nodenomad_model::reason;
use tokio::time::timeout;

use super::row_writes::unless_expired;

/// A prefix that does not evict can exceed its limit by the limit divided by this number, and so can its backup.
const OVERSHOOT_DIVISOR: u64 = 10;
/// The time for measuring the other keys of a class with `max`. After it, only the restored keys count.
const CLASS_SCAN_TIMEOUT: Duration = Duration::from_secs(10);

/// A class with a size limit on disk.
pub struct LimitedClass {
    owner: Arc<PrefixClass>,
    /// All keys that count towards the limit, including those outside the restore.
    pub spans: Vec<KeyRange>,
    /// The sizes of those keys before and after the restore.
    pub bytes_before: u64,
    pub bytes_after: u64,
}

/// Returns the classes with a size limit that apply to any key of `target`.
pub fn limited_classes(classes: &Classes, target: &KeyRange) -> Vec<LimitedClass> {
    let owners =
        classes.spans_in(target).map(|span| &span.owner).filter(|it| it.class.disk_limit().is_some());
    let owners: BTreeMap<&Bytes, &Arc<PrefixClass>> = owners.map(|owner| (&owner.prefix, owner)).collect();
    let limited = owners.into_values().map(|owner| {
        let own = classes.spans_in(&owner.range).filter(|span| span.owner.prefix == owner.prefix);
        let spans = own.map(|span| span.range.clone()).collect();
        LimitedClass { owner: owner.clone(), spans, bytes_before: 0, bytes_after: 0 }
    });
    limited.collect()
}

/// The size with which a row counts towards a limit. The keyspace byte does not count.
pub(super) fn counted_bytes(row: &StoredRow) -> u64 {
    row.bytes() as u64 - 1
}

/// The number and the size of a snapshot's keys in `range` that have not expired by `now`.
pub(super) async fn live_rows(
    snapshot: &Snapshot,
    range: &KeyRange,
    now: Timestamp,
) -> Result<(u64, u64), Error> {
    let mut pages = snapshot.stored(range.clone(), Timestamp::ZERO);
    let mut sums = (0, 0);
    while let Some(rows) = pages.try_next().await? {
        for row in rows.into_iter().filter_map(|row| unless_expired(Some(row), now)) {
            sums = (sums.0 + u64::from(row.kind != RowKind::Page), sums.1 + counted_bytes(&row));
        }
    }
    Ok(sums)
}

impl LimitedClass {
    /// Like [`LimitedClass::check`], if the sizes so far cover only the keys that change.
    pub async fn check_with_other_keys(mut self, client: &Client, now: &Snapshot) -> Result<(), Error> {
        if self.bytes_after <= self.bytes_before {
            return Ok(());
        }
        // The history expires while the other keys of the class are read. For a large class, the restore matters more.
        let all = async {
            let mut bytes = 0;
            for span in &self.spans {
                bytes += live_rows(now, span, now.at()).await?.1;
            }
            Ok(bytes)
        };
        let other_bytes = match timeout(CLASS_SCAN_TIMEOUT, all).await {
            // The user may be allowed to read only the restored keys.
            Err(_) | Ok(Err(Error::Forbidden(_))) => 0,
            Ok(bytes) => bytes?.saturating_sub(self.bytes_before),
        };
        self.bytes_before += other_bytes;
        self.bytes_after += other_bytes;
        self.check(client)
    }

    /// The bytes that the class can still take. Keys that the user is not allowed to read do not count.
    pub async fn free_bytes(&self, now: &Snapshot) -> Result<u64, Error> {
        let mut free = self.owner.class.disk_limit().unwrap_or(u64::MAX);
        for span in &self.spans {
            match live_rows(now, span, now.at()).await {
                Err(Error::Forbidden(_)) => {}
                sums => free = free.saturating_sub(sums?.1),
            }
        }
        Ok(free)
    }

    /// Fails if the restore would grow the prefix beyond its limit.
    pub fn check(&self, client: &Client) -> Result<(), Error> {
        let (class, after) = (&self.owner.class, self.bytes_after);
        let max_bytes = class.disk_limit().unwrap_or(u64::MAX);
        let (overshoot, outcome) = match class.evicts_from_disk() {
            true => (0, "keys would be evicted"),
            false => (max_bytes / OVERSHOOT_DIVISOR, "writes would be refused"),
        };
        if after <= max_bytes.saturating_add(overshoot).max(self.bytes_before) {
            return Ok(());
        }
        let prefix = self.owner.prefix.escape_ascii();
        Err(client.refusal(reason::fill(reason::CLASS_TOO_SMALL, &[&prefix, &after, &max_bytes, &outcome])))
    }
}
