//! Per-shard metrics, with one time series for each replica that is currently on the node.

use super::metric::MetricKind::{Gauge, Histogram};
use super::metric::{Metric, labeled};

pub(super) const METRICS: &[Metric] = &[
    labeled(
        Histogram,
        ("nodenomad_shard_write_seconds", "shard"),
        "Time from a write's arrival at this replica to its result or rejection; the count gives the \
         shard's write rate",
        "one shard much higher than the others: check its load, queue and memtable; all shards high: check \
         log syncs and the followers",
        |scrape, out| out.per_shard(scrape, |replica, _| &replica.counts.write_seconds),
    ),
    labeled(
        Histogram,
        ("nodenomad_shard_read_seconds", "shard"),
        "Latency of reading a key or a page on this replica; the count gives the shard's read rate",
        "if `nodenomad_read_round_seconds` is high too, check the followers; otherwise pages are large or \
         the data is not cached",
        |scrape, out| out.per_shard(scrape, |replica, _| &replica.counts.read_seconds),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_queue_writes", "shard"),
        "Writes waiting to be batched into a log entry",
        "at the limit (see limits.md), writes fail with `busy`; the memtable may be full, or the followers \
         slow",
        |scrape, out| out.per_shard(scrape, |replica, _| replica.proposer.queue_len()),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_queue_reads", "shard"),
        "Reads waiting for the next read round",
        "the shard has no quorum, or read rounds are slow",
        |scrape, out| out.per_shard(scrape, |replica, _| replica.rounds.waiting()),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_old_locks", "shard"),
        "Transactions that have held locks in this shard for more than a second",
        "locks are normally resolved within seconds; if not, the transaction's primary shard has no leader: \
         run `nomad doctor`",
        |scrape, out| out.per_shard(scrape, |replica, _| replica.old_locks().len()),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_leader", "shard"),
        "1 if this node's replica is the leader, otherwise 0",
        "the sum over all nodes should be 1 per shard; a lasting 0 means that the shard has no quorum",
        |scrape, out| out.per_shard(scrape, |replica, _| u64::from(replica.group.leadership().here)),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_term", "shard"),
        "Raft term",
        "rising: elections; see `nodenomad_raft_elections_total`",
        |scrape, out| out.per_shard(scrape, |replica, _| replica.group.leadership().term),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_applied_index", "shard"),
        "Last log index that this replica has applied",
        "behind the leader's index: this node is slow or was offline",
        |scrape, out| out.per_shard(scrape, |replica, _| replica.applied().borrow().index),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_log_bytes", "shard"),
        "Bytes of log entries retained for this replica",
        "far above the setting `log_keep_bytes`: flushes cannot keep up, or a replica is behind",
        |scrape, out| out.per_shard(scrape, |replica, _| replica.log_bytes()),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_memtable_bytes", "shard"),
        "Memory used by this replica's applied but unflushed writes",
        "writes wait when memtables are full; see `nodenomad_flush_seconds`",
        |scrape, out| out.per_shard(scrape, |_, stats| stats.memtable_bytes),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_data_bytes", "shard"),
        "Estimated size of the keys and their latest values",
        "uneven sizes are normal; the cluster splits a shard at its size limit (setting `split_bytes`)",
        |scrape, out| out.per_shard(scrape, |_, stats| stats.live_bytes),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_history_bytes", "shard"),
        "Size of the old versions retained in the shard's file",
        "when this exceeds the size of the live data, history is kept for less than the setting `retention_ms`",
        |scrape, out| out.per_shard(scrape, |_, stats| stats.history_bytes),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_keys", "shard"),
        "Estimated number of keys",
        "shows the shard's growth",
        |scrape, out| out.per_shard(scrape, |_, stats| stats.keys),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_repeat_clients", "shard"),
        "Clients tracked by the shard to deduplicate retried writes",
        "at the limit (see limits.md), the least recently active client is evicted",
        |scrape, out| out.per_shard(scrape, |replica, _| replica.store.dedup_size().clients),
    ),
    labeled(
        Gauge,
        ("nodenomad_shard_repeat_outcomes", "shard"),
        "Write results retained to deduplicate retries",
        "clients have many writes in flight",
        |scrape, out| out.per_shard(scrape, |replica, _| replica.store.dedup_size().outcomes),
    ),
];
