//! Serves scans that filter, project and aggregate rows on the shard (predicate pushdown).
//!
//! A request names ranges of one shard and a [`Program`]. The response is one page: rows or partial groups, and the
//! key at which to continue. The node keeps no state between pages, so a client can continue on another replica,
//! after a split, or not at all. A page ends at the first of four limits: result bytes, groups, rows read and time.
//!
//! The first few small rows of a cheap program are evaluated on the request's task, because a graph hop or a lookup
//! would otherwise spend most of its time changing threads. All other work runs on a blocking thread, and at most one
//! such thread per processor runs at a time.
//!
//! ## Invariants and what guards each
//!
//! - The pages of a scan together cover each row exactly once, whatever the page limits, splits and leader changes:
//!   guarded by `cluster::query::queries_match_the_model_during_splits_and_crashes`.
//! - A scan needs permission to read all of its ranges: guarded by `cluster::query::a_query_needs_read_permission`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::metadata::class::{Classes, Storage};
use nodenomad_model::reason;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_net::wire::{self, Consistency, Failure, reply};
use nodenomad_query::{EvalError, OBSERVE, PageBuilder, Program};
use nodenomad_replication::replica::{ReadError, Replica};
use nodenomad_store::{ScanOptions, ScanPage};
use tokio::time::Instant;

use super::reads::{PAGE_MAX_BYTES, read_request};
use crate::serve::NodeRequestHandler;
use crate::serve::failures::{HandlerResult, forbidden, invalid};

/// Maximum number of ranges in one request.
const RANGES_MAX: usize = 4096;
/// Maximum size of an encoded program, in bytes.
const PROGRAM_MAX_BYTES: usize = 1 << 20;
/// Maximum size of the results of one page, in bytes. Only a single huge row can reach it.
const RESULT_MAX_BYTES: usize = 17 << 20;
/// A page ends when its results would take this much memory in the client, in bytes.
const PAGE_DECODED_BYTES: usize = 4 << 20;
/// A page ends when it has read this many rows.
const PAGE_READ_ROWS: usize = 100_000;
/// A page ends when it has this many groups.
const PAGE_GROUPS: usize = 1024;
/// A page ends after this time, which also bounds the work that continues after a client has left.
const PAGE_TIME: Duration = Duration::from_millis(20);
/// The clock is read after about this many bytes of rows, program and operands have been processed.
const CLOCK_INTERVAL_BYTES: usize = 32 << 10;
/// The rows and bytes of one read from the store.
const BATCH: (usize, usize) = (1024, 256 << 10);
/// The rows and bytes that are read on the request's task.
const INLINE_BATCH: (usize, usize) = (128, 32 << 10);
/// The number of ranges that are read on the request's task.
const INLINE_RANGES: usize = 16;
/// No further range is started on the request's task after this time, which deleted keys and disk reads can use up.
const INLINE_TIME: Duration = Duration::from_micros(500);
/// A larger program always runs on a blocking thread.
const INLINE_PROGRAM_BYTES: usize = 128;

/// What remains of one range of the request.
struct PendingRange {
    range: KeyRange,
    tag: u64,
    limit: u64,
    matched: u64,
}

/// A page under construction.
struct PageScan {
    replica: Arc<Replica>,
    ranges: VecDeque<PendingRange>,
    /// The limits in these options are replaced for each batch.
    options: ScanOptions,
    /// For a session or stale scan, the classes and the node's time. See [`PageScan::has_outlived_class_ttl`].
    class_expiry: Option<(Classes, Timestamp)>,
    builder: PageBuilder,
    reply: wire::ScanReply,
    /// Rows that the store returned but that no query can see, such as the pages of a collection.
    hidden_rows: u64,
    program_bytes: usize,
    bytes_since_clock: usize,
    deadline: Instant,
    is_full: bool,
}

enum ScanError {
    Read(ReadError),
    Row(Key, EvalError),
}

