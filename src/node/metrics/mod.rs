//! # Prometheus metrics
//!
//! Each component of a node counts events in its own plain structs, such as [`nodenomad_wal::WalMetrics`]. An
//! event costs one atomic addition, or two for a histogram, with no lock and no lookup by name. This module
//! only defines each metric's name, its meaning and how to read it, as one row of [`all`].
//! `docs/reference/metrics.md` is generated from the same rows.
//!
//! On a leader, each write makes one observation, one increment and two clock reads, in addition to timing the
//! request. An entry with two followers and its own log batch makes eight observations and six clock reads, which
//! its writes share.
//!
//! Per-replica metrics are read from the replica, so they disappear with it. The number of time series is
//! therefore bounded by the number of replicas on the node, and of data classes.
//!
//! Scrapes share a cached response ([`Metrics::scrape`]), so frequent scraping costs the node no more than
//! one scrape per second.
//!
//! ## Conventions
//!
//! Names follow the Prometheus conventions: base units as suffixes (`_seconds`, `_bytes`), `_total` for
//! counters, and at most one label, with a small known set of values. The format is OpenMetrics 1.0.
//!
//! ## Invariants and what guards each
//!
//! - Every metric has a conventional name, a description, and a row in `docs/reference/metrics.md`: guarded by
//!   `cluster::metrics::names_follow_the_conventions`, `cluster::metrics::the_page_is_up_to_date`.
//! - Every metric is exported, and changes with the activity that it measures: guarded by
//!   `cluster::metrics::metrics_reflect_the_work_of_a_cluster`.
//! - A removed replica's time series are removed too: guarded by
//!   `cluster::metrics::removed_replica_loses_its_series`.
//!
//! The components do the counting. This module stores no history, and has no thresholds or alerts.

mod metric;
mod log;
mod memory;
mod runs;
mod outbox;
mod workers;
mod memory_tier;
mod consensus;
mod replication;
mod health;
mod shard;
mod service;
mod classes;
mod machine;

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_machine::clock::Clock;
use nodenomad_net::exec::Exec;
use nodenomad_net::rpc::ServeCounts;
use nodenomad_net::scheduler::Scheduler;
use nodenomad_net::transport::TransportCounts;
use nodenomad_replication::shards::Shards;
use nodenomad_store::RunOptions;
use nodenomad_wal::Wal;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::time::Instant;

use super::metadata_view::ClusterView;
use super::serve::NodeRequestHandler;
use super::upkeep::flusher::FlushMetrics;
use metric::Scrape;
pub use metric::{Metric, MetricKind};

/// How long a rendered response is reused for further scrapes.
const CACHE_TTL: Duration = Duration::from_secs(1);

/// The components from which a node's metrics are read.
pub struct MetricSources {
    pub shards: Shards,
    pub wal: Wal,
    pub clock: Clock,
    pub view: ClusterView,
    pub requests: Arc<NodeRequestHandler>,
    pub served: Arc<ServeCounts>,
    pub transport: Arc<TransportCounts>,
    pub flushes: Arc<FlushMetrics>,
    pub runs: RunOptions,
    pub scheduler: Arc<Scheduler>,
    /// The address of the node's UDP socket.
    pub udp_address: SocketAddr,
    /// HTTP connections rejected because of the connection limit. Empty if the node has no HTTP port.
    pub http_refused: OnceLock<Counter>,
    /// The node's start time, in milliseconds since the Unix epoch.
    pub started_ms: u64,
}

/// A node's metrics.
pub struct Metrics {
    sources: Arc<MetricSources>,
    registry: Registry,
    /// The last rendered response, and when it was rendered.
    text: tokio::sync::Mutex<Option<(Instant, Bytes)>>,
}

/// All metrics, in the order in which they are exported.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    let parts = [
        service::METRICS,
        shard::METRICS,
        classes::METRICS,
        consensus::METRICS,
        replication::METRICS,
        health::METRICS,
        outbox::METRICS,
        workers::METRICS,
        log::METRICS,
        memory::METRICS,
        runs::METRICS,
        memory_tier::METRICS,
        machine::METRICS,
    ];
    parts.into_iter().flatten()
}

/// The registry's only collector, which encodes all metrics.
struct NodeCollector(Arc<MetricSources>);

impl Collector for NodeCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let scrape = Scrape::new(&self.0);
        all().try_for_each(|metric| metric.encode(&scrape, &mut encoder))
    }
}

impl fmt::Debug for NodeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a node's metrics")
    }
}

impl Metrics {
    pub fn new(sources: MetricSources) -> Metrics {
        let sources = Arc::new(sources);
        let mut registry = Registry::default();
        registry.register_collector(Box::new(NodeCollector(sources.clone())));
        Metrics { sources, registry, text: tokio::sync::Mutex::default() }
    }

    /// Exports the counter of HTTP connections rejected because of the connection limit. It is older than the node.
    pub fn export_http_refused(&self, refused: Counter) {
        self.sources.http_refused.get_or_init(|| refused);
    }

    /// Renders the current values in the OpenMetrics text format.
    pub fn text(&self) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry)
            .expect("writing to a string does not fail");
        text
    }

    /// Returns values that are at most one second old. Only one response is rendered at a time, on a blocking
    /// thread.
    pub async fn scrape(self: &Arc<Metrics>, exec: Exec) -> Bytes {
        let mut last = self.text.lock().await;
        if let Some((at, text)) = &*last
            && at.elapsed() < CACHE_TTL
        {
            return text.clone();
        }
        let metrics = Arc::clone(self);
        let text = Bytes::from(exec.blocking(move || metrics.text()).await);
        *last = Some((Instant::now(), text.clone()));
        text
    }
}
