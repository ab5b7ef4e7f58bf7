//! Merges the first requests of concurrent scans at one timestamp into one scan of several ranges.
//!
//! The shared scan reads one page. Each caller gets its rows and the rest of its ranges, and continues alone. A long
//! list or a split therefore costs the other callers one request at most. If the shared scan fails or is slow, all
//! callers start again alone, because the cause may be a permission or a lock that concerns only one of them.
//!
//! ## Invariants and what guards each
//!
//! - A caller gets the rows that its own scan would return, in the same order: guarded by
//!   `cluster::graph::sharing::concurrent_operations_share_requests_but_not_failures`.
//! - A lock in one list delays the others only briefly: guarded by
//!   `cluster::graph::sharing::a_lock_or_a_freeze_holds_back_only_its_own_caller`.

use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_client::{Client, Scan, ScanRange};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::ShardId;
use nodenomad_query::ScannedRow;
use tokio::time::timeout;

use crate::batches::{Batches, Results};

/// The maximum number of callers of a shared scan. A node reads this many short ranges on the request's task. More
/// would move the scan to another thread, which delays all its callers if the processors are busy.
const CALLERS_MAX: usize = 16;
/// How long callers wait for a shared scan.
const SHARED_SCAN_TIMEOUT: Duration = Duration::from_millis(500);

/// The shared scans of one client.
#[derive(Default)]
pub(crate) struct SharedScans(Batches<ScanKey, Vec<ScanRange>, ScanStart, CALLERS_MAX>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ScanKey {
    at: Option<Timestamp>,
    shard: Option<ShardId>,
    reverse: bool,
    program: Vec<u8>,
}

/// The first rows of a scan, and the ranges that remain. Their tags have no meaning.
#[derive(Default)]
pub(crate) struct ScanStart {
    pub rows: Vec<ScannedRow>,
    pub rest: Vec<ScanRange>,
}

impl SharedScans {
    /// Starts a scan that has a timestamp and returns rows. Returns `None` if the caller must run all of it alone.
    pub async fn start(&self, client: &Client, mut scan: Scan) -> Option<ScanStart> {
        let ranges = std::mem::take(&mut scan.ranges);
        let shard = client.map().route(&ranges.first()?.range.start).map(|route| route.shard);
        let key =
            ScanKey { at: scan.options.at, shard, reverse: scan.reverse, program: scan.program.encode() };
        let client = client.clone();
        self.0.join(key, ranges, move |callers| scan_together(client, scan, callers).boxed()).await
    }
}

/// `scan` has no ranges yet.
async fn scan_together(client: Client, mut scan: Scan, callers: Vec<Vec<ScanRange>>) -> Results<ScanStart> {
    let count = callers.len();
    if count == 1 {
        return Vec::new();
    }
    for (caller, ranges) in callers.into_iter().enumerate() {
        scan.ranges.extend(ranges.into_iter().map(|range| ScanRange { tag: caller as u64, ..range }));
    }
    match timeout(SHARED_SCAN_TIMEOUT, client.first_scan_page(scan)).await {
        Ok(Ok((rows, rest))) => divide(count, rows, rest).into_iter().flatten().map(Some).collect(),
        _ => Vec::new(),
    }
}

/// Divides a page among its callers. Returns `None` if a row has a tag that was not requested.
fn divide(callers: usize, rows: Vec<ScannedRow>, rest: Vec<ScanRange>) -> Option<Vec<ScanStart>> {
    let mut starts = Vec::new();
    starts.resize_with(callers, ScanStart::default);
    for row in rows {
        let start = starts.get_mut(row.tag as usize)?;
        start.rows.push(row);
    }
    for range in rest {
        let start = starts.get_mut(range.tag as usize)?;
        start.rest.push(range);
    }
    Some(starts)
}
