//! Metrics of sorted runs: their files, cache, compactions and scrubbing.

use nodenomad_store::RunStats;

use super::metric::MetricKind::{Counter, Gauge};
use super::metric::{Metric, Scrape, unlabeled};

pub(super) const METRICS: &[Metric] = &[
    unlabeled(
        Gauge,
        "nodenomad_runs",
        "Sorted runs, over all replicas",
        "grows with the data; see `nodenomad_run_stack_depth` for whether compactions keep up",
        |scrape, out| out.value(run_stats(scrape).map(|runs| runs.runs).sum::<u64>()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_run_file_bytes",
        "Size of the run files, over all replicas; a file that two shards share after a split counts twice",
        "far above the live data: see `nodenomad_shard_history_bytes` and `nodenomad_compaction_backlog_bytes`",
        |scrape, out| out.value(run_stats(scrape).map(|runs| runs.file_bytes).sum::<u64>()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_run_stack_depth",
        "Runs in the deepest stack on this node, which is the most that one read has to search",
        "12 or more: compactions cannot keep up or lack disk space; in the first case, writes are throttled",
        |scrape, out| out.value(run_stats(scrape).map(|runs| runs.depth).max().unwrap_or(0)),
    ),
    unlabeled(
        Gauge,
        "nodenomad_compaction_backlog_bytes",
        "Bytes of keys and values that urgent compactions have yet to merge",
        "rising for a long time: the disk or the processors are too slow for the write rate, or the disk is full",
        |scrape, out| out.value(run_stats(scrape).map(|runs| runs.backlog_bytes).sum::<u64>()),
    ),
    unlabeled(
        Counter,
        "nodenomad_compaction_written_bytes_total",
        "Bytes of runs that compactions have written",
        "shows the write load that compactions put on the disk",
        |scrape, out| out.value(scrape.flushes.compaction_written_bytes.get()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_run_cache_bytes",
        "Memory used by cached blocks, indexes and filters of runs",
        "the cache is a share of the node's memory; raise it with `--memory`",
        |scrape, out| {
            let usage = scrape.runs.cache.usage();
            out.value(usage.data_bytes + usage.index_bytes)
        },
    ),
    unlabeled(
        Counter,
        "nodenomad_scrubbed_bytes_total",
        "Bytes of shard files that scrubs have verified",
        "a corrupt file makes its replica count in `nodenomad_replicas_damaged`",
        |scrape, out| out.value(scrape.shards.metrics().scrubbed_bytes.get()),
    ),
];

fn run_stats(scrape: &Scrape<'_>) -> impl Iterator<Item = RunStats> {
    scrape.replicas.iter().map(|(_, stats)| stats.runs)
}
