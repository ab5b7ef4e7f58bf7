//! Compares the rows of a backup with those that the cluster holds, to resume an interrupted restore and to verify one.
//!
//! The comparison needs no checkpoint, so it works from any machine and with a read-only backup location, and a key
//! that was changed between the two runs is still overwritten. It reads one page of the cluster at a time.
//!
//! Collections with pages are always written again: each run gives their pages other keys.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::may_have_pages;
use nodenomad_model::data::key::{Key, KeyRange};

use super::collections::CollectionHead;

/// While the cluster time is ahead, a restore writes a near expiry time as a TTL, which moves it by the write's latency.
pub(super) const EXPIRY_TOLERANCE_MS: u64 = 2_000;

/// Whether two expiry times are the same, apart from the shift that a restore causes.
pub(super) fn same_expiry(one_ms: Option<u64>, other_ms: Option<u64>) -> bool {
    match (one_ms, other_ms) {
        (Some(one_ms), Some(other_ms)) => one_ms.abs_diff(other_ms) <= EXPIRY_TOLERANCE_MS,
        _ => one_ms == other_ms,
    }
}

/// Returns the keys of those `rows` that the cluster holds. The rows have their keys and generations in the cluster.
pub(super) async fn already_restored(client: &Client, rows: &[StoredRow]) -> Result<BTreeSet<Key>, Error> {
    let expected: BTreeMap<&Key, &StoredRow> = rows.iter().map(|row| (&row.key, row)).collect();
    let mut restored = BTreeSet::new();
    let Some((first, last)) = expected.values().next().zip(expected.values().next_back()) else {
        return Ok(restored);
    };
    let mut remaining = KeyRange::new(first.key.clone(), Some(last.key.successor()));
    loop {
        let start = remaining.start.clone();
        let snapshot = client.fresh_snapshot_of(std::slice::from_ref(&remaining)).await?;
        let mut pages = snapshot.stored(remaining.clone(), Timestamp::ZERO);
        loop {
            let page = match pages.try_next().await {
                Ok(Some(page)) => page,
                Ok(None) => return Ok(restored),
                // The cluster can have many other keys between those of the rows.
                Err(Error::TooOld(_)) if remaining.start > start => break,
                Err(error) => return Err(error),
            };
            if let Some(last) = page.last() {
                remaining.start = last.key.successor();
            }
            for existing in page {
                if expected.get(&existing.key).is_some_and(|row| is_restored(row, &existing)) {
                    restored.insert(existing.key);
                }
            }
        }
    }
}

fn is_restored(expected: &StoredRow, existing: &StoredRow) -> bool {
    // The generation of a collection matters only if it has pages.
    let content = |row: &StoredRow| {
        let value = row.value.clone()?;
        let head = CollectionHead::parse(row.kind, &value).filter(|_| !may_have_pages(&value));
        Some(head.map_or(value, |head| head.bytes))
    };
    expected.kind == existing.kind
        && same_expiry(expected.expires_at_ms, existing.expires_at_ms)
        && content(expected) == content(existing)
}
