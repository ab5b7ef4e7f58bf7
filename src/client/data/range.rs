//! Paginated range scans across shards, returned as streams.
//!
//! Rows arrive in ascending or descending key order, and each key appears at most once. The next page is requested only
//! after the previous page has been consumed, so a scan holds at most one page in memory. The client's timeout applies to
//! each page separately.
//!
//! With `at`, the whole range is read at that timestamp. Without it, a linearizable [`Client::range`] reads a fresh
//! snapshot. A single page is atomic by itself, so the scan takes the snapshot only if one request does not suffice, and
//! then starts again. The memory tier has no snapshots, and its shards are read as they are.
//!
//! The other scans are *cursors*. The consistency level applies to each page when it is fetched, so they never outlast the
//! history. A key that exists throughout the scan appears exactly once, but of two rows that were written together, one
//! may be old and the other new. With [`Consistency::Stale`], a later page may even be older than an earlier page.
//!
//! ## Invariants and what guards each
//!
//! - A range shows each transaction completely or not at all: guarded by
//!   `cluster::ranges::a_range_is_one_snapshot_beside_transfers`.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt, TryStreamExt};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::class::Storage;
use nodenomad_net::wire::{self as net, reply, request};

use crate::error::{Cause, Error};
use crate::kv::{self, Client, Consistency, ReadOptions};
use crate::map::{ClusterMap, Route};
use crate::request::retry::{Retry, RetryKind};

/// Maximum number of rows in one page. A page has fewer rows if they fill a frame.
pub const PAGE_ROWS_MAX: u32 = 4096;
/// The factor by which the limit of a request grows after a short page.
const LIMIT_GROWTH: u32 = 8;

/// The parameters of a range scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeQuery {
    /// The keys to scan.
    pub range: KeyRange,
    /// Maximum number of rows to return, or `None` for all rows.
    pub limit: Option<u64>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// The consistency level and timestamp of the scan.
    pub options: ReadOptions,
}

/// A key and its value. Both share the buffer of the page that they arrived in. To keep a few rows of a large
/// scan for a long time, copy them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    /// The key as the user wrote it, without the keyspace prefix.
    pub key: Bytes,
    /// The stored bytes.
    pub value: Bytes,
    /// Timestamp of the write that stored the value.
    pub stamp: Timestamp,
    /// When the key expires, in milliseconds since 1970, or `None` if it does not expire.
    pub expires_at_ms: Option<u64>,
}

/// A row as the cluster stores it: a plain value, the head of a collection, or a page of a collection. Used
/// to copy a cluster's data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredRow {
    /// The internal key, including the keyspace prefix.
    pub key: Key,
    /// The stored bytes, or `None` if the row was written at or before the `known` timestamp of the scan.
    pub value: Option<Bytes>,
    /// Timestamp of the write that stored the row.
    pub stamp: Timestamp,
    /// When the row expires, in milliseconds since 1970, or `None` if it does not expire.
    pub expires_at_ms: Option<u64>,
    /// Whether the row is a plain value or part of a collection.
    pub kind: RowKind,
}

/// A key without its value, as returned by [`Client::keys`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedKey {
    /// The key as the user wrote it, without the keyspace prefix.
    pub key: Bytes,
    /// The first byte of the collection's head, if the key holds a collection.
    pub collection: Option<u8>,
}

impl ListedKey {
    fn from_row(row: StoredRow) -> ListedKey {
        let head = row.value.unwrap_or_default();
        // Copy the key, so that it does not keep the whole page in memory.
        ListedKey { key: Bytes::copy_from_slice(row.key.name()), collection: head.first().copied() }
    }
}

impl From<StoredRow> for Row {
    fn from(row: StoredRow) -> Row {
        let StoredRow { key, value, stamp, expires_at_ms, .. } = row;
        Row { key: key.to_name(), value: value.unwrap_or_default(), stamp, expires_at_ms }
    }
}

impl StoredRow {
    /// The total size of the key and the value, in bytes.
    pub fn bytes(&self) -> usize {
        self.key.as_bytes().len() + self.value.as_ref().map_or(0, Bytes::len)
    }

    /// Omits the value if the row was written at or before `known`.
    fn from_wire(key: Key, row: net::Row, known: Timestamp) -> StoredRow {
        let kind = RowKind::from_number(row.kind);
        let kv::Value { value, stamp, expires_at_ms } = kv::value_of(row);
        StoredRow { key, value: (stamp > known).then_some(value), stamp, expires_at_ms, kind }
    }
}

