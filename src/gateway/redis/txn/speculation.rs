//! Speculative snapshots: a batch starts from the commit of the previous batch in its queue.
//!
//! A transaction normally waits for a fresh timestamp, then for its rows, and then for its commit. But a commit is
//! validated against every write since the snapshot, so a transaction that writes is strictly serializable at any
//! snapshot. The gateway knows the rows of its last commit, so a batch on the same keys only waits for its own commit.
//!
//! No validation covers a batch that writes nothing or fails. [`super::batch`] discards the results of such an attempt,
//! as after a conflict, and executes the batch again at a fresh snapshot.
//!
//! A wrong guess can cost a Raft entry. So a queue speculates only after a *streak* of batches for which that would
//! have worked, and each failure doubles the streak that it requires.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_client::FoundRow;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::class::Classes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::commands::keyspace::old_snapshot::Rows;
use crate::memory_usage::KEY_OVERHEAD_BYTES;

/// The memory for the rows that all queues of a gateway keep, and (below) that one queue keeps. Other rows are read.
const ALL_ROWS_BYTES: usize = 8 << 20;
const QUEUE_ROWS_BYTES: usize = 128 << 10;
const SHORTEST_STREAK: u32 = 2;
const LONGEST_STREAK: u32 = 64;

/// The memory that the queues of one gateway share for their rows.
#[derive(Clone)]
pub struct RowBudget(Arc<Semaphore>);

/// A commit timestamp, and some rows as of that timestamp.
#[derive(Default)]
pub struct CommittedRows {
    pub at: Timestamp,
    pub rows: Rows,
    _memory: Option<OwnedSemaphorePermit>,
}

/// What a queue has learned from its earlier batches.
pub struct QueueHistory {
    budget: RowBudget,
    state: Mutex<State>,
}

struct State {
    base: Arc<CommittedRows>,
    streak: u32,
    required_streak: u32,
    reads_ahead: bool,
}

/// How to execute the next batch.
pub struct BatchPlan {
    pub base: Arc<CommittedRows>,
    /// Whether to start from `base`.
    pub speculates: bool,
    /// Whether to [read ahead](crate::commands::keyspace::Keyspace::read_ahead).
    pub reads_ahead: bool,
}

/// What the execution of a batch has shown.
#[derive(Default)]
pub struct BatchReport {
    /// The batch's keys after its writes, or `None` if it has none. A written row has the timestamp zero.
    pub rows: Option<Rows>,
    /// A key of the batch was written after the plan's base.
    pub was_base_stale: bool,
    /// Many commands needed a page that was not cached.
    pub missed_pages: bool,
}

impl Default for RowBudget {
    fn default() -> RowBudget {
        RowBudget(Arc::new(Semaphore::new(ALL_ROWS_BYTES)))
    }
}

impl RowBudget {
    /// Keeps those rows of a commit that fit, and that are certain to be stored as the gateway has them.
    fn keep(&self, at: Timestamp, mut rows: Rows, classes: &Classes) -> CommittedRows {
        let mut bytes = 0;
        rows.retain(|key, row| {
            let value = row.as_ref().map(|row| &row.value);
            let row_bytes = KEY_OVERHEAD_BYTES + key.as_bytes().len() + value.map_or(0, |it| it.value.len());
            // A class can add a TTL to a written row, and can count a read as a use.
            let is_kept = bytes + row_bytes <= QUEUE_ROWS_BYTES
                && classes.find(key).is_none()
                && value.and_then(|it| it.expires_at_ms).is_none_or(|at_ms| at_ms > at.ms());
            bytes += if is_kept { row_bytes } else { 0 };
            is_kept
        });
        let Ok(memory) = Arc::clone(&self.0).try_acquire_many_owned(bytes as u32) else {
            return CommittedRows { at, ..CommittedRows::default() };
        };
        let committed = |(key, mut row): (Key, Option<FoundRow>)| {
            if let Some(FoundRow { value, .. }) = &mut row {
                // Copy the value, because it may share a buffer with the rest of a response or a command.
                value.value = Bytes::copy_from_slice(&value.value);
                value.stamp = if value.stamp == Timestamp::ZERO { at } else { value.stamp };
            }
            (key, row)
        };
        CommittedRows { at, rows: rows.into_iter().map(committed).collect(), _memory: Some(memory) }
    }
}