impl NodeRequestHandler {
    pub(crate) async fn scan(&self, req: wire::ScanRequest) -> HandlerResult {
        if req.ranges.is_empty() || req.ranges.len() > RANGES_MAX {
            return Err(invalid(format!("a scan needs 1 to {RANGES_MAX} ranges")));
        }
        if req.program.len() > PROGRAM_MAX_BYTES {
            return Err(invalid(format!("the query and its parameters exceed {PROGRAM_MAX_BYTES} bytes")));
        }
        let ranges =
            req.ranges.into_iter().map(PendingRange::from_wire).collect::<Result<VecDeque<_>, _>>()?;
        ranges.iter().try_for_each(|pending| self.check_on_disk(&pending.range))?;
        let (replica, request) = (self.shard(req.shard)?, read_request(req.options));
        let prepare = |request| replica.prepare_scan(ranges.iter().map(range_of).collect(), request).boxed();
        let live_at = match prepare(request).await {
            Err(ReadError::Locked(_)) => Box::pin(self.read_past_locks(&replica, request, prepare)).await?,
            prepared => prepared.map_err(|error| self.read_failure(error))?,
        };
        // A decoded program is many times as large as its request, so a large one waits for its thread first.
        let wait_for_thread = || self.admission.scan_threads.clone().acquire_owned();
        let permit =
            if req.program.len() > INLINE_PROGRAM_BYTES { Some(wait_for_thread().await) } else { None };
        let observed = req.program.strip_prefix(&[OBSERVE]);
        let program = Program::decode(observed.unwrap_or(&req.program[..])).map_err(invalid)?;
        let starts_inline = permit.is_none() && program.has_linear_cost();
        let is_weak = request.at.is_none() && request.consistency != Consistency::Linearizable;
        let mut scan = PageScan {
            replica,
            ranges,
            options: ScanOptions {
                at: request.at,
                live_at,
                reverse: req.reverse,
                ..ScanOptions::newest(0, 0)
            },
            class_expiry: is_weak.then(|| (self.view.classes(), self.clock.peek())),
            builder: if observed.is_some() {
                PageBuilder::observing(program)
            } else {
                PageBuilder::new(program)
            },
            reply: wire::ScanReply::default(),
            hidden_rows: 0,
            program_bytes: req.program.len(),
            bytes_since_clock: 0,
            deadline: Instant::now() + PAGE_TIME,
            is_full: false,
        };
        if starts_inline {
            scan.read_inline().await.map_err(|error| self.scan_failure(error))?;
        }
        if !scan.is_finished() {
            // The thread holds the permit, because it keeps running if the request times out.
            let permit = match permit {
                Some(permit) => permit,
                None => wait_for_thread().await,
            };
            let run = self.exec.blocking(move || {
                let _permit = permit;
                scan.fill_page().map(|()| scan)
            });
            scan = run.await.map_err(|error| self.scan_failure(error))?;
        }
        Ok(reply::Body::Scan(scan.finish()))
    }

    /// The rows of the memory tier are not in the store, so a scan would silently miss them.
    fn check_on_disk(&self, range: &KeyRange) -> Result<(), Failure> {
        let classes = self.view.classes();
        let in_memory = classes.spans_in(range).find(|span| span.owner.class.storage == Storage::Memory);
        let Some(prefix) = in_memory.map(|span| span.owner.prefix.escape_ascii()) else { return Ok(()) };
        Err(invalid(reason::fill(reason::MEMORY_TIER, &[&"queries", &prefix])))
    }

    fn scan_failure(&self, error: ScanError) -> Failure {
        match error {
            ScanError::Read(error) => self.read_failure(error),
            ScanError::Row(key, error) => invalid(reason::at_key(&error, key.name())),
        }
    }
}

fn range_of(pending: &PendingRange) -> KeyRange {
    pending.range.clone()
}

impl PendingRange {
    fn from_wire(range: wire::ScanRange) -> Result<PendingRange, Failure> {
        let key = |bytes| Key::from_internal(bytes).map_err(invalid);
        let keys = KeyRange::new(key(range.start)?, Some(key(range.end)?)).without_hidden();
        if keys.start.database().is_none() {
            return Err(forbidden("cluster metadata cannot be queried"));
        }
        if keys.is_empty() {
            return Err(invalid("a range of a scan must end after its start"));
        }
        let limit = if range.limit == 0 { u64::MAX } else { range.limit };
        Ok(PendingRange { range: keys, tag: range.tag, limit, matched: 0 })
    }
}

impl PageScan {
    fn is_finished(&self) -> bool {
        self.is_full || self.ranges.is_empty()
    }

    /// Reads leading ranges while they fit in [`INLINE_BATCH`] together.
    async fn read_inline(&mut self) -> Result<(), ScanError> {
        let end = Instant::now() + INLINE_TIME;
        for _ in 0..INLINE_RANGES {
            let rows = INLINE_BATCH.0.saturating_sub(self.reply.rows_read as usize);
            let bytes = INLINE_BATCH.1.saturating_sub(self.reply.bytes_read as usize);
            if rows == 0 || bytes == 0 {
                break;
            }
            let range_count = self.ranges.len();
            let Some((pending, options)) = self.next_batch((rows, bytes)) else { break };
            let batch = self.replica.scan_batch_async(&pending.range, &options).await;
            self.add_batch(pending, batch.map_err(ScanError::Read)?, bytes)?;
            if self.is_finished() || self.ranges.len() == range_count || Instant::now() >= end {
                break;
            }
        }
        Ok(())
    }

