//! The sizes of a store's live data, history and garbage, as far as they are known without reading rows.

use std::io;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::shard::retention::overflow_watermark;

use crate::handle::Store;
use crate::lsm::snapshot::{RunSnapshot, RunStats};
use crate::memory::memtable::Memtable;

/// A flush is due for the sake of garbage collection if that would free the stored bytes divided by this.
const RECLAIMABLE_DIVISOR: u64 = 10;
/// The disk space that is assumed for a flushed row besides its key and value.
const ROW_OVERHEAD_BYTES: u64 = 64;

/// Statistics of a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Estimated number of live keys.
    pub keys: u64,
    /// Estimated bytes of keys and their newest values.
    pub live_bytes: u64,
    /// The estimated share of written keys that are new, per thousand.
    pub new_permille: u64,
    /// Keys in the file, deleted ones included.
    pub file_rows: u64,
    /// The parts of the flushed history, each of which expires as a whole.
    pub history_runs: u64,
    /// Replaced versions in the flushed history.
    pub history_rows: u64,
    /// Bytes of keys and values in the flushed history.
    pub history_bytes: u64,
    /// An upper bound of `live_bytes` and a lower bound of `history_bytes` that do not depend on the samples of flushes.
    pub live_max_bytes: u64,
    pub history_min_bytes: u64,
    pub runs: RunStats,
    /// Keys in the memtables.
    pub memtable_rows: u64,
    /// Memory used by the memtables, including overhead.
    pub memtable_bytes: u64,
}

impl Store {
    /// Keys in the file, deleted ones included.
    pub fn flushed_rows(&self) -> u64 {
        self.stats().file_rows
    }

    /// Returns statistics of this store. Cheap to call.
    pub fn stats(&self) -> StoreStats {
        let view = self.shared.view.read();
        let header = view.snapshot.header();
        let stats = header.tally.unwrap_or_default();
        let (memory_keys, memory_live) = view.live_in_memory();
        // It is unknown whether a key in memory is also in the file, so assume the same share of new keys as
        // in the last flush.
        let new_permille = if stats.rows == 0 { 1000 } else { stats.new_permille };
        let new = |n: u64| n * new_permille / 1000;
        let history_bytes = header.runs.iter().map(|run| run.bytes).sum();
        let (live_max_bytes, history_min_bytes) = view.snapshot.certain_sizes();
        StoreStats {
            keys: stats.rows - stats.tombstones + new(memory_keys),
            live_bytes: stats.bytes + new(memory_live),
            new_permille,
            file_rows: stats.rows,
            history_runs: header.runs.len() as u64,
            history_rows: header.runs.iter().map(|run| run.rows).sum(),
            history_bytes,
            live_max_bytes: live_max_bytes + new(memory_live),
            history_min_bytes,
            runs: view.snapshot.stats(),
            memtable_rows: view.memory.rows() as u64,
            memtable_bytes: view.memory.bytes() as u64,
        }
    }

    /// The size of the shard's files, which is also that of a snapshot.
    pub async fn file_bytes(&self) -> io::Result<u64> {
        let run_bytes = self.stats().runs.file_bytes;
        let shared = self.shared.clone();
        self.shared
            .exec
            .blocking(move || Ok(shared.disk.open(&shared.path(), false)?.len()? + run_bytes))
            .await
    }

    /// An upper bound of the size of the rows that a flush would write now.
    pub fn flush_bytes(&self) -> u64 {
        let view = self.shared.view.read();
        if view.state.watermark < view.state.highest_stamp || !view.state.is_settled() {
            return view.memory.bytes() as u64;
        }
        // A flush leaves out the history, so deletes can make it fit on a full disk.
        let newest_bytes = |table: &Memtable| table.live_bytes() + table.rows() as u64 * ROW_OVERHEAD_BYTES;
        view.memory.tables().map(newest_bytes).sum()
    }

    /// The watermark for an entry without writes, if the retention rules allow `limit`. It stops at the last write or
    /// expiry. A higher one would free nothing, and would fail old snapshots and paused watches of an unchanged shard.
    pub fn idle_watermark(&self, limit: Timestamp) -> Timestamp {
        let view = self.shared.view.read();
        let state = &view.state;
        if state.is_frozen() || state.birth.is_some() || state.linking_attempt().is_some() {
            return limit.min(state.watermark);
        }
        if limit <= state.highest_stamp {
            return limit;
        }
        last_expiry(&view.snapshot, limit).unwrap_or_default().max(state.highest_stamp)
    }

    /// Whether any flushed row may have expired at `watermark`.
    pub fn may_have_expired_rows(&self, watermark: Timestamp) -> bool {
        last_expiry(&self.shared.view.read().snapshot, watermark).is_some()
    }

    /// The size of the flushed versions that `watermark` makes obsolete, and the shard's watermark does not yet.
    pub fn history_bytes_up_to(&self, watermark: Timestamp) -> u64 {
        let view = self.shared.view.read();
        let runs = &view.snapshot;
        runs.garbage_bytes(watermark).saturating_sub(runs.garbage_bytes(view.state.watermark))
    }

    /// Whether compactions of runs could free much more space after a flush, which makes the watermark durable.
    pub fn needs_flush_before_compaction(&self) -> bool {
        let view = self.shared.view.read();
        let runs = &view.snapshot;
        let durable_bytes = runs.garbage_bytes(runs.rules().watermark);
        let bytes = runs.garbage_bytes(view.state.watermark);
        bytes > durable_bytes && bytes >= runs.stats().stored_bytes / RECLAIMABLE_DIVISOR
    }

    /// The watermark that keeps the history within its budget ([`overflow_watermark`]).
    pub fn overflow_watermark(&self, now_ms: u64, live_bytes: u64) -> Timestamp {
        let view = self.shared.view.read();
        let header = view.snapshot.header();
        let Some(stats) = header.tally.filter(|_| !header.runs.is_empty()) else { return Timestamp::ZERO };
        // A row in memory that replaces a row in the file probably replaces one of the same size.
        let unflushed_bytes = view.live_in_memory().1 * 1000u64.saturating_sub(stats.new_permille) / 1000;
        let runs = header.runs.iter().rev().map(|run| (run.bytes, Timestamp(run.replaced_max)));
        overflow_watermark(now_ms, live_bytes, unflushed_bytes, runs)
    }
}

/// The latest time up to `limit` at which flushed rows may expire.
fn last_expiry(runs: &RunSnapshot, limit: Timestamp) -> Option<Timestamp> {
    runs.manifest().runs().filter_map(|one| one.summary.last_expiry(limit)).max()
}
