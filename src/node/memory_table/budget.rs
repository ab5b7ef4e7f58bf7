//! The memory budget and the counters that all tables of a node share.
//!
//! A table can use whatever the other tables leave free, and always an equal share. A table that grows into its share
//! therefore takes memory from a larger table, which shrinks at its next sweep.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use prometheus_client::metrics::counter::Counter;

/// Maximum size of one table, in bytes. It keeps the number of rows below 2^32.
const TABLE_MAX_BYTES: u64 = 256 << 30;

/// The memory that the tables of one node can use together.
#[derive(Debug)]
pub struct TableBudget {
    limit_bytes: u64,
    used_bytes: AtomicU64,
    tables: AtomicU64,
    pub counts: TableCounts,
}

/// Events in all tables of a node.
#[derive(Debug, Default)]
pub struct TableCounts {
    pub hits: Counter,
    pub misses: Counter,
    pub writes: Counter,
    /// Writes that did not fit.
    pub refused: Counter,
    pub evictions: Counter,
    /// Rows that were removed because they had expired or a split had taken their keys.
    pub expirations: Counter,
    /// Tables that started empty.
    pub created: Counter,
    /// Tables that were taken over from the previous leader.
    pub adopted: Counter,
}

/// One table's part of the budget. Dropping it returns that part.
pub(crate) struct Share {
    budget: Arc<TableBudget>,
    bytes: u64,
}

impl TableBudget {
    pub fn new(limit_bytes: u64) -> Arc<TableBudget> {
        let (used_bytes, tables, counts) = Default::default();
        Arc::new(TableBudget { limit_bytes, used_bytes, tables, counts })
    }

    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes
    }

    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Relaxed)
    }
}

impl Share {
    pub fn new(budget: &Arc<TableBudget>) -> Share {
        budget.tables.fetch_add(1, Relaxed);
        Share { budget: Arc::clone(budget), bytes: 0 }
    }

    pub fn counts(&self) -> &TableCounts {
        &self.budget.counts
    }

    /// Records the table's current size.
    pub fn set(&mut self, bytes: u64) {
        if bytes != self.bytes {
            // The addition wraps, so this also subtracts.
            self.budget.used_bytes.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            self.bytes = bytes;
        }
    }

    /// The size that the table can have at the moment.
    pub fn allowance(&self) -> u64 {
        let (limit, others) = (self.budget.limit_bytes, self.budget.used_bytes() - self.bytes);
        limit.saturating_sub(others).max(limit / self.budget.tables.load(Relaxed)).min(TABLE_MAX_BYTES)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.set(0);
        self.budget.tables.fetch_sub(1, Relaxed);
    }
}
