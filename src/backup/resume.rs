//! Resumes an interrupted restore by comparing the backup with the keys that the cluster already holds.
//!
//! The comparison needs no checkpoint, so it works from any machine and with a read-only backup location, and a key
//! that was changed between the two runs is still overwritten. It reads one page of the cluster at a time.
//!
//! Collections with pages are always written again: their pages follow the head, possibly in other parts of the backup.

use std::collections::BTreeSet;

use futures_util::TryStreamExt;

use super::collections::CollectionHead;
use nodenomad_client::{Client, Error, StoredRow};
use nodenomad_model::collection::may_have_pages;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::time::Timestamp;

/// For collections, and below cluster version 3, a restore moves the expiry time by the latency of its write.
const EXPIRY_TOLERANCE_MS: u64 = 2_000;

/// Whether two expiry times are the same, apart from the shift that a restore causes.
pub(super) fn same_expiry(one_ms: Option<u64>, other_ms: Option<u64>) -> bool {
    match (one_ms, other_ms) {
        (Some(one_ms), Some(other_ms)) => one_ms.abs_diff(other_ms) <= EXPIRY_TOLERANCE_MS,
        _ => one_ms == other_ms,
    }
}

/// The backup's keys of the rows that the cluster already holds. `rows` pairs each row with its key in the cluster,
/// in ascending order.
pub(super) async fn already_restored(
    client: &Client,
    rows: &[(Key, &StoredRow)],
) -> Result<BTreeSet<Key>, Error> {
    let mut restored = BTreeSet::new();
    let Some(((first, _), (last, _))) = rows.first().zip(rows.last()) else { return Ok(restored) };
    let range = KeyRange::new(first.clone(), Some(last.successor()));
    let mut pages = client.fresh_snapshot().await?.stored(range, Timestamp::ZERO);
    loop {
        let page = match pages.try_next().await {
            Ok(Some(page)) => page,
            // If the snapshot has expired, the remaining rows are written, which is always correct.
            Ok(None) | Err(Error::TooOld(_)) => return Ok(restored),
            Err(error) => return Err(error),
        };
        for existing in page {
            if let Ok(n) = rows.binary_search_by(|(target, _)| target.cmp(&existing.key))
                && is_restored(rows[n].1, &existing)
            {
                restored.insert(rows[n].1.key.clone());
            }
        }
    }
}

fn is_restored(backed_up: &StoredRow, existing: &StoredRow) -> bool {
    // Each restore gives collections a new generation.
    let content = |row: &StoredRow| match (row.kind, row.value.as_ref()?) {
        (RowKind::Value, value) => Some(value.clone()),
        (RowKind::Collection, head) if !may_have_pages(head) => {
            Some(CollectionHead::parse(row.kind, head)?.bytes)
        }
        _ => None,
    };
    backed_up.kind == existing.kind
        && same_expiry(backed_up.expires_at_ms, existing.expires_at_ms)
        && content(backed_up).is_some_and(|backed_up| Some(backed_up) == content(existing))
}
