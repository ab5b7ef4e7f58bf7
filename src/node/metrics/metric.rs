//! The definition of a metric: its name, its description, and the function that reads its values.

use std::fmt::{self, Display};
use std::ops::Deref;
use std::sync::Arc;

use nodenomad_machine::histogram::Histogram;
use nodenomad_machine::process::{ResourceUsage, usage};
use nodenomad_replication::replica::Replica;
use nodenomad_store::StoreStats;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Unit;

use super::MetricSources;

/// The Prometheus type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// Starts at 0 when the node starts, and only increases.
    Counter,
    /// Can increase and decrease.
    Gauge,
    /// Observations, counted in buckets.
    Histogram,
}

/// A metric of a node.
#[derive(Debug)]
pub struct Metric {
    /// The exported name, without a histogram's suffixes.
    pub name: &'static str,
    pub kind: MetricKind,
    pub label: Option<&'static str>,
    /// The description, without a final period.
    pub help: &'static str,
    /// What an unusual value indicates, and what to check.
    pub advice: &'static str,
    read: Read,
}

/// Reads a metric's values and writes them to the output.
type Read = fn(&Scrape<'_>, &mut Samples<'_>) -> fmt::Result;

/// A metric without a label.
pub(super) const fn unlabeled(
    kind: MetricKind,
    name: &'static str,
    help: &'static str,
    advice: &'static str,
    read: Read,
) -> Metric {
    Metric { name, kind, label: None, help, advice, read }
}

/// A metric with one label.
pub(super) const fn labeled(
    kind: MetricKind,
    (name, label): (&'static str, &'static str),
    help: &'static str,
    advice: &'static str,
    read: Read,
) -> Metric {
    Metric { name, kind, label: Some(label), help, advice, read }
}

/// The state of one scrape. Data that several metrics need is read only once.
pub(super) struct Scrape<'a> {
    sources: &'a MetricSources,
    pub replicas: Vec<(Arc<Replica>, StoreStats)>,
    pub usage: ResourceUsage,
}

impl Scrape<'_> {
    pub fn new(sources: &MetricSources) -> Scrape<'_> {
        let replicas = sources.shards.all();
        let replicas = replicas.iter().map(|replica| (replica.clone(), replica.store.stats())).collect();
        Scrape { sources, replicas, usage: usage() }
    }
}

impl Deref for Scrape<'_> {
    type Target = MetricSources;

    fn deref(&self) -> &MetricSources {
        self.sources
    }
}

/// A sample value to export.
pub(super) enum Value<'a> {
    Integer(u64),
    Float(f64),
    Histogram(&'a Histogram),
}

/// The output for the samples of one metric.
pub(super) struct Samples<'a> {
    kind: MetricKind,
    label: Option<&'static str>,
    encoder: MetricEncoder<'a>,
}

impl Samples<'_> {
    /// Writes the value of a metric without a label.
    pub fn value<'v>(&mut self, value: impl Into<Value<'v>>) -> fmt::Result {
        encode(self.kind, &value.into(), &mut self.encoder)
    }

    /// Writes the value for one label value.
    pub fn with_label<'v>(&mut self, label: impl Display, value: impl Into<Value<'v>>) -> fmt::Result {
        let labels =
            [(self.label.expect("a labeled sample requires a metric with a label"), label.to_string())];
        encode(self.kind, &value.into(), &mut self.encoder.encode_family(&labels)?)
    }

    /// Writes one value per replica, labeled with its shard.
    pub fn per_shard<'v, V: Into<Value<'v>>>(
        &mut self,
        scrape: &'v Scrape<'_>,
        value: impl Fn(&'v Replica, &'v StoreStats) -> V,
    ) -> fmt::Result {
        scrape
            .replicas
            .iter()
            .try_for_each(|(replica, stats)| self.with_label(replica.shard.0, value(replica, stats)))
    }
}

fn encode(kind: MetricKind, value: &Value<'_>, encoder: &mut MetricEncoder<'_>) -> fmt::Result {
    match (kind, value) {
        (MetricKind::Counter, Value::Integer(value)) => {
            encoder.encode_counter::<NoLabelSet, u64, f64>(value, None)
        }
        (MetricKind::Counter, Value::Float(value)) => {
            encoder.encode_counter::<NoLabelSet, f64, f64>(value, None)
        }
        // Clamp values that exceed the range of a gauge.
        (MetricKind::Gauge, Value::Integer(value)) => {
            encoder.encode_gauge(&i64::try_from(*value).unwrap_or(i64::MAX))
        }
        (MetricKind::Gauge, Value::Float(value)) => encoder.encode_gauge(value),
        (MetricKind::Histogram, Value::Histogram(histogram)) => {
            let read = histogram.read();
            encoder.encode_histogram::<NoLabelSet>(read.sum, read.count, &read.buckets, None)
        }
        _ => unreachable!("the value does not match the metric type {kind:?}"),
    }
}

impl Metric {
    /// The metric's unit, if its name ends in one.
    pub fn unit(&self) -> Option<&'static str> {
        let name = self.name.strip_suffix("_total").unwrap_or(self.name);
        ["seconds", "bytes"].into_iter().find(|unit| name.ends_with(&format!("_{unit}")))
    }

    pub(super) fn encode(&self, scrape: &Scrape<'_>, encoder: &mut DescriptorEncoder<'_>) -> fmt::Result {
        // The encoder adds both suffixes itself.
        let name = self.name.strip_suffix("_total").unwrap_or(self.name);
        let (name, unit) = match self.unit() {
            Some("seconds") => (name.trim_end_matches("_seconds"), Some(Unit::Seconds)),
            Some("bytes") => (name.trim_end_matches("_bytes"), Some(Unit::Bytes)),
            _ => (name, None),
        };
        let encoder = encoder.encode_descriptor(name, self.help, unit.as_ref(), self.kind.metric_type())?;
        (self.read)(scrape, &mut Samples { kind: self.kind, label: self.label, encoder })
    }
}

impl MetricKind {
    fn metric_type(self) -> MetricType {
        match self {
            MetricKind::Counter => MetricType::Counter,
            MetricKind::Gauge => MetricType::Gauge,
            MetricKind::Histogram => MetricType::Histogram,
        }
    }
}

impl Display for MetricKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
            MetricKind::Histogram => "histogram",
        })
    }
}

impl From<u64> for Value<'_> {
    fn from(value: u64) -> Self {
        Value::Integer(value)
    }
}

impl From<usize> for Value<'_> {
    fn from(value: usize) -> Self {
        Value::Integer(value as u64)
    }
}

impl From<f64> for Value<'_> {
    fn from(value: f64) -> Self {
        Value::Float(value)
    }
}

impl<'a> From<&'a Histogram> for Value<'a> {
    fn from(histogram: &'a Histogram) -> Self {
        Value::Histogram(histogram)
    }
}
