//! Reads: keys by name, counts, snapshots, and range scans in pages that all read at one timestamp.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use nodenomad_client::{Cause, Client, Consistency, Error, FoundRow, ReadOptions};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange, VALUE_MAX_BYTES};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::metadata::class::Reads;
use nodenomad_net::wire::FailureCode;
use parking_lot::Mutex;

use super::convert;
use crate::call::Call;
use crate::json::memory_for;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto;
pub use nodenomad_view::browse::page::{Folders, PAGE_MAX_BYTES};
use nodenomad_view::browse::page::{PageQuery, Projection};

/// The maximum number of rows and folders in one page.
pub const PAGE_ROWS_MAX: u64 = 4096;
/// The maximum number of keys that one request reads by name.
pub const GET_MANY_KEYS_MAX: usize = 1024;
/// The maximum total size of their values.
pub const GET_MANY_MAX_BYTES: usize = VALUE_MAX_BYTES;

/// How much memory a response needs for a value.
pub type MemoryFor = fn(&[u8]) -> usize;

/// A range scan at one timestamp.
#[derive(Clone)]
pub struct Scan {
    /// The keys that have not been read yet.
    pub range: KeyRange,
    /// Zero for a range in the memory tier, which has no snapshots. Each page then has the latest rows.
    pub at: Timestamp,
    pub reverse: bool,
    pub keys_only: bool,
    /// Groups the keys that contain a delimiter into folders.
    pub folders: Option<Folders>,
}

/// One page of a [`Scan`].
#[derive(Default)]
pub struct Page {
    pub rows: Vec<proto::Row>,
    /// The prefixes of folders, each with its delimiter.
    pub folders: Vec<Bytes>,
    /// The keys that remain, or `None` if no row follows.
    pub rest: Option<KeyRange>,
}

/// Reads one key. A stale read of a key with `writes=available` also sees this node's undelivered writes, and returns
/// their number.
pub async fn get_with_pending(
    call: &Call,
    request: proto::GetRequest,
    memory_for: MemoryFor,
) -> Result<(Option<proto::Row>, Option<u64>), Problem> {
    let at = (request.at != 0).then_some(Timestamp(request.at));
    let consistency = consistency(call, &request)?;
    if consistency != Consistency::Stale || at.is_some() || !call.client().has_available_writes(&request.key)
    {
        return Ok((get(call, request, &ReadOptions { consistency, at }, memory_for).await?, None));
    }
    let read = call.client().register(&request.key).local().get().await.or_problem("cannot read the key")?;
    call.reserve(read.value.as_ref().map_or(0, |found| memory_for(&found.value))).await?;
    Ok((read.value.map(|value| convert::row(request.key, value)), read.pending))
}

/// Returns the level that a request names, or else that of its key's class.
fn consistency(call: &Call, request: &proto::GetRequest) -> Result<Consistency, Problem> {
    match proto::Consistency::try_from(request.consistency) {
        Ok(proto::Consistency::Unspecified) if request.at == 0 => {
            Ok(match call.client().classes().of(&convert::key(&request.key)?).reads {
                Reads::Stale => Consistency::Stale,
                // The caller's earlier writes may have gone through another node, so only this level includes them.
                Reads::Session | Reads::Linearizable => Consistency::Linearizable,
            })
        }
        Ok(proto::Consistency::Unspecified | proto::Consistency::Linearizable) => {
            Ok(Consistency::Linearizable)
        }
        Ok(proto::Consistency::Stale) => Ok(Consistency::Stale),
        Err(_) => Err(Problem::invalid("unknown consistency level")),
    }
}

async fn get(
    call: &Call,
    request: proto::GetRequest,
    options: &ReadOptions,
    memory_for: MemoryFor,
) -> Result<Option<proto::Row>, Problem> {
    let keys = [convert::key(&request.key)?];
    let client = reader(call, request.skip_renewal);
    let found =
        get_rows(call, &client, &keys, options, memory_for).await.or_problem("cannot read the key")?;
    if options.consistency != Consistency::Stale {
        call.note_leader(&request.key);
    }
    match found.into_values().next().flatten() {
        Some(FoundRow { kind: RowKind::Value, value }) => Ok(Some(convert::row(request.key, value))),
        Some(FoundRow { kind: RowKind::Collection, .. }) => {
            Err(Problem::new(Code::Collection, "the key holds a Redis collection"))
        }
        _ => Ok(None),
    }
}

