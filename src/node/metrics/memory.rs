//! Metrics of memtables, flushes and sweeps.

use super::metric::MetricKind::{Counter, Gauge, Histogram};
use super::metric::{Metric, unlabeled};

pub(super) const METRICS: &[Metric] = &[
    unlabeled(
        Gauge,
        "nodenomad_memtable_bytes",
        "Memory used by applied but unflushed writes, over all replicas",
        "above `nodenomad_memtable_limit_bytes`: flushes cannot keep up, and writes are throttled",
        |scrape, out| out.value(scrape.requests.memory.used_bytes()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_memtable_limit_bytes",
        "Memtable memory above which writes are throttled; at twice this value no entries are applied",
        "configured by the setting `memtable_bytes`, and capped at an eighth of the machine's memory",
        |scrape, out| out.value(scrape.requests.memory.limit_bytes()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_write_pace_seconds",
        "Current wait of a write, so that flushes and compactions can keep up",
        "above 0 for a long time: the disk is too slow, or `memtable_bytes` is too small",
        |scrape, out| out.value(scrape.requests.memory.write_delay().as_secs_f64()),
    ),
    unlabeled(
        Counter,
        "nodenomad_writes_throttled_total",
        "Writes, commits and leaders' appends that were delayed or refused so that flushes and compactions can keep up",
        "rising for a long time: compare `nodenomad_memtable_bytes` with its limit, and check \
         `nodenomad_run_stack_depth`",
        |scrape, out| out.value(scrape.requests.memory.throttled_writes()),
    ),
    unlabeled(
        Histogram,
        "nodenomad_flush_seconds",
        "Duration of each flush of a memtable to its shard's file",
        "check the disk; writes are delayed only once memtables exceed their budget (see \
         `nodenomad_write_pace_seconds`)",
        |scrape, out| out.value(&scrape.flushes.flush_seconds),
    ),
    unlabeled(
        Counter,
        "nodenomad_flushed_bytes_total",
        "Bytes of memtable memory that have been flushed",
        "shows the write load that flushes put on the disk",
        |scrape, out| out.value(scrape.flushes.flushed_bytes.get()),
    ),
    unlabeled(
        Counter,
        "nodenomad_flushes_postponed_total",
        "Times that a due flush was postponed for lack of disk space",
        "above 0: free some disk space; see `nodenomad_disk_free_bytes`",
        |scrape, out| out.value(scrape.flushes.postponed.get()),
    ),
    unlabeled(
        Histogram,
        "nodenomad_compaction_seconds",
        "Duration of each compaction of sorted runs",
        "see `nodenomad_compaction_backlog_bytes`",
        |scrape, out| out.value(&scrape.flushes.compaction_seconds),
    ),
    unlabeled(
        Histogram,
        "nodenomad_sweep_seconds",
        "Duration of one pass that removes the unused run files of one shard",
        "the disk is slow, or the pass has waited for a flush",
        |scrape, out| out.value(&scrape.flushes.sweep_seconds),
    ),
];
