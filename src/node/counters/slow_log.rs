//! The slow-request log: a ring of the most recent requests that were slow or traced, with the time of each stage.
//!
//! The ring is in memory and is lost at a restart. Each record also goes to the node's log, at a bounded rate, and to
//! the trace exporter if there is one. Only the ring holds keys, because only its readers are authorized key by key.
//! No record holds a value.

use std::collections::VecDeque;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::mpsc;
use tokio::time::Instant;

use nodenomad_net::wire::{SlowQuery, SlowRequest};

/// The number of records that a node keeps.
pub const RECORDS_MAX: usize = 1000;
/// The maximum number of records per second that are written to the node's log. Under overload, most requests are
/// slow.
pub const LINES_PER_SECOND_MAX: u32 = 10;
/// The maximum number of records that wait for the trace exporter.
pub const EXPORT_QUEUE_MAX: usize = 2048;

#[derive(Default)]
pub struct SlowLog {
    records: Mutex<VecDeque<SlowRequest>>,
    lines: Mutex<LineBudget>,
    exporter: OnceLock<mpsc::Sender<SlowRequest>>,
    /// Requests that took longer than `slow_ms`.
    pub slow: Counter,
    /// Records that did not reach the trace collector.
    pub not_exported: Counter,
}

#[derive(Default)]
struct LineBudget {
    window_end: Option<Instant>,
    written: u32,
    skipped: u64,
}

impl SlowLog {
    /// Adds the record of a request that `is_slow`, or else was traced.
    pub fn push(&self, record: SlowRequest, is_slow: bool) {
        self.slow.inc_by(is_slow.into());
        let line = self.lines.lock().take(Instant::now());
        if let Some(skipped) = line {
            write_line(&record, is_slow, skipped);
        }
        if let Some(exporter) = self.exporter.get() {
            match exporter.try_reserve() {
                Ok(permit) => permit.send(SlowRequest { key: Bytes::new(), ..record.clone() }),
                Err(_) => _ = self.not_exported.inc(),
            }
        }
        let mut records = self.records.lock();
        if records.len() == RECORDS_MAX {
            records.pop_front();
        }
        records.push_back(record);
    }

    /// The newest records that match, oldest first. They include their keys.
    pub fn newest(&self, query: &SlowQuery) -> Vec<SlowRequest> {
        let matches = |record: &&SlowRequest| query.trace_id.is_empty() || record.trace_id == query.trace_id;
        let mut found: Vec<SlowRequest> =
            self.records.lock().iter().rev().filter(matches).take(query.limit as usize).cloned().collect();
        found.reverse();
        found
    }

    /// Returns the stream of all later records, without their keys. Returns `None` if it was already taken.
    pub fn export(&self) -> Option<mpsc::Receiver<SlowRequest>> {
        let (sender, receiver) = mpsc::channel(EXPORT_QUEUE_MAX);
        self.exporter.set(sender).ok().map(|()| receiver)
    }
}

impl LineBudget {
    /// If another line can be written, returns how many were skipped since the previous one.
    fn take(&mut self, now: Instant) -> Option<u64> {
        if self.window_end.is_none_or(|end| now >= end) {
            (self.window_end, self.written) = (Some(now + Duration::from_secs(1)), 0);
        }
        if self.written == LINES_PER_SECOND_MAX {
            self.skipped += 1;
            return None;
        }
        self.written += 1;
        Some(std::mem::take(&mut self.skipped))
    }
}

fn write_line(record: &SlowRequest, is_slow: bool, skipped: u64) {
    let stages = record.stages.iter().map(|stage| format!("{}={}us", stage.name, stage.duration_us));
    let slowest = record.stages.iter().max_by_key(|stage| stage.duration_us);
    let trace_id = <[u8; 16]>::try_from(&record.trace_id[..]).ok().map(u128::from_be_bytes);
    tracing::info!(
        id = format_args!("{:016x}", record.id),
        operation = record.operation,
        shard = record.shard,
        caller = record.caller,
        from = record.from,
        result = record.result,
        total_us = record.total_us,
        slowest = slowest.map(|stage| stage.name.as_str()),
        stages = stages.collect::<Vec<_>>().join(" "),
        follower_fsync_us = (record.follower_fsync_us > 0).then_some(record.follower_fsync_us),
        trace_id = trace_id.map(|id| format!("{id:032x}")),
        skipped = (skipped > 0).then_some(skipped),
        "{} request",
        if is_slow { "slow" } else { "traced" }
    );
}
