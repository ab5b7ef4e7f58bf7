//! Reads a key without knowing its type: a plain value, or one page of the elements of a collection.

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::types::{LoadedKey, ReadSource};
use nodenomad_client::{Client, Error, FoundRow, Meter, RangeQuery, Value};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::elements::{self, Elements, PageBounds, Selection};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;

/// How much of a plain value a key browser shows.
pub const PREVIEW_MAX_BYTES: usize = 64 << 10;
/// How many elements [`peek`] returns.
const PREVIEW_ELEMENTS: u64 = 200;

/// What a read has found at a key of any kind.
#[derive(Default)]
pub struct Found {
    /// `None` if the key does not exist.
    pub row: Option<FoundRow>,
    /// `None` unless the key holds a collection.
    pub kind: Option<Kind>,
    pub elements: Elements,
    pub at: Timestamp,
    /// For a local read, the number of undelivered writes that it includes.
    pub pending: Option<u64>,
}

/// Reads a key on disk, and the selected elements if it holds a collection. Each response is passed to `meter`.
pub async fn find(
    client: &Client,
    key: &Key,
    source: ReadSource,
    selection: &Selection,
    meter: &Meter<'_>,
) -> Result<Found, Error> {
    let mut loaded = LoadedKey::load(client, key.clone(), source, meter).await?;
    let kind = loaded.kind();
    let elements = match kind {
        Some(_) => loaded.read(meter, |head, pages| elements::read(head, pages, selection)).await?,
        None => Elements::default(),
    };
    Ok(Found { row: loaded.row().cloned(), kind, elements, at: loaded.seen, pending: loaded.pending })
}

/// Reads a key of the memory tier with a scan, which does not protect the key from eviction.
pub async fn peek_in_memory(client: &Client, key: &Key) -> Result<Found, Error> {
    let mut rows = client.range(RangeQuery::new(KeyRange::of(key)));
    let row = rows.try_next().await?.map(|row| FoundRow {
        value: Value { value: row.value, stamp: row.stamp, expires_at_ms: row.expires_at_ms },
        kind: RowKind::Value,
    });
    Ok(Found { row, ..Found::default() })
}

/// Reads a key of any tier without renewing it. The elements of a collection start at `cursor`.
pub async fn peek(client: &Client, key: &Key, source: ReadSource, cursor: u64) -> Result<Found, Error> {
    let client = client.peeking();
    if source == ReadSource::Latest && client.is_in_memory(key) {
        return peek_in_memory(&client, key).await;
    }
    let bounds = PageBounds { cursor, count: PREVIEW_ELEMENTS, max_bytes: PREVIEW_MAX_BYTES as u64 };
    find(&client, key, source, &Selection::Page(bounds), &|_| Ok(())).await
}

/// Returns the start of a value. Text is cut between characters, so that it stays text.
pub fn preview(value: &Bytes) -> Bytes {
    let end = match std::str::from_utf8(value) {
        Ok(text) => text.floor_char_boundary(PREVIEW_MAX_BYTES),
        Err(_) => value.len().min(PREVIEW_MAX_BYTES),
    };
    value.slice(..end)
}

/// The name of a collection's type, as in REST. `None` is a type that a later release has written.
pub fn type_name(kind: Option<Kind>) -> &'static str {
    match kind {
        Some(Kind::Hash) => "map",
        Some(Kind::SortedSet) => "sorted_set",
        Some(kind) => kind.name(),
        None => "unknown",
    }
}