/// A stream of the rows in a range. The stream ends after an error.
pub struct RangeStream(BoxStream<'static, Result<Row, Error>>);

/// Which rows and which parts of them a scan returns.
#[derive(Clone, Copy)]
struct Projection {
    which: net::Rows,
    keys_only: bool,
    /// The server may omit the values of rows that were written at or before this timestamp.
    known: Timestamp,
    /// Whether all pages must belong to one snapshot, if the query is linearizable.
    is_snapshot: bool,
    /// Whether a busy node may delay the pages in favor of other requests.
    background: bool,
}

/// The position of a scan in progress.
struct RangeCursor {
    client: Client,
    query: RangeQuery,
    remaining: KeyRange,
    rows_left: Option<u64>,
    /// The lowest limit of a request. A node applies the limit before it drops the rows that the scan does not return,
    /// such as the pages of a collection. The limit therefore grows with each short page, or a scan for one key would
    /// need a request for each of those rows.
    min_limit: u32,
    projection: Projection,
    /// The snapshot that the scan has taken for a query without `at`.
    snapshot: Option<Timestamp>,
}

impl Projection {
    fn keys(which: net::Rows) -> Projection {
        Projection { keys_only: true, ..Projection::rows(which, Timestamp::ZERO) }
    }

    fn rows(which: net::Rows, known: Timestamp) -> Projection {
        Projection { which, keys_only: false, known, is_snapshot: false, background: false }
    }

    fn in_snapshot(self) -> Projection {
        Projection { is_snapshot: true, ..self }
    }
}

impl RangeQuery {
    /// Creates a query for the latest version of all rows in `range`, in ascending order.
    pub fn new(range: KeyRange) -> RangeQuery {
        RangeQuery { range, limit: None, reverse: false, options: ReadOptions::default() }
    }
}

impl Client {
    /// Scans the rows of a range in one snapshot, unless the query asks for a weaker consistency level. Keys in the memory
    /// tier have no snapshots, and are read as they are.
    ///
    /// The stream fails with [`Error::TooOld`] if it is consumed more slowly than the cluster discards history.
    pub fn range(&self, query: RangeQuery) -> RangeStream {
        let projection = Projection::rows(net::Rows::Values, Timestamp::ZERO).in_snapshot();
        RangeStream(self.scan(query, projection).map_ok(Row::from).boxed())
    }

    /// Like [`Client::range`], but reads each page separately. The scan can take any time, and needs only the shard that it
    /// is reading, but it can show one key from before a transaction and the next from after it.
    pub fn range_cursor(&self, query: RangeQuery) -> RangeStream {
        let projection = Projection::rows(net::Rows::Values, Timestamp::ZERO);
        RangeStream(self.scan(query, projection).map_ok(Row::from).boxed())
    }

    /// Like [`Client::range`], but also returns the heads of collections, which count towards the limit.
    #[doc(hidden)]
    pub fn range_with_heads(&self, query: RangeQuery) -> BoxStream<'static, Result<StoredRow, Error>> {
        self.scan(query, Projection::rows(net::Rows::Keys, Timestamp::ZERO).in_snapshot()).boxed()
    }

    /// Like [`Client::range_cursor`], but the rows have empty values.
    #[doc(hidden)]
    pub fn range_without_values(&self, query: RangeQuery) -> RangeStream {
        let rows = self.scan(query, Projection::keys(net::Rows::Values));
        RangeStream(rows.map_ok(|row| Row::from(StoredRow { value: None, ..row })).boxed())
    }

    /// Like [`Client::range_without_values`], but also returns collections, each with the first byte of its head.
    #[doc(hidden)]
    pub fn range_with_types(&self, query: RangeQuery) -> RangeStream {
        RangeStream(self.scan(query, Projection::keys(net::Rows::Keys)).map_ok(Row::from).boxed())
    }

    /// Like [`Client::range_cursor`], but lists the keys without transferring their values.
    pub fn keys(&self, query: RangeQuery) -> BoxStream<'static, Result<ListedKey, Error>> {
        self.scan(query, Projection::keys(net::Rows::Keys)).map_ok(ListedKey::from_row).boxed()
    }

    /// Like [`Client::keys`], but in one snapshot, as [`Client::range`] is.
    pub fn keys_in_snapshot(&self, query: RangeQuery) -> BoxStream<'static, Result<ListedKey, Error>> {
        self.scan(query, Projection::keys(net::Rows::Keys).in_snapshot()).map_ok(ListedKey::from_row).boxed()
    }

    /// Like [`Client::keys`], but also returns the keys of collection pages.
    pub fn keys_and_pages(&self, query: RangeQuery) -> BoxStream<'static, Result<ListedKey, Error>> {
        self.scan(query, Projection::keys(net::Rows::All)).map_ok(ListedKey::from_row).boxed()
    }

    /// Returns the first rows of [`Client::keys_and_pages`] that one response holds, with their kinds and expiry times.
    /// The result is empty only if the range is.
    #[doc(hidden)]
    pub async fn first_stored_keys(&self, query: RangeQuery) -> Result<Vec<StoredRow>, Error> {
        let mut pages = self.pages(query, Projection::keys(net::Rows::All)).boxed();
        Ok(pages.try_next().await?.unwrap_or_default())
    }

    /// Scans all stored rows of a range, page by page. Omits the values of rows that were written at or
    /// before `known`.
    pub(crate) fn stored(
        &self,
        query: RangeQuery,
        known: Timestamp,
    ) -> BoxStream<'static, Result<Vec<StoredRow>, Error>> {
        self.pages(query, Projection::rows(net::Rows::All, known)).boxed()
    }

    /// Like [`Client::stored`], within each node's share of CPU time for maintenance.
    pub(crate) fn stored_in_background(
        &self,
        query: RangeQuery,
        known: Timestamp,
    ) -> BoxStream<'static, Result<Vec<StoredRow>, Error>> {
        self.pages(query, Projection { background: true, ..Projection::rows(net::Rows::All, known) }).boxed()
    }

    fn scan(
        &self,
        query: RangeQuery,
        projection: Projection,
    ) -> impl Stream<Item = Result<StoredRow, Error>> + Send + use<> {
        let pages = self.pages(query, projection);
        pages.map_ok(|rows| stream::iter(rows.into_iter().map(Ok::<StoredRow, Error>))).try_flatten()
    }

    fn pages(
        &self,
        query: RangeQuery,
        projection: Projection,
    ) -> impl Stream<Item = Result<Vec<StoredRow>, Error>> + Send + use<> {
        stream::try_unfold(RangeCursor::new(self.clone(), query, projection), |mut cursor| async move {
            let page = cursor.next_page().await?;
            Ok::<_, Error>(page.map(|rows| (rows, cursor)))
        })
    }
}

