//! The sizes of listed keys. A scan of keys does not report sizes, so the values are read, within a budget.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, RangeQuery, ReadOptions, Row};
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::stream::Stream;
use nodenomad_model::data::collection::{Collection, Kind, PageNumber, Pages};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;

use super::page::Page;

/// Opens a collection without its pages.
struct HeadOnly {
    now_ms: u64,
}

impl Pages for HeadOnly {
    fn page(&self, _: PageNumber) -> Option<Bytes> {
        None
    }

    fn now_ms(&self) -> Option<u64> {
        Some(self.now_ms)
    }
}

/// Returns the bytes of each value and the length of each collection in a page of types, which is in ascending order.
/// Subtracts the bytes that it reads from `budget`, and omits the values that follow once the budget is spent.
pub(super) async fn measure(
    client: &Client,
    page: &Page,
    now_ms: u64,
    budget: &mut u64,
) -> Result<BTreeMap<Bytes, u64>, Error> {
    let mut sizes = BTreeMap::new();
    if *budget == 0 {
        return Ok(sizes);
    }
    let heads: Vec<Key> = page.rows.iter().filter(|row| !row.value.is_empty()).map(key_of).collect();
    let heads = client.peeking().get_many(&heads, &ReadOptions::default()).await?;
    for (key, row) in heads {
        let head = row.filter(|row| row.kind == RowKind::Collection);
        sizes.extend(head.and_then(|row| length(&row.value.value, now_ms)).map(|it| (key.to_name(), it)));
    }
    for range in value_ranges(page) {
        let mut rows = client.range_cursor(RangeQuery::new(range));
        while *budget > 0
            && let Some(row) = rows.try_next().await?
        {
            *budget = budget.saturating_sub(row.value.len() as u64);
            // Copied, so that the key does not keep the values in memory.
            sizes.insert(Bytes::copy_from_slice(&row.key), row.value.len() as u64);
        }
    }
    Ok(sizes)
}

fn key_of(row: &Row) -> Key {
    Key::FIRST_USER.sibling(&row.key)
}

/// The runs of plain values that contain neither a folder nor the pages of a collection.
fn value_ranges(page: &Page) -> Vec<KeyRange> {
    let folders_before = |row: &Row| page.folders.partition_point(|folder| *folder < row.key);
    page.rows
        .chunk_by(|a, b| a.value == b.value && folders_before(a) == folders_before(b))
        .filter(|run| run[0].value.is_empty())
        .map(|run| KeyRange::new(key_of(&run[0]), run.last().map(|last| key_of(last).successor())))
        .collect()
}

fn length(stored: &Bytes, now_ms: u64) -> Option<u64> {
    // The generation follows the head.
    let head = stored.slice(..stored.len().checked_sub(size_of::<u64>())?);
    let pages = Box::new(HeadOnly { now_ms });
    Some(match Kind::from_head(&head)? {
        Kind::Hash => Hash::open(Some(&head), pages).ok()?.len(),
        Kind::Set => Set::open(Some(&head), pages).ok()?.len(),
        Kind::List => List::open(Some(&head), pages).ok()?.len(),
        Kind::SortedSet => SortedSet::open(Some(&head), pages).ok()?.len(),
        Kind::Stream => Stream::open(Some(&head), pages).ok()?.len(),
    })
}
