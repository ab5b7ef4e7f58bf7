//! Serves clients' point reads and range scans.
//!
//! A response holds at most one page plus one row, and never contains secret system records. A scan returns no
//! hidden rows except index entries and the code of functions. Authorization happens before these handlers run.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use nodenomad_model::clock::time::{CLOCK_BOUND_MS, Timestamp};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version, is_fixed_expiry};
use nodenomad_model::metadata::system::{SystemKey, is_sealed};
use nodenomad_model::reason::HOLDS_COLLECTION;
use nodenomad_model::shard::txn::range_of;
use nodenomad_model::wire::Span;
use nodenomad_net::fault::{Knob, Point, fault, knob};
use nodenomad_net::future::boxed;
use nodenomad_net::wire::{self, Failure, FailureCode, reply, request};
use nodenomad_replication::replica::{PageRequest, ReadError, ReadRequest, Replica};
use nodenomad_schema::index::described_rows;
use nodenomad_store::{Projection, ScanPage};
use tokio::time::{Instant, sleep_until};

use super::function_rows::is_source_range;
use crate::serve::NodeRequestHandler;
use crate::serve::failures::{HandlerResult, failure, forbidden, invalid};

/// Maximum number of rows in one page.
pub const PAGE_MAX_ROWS: usize = 4096;
/// Number of rows in one page when the `SmallPage` fault is injected.
const SMALL_PAGE_ROWS: usize = 2;
/// Maximum size of one page, in bytes. A single larger row is still sent, on its own.
pub const PAGE_MAX_BYTES: usize = 1 << 20;
/// The page size for bulk copies of all stored rows. It is smaller because such a copy is not urgent, and
/// other requests wait while a page is built and sent.
const COPY_PAGE_BYTES: usize = 128 << 10;
/// Maximum number of keys of one request that are read concurrently.
pub(crate) const PARALLEL_READS_MAX: usize = 64;
/// How far a read may advance the clock without waiting. The snapshot of a transaction comes from the fastest of
/// several clocks, which normally differ by less than this.
const READ_LEAD_MAX_MS: u64 = 10;

/// The row that a point read returns. The reader may cache a hash, so the expiry of its fields must be on the schedule.
fn point_row(replica: &Replica, key: &Key, version: Version) -> wire::Row {
    if version.kind == RowKind::Collection {
        replica.store.expiring_hashes().note(key, &version);
    }
    row(key, version)
}

impl NodeRequestHandler {
    /// Delays a read at a future timestamp until that time has come. Serving it at once would advance the leader's
    /// clock, and its next writes would be ordered after later writes to other shards.
    ///
    /// # Errors
    /// Refuses the read at once if its time would not come before `deadline`.
    pub(crate) async fn wait_for_read_time(
        &self,
        body: &request::Body,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let Some(at) = read_timestamp(body) else { return Ok(()) };
        let lead_ms = at.ms().saturating_sub(self.clock.agreed().ms());
        // The read itself refuses a timestamp beyond the bound.
        if lead_ms > CLOCK_BOUND_MS || at.ms() <= self.clock.peek().ms() + READ_LEAD_MAX_MS {
            return Ok(());
        }
        let due = Instant::now() + Duration::from_millis(lead_ms);
        if due >= deadline {
            let message =
                format!("the read's timestamp is {lead_ms} ms in the future, which exceeds its timeout");
            return Err(failure(FailureCode::FailureBusy, message));
        }
        sleep_until(due).await;
        Ok(())
    }

    /// Reads the first key, and as many of the additional keys as fit in a page.
    pub(crate) async fn get(&self, get: wire::Get, peek: bool) -> HandlerResult {
        if let Some(replica) = self.memory_replica(get.shard)
            && let Some(found) = boxed(|| self.get_from_memory(&replica, &get, peek)).await?
        {
            return Ok(reply::Body::Get(found));
        }
        let row = self.get_one(get.shard, get.key.clone(), get.options, get.collections).await?;
        let more = match get.more.is_empty() {
            true => Vec::new(),
            false => boxed(|| self.get_more(&get, value_bytes(&row))).await?,
        };
        Ok(reply::Body::Get(wire::GetReply { row, more }))
    }

