//! Metrics of the requests that this node receives.

use std::time::Duration;

use nodenomad_machine::histogram::Histogram;
use nodenomad_net::kind::RULES;
use nodenomad_net::wire::{Failure, FailureCode, reply, request};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;

use crate::counters::class_activity::ClassActivity;
use crate::counters::cluster_summary::ClusterSummary;
use crate::counters::http_metrics::HttpMetrics;
use crate::counters::redis_metrics::RedisMetrics;
use crate::counters::request_origins::RequestOrigins;
use crate::counters::scrub_queue::ScrubQueue;
use crate::counters::worker_states::WorkerStates;
use crate::outbox::OutboxLink;

/// The label values for client operations.
const OPERATIONS: [&str; 14] = [
    "get", "range", "write", "map", "status", "digest", "admin", "monitor", "fresh", "commit", "outcome",
    "changes", "audit", "turn",
];
/// The number of leading entries in `OPERATIONS` that read or write keys.
const KEY_OPERATIONS: usize = 3;
/// The index of the write operation.
const WRITE: usize = 2;
/// The number of failure codes, including code 0, which is not a failure.
const CODES: usize = 15;

/// The request metrics of one node.
#[derive(Debug)]
pub struct RequestMetrics {
    /// Latency, indexed by [`operation`]. A lookup by name would be too expensive for every request.
    seconds: [Histogram; OPERATIONS.len()],
    /// Indexed by failure code.
    failures: [Counter; CODES],
    /// In the order of [`RULES`].
    calls: [Counter; RULES.len()],
    pub origins: RequestOrigins,
    pub classes: ClassActivity,
    /// Calls and streams that their sender is not allowed to make.
    pub forbidden: Counter,
    /// Requests and messages that cannot be decoded or lack required fields.
    pub undecodable: Counter,
    /// Join requests with an invalid token or other invalid contents.
    pub joins_refused: Counter,
    /// Requests and responses rejected because a capacity limit was reached.
    pub overload: Counter,
    /// Calls that this node has forwarded for other members.
    pub relayed: Counter,
    /// The metrics of the Redis gateway.
    pub redis: RedisMetrics,
    pub http: HttpMetrics,
    pub outbox: OutboxLink,
    pub workers: WorkerStates,
    pub scrubs: ScrubQueue,
    /// Set only while this node is the meta leader and has a quorum.
    pub cluster: Mutex<Option<ClusterSummary>>,
}

/// The index of a request's operation, as [`RequestMetrics::record_request`] expects it.
pub fn operation(body: &request::Body) -> usize {
    match body {
        request::Body::Get(_) => 0,
        // The reads of a backup wait for their share of CPU time, and must not raise the latency of other reads.
        request::Body::Range(range) if range.background => 5,
        request::Body::Range(_) | request::Body::Scan(_) => 1,
        request::Body::Write(_) => WRITE,
        request::Body::Memory(req) if req.identity.is_some() => WRITE,
        request::Body::Memory(_) => 0,
        request::Body::Tier(_) => 6,
        request::Body::Map(_) => 3,
        request::Body::Status(_) => 4,
        request::Body::Digest(_) | request::Body::Checksum(_) => 5,
        request::Body::Admin(_) => 6,
        request::Body::Monitor(_) | request::Body::History(_) | request::Body::Debug(_) => 7,
        // Measuring is slow by design, and must not raise the latency of reads.
        request::Body::Sizes(_) => 7,
        request::Body::Fresh(_) => 8,
        request::Body::Commit(_) | request::Body::Outbox(_) => 9,
        request::Body::Outcome(_) => 10,
        request::Body::Changes(_) | request::Body::Versions(_) => 11,
        request::Body::Audit(_) => 12,
        request::Body::Turn(_) => 13,
    }
}

/// The failure code as one lower-case word.
pub fn code_name(code: FailureCode) -> String {
    code.as_str_name().trim_start_matches("FAILURE_").to_lowercase()
}

impl RequestMetrics {
    /// Records a completed request. `operation` is the index that the function `operation` returns.
    pub fn record_request(&self, operation: usize, took: Duration, response: &Result<reply::Body, Failure>) {
        self.seconds[operation].observe_time(took);
        if let Err(failure) = response {
            self.failures[failure.code() as usize].inc();
        }
    }

    /// Records an authorized call or stream of this kind.
    pub fn record_call(&self, kind: u16) {
        if let Some(rule) = RULES.iter().position(|rule| rule.kind == kind) {
            self.calls[rule].inc();
        }
    }

    /// Request latency, by operation.
    pub fn seconds(&self) -> impl Iterator<Item = (&'static str, &Histogram)> {
        OPERATIONS.into_iter().zip(&self.seconds)
    }

    /// The latency histogram of key reads and writes. The first bucket ends at 100 µs, and each further bound
    /// is twice the previous one.
    pub fn latency_counts(&self) -> Vec<u64> {
        let mut sum = Vec::new();
        for histogram in &self.seconds[..KEY_OPERATIONS] {
            sum.resize(histogram.counts().count(), 0);
            sum.iter_mut().zip(histogram.counts()).for_each(|(sum, more)| *sum += more);
        }
        sum
    }

    /// The latency histogram of writes only.
    pub fn write_latency_counts(&self) -> Vec<u64> {
        self.seconds[WRITE].counts().collect()
    }

    /// Failed requests, by failure code.
    pub fn failures(&self) -> impl Iterator<Item = (String, u64)> {
        self.failures.iter().enumerate().skip(1).map(|(code, count)| {
            let code = FailureCode::try_from(code as i32).expect("codes are numbered without a gap");
            (code_name(code), count.get())
        })
    }

    /// Calls and streams, by kind.
    pub fn calls(&self) -> impl Iterator<Item = (String, u64)> {
        RULES.iter().zip(&self.calls).map(|(rule, count)| (rule.name.to_lowercase(), count.get()))
    }
}

impl Default for RequestMetrics {
    fn default() -> RequestMetrics {
        RequestMetrics {
            seconds: std::array::from_fn(|_| Histogram::for_seconds()),
            failures: Default::default(),
            calls: Default::default(),
            origins: RequestOrigins::default(),
            classes: ClassActivity::default(),
            forbidden: Counter::default(),
            undecodable: Counter::default(),
            joins_refused: Counter::default(),
            overload: Counter::default(),
            relayed: Counter::default(),
            redis: RedisMetrics::default(),
            http: HttpMetrics::default(),
            outbox: OutboxLink::default(),
            workers: WorkerStates::default(),
            scrubs: ScrubQueue::default(),
            cluster: Mutex::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_code_and_kind_has_a_count_and_a_name() {
        let metrics = RequestMetrics::default();
        assert!(FailureCode::try_from(CODES as i32).is_err(), "a new failure code needs a counter");
        for code in 1..CODES as i32 {
            let failure = Failure { code, ..Failure::default() };
            metrics.record_request(0, Duration::ZERO, &Err(failure));
        }
        assert!(metrics.failures().all(|(name, count)| count == 1 && !name.is_empty()));
        metrics.record_call(RULES[3].kind);
        metrics.record_call(u16::MAX);
        let calls: Vec<_> = metrics.calls().filter(|(_, count)| *count > 0).collect();
        assert_eq!(calls, [(RULES[3].name.to_lowercase(), 1)]);
    }
}
