//! Compares the rows of a backup with those that the cluster holds, to resume an interrupted restore and to verify one.
//!
//! The comparison needs no checkpoint, so it works from any machine and with a read-only backup location, and a key
//! that was changed between the two runs is still overwritten. It reads one page of the cluster at a time.
//!
//! Collections with pages are always written again: each run gives their pages other keys.

use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, StoredRow};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::may_have_pages;
use nodenomad_model::data::key::KeyRange;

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

/// Returns for each row whether the cluster holds it. The rows have their keys and generations in the cluster.
pub(super) async fn already_restored(client: &Client, rows: &[StoredRow]) -> Result<Vec<bool>, Error> {
    let mut restored = vec![false; rows.len()];
    // A new generation can change the order of a collection's pages.
    let mut expected: Vec<(usize, &StoredRow)> = rows.iter().enumerate().collect();
    expected.sort_by(|(_, one), (_, other)| one.key.cmp(&other.key));
    let Some((&(_, first), &(_, last))) = expected.first().zip(expected.last()) else { return Ok(restored) };
    let mut expected = expected.into_iter().peekable();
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
                while let Some((n, row)) = expected.next_if(|(_, row)| row.key <= existing.key) {
                    restored[n] = row.key == existing.key && is_restored(row, &existing);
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