    /// Reads the additional keys that fit in a page after a first value of `first_bytes`.
    async fn get_more(&self, get: &wire::Get, first_bytes: usize) -> Result<Vec<wire::GetReply>, Failure> {
        let get_one = |key: &Bytes| self.get_one(get.shard, key.clone(), get.options, get.collections);
        let (max_rows, max_bytes) =
            (knob(Knob::ReplyRows, PAGE_MAX_ROWS), knob(Knob::ReplyBytes, PAGE_MAX_BYTES));
        let (mut more, mut remaining) = (Vec::new(), &get.more[..get.more.len().min(max_rows)]);
        let (mut bytes, mut largest) = (first_bytes, first_bytes);
        while !remaining.is_empty() && bytes < max_bytes {
            // Rows that are read beyond the end of the page must be read again for the next page, so limit
            // the concurrency.
            let concurrency = (max_bytes - bytes)
                .div_ceil(largest.max(1))
                .min(knob(Knob::ParallelReads, PARALLEL_READS_MAX))
                .min(remaining.len());
            let keys = &remaining[..concurrency];
            remaining = &remaining[concurrency..];
            if let Some(rows) = self.get_many_at(get, keys, max_bytes - bytes).await? {
                for row in rows {
                    (bytes, largest) = (bytes + value_bytes(&row), largest.max(value_bytes(&row)));
                    more.push(wire::GetReply { row, more: Vec::new() });
                }
                continue;
            }
            // Rows are taken one by one, because small values can be followed by very large ones.
            let reads: Vec<_> = keys.iter().map(get_one).collect();
            let mut rows = stream::iter(reads).buffered(concurrency);
            while bytes < max_bytes {
                let Some(row) = rows.try_next().await? else { break };
                (bytes, largest) = (bytes + value_bytes(&row), largest.max(value_bytes(&row)));
                more.push(wire::GetReply { row, more: Vec::new() });
            }
        }
        Ok(more)
    }

    /// Reads keys of a snapshot in one pass, until their values reach `max_bytes`. Returns `None` if they must be read
    /// one by one, because the request has no timestamp or a key is locked.
    async fn get_many_at(
        &self,
        get: &wire::Get,
        keys: &[Bytes],
        max_bytes: usize,
    ) -> Result<Option<Vec<Option<wire::Row>>>, Failure> {
        // Without `collections`, pages are dropped from the result, and their size must not end it early.
        let Some(at) = read_request(get.options).at.filter(|_| get.collections) else { return Ok(None) };
        let keys = keys.iter().map(|key| readable_key(key.clone())).collect::<Result<Vec<Key>, _>>()?;
        let replica = self.shard(get.shard)?;
        let found = match replica.get_many_at(&keys, at, max_bytes).await {
            Err(ReadError::Locked(_)) => return Ok(None),
            found => found.map_err(|error| self.read_failure(error))?,
        };
        let rows = keys.iter().zip(found).map(|(key, found)| Some(point_row(&replica, key, found?)));
        Ok(Some(rows.collect()))
    }

    async fn get_one(
        &self,
        shard: u64,
        key: Bytes,
        options: Option<wire::ReadOptions>,
        collections: bool,
    ) -> Result<Option<wire::Row>, Failure> {
        let key = readable_key(key)?;
        let replica = self.shard(shard)?;
        let request = read_request(options);
        let found = match replica.get(&key, request).await {
            Err(ReadError::Locked(_)) => {
                let read = |request| replica.get(&key, request).boxed();
                Box::pin(self.read_past_locks(&replica, request, read)).await?
            }
            found => found.map_err(|error| self.read_failure(error))?,
        };
        let found = match found {
            Some(version) if self.has_outlived_class_ttl(&key, &version, &request) => {
                Box::pin(self.reread_expired(&replica, &key, request)).await?
            }
            found => found,
        };
        match found {
            Some(Version { kind: RowKind::Collection, .. }) if !collections => Err(invalid(HOLDS_COLLECTION)),
            Some(Version { kind: RowKind::Page, .. }) if !collections => Ok(None),
            found => Ok(found.map(|version| point_row(&replica, &key, version))),
        }
    }

    pub(crate) async fn range(&self, req: wire::Range) -> HandlerResult {
        let which = req.which();
        let range = range_of(Span { start: req.start, end: req.end }).map_err(invalid)?;
        let is_exposed = range.end.as_ref().map(Key::as_bytes).is_some_and(|end| {
            described_rows(range.start.as_bytes(), end).is_some()
                || is_source_range(range.start.as_bytes(), end)
        });
        if range.start.is_hidden() && !is_exposed {
            return Ok(reply::Body::Range(wire::RangeReply::default()));
        }
        if range.end.is_none() && !range.start.is_before_database_1() {
            // A range without an end reaches only to the end of database 0.
            return Ok(reply::Body::Range(wire::RangeReply::default()));
        }
        let max_rows =
            if fault(Point::SmallPage) { SMALL_PAGE_ROWS } else { knob(Knob::ReplyRows, PAGE_MAX_ROWS) };
        let max_bytes = if which == wire::Rows::All { COPY_PAGE_BYTES } else { PAGE_MAX_BYTES };
        let page = PageRequest {
            range: if is_exposed { range } else { range.within_keyspace().without_hidden() },
            limit: match req.limit as usize {
                0 => max_rows,
                limit => limit.min(max_rows),
            },
            max_bytes: knob(Knob::ReplyBytes, max_bytes),
            reverse: req.reverse,
            projection: Projection { keys_only: req.keys_only, known: Some(Timestamp(req.known)) },
            is_background: req.background,
        };
        let replica = self.shard(req.shard)?;
        // A page that waits for the share of maintenance is not counted as a request in the first place.
        if which == wire::Rows::All && !req.background {
            replica.counts.add_background_scan();
        }
        let request = read_request(req.options);
        // A scan at a timestamp reads the shard's file, and thus skips the keys of the memory tier.
        if request.at.is_none()
            && replica.memory.is_active()
            && let Some(page) = self.range_from_memory(&replica, &page, !req.keys_only).await?
        {
            return Ok(reply::Body::Range(page));
        }
        let found = match replica.range(page.clone(), request).await {
            Err(ReadError::Locked(_)) => Box::pin(self.range_past_locks(&replica, &page, request)).await?,
            found => found.map_err(|error| self.read_failure(error))?,
        };
        let (page, evaluated_at) = found;
        let is_wanted = |kind: RowKind| match which {
            wire::Rows::Values => kind == RowKind::Value,
            wire::Rows::Keys => kind != RowKind::Page,
            wire::Rows::All => true,
        };
        let visible = page.rows.into_iter().filter(|(key, found)| {
            !is_secret(key) && is_wanted(found.kind) && !self.has_outlived_class_ttl(key, found, &request)
        });
        let to_wire = |(key, version): (Key, Version)| {
            // The first byte of a collection's head states its type.
            let value_len = if req.keys_only { 1 } else { usize::MAX };
            let value = version.value.map(|value| value.slice(..value.len().min(value_len)));
            row(&key, Version { value, ..version })
        };
        Ok(reply::Body::Range(wire::RangeReply {
            rows: visible.map(to_wire).collect(),
            next: page.next.map(|key| key.to_bytes()).unwrap_or_default(),
            at: request.at.unwrap_or(evaluated_at).0,
        }))
    }

