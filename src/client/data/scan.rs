//! Scans that the shards filter and aggregate, returned as a stream of pages.
//!
//! The ranges are divided among *cursors*, one for each shard of the cached map. A cursor requests one page at a
//! time, and follows splits and leader changes by routing its first unread key again. The next page is requested
//! only when the stream is polled, so dropping the stream cancels the scan.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::{self as net, reply, request};
use nodenomad_query::{Groups, OBSERVE, Observations, Program, ScannedRow};

use crate::error::Error;
use crate::kv::{self, Client, ReadOptions};
use crate::map::{ClusterMap, Route};
use crate::request::retry::{Retry, RetryKind};

/// Maximum number of ranges in one request.
const REQUEST_RANGES_MAX: usize = 1024;
/// A request takes no further range once its keys have this many bytes.
const REQUEST_KEY_BYTES: usize = 256 << 10;

/// The parameters of [`Client::scan_pages`].
#[derive(Clone, Debug)]
pub struct Scan {
    /// The ranges. A key that is in several ranges is read once for each.
    pub ranges: Vec<ScanRange>,
    /// The filter and the output.
    pub program: Program,
    /// Whether each range is read in descending key order.
    pub reverse: bool,
    /// The consistency level and timestamp. Without a timestamp, the pages do not form a snapshot.
    pub options: ReadOptions,
    /// The number of shards that are read at once. With 1, the rows arrive in the order of `ranges`.
    pub parallel: usize,
}

/// One range of a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanRange {
    /// The keys to read.
    pub range: KeyRange,
    /// A number that is returned with each row of the range, and that the program can group by.
    pub tag: u64,
    /// The range ends after this many rows have passed the filter.
    pub limit: Option<u64>,
}

/// One page of a scan. It can be empty.
#[derive(Clone, Debug)]
pub struct ScanPage {
    /// The rows, if the program returns rows.
    pub rows: Vec<ScannedRow>,
    /// The partial groups, if the program returns groups.
    pub groups: Groups,
    /// The shard that returned the page.
    pub shard: ShardId,
    /// The number of rows that the shard read.
    pub rows_read: u64,
    /// The size of their keys and values, in bytes.
    pub bytes_read: u64,
    /// The number of rows whose fields were needed but whose value is not JSON.
    pub not_json: u64,
}

/// What all cursors of a scan share.
struct ScanSettings {
    client: Client,
    program: Program,
    encoded: Bytes,
    /// Receives the observations of each page, if the scan requests them from the shards.
    observed: Option<Arc<Mutex<Observations>>>,
    reverse: bool,
    options: ReadOptions,
}

struct ScanCursor {
    settings: Arc<ScanSettings>,
    remaining: VecDeque<ScanRange>,
}

impl ScanRange {
    /// Returns a range without a limit and with the tag 0.
    pub fn new(range: KeyRange) -> ScanRange {
        ScanRange { range, tag: 0, limit: None }
    }

    fn is_finished(&self) -> bool {
        self.range.is_empty() || self.limit == Some(0)
    }
}

impl Client {
    /// Runs a filter with a projection or a grouping on the shards that hold the ranges. Redis collections are
    /// skipped. If an expression fails on a row, the stream yields [`Error::Invalid`]. Stop reading after an error.
    pub fn scan_pages(&self, scan: Scan) -> BoxStream<'static, Result<ScanPage, Error>> {
        self.start_scan(scan, None)
    }

    /// Like [`Client::scan_pages`], and adds what the shards notice about the rows to `observed`.
    #[doc(hidden)]
    pub fn observed_scan_pages(
        &self,
        scan: Scan,
        observed: &Arc<Mutex<Observations>>,
    ) -> BoxStream<'static, Result<ScanPage, Error>> {
        self.start_scan(scan, Some(observed.clone()))
    }

    /// Returns the rows of the first page of a scan, and what remains of its ranges. `parallel` is ignored.
    #[doc(hidden)]
    pub async fn first_scan_page(&self, scan: Scan) -> Result<(Vec<ScannedRow>, Vec<ScanRange>), Error> {
        let mut cursor = self.scan_cursor(scan, None);
        let rows = cursor.next_page().await?.map(|page| page.rows).unwrap_or_default();
        Ok((rows, cursor.remaining.into()))
    }

    /// Returns one cursor for all ranges.
    fn scan_cursor(&self, scan: Scan, observed: Option<Arc<Mutex<Observations>>>) -> ScanCursor {
        let Scan { ranges, program, reverse, options, .. } = scan;
        let mut encoded = program.encode();
        if observed.is_some() {
            encoded.insert(0, OBSERVE);
        }
        let encoded = encoded.into();
        let settings =
            Arc::new(ScanSettings { client: self.clone(), program, encoded, observed, reverse, options });
        let ranges = ranges.into_iter().map(|it| ScanRange { range: it.range.within_keyspace(), ..it });
        ScanCursor { settings, remaining: ranges.filter(|range| !range.is_finished()).collect() }
    }

    fn start_scan(
        &self,
        scan: Scan,
        observed: Option<Arc<Mutex<Observations>>>,
    ) -> BoxStream<'static, Result<ScanPage, Error>> {
        let parallel = scan.parallel;
        let ScanCursor { settings, remaining } = self.scan_cursor(scan, observed);
        let cursors = match parallel {
            0 | 1 => vec![remaining],
            _ => group_by_shard(&self.0.map(), remaining.into_iter()),
        };
        let streams = cursors.into_iter().map(move |remaining| {
            let cursor = ScanCursor { settings: settings.clone(), remaining };
            stream::try_unfold(cursor, |mut cursor| async move {
                Ok::<_, Error>(cursor.next_page().await?.map(|page| (page, cursor)))
            })
            .boxed()
        });
        match <[_; 1]>::try_from(streams.collect::<Vec<_>>()) {
            // Merging costs allocations and a wake-up, which a short scan would notice.
            Ok([only]) => only,
            Err(streams) => stream::iter(streams).flatten_unordered(parallel.max(1)).boxed(),
        }
    }
}

