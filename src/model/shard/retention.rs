//! MVCC history retention: a shard keeps history for the configured period, unless the history outgrows the
//! live data.
//!
//! Guarantees: however fast keys are overwritten, a snapshot remains readable for at least the longest
//! commit. The history is therefore bounded by the larger of its budget and the amount that can be written in
//! that time. This module does not consider the holds of backups ([`crate::metadata::backup`]).

use super::txn::COMMIT_LIMIT_MS;
use crate::clock::time::Timestamp;

/// The amount of history that a shard can keep regardless of the size of its live data, in bytes.
pub const HISTORY_FREE_BYTES: u64 = 8 << 20;

/// Returns the configured retention, shortened so that the history takes no more space than the live data.
pub fn retention_ms(wanted_ms: u64, live_bytes: u64, history_bytes: u64) -> u64 {
    let allowed_bytes = live_bytes.max(HISTORY_FREE_BYTES);
    if history_bytes <= allowed_bytes {
        return wanted_ms;
    }
    let affordable_ms = u128::from(wanted_ms) * u128::from(allowed_bytes) / u128::from(history_bytes);
    (affordable_ms as u64).max(COMMIT_LIMIT_MS).min(wanted_ms)
}

/// Returns the watermark that drops the oldest history once newer history alone fills the budget.
///
/// [`retention_ms`] lags behind steady overwrites: the history levels off at the geometric mean of its budget and its
/// unshortened size. This rule removes the excess, but never the part that crosses the budget, so a single large delete
/// remains readable.
///
/// `runs` lists the parts of the history, newest first, each with its size and the time of its last replacement.
/// `unflushed_bytes` is the size of even newer history.
pub fn overflow_watermark(
    now_ms: u64,
    live_bytes: u64,
    unflushed_bytes: u64,
    runs: impl IntoIterator<Item = (u64, Timestamp)>,
) -> Timestamp {
    let mut newer_bytes = unflushed_bytes;
    for (bytes, replaced_at) in runs {
        if newer_bytes >= live_bytes.max(HISTORY_FREE_BYTES) {
            return replaced_at.min(Timestamp::from_ms(now_ms.saturating_sub(COMMIT_LIMIT_MS)));
        }
        newer_bytes += bytes;
    }
    Timestamp::ZERO
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_is_dropped_only_when_newer_history_fills_the_budget() {
        const MIB: u64 = 1 << 20;
        let runs = [(60, 90), (60, 60), (60, 30)].map(|(mib, s)| (mib * MIB, Timestamp::from_ms(s * 1000)));
        let watermark_s = |now_s: u64, live_mib: u64, unflushed_mib: u64| {
            overflow_watermark(now_s * 1000, live_mib * MIB, unflushed_mib * MIB, runs).ms() / 1000
        };
        assert_eq!(watermark_s(200, 121, 0), 0);
        assert_eq!(watermark_s(200, 120, 0), 30);
        assert_eq!(watermark_s(200, 120, 60), 60);
        assert_eq!(watermark_s(200, 0, 0), 60, "the newest run crosses the budget, and stays");
        assert_eq!(watermark_s(100, 120, 120), 100 - COMMIT_LIMIT_MS / 1000);
    }

    #[test]
    fn retention_shrinks_with_history_size_but_outlasts_a_commit() {
        const MIB: u64 = 1 << 20;
        assert_eq!(retention_ms(300_000, 0, HISTORY_FREE_BYTES), 300_000);
        assert_eq!(retention_ms(300_000, 100 * MIB, 100 * MIB), 300_000);
        assert_eq!(retention_ms(300_000, 100 * MIB, 300 * MIB), 100_000);
        assert_eq!(retention_ms(300_000, MIB, 1000 * MIB), COMMIT_LIMIT_MS);
        assert_eq!(
            retention_ms(1_000, MIB, 1000 * MIB),
            1_000,
            "a shorter configured retention is respected"
        );
    }
}