fn reader(call: &Call, skip_renewal: bool) -> Client {
    if skip_renewal { call.client().peeking() } else { call.client().clone() }
}

/// Reads several keys: those on disk at one timestamp, and those in the memory tier as they are now.
pub async fn get_many(
    call: &Call,
    request: proto::GetManyRequest,
    memory_for: MemoryFor,
) -> Result<proto::GetManyResponse, Problem> {
    const FAILED: &str = "cannot read the keys";
    if request.keys.len() > GET_MANY_KEYS_MAX {
        return Err(Problem::new(Code::TooLarge, FAILED)
            .because(format!("a request can have at most {GET_MANY_KEYS_MAX} keys")));
    }
    let keys = request.keys.iter().map(|name| convert::key(name)).collect::<Result<Vec<Key>, _>>()?;
    let client = reader(call, request.skip_renewal);
    let at = Timestamp(request.at);
    let attempt = || async {
        let size = Mutex::new(ValuesSize::default());
        let meter = |rows: &[Option<FoundRow>]| -> Result<(), Error> {
            let mut size = size.lock();
            for row in rows.iter().flatten() {
                size.add(call, &row.value.value, memory_for)?;
            }
            Ok(call.memory().try_grow(size.memory)?)
        };
        if at == Timestamp::ZERO {
            return client.get_latest_rows(&keys, &meter).await;
        }
        let options = ReadOptions { at: Some(at), ..ReadOptions::default() };
        client.get_rows(&keys, &options, &meter).await.map(|rows| (at, rows))
    };
    let (read_at, rows) = call.memory().retry(attempt).await.or_problem(FAILED)?;
    // A repeated key is read once, but appears in the response each time.
    let mut size = ValuesSize::default();
    let mut results = Vec::with_capacity(keys.len());
    for key in &keys {
        let row = rows.get(key).cloned().flatten().and_then(|found| convert::found_row(key.to_name(), found));
        if let Some(row) = &row {
            size.add(call, &row.value, memory_for).or_problem(FAILED)?;
            size.memory += memory_for(&row.key);
        }
        results.push(proto::GetResponse { row, pending_writes: 0 });
    }
    call.reserve(size.memory).await?;
    if let Some(first) = request.keys.first() {
        call.note_leader(first);
    }
    Ok(proto::GetManyResponse { results, at: read_at.0 })
}

/// The total size of the values of [`get_many`], and the memory that they need.
#[derive(Default)]
struct ValuesSize {
    bytes: usize,
    memory: usize,
}

impl ValuesSize {
    fn add(&mut self, call: &Call, value: &[u8], memory_for: MemoryFor) -> Result<(), Error> {
        self.bytes += value.len();
        self.memory += memory_for(value);
        if self.bytes <= GET_MANY_MAX_BYTES {
            return Ok(());
        }
        let message = format!("the values have more than {GET_MANY_MAX_BYTES} bytes in total");
        Err(Error::Invalid(Cause::Failure {
            node: call.host().node(),
            code: FailureCode::FailureTooLarge,
            message,
        }))
    }
}

/// Counts the keys of a range.
pub async fn count(call: &Call, range: Option<&proto::KeyRange>) -> Result<u64, Problem> {
    let range = convert::range(range)?;
    call.client().count(range).await.or_problem("cannot count the keys")
}

/// Reads keys, and reserves memory for their values.
pub(super) async fn get_rows(
    call: &Call,
    client: &Client,
    keys: &[Key],
    options: &ReadOptions,
    memory_for: MemoryFor,
) -> Result<BTreeMap<Key, Option<FoundRow>>, Error> {
    let attempt = || async {
        let total = Mutex::new(0);
        let meter = |rows: &[Option<FoundRow>]| {
            let mut total = total.lock();
            *total += rows.iter().flatten().map(|row| memory_for(&row.value.value)).sum::<usize>();
            Ok(call.memory().try_grow(*total)?)
        };
        client.get_rows(keys, options, &meter).await
    };
    call.memory().retry(attempt).await
}

/// Returns a timestamp at or above every acknowledged write to `ranges`, or to any key if there are none.
pub async fn snapshot(call: &Call, ranges: &[KeyRange]) -> Result<Timestamp, Problem> {
    let ranges: Vec<KeyRange> = ranges.iter().filter(|range| !range.is_empty()).cloned().collect();
    Ok(call.client().fresh_snapshot_of(&ranges).await.or_problem("cannot take a snapshot")?.at())
}