    fn fill_page(&mut self) -> Result<(), ScanError> {
        self.deadline = Instant::now() + PAGE_TIME;
        while !self.is_full
            && let Some((pending, options)) = self.next_batch(BATCH)
        {
            let batch = self.replica.scan_batch(&pending.range, &options).map_err(ScanError::Read)?;
            self.add_batch(pending, batch, usize::MAX)?;
            // A range of deleted keys takes time without yielding any row.
            self.is_full |= Instant::now() >= self.deadline;
        }
        Ok(())
    }

    /// Takes the first range, and returns it with the options for its next batch.
    fn next_batch(&mut self, (rows, max_bytes): (usize, usize)) -> Option<(PendingRange, ScanOptions)> {
        let pending = self.ranges.pop_front()?;
        // Read no more than the limit needs, unless rows have already been rejected or hidden.
        let rejected = self.reply.rows_read - self.reply.matched.iter().sum::<u64>() - pending.matched;
        let wanted = (pending.limit - pending.matched).saturating_add(rejected + self.hidden_rows);
        let options = ScanOptions { limit: wanted.min(rows as u64) as usize, max_bytes, ..self.options };
        Some((pending, options))
    }

    /// Adds a batch of `pending` to the page, and puts back the rest of that range. Each call makes progress, unless it
    /// meets a value above `value_max_bytes`.
    fn add_batch(
        &mut self,
        mut pending: PendingRange,
        batch: ScanPage,
        value_max_bytes: usize,
    ) -> Result<(), ScanError> {
        if batch.rows.iter().any(|(_, row)| row.value.as_ref().is_some_and(|it| it.len() > value_max_bytes)) {
            self.ranges.push_front(pending);
            return Ok(());
        }
        let (mut next, mut rows) = (batch.next, batch.rows.into_iter().peekable());
        while let Some((key, version)) = rows.next() {
            pending.matched += u64::from(self.add_row(pending.tag, &key, &version)?);
            if pending.matched == pending.limit {
                next = None;
                break;
            }
            if let Some((following, _)) = rows.peek().filter(|_| self.is_full) {
                next = Some(if self.options.reverse { key } else { following.clone() });
                break;
            }
        }
        match next {
            None => self.reply.matched.push(pending.matched),
            Some(next) => {
                self.reply.next = next.to_bytes();
                match self.options.reverse {
                    true => pending.range.end = Some(next),
                    false => pending.range.start = next,
                }
                self.ranges.push_front(pending);
                return Ok(());
            }
        }
        self.reply.next.clear();
        Ok(())
    }

    /// A weak read evaluates expiry at the shard's last commit, so an idle shard would count an expired login forever.
    fn has_outlived_class_ttl(&self, key: &Key, row: &Version) -> bool {
        let expiry = self.class_expiry.as_ref();
        expiry.is_some_and(|(classes, now)| row.expired_at(*now) && classes.of(key).ttl_ms.is_some())
    }

    /// Returns whether the row passed the filter.
    fn add_row(&mut self, tag: u64, key: &Key, version: &Version) -> Result<bool, ScanError> {
        let is_visible = version.kind == RowKind::Value && !self.has_outlived_class_ttl(key, version);
        let Some(value) = version.value.as_ref().filter(|_| is_visible) else {
            self.hidden_rows += 1;
            return Ok(false);
        };
        let matched = self.builder.add(tag, key.name(), value, version.expires_at.map(Timestamp::ms));
        let matched = matched.map_err(|error| ScanError::Row(key.clone(), error))?;
        if self.builder.size() > RESULT_MAX_BYTES {
            return Err(ScanError::Row(key.clone(), EvalError::TooLarge("a result row")));
        }
        let bytes = key.name().len() + value.len();
        self.reply.rows_read += 1;
        self.reply.bytes_read += bytes as u64;
        self.bytes_since_clock += bytes + self.program_bytes + self.builder.take_work();
        if self.bytes_since_clock >= CLOCK_INTERVAL_BYTES {
            self.bytes_since_clock = 0;
            self.is_full |= Instant::now() >= self.deadline;
        }
        self.is_full |= self.builder.size() >= knob(Knob::ReplyBytes, PAGE_MAX_BYTES)
            || self.builder.decoded_size() >= PAGE_DECODED_BYTES
            || self.builder.groups() >= PAGE_GROUPS
            || self.reply.rows_read >= knob(Knob::ReplyRows, PAGE_READ_ROWS) as u64;
        Ok(matched)
    }

    fn finish(mut self) -> wire::ScanReply {
        if !self.reply.next.is_empty() {
            self.reply.matched.extend(self.ranges.front().map(|unfinished| unfinished.matched));
        }
        wire::ScanReply { not_json: self.builder.not_json(), page: self.builder.finish(), ..self.reply }
    }
}