impl QueueHistory {
    pub fn new(budget: RowBudget) -> QueueHistory {
        let state =
            State { base: Arc::default(), streak: 0, required_streak: SHORTEST_STREAK, reads_ahead: false };
        QueueHistory { budget, state: Mutex::new(state) }
    }

    pub fn plan(&self) -> BatchPlan {
        let State { base, streak, required_streak, reads_ahead } = &*self.state.lock();
        BatchPlan { base: Arc::clone(base), speculates: streak >= required_streak, reads_ahead: *reads_ahead }
    }

    /// Records a batch that has committed at `at`, or has written nothing.
    pub fn record_success(&self, report: BatchReport, at: Timestamp, classes: &Classes) {
        let base = report.rows.map(|rows| self.budget.keep(at, rows, classes));
        let mut state = self.state.lock();
        if state.streak >= state.required_streak {
            state.required_streak = (state.required_streak - 1).max(SHORTEST_STREAK);
        }
        let is_hit = base.is_some() && !report.was_base_stale;
        state.streak = if is_hit { state.streak.saturating_add(1) } else { 0 };
        state.reads_ahead = report.missed_pages;
        base.into_iter().for_each(|base| state.advance(base));
    }

    /// Records a speculative attempt that was discarded.
    pub fn record_failure(&self) {
        let mut state = self.state.lock();
        (state.streak, state.required_streak) = (0, (2 * state.required_streak).min(LONGEST_STREAK));
    }
}

impl State {
    /// Batches can overlap, so they may finish out of order.
    fn advance(&mut self, base: CommittedRows) {
        if base.at > self.base.at {
            self.base = Arc::new(base);
        }
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_client::Value;
    use nodenomad_model::data::row::RowKind;

    use super::*;

    fn row(name: &str, bytes: usize, stamp: u64, expires_at_ms: Option<u64>) -> (Key, Option<FoundRow>) {
        let value = Value { value: vec![0; bytes].into(), stamp: Timestamp(stamp), expires_at_ms };
        (Key::from_name(name.as_bytes()).unwrap(), Some(FoundRow { value, kind: RowKind::Value }))
    }

    fn commit(history: &QueueHistory, was_base_stale: bool) {
        let report = BatchReport { rows: Some(Rows::new()), was_base_stale, missed_pages: false };
        history.record_success(report, history.plan().base.at.plus(1), &Classes::default());
    }

    #[test]
    fn failures_make_a_queue_speculate_less() {
        let history = QueueHistory::new(RowBudget::default());
        for expected in [2, 4, 8, 16, 32, 64, 64] {
            let commits =
                (0..100).take_while(|_| !history.plan().speculates).map(|_| commit(&history, false));
            assert_eq!(commits.count(), expected);
            history.record_failure();
        }
        for number in 0..200 {
            commit(&history, number % 60 == 0);
            assert!(!history.plan().speculates);
        }
    }

    #[test]
    fn kept_rows_are_bounded_and_have_their_commit_timestamp() {
        let (budget, at) = (RowBudget::default(), Timestamp::from_ms(9));
        let rows = Rows::from([
            row("expired", 1, 0, Some(9)),
            row("large", QUEUE_ROWS_BYTES, 0, None),
            row("read", QUEUE_ROWS_BYTES / 2, 5, None),
            row("written", 1, 0, Some(10)),
        ]);
        let keep = || budget.keep(at, rows.clone(), &Classes::default());
        let stamps =
            |base: CommittedRows| Vec::from_iter(base.rows.into_values().map(|row| row.unwrap().value.stamp));
        let bases = Vec::from_iter((0..2 * ALL_ROWS_BYTES / QUEUE_ROWS_BYTES).map(|_| keep()));
        assert_eq!(stamps(keep()), []);
        drop(bases);
        assert_eq!(stamps(keep()), [Timestamp(5), at]);
    }
}