impl Scan {
    /// Begins a scan at the request's timestamp, or at a fresh one. The request's limit is not applied.
    pub async fn begin(call: &Call, request: &proto::RangeRequest) -> Result<Scan, Problem> {
        let range = convert::range(request.range.as_ref())?;
        let at = match request.at {
            0 if call.client().is_only_memory(&range) => Timestamp::ZERO,
            0 => snapshot(call, std::slice::from_ref(&range)).await?,
            at => Timestamp(at),
        };
        Ok(Scan { range, at, reverse: request.reverse, keys_only: request.keys_only, folders: None })
    }

    /// Reads the next page, of at most `limit` rows and folders.
    pub async fn page(&self, call: &Call, limit: u64) -> Result<Page, Problem> {
        self.read_page(call, limit, false).await
    }

    /// Like [`Scan::page`], but includes collections. The value of a row is the first byte of its collection's head, or
    /// empty for a plain value.
    pub async fn page_of_all_kinds(&self, call: &Call, limit: u64) -> Result<Page, Problem> {
        self.read_page(call, limit, true).await
    }

    async fn read_page(&self, call: &Call, limit: u64, all_kinds: bool) -> Result<Page, Problem> {
        call.memory().shrink(0);
        match call.memory().retry(|| self.try_page(call, limit.min(PAGE_ROWS_MAX), all_kinds)).await {
            Err(Error::Forbidden(_)) if !call.caller().is_allowed_on_range(Verb::Read, &self.range) => {
                Err(denial(call, &self.range))
            }
            page => page.or_problem("cannot read the range"),
        }
    }

    /// Streams the pages of at most `limit` rows and folders in total. There is at least one page. The first page is
    /// read before this method returns, so that its error can still become the response's status.
    pub async fn pages(
        self,
        call: Call,
        limit: u64,
    ) -> Result<BoxStream<'static, Result<Page, Problem>>, Problem> {
        let first = self.page(&call, limit).await?;
        let pages = stream::try_unfold(
            (self, call, limit, Some(first)),
            |(mut scan, call, left, ready)| async move {
                let page = match ready {
                    Some(page) => page,
                    None if left == 0 => return Ok(None),
                    None => scan.page(&call, left).await?,
                };
                let left =
                    page.rest.as_ref().map_or(0, |_| left - (page.rows.len() + page.folders.len()) as u64);
                scan.range = page.rest.clone().unwrap_or(scan.range);
                Ok(Some((page, (scan, call, left, None))))
            },
        );
        Ok(pages.boxed())
    }

    async fn try_page(&self, call: &Call, limit: u64, all_kinds: bool) -> Result<Page, Error> {
        let plain = if self.keys_only { Projection::Keys } else { Projection::Values };
        let query = PageQuery {
            range: self.range.clone(),
            at: Some(self.at).filter(|at| *at != Timestamp::ZERO),
            reverse: self.reverse,
            projection: if all_kinds { Projection::Types } else { plain },
            folders: self.folders.clone(),
            limit,
            deadline: None,
        };
        let mut memory = 0;
        let meter = move |bytes: &[u8]| -> Result<(), Error> {
            memory += memory_for(bytes);
            Ok(call.memory().try_grow(memory)?)
        };
        let page = query.read(call.client(), meter).await?;
        let rows = page.rows.into_iter().map(|row| proto::Row {
            key: row.key,
            value: row.value,
            ts: row.stamp.0,
            expires_at_ms: row.expires_at_ms.unwrap_or(0),
            collection: false,
        });
        Ok(Page { rows: rows.collect(), folders: page.folders, rest: page.rest })
    }
}

/// Names the requested range, which the node's refusal does not.
fn denial(call: &Call, range: &KeyRange) -> Problem {
    let mut keys = "all keys".to_owned();
    if let Some(database) = range.start.database().filter(|database| database.number() != 0) {
        keys += &format!(" of database {}", database.number());
    }
    for (word, bound) in [("from", Some(&range.start)), ("to", range.end.as_ref())] {
        if let Some(name) = bound.map(Key::name).filter(|name| !name.is_empty()) {
            keys += &format!(" {word} `{}`", name.escape_ascii());
        }
    }
    Problem::new(Code::Forbidden, "cannot read the range")
        .because(format!("{} may not read {keys}", call.caller().name().unwrap_or("nobody")))
        .hint("use a prefix that your roles allow; GET /v1/browse lists them")
}
