//! Metrics of the write-ahead log.

use super::metric::MetricKind::{Counter, Gauge, Histogram};
use super::metric::{Metric, unlabeled};

pub(super) const METRICS: &[Metric] = &[
    unlabeled(
        Histogram,
        "nodenomad_wal_sync_seconds",
        "Duration of each write and sync of the write-ahead log",
        "check the disk: no write is acknowledged faster than this, and values above 0.1 s can cause elections",
        |scrape, out| out.value(&scrape.wal.metrics().sync_seconds),
    ),
    unlabeled(
        Histogram,
        "nodenomad_wal_batch_bytes",
        "Bytes per batch written to the write-ahead log; the count gives the batch rate, and the sum the \
         throughput",
        "shows the write load that the log puts on the disk",
        |scrape, out| out.value(&scrape.wal.metrics().batch_bytes),
    ),
    unlabeled(
        Histogram,
        "nodenomad_wal_batch_jobs",
        "Appends, votes and other records made durable per batch",
        "high values are good under load: one sync serves the whole batch",
        |scrape, out| out.value(&scrape.wal.metrics().batch_jobs),
    ),
    unlabeled(
        Gauge,
        "nodenomad_wal_queue_jobs",
        "Jobs queued for the writer of the write-ahead log",
        "in the thousands: the disk cannot keep up; see `nodenomad_wal_sync_seconds`",
        |scrape, out| out.value(scrape.wal.stats().waiting),
    ),
    unlabeled(
        Gauge,
        "nodenomad_wal_waiting_seconds",
        "Time for which the write-ahead log has had pending work without completing any",
        "the disk is stalled; above 5 s the node stops leading its shards",
        |scrape, out| out.value(scrape.wal.stalled_for().as_secs_f64()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_wal_segments",
        "Segment files of the write-ahead log that are in use",
        "above 8: unflushed shards are retaining old segments",
        |scrape, out| out.value(scrape.wal.stats().segments),
    ),
    unlabeled(
        Gauge,
        "nodenomad_wal_bytes",
        "Bytes of the segment files in use",
        "high: unflushed shards are retaining old segments",
        |scrape, out| out.value(scrape.wal.stats().bytes),
    ),
    unlabeled(
        Counter,
        "nodenomad_wal_rewritten_bytes_total",
        "Bytes of entries copied out of old segments so that those segments could be freed",
        "a large fraction of all writes: one shard retains its log while other shards write heavily",
        |scrape, out| out.value(scrape.wal.metrics().rewritten_bytes.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_wal_refused_total",
        "Appends and proposals rejected because the write-ahead log has no disk space for them",
        "above 0: the disk is full and its reserve is used up; free some space, and the replica catches up \
         automatically",
        |scrape, out| out.value(scrape.wal.metrics().rejected.get()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_wal_damage",
        "Corrupt or missing regions of the write-ahead log, found at startup or later",
        "the disk has lost or corrupted data; the node's log names the damage and the affected replicas",
        |scrape, out| out.value(scrape.wal.damage().len()),
    ),
];
