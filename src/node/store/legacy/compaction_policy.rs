//! Decides when a shard's file is compacted, by comparing the space that it occupies with the space that its rows need.
//!
//! The rows' sizes are known exactly, but not how well they fill pages: two rows of 2.1 KiB take two pages. Each
//! compaction measures that, so a file whose rows pack badly is not compacted again and again. This module performs no
//! I/O.

use nodenomad_model::time::Timestamp;
use nodenomad_net::fault::{Knob, knob};

use crate::record::FileHeader;

/// A file is compacted when it exceeds the size of a compacted file by this percentage, and by these bytes.
const WASTE_MAX_PERCENT: u64 = 40;
const WASTE_MIN_BYTES: usize = 16 << 20;
/// The percentage for a flush of new rows. A file that is being overwritten reuses its free pages, and compacting it at
/// every flush would cost over a quarter of the write throughput.
const BUSY_WASTE_MAX_PERCENT: u64 = 100;
/// A larger file is not compacted, because no other shard of the node can be flushed in the meantime.
pub const COMPACTION_MAX_BYTES: u64 = 4 << 30;
/// The bytes that a row takes besides its key and value, among the newest versions and in a history run.
const ROW_OVERHEAD_BYTES: u64 = 17;
const HISTORY_ROW_OVERHEAD_BYTES: u64 = 37;
/// The file's statistics do not have the size of the tombstones' keys, so this much is assumed at most.
const TOMBSTONE_KEY_BYTES: u64 = 16;
/// The size of a compacted file, in percent of its rows: the initial assumption, and the range of credible measurements.
const PACKING_PERCENT: u64 = 110;
const PACKING_PERCENT_MIN: u64 = 100;
const PACKING_PERCENT_MAX: u64 = 250;

/// What the next flush adds to a file.
#[derive(Clone, Copy, Debug, Default)]
pub struct PendingRows {
    pub rows: u64,
    pub bytes: u64,
    /// The watermark that the flush stores.
    pub watermark: Timestamp,
}

/// What is known about the size of a shard's file.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileUsage {
    /// The disk space that the file occupies, or `None` if the file was written since that was measured.
    pub allocated_bytes: Option<u64>,
    /// The space and the rows' size after the last compaction.
    compacted: Option<(u64, u64)>,
}

impl FileUsage {
    /// Records the result of a compaction.
    pub fn record_compaction(&mut self, header: &FileHeader, allocated_bytes: u64) {
        self.allocated_bytes = Some(allocated_bytes);
        self.compacted = Some((allocated_bytes, row_bytes(header, header.watermark())));
    }

    /// Returns the estimated size of the compacted file, if the next flush should be a compaction.
    pub fn due_compaction_bytes(&self, header: &FileHeader, pending: PendingRows) -> Option<u64> {
        let allocated_bytes = self.allocated_bytes?;
        let stored_bytes = row_bytes(header, pending.watermark);
        if pending.rows == 0 && self.compacted == Some((allocated_bytes, stored_bytes)) {
            return None;
        }
        let packing_percent = self.compacted.map_or(PACKING_PERCENT, |(allocated, rows)| {
            (allocated * 100 / rows.max(1)).clamp(PACKING_PERCENT_MIN, PACKING_PERCENT_MAX)
        });
        let needed_bytes =
            (stored_bytes + pending.bytes + pending.rows * ROW_OVERHEAD_BYTES) * packing_percent / 100;
        let wasted_bytes = allocated_bytes.saturating_sub(needed_bytes);
        let max_percent = if pending.rows == 0 { WASTE_MAX_PERCENT } else { BUSY_WASTE_MAX_PERCENT };
        let tolerated_bytes = knob(Knob::WastedBytes, WASTE_MIN_BYTES) as u64;
        // About half of the rows are left over from a split. Omitting them is cheaper than removing them.
        let is_due = match header.has_foreign {
            true => needed_bytes / 2 > tolerated_bytes,
            false => wasted_bytes > tolerated_bytes.max(needed_bytes * max_percent / 100),
        };
        (is_due && needed_bytes <= COMPACTION_MAX_BYTES).then_some(needed_bytes)
    }
}

/// Estimates the size of the rows in a file that a read at or above `watermark` needs.
fn row_bytes(header: &FileHeader, watermark: Timestamp) -> u64 {
    let stats = header.tally.unwrap_or_default();
    let mut latest_bytes = stats.bytes + stats.rows * ROW_OVERHEAD_BYTES;
    if header.state.as_ref().is_some_and(|state| Timestamp(state.highest_stamp) <= watermark) {
        let key_bytes = (stats.bytes / stats.rows.max(1)).min(TOMBSTONE_KEY_BYTES);
        latest_bytes -= stats.tombstones * (key_bytes + ROW_OVERHEAD_BYTES);
    }
    let runs = header.runs.iter().filter(|run| Timestamp(run.replaced_max) > watermark);
    latest_bytes + runs.map(|run| run.bytes + run.rows * HISTORY_ROW_OVERHEAD_BYTES).sum::<u64>()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{RunHeader, TableStats};

    const MIB: u64 = 1 << 20;

    /// Rows of 1 KiB, and a run that the watermark 10 makes obsolete.
    fn header(live_mib: u64, history_mib: u64) -> FileHeader {
        let stats = TableStats { rows: live_mib * 1024, bytes: live_mib * MIB, ..TableStats::default() };
        let run = RunHeader { replaced_max: 10, bytes: history_mib * MIB, ..RunHeader::default() };
        FileHeader { tally: Some(stats), runs: vec![run], ..FileHeader::default() }
    }

    fn is_due(allocated_mib: u64, header: &FileHeader, pending: PendingRows) -> bool {
        let usage = FileUsage { allocated_bytes: Some(allocated_mib * MIB), compacted: None };
        usage.due_compaction_bytes(header, pending).is_some()
    }

    #[test]
    fn only_a_large_share_of_many_wasted_bytes_causes_a_compaction() {
        let nothing = PendingRows::default();
        assert!(!is_due(150, &header(100, 0), nothing) && is_due(160, &header(100, 0), nothing));
        assert!(!is_due(17, &header(1, 0), nothing) && is_due(18, &header(1, 0), nothing));
        assert!(!is_due(100_000, &header(5_000, 0), nothing), "the compaction would take too long");
        let later = PendingRows { watermark: Timestamp(10), ..nothing };
        assert!(!is_due(220, &header(100, 100), nothing) && is_due(220, &header(100, 100), later));
    }

    #[test]
    fn a_file_that_is_being_written_may_waste_more() {
        let pending = PendingRows { rows: 1, bytes: 1024, ..PendingRows::default() };
        assert!(!is_due(220, &header(100, 0), pending) && is_due(230, &header(100, 0), pending));
    }

    #[test]
    fn rows_that_pack_badly_are_compacted_once() {
        let mut usage = FileUsage::default();
        usage.record_compaction(&header(100, 0), 200 * MIB);
        usage.allocated_bytes = Some(220 * MIB);
        assert_eq!(usage.due_compaction_bytes(&header(100, 0), PendingRows::default()), None);
        assert!(usage.due_compaction_bytes(&header(50, 0), PendingRows::default()).is_some());
    }
}