    /// Reads a page that has locked keys. Without a timestamp, it takes one that covers every acknowledged write.
    async fn range_past_locks(
        &self,
        replica: &Replica,
        page: &PageRequest,
        mut request: ReadRequest,
    ) -> Result<(ScanPage, Timestamp), Failure> {
        if request.at.is_none() {
            let fresh = self.transactions.shard_timestamp(replica, &page.range).await;
            let (at, _) = fresh.map_err(|error| self.read_failure(error))?;
            request.at = Some(at);
        }
        self.read_past_locks(replica, request, |request| replica.range(page.clone(), request).boxed()).await
    }

    pub(crate) async fn checksum(&self, req: wire::ChecksumRequest) -> HandlerResult {
        let key = |bytes| Key::from_internal(bytes).map_err(invalid);
        let range = KeyRange::new(key(req.start)?, Some(key(req.end)?)).without_hidden();
        if range.start.is_system() || range.start.is_hidden() {
            return Err(forbidden("cluster metadata has no checksums"));
        }
        let (replica, at) = (self.shard(req.shard)?, Timestamp(req.at));
        let request = ReadRequest { at: Some(at), ..read_request(None) };
        let read = |_| replica.checksum(&range, at, Timestamp(req.known)).boxed();
        let page = self.read_past_locks(&replica, request, read).await?;
        Ok(reply::Body::Checksum(wire::ChecksumReply {
            rows: page.checksum.rows,
            digest: Bytes::copy_from_slice(&page.checksum.digest.to_be_bytes()),
            next: page.next.map(|key| key.to_bytes()).unwrap_or_default(),
        }))
    }
}

/// Returns the timestamp at which a request reads rows, if it names one.
fn read_timestamp(body: &request::Body) -> Option<Timestamp> {
    match body {
        request::Body::Get(get) => read_request(get.options).at,
        request::Body::Range(range) => read_request(range.options).at,
        request::Body::Scan(scan) => read_request(scan.options).at,
        request::Body::Checksum(checksum) => Some(Timestamp(checksum.at)),
        request::Body::Versions(versions) => Some(Timestamp(versions.upto)),
        request::Body::Changes(changes) => Some(Timestamp(changes.settle)),
        _ => None,
    }
}

pub(crate) fn value_bytes(row: &Option<wire::Row>) -> usize {
    row.as_ref().map_or(0, |row| row.value.len())
}

/// Returns true for secret records, and for records that hold the hash of a secret.
fn is_secret(key: &Key) -> bool {
    is_sealed(key) || matches!(SystemKey::parse(key), Some(SystemKey::Token(_)))
}

pub(crate) fn read_request(options: Option<wire::ReadOptions>) -> ReadRequest {
    let options = options.unwrap_or_default();
    ReadRequest {
        consistency: options.consistency(),
        at: (options.at != 0).then_some(Timestamp(options.at)),
        seen: Timestamp(options.seen),
    }
}

pub(crate) fn row(key: &Key, version: Version) -> wire::Row {
    wire::Row {
        key: key.to_bytes(),
        value: version.value.unwrap_or_default(),
        stamp: version.stamp.0,
        expires_at_ms: version.expires_at.map_or(0, Timestamp::ms),
        fixed_expiry: version.expires_at.is_some_and(is_fixed_expiry),
        kind: version.kind.number(),
    }
}

pub(crate) fn readable_key(key: Bytes) -> Result<Key, Failure> {
    let key = Key::from_internal(key).map_err(invalid)?;
    match is_secret(&key) {
        true => Err(forbidden("this system key is secret and cannot be read")),
        false => Ok(key),
    }
}