/// A range with a limit is not divided, because each part's limit would depend on the parts before it.
fn group_by_shard(map: &ClusterMap, ranges: impl Iterator<Item = ScanRange>) -> Vec<VecDeque<ScanRange>> {
    let mut cursors = BTreeMap::<Option<ShardId>, VecDeque<ScanRange>>::new();
    for mut rest in ranges {
        loop {
            let route = map.route(&rest.range.start);
            let cursor = cursors.entry(route.map(|route| route.shard)).or_default();
            let end = route.and_then(|route| route.range.end.as_ref());
            let Some(end) = end.filter(|end| rest.limit.is_none() && rest.range.contains(end)) else {
                cursor.push_back(rest);
                break;
            };
            let start = std::mem::replace(&mut rest.range.start, end.clone());
            cursor.push_back(ScanRange { range: KeyRange::new(start, Some(end.clone())), ..rest });
        }
    }
    cursors.into_values().collect()
}

impl ScanCursor {
    async fn next_page(&mut self) -> Result<Option<ScanPage>, Error> {
        let Some(first) = self.remaining.front() else { return Ok(None) };
        let ScanSettings { client, program, encoded, observed, reverse, options } = &*self.settings;
        let options = Some(client.read_options(options));
        let find = |map: &ClusterMap| match reverse {
            false => map.route(&first.range.start).cloned(),
            true => map.route_below(first.range.end.as_ref()).cloned(),
        };
        let make_request = |route: &Route| {
            let parts = self.parts_in(route).into_iter().zip(&self.remaining);
            let ranges = parts.map(|(part, whole)| net::ScanRange {
                start: part.start.to_bytes(),
                end: part.end.as_ref().map(Key::to_bytes).unwrap_or_default(),
                tag: whole.tag,
                limit: whole.limit.unwrap_or(0),
            });
            let (shard, ranges, program) = (route.shard.0, ranges.collect(), encoded.clone());
            request::Body::Scan(net::ScanRequest { shard, ranges, program, reverse: *reverse, options })
        };
        let mut retry = Retry::new(RetryKind::Read, client.0.timeout);
        let response = client
            .0
            .call_shard(&mut retry, client.replica_choice(&first.range.start, options), find, make_request)
            .await?;
        let malformed = || kv::unexpected_response(response.node);
        let reply::Body::Scan(reply) = response.body else { return Err(malformed()) };
        let mut page = reply.page.clone();
        if let Some(observed) = observed {
            let (observations, rest) = Observations::split_page(&page).map_err(|_| malformed())?;
            observed.lock().unwrap_or_else(PoisonError::into_inner).merge(observations);
            page = rest;
        }
        let data = program.decode_page(&page).map_err(|_| malformed())?;
        self.advance(&response.route, &reply).ok_or_else(malformed)?;
        let net::ScanReply { rows_read, bytes_read, not_json, .. } = reply;
        let shard = response.route.shard;
        Ok(Some(ScanPage { rows: data.rows, groups: data.groups, shard, rows_read, bytes_read, not_json }))
    }

    /// Returns the shard's part of each of the leading ranges that continue in this shard.
    fn parts_in(&self, route: &Route) -> Vec<KeyRange> {
        let (mut parts, mut bytes) = (Vec::new(), 0);
        for ScanRange { range, .. } in self.remaining.iter().take(REQUEST_RANGES_MAX) {
            let part = range.intersection(&route.range);
            let continues_here =
                if self.settings.reverse { part.end == range.end } else { part.start == range.start };
            if part.is_empty() || !continues_here || bytes >= REQUEST_KEY_BYTES {
                break;
            }
            let is_whole = part == *range;
            bytes += part.start.as_bytes().len() + part.end.as_ref().map_or(0, |end| end.as_bytes().len());
            parts.push(part);
            if !is_whole {
                break;
            }
        }
        parts
    }

    /// Removes what a page has covered. Returns `None` if the response does not advance the scan.
    fn advance(&mut self, route: &Route, reply: &net::ScanReply) -> Option<()> {
        let (reverse, parts) = (self.settings.reverse, self.parts_in(route));
        let last = reply.matched.len().checked_sub(1)?;
        let part = parts.get(last)?.clone();
        let next = match (reply.next.is_empty(), reverse) {
            (true, false) => part.end?,
            (true, true) => part.start,
            (false, _) => {
                let next = Key::from_internal(reply.next.clone()).ok();
                next.filter(|next| part.contains(next) && (reverse || *next != part.start))?
            }
        };
        let mut rest = self.remaining.drain(..=last).next_back()?;
        match reverse {
            true => rest.range.end = Some(next),
            false => rest.range.start = next,
        }
        rest.limit = rest.limit.map(|limit| limit.saturating_sub(reply.matched[last]));
        if !rest.is_finished() {
            self.remaining.push_front(rest);
        }
        Some(())
    }
}