impl Stream for RangeStream {
    type Item = Result<Row, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl RangeCursor {
    fn new(client: Client, query: RangeQuery, mut projection: Projection) -> RangeCursor {
        let ReadOptions { at, consistency } = query.options;
        projection.is_snapshot &= at.is_none() && consistency == Consistency::Linearizable;
        // A range without an end extends to the end of its keyspace.
        let (remaining, rows_left) = (query.range.clone().within_keyspace(), query.limit);
        RangeCursor { client, query, remaining, rows_left, min_limit: 1, projection, snapshot: None }
    }

    /// Returns the next non-empty page, or `None` at the end of the scan.
    async fn next_page(&mut self) -> Result<Option<Vec<StoredRow>>, Error> {
        while !self.is_finished() {
            let rows = self.read_page().await?;
            let lacks_snapshot =
                self.projection.is_snapshot && self.snapshot.is_none() && !self.is_finished();
            if lacks_snapshot && Box::pin(self.restart_in_snapshot()).await? {
                continue;
            }
            if !rows.is_empty() {
                return Ok(Some(rows));
            }
        }
        Ok(None)
    }

    fn is_finished(&self) -> bool {
        self.remaining.is_empty() || self.rows_left == Some(0)
    }

    /// Returns `false` if the range has no snapshots, and the scan continues as a cursor.
    async fn restart_in_snapshot(&mut self) -> Result<bool, Error> {
        let (client, range) = (self.client.clone(), self.query.range.clone().within_keyspace());
        if client.is_only_memory(&range) {
            self.projection.is_snapshot = false;
            return Ok(false);
        }
        let snapshot = Some(client.fresh_snapshot_of(&[range]).await?.at());
        *self = RangeCursor { snapshot, ..RangeCursor::new(client, self.query.clone(), self.projection) };
        Ok(true)
    }

    async fn read_page(&mut self) -> Result<Vec<StoredRow>, Error> {
        let mut retry = Retry::new(RetryKind::Read, self.client.0.timeout);
        let options = self.client.read_options(&self.query.options);
        let limit = self.request_limit();
        let make_request = |route: &Route| {
            let part = self.remaining.intersection(&route.range);
            let (shard, start, end) = (route.shard.0, part.start.to_bytes(), part.end_to_wire());
            let Projection { which, keys_only, known, background, .. } = self.projection;
            let (reverse, which, known) = (self.query.reverse, which.into(), known.0);
            let snapshot = self.snapshot.filter(|_| !self.is_in_memory(route));
            let options = Some(net::ReadOptions { at: snapshot.map_or(options.at, |at| at.0), ..options });
            request::Body::Range(net::Range {
                shard,
                start,
                end,
                limit,
                reverse,
                options,
                keys_only,
                which,
                known,
                background,
            })
        };
        let find = |map: &ClusterMap| self.find(map).cloned();
        let start = find(&self.client.0.map()).map(|route| route.range.start.clone());
        let choice =
            self.client.replica_choice(start.as_ref().unwrap_or(&self.remaining.start), Some(options));
        let response = self.client.0.call_shard(&mut retry, choice, find, make_request).await?;
        // After the request, which has updated the client's classes. Backups copy whole shards, and skip these.
        if self.query.options.at.is_some() && self.projection.which != net::Rows::All {
            self.client.0.check_not_only_memory("transactions and snapshot reads", &self.query.range)?;
        }
        let reply::Body::Range(page) = response.body else {
            return Err(kv::unexpected_response(response.node));
        };
        self.accept_page(response.node, &response.route, page)
    }

    fn is_in_memory(&self, route: &Route) -> bool {
        self.client
            .classes()
            .covering(&route.range)
            .is_some_and(|owner| owner.class.storage == Storage::Memory)
    }

    fn request_limit(&self) -> u32 {
        let wanted = self.rows_left.unwrap_or(u64::MAX).max(self.min_limit.into());
        wanted.min(PAGE_ROWS_MAX.into()) as u32
    }

    fn find<'m>(&self, map: &'m ClusterMap) -> Option<&'m std::sync::Arc<Route>> {
        match self.query.reverse {
            false => map.route(&self.remaining.start),
            true => map.route_below(self.remaining.end.as_ref()),
        }
    }

    /// Validates a page and advances the scan past it.
    fn accept_page(
        &mut self,
        node: NodeId,
        route: &Route,
        page: net::RangeReply,
    ) -> Result<Vec<StoredRow>, Error> {
        let malformed = |what| Error::Internal(Cause::Garbled { node, what });
        let requested = self.remaining.intersection(&route.range);
        let limit = self.request_limit();
        if page.rows.len() > limit as usize {
            return Err(malformed("it has more rows than requested"));
        }
        let mut last: Option<Key> = None;
        let mut rows = Vec::with_capacity(page.rows.len());
        for row in page.rows {
            let key =
                Key::from_internal(row.key.clone()).map_err(|_| malformed("a row has an invalid key"))?;
            let in_order =
                last.as_ref().is_none_or(|last| (*last < key) != self.query.reverse && *last != key);
            if !requested.contains(&key) || !in_order {
                return Err(malformed("a row is out of order or outside the range"));
            }
            last = Some(key.clone());
            rows.push(StoredRow::from_wire(key, row, self.projection.known));
        }
        let next = Some(page.next).filter(|next| !next.is_empty()).map(Key::from_internal).transpose();
        let next = next.map_err(|_| malformed("the continuation key is invalid"))?;
        if rows.len() < limit as usize && next.is_some() {
            self.min_limit = limit * LIMIT_GROWTH;
        }
        self.advance(&requested, last, next).map_err(malformed)?;
        if let Some(left) = &mut self.rows_left {
            rows.truncate((*left).min(rows.len() as u64) as usize);
            *left -= rows.len() as u64;
        }
        Ok(rows)
    }

    /// Shrinks the remaining range after a page. `requested` is the range of the request, `last` is the
    /// page's last key, and `next` is its continuation key.
    fn advance(
        &mut self,
        requested: &KeyRange,
        last: Option<Key>,
        next: Option<Key>,
    ) -> Result<(), &'static str> {
        match (self.query.reverse, next) {
            (false, Some(next)) => {
                if next <= requested.start
                    || !requested.contains(&next)
                    || last.is_some_and(|last| next <= last)
                {
                    return Err("the continuation key does not advance the scan");
                }
                self.remaining.start = next;
            }
            (true, Some(next)) => {
                let in_range = requested.contains(&next) || requested.end.as_ref() == Some(&next);
                let stuck = requested.end.as_ref() == Some(&next) && last.is_none();
                if !in_range || stuck || last.is_some_and(|last| next > last) {
                    return Err("the continuation key does not advance the reverse scan");
                }
                self.remaining.end = Some(next);
            }
            (false, None) => match &requested.end {
                Some(end) => self.remaining.start = end.clone(),
                None => self.remaining.end = Some(self.remaining.start.clone()), // Nothing remains.
            },
            (true, None) => self.remaining.end = Some(requested.start.clone()),
        }
        Ok(())
    }
}
