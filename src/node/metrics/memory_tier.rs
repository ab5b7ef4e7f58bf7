//! Metrics of the memory tier.

use super::metric::MetricKind::{Counter, Gauge};
use super::metric::{Metric, labeled, unlabeled};

pub(super) const METRICS: &[Metric] = &[
    unlabeled(
        Gauge,
        "nodenomad_memory_tier_bytes",
        "Memory used by the keys of the memory tier on this node, including their overhead",
        "at `nodenomad_memory_tier_limit_bytes`, keys are evicted before their class reaches its `max`",
        |scrape, out| out.value(scrape.shards.table_budget().used_bytes()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_memory_tier_limit_bytes",
        "Memory that the memory tier can use on this node",
        "a quarter of the node's memory; raise it with `--memory`",
        |scrape, out| out.value(scrape.shards.table_budget().limit_bytes()),
    ),
    unlabeled(
        Gauge,
        "nodenomad_memory_tier_keys",
        "Keys of the memory tier on this node",
        "a sudden drop: leadership has moved, with or without the keys; see `nodenomad_memory_tier_tables_total`",
        |scrape, out| {
            let tables = scrape.replicas.iter().filter_map(|(replica, _)| replica.memory.status());
            out.value(tables.map(|table| table.keys).sum::<u64>())
        },
    ),
    labeled(
        Counter,
        ("nodenomad_memory_tier_operations_total", "result"),
        "Operations on keys of the memory tier: reads that were a `hit` or a `miss`, and writes that were `written` \
         or `refused` for lack of space",
        "many misses together with evictions, or any refusals: raise the class's `max`",
        |scrape, out| {
            let counts = &scrape.shards.table_budget().counts;
            out.with_label("hit", counts.hits.get())?;
            out.with_label("miss", counts.misses.get())?;
            out.with_label("written", counts.writes.get())?;
            out.with_label("refused", counts.refused.get())
        },
    ),
    labeled(
        Counter,
        ("nodenomad_memory_tier_removed_total", "reason"),
        "Keys that the memory tier has `evicted` to make space, or removed because they had `expired` or a split had \
         taken them",
        "evictions are normal for a cache; if the hit rate is too low, raise the class's `max`",
        |scrape, out| {
            let counts = &scrape.shards.table_budget().counts;
            out.with_label("evicted", counts.evictions.get())?;
            out.with_label("expired", counts.expirations.get())
        },
    ),
    labeled(
        Counter,
        ("nodenomad_memory_tier_tables_total", "start"),
        "Times that this node began to serve a memory shard, either `empty` or `warm` with the previous leader's keys",
        "`empty` rises without a failure, split or class change: look for failed handovers in the previous leader's log",
        |scrape, out| {
            let counts = &scrape.shards.table_budget().counts;
            out.with_label("empty", counts.created.get())?;
            out.with_label("warm", counts.adopted.get())
        },
    ),
];
