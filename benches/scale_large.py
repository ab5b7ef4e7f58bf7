"""The parts of `scale.py large-data`, which share one loaded cluster."""

import contextlib
import shutil
import time
from collections.abc import Iterator
from typing import Any

from core import MIB, split_at
from launcher import wait_until
from local_cluster import Cluster
from scale_clients import finish
from scale_testbed import Testbed, configure, user_shards, voters
from storage import peak_memory_mib


def largest_shard(cluster: Cluster) -> Any:
    return max(user_shards(cluster), key=lambda shard: shard["bytes"] or 0)


@contextlib.contextmanager
def under_writes(bed: Testbed, cluster: Cluster, name: str) -> Iterator[None]:
    clients = bed.start_load(cluster, rate=bed.options.rate)
    bed.wait(bed.options.interval)
    started = time.monotonic()
    yield
    bed.record(f"{name}: seconds", time.monotonic() - started)
    bed.wait(bed.options.interval)
    reports = finish(clients)
    bed.record(f"{name}: puts/s", sum(report["ops_per_s"] for report in reports))
    bed.record(f"{name}: slowest put, ms", max(report["latency_us"]["max"] for report in reports) / 1000)
    bed.record(f"{name}: failed puts", sum(client.failed for client in clients))


def puts(bed: Testbed, cluster: Cluster) -> None:
    bed.start_load(cluster)
    bed.wait(bed.options.before)
    finish(bed.clients)
    before = cluster.cpu_seconds()
    clients = bed.start_load(cluster)
    bed.wait(bed.options.seconds)
    reports = finish(clients)
    bed.record("µs of the nodes' CPU per put", (cluster.cpu_seconds() - before) * 1e6 / sum(one["ops"] for one in reports))
    bed.record("puts/s", sum(report["ops_per_s"] for report in reports))
    bed.record("shards after the puts", len(user_shards(cluster)))


def backup(bed: Testbed, cluster: Cluster) -> None:
    with under_writes(bed, cluster, "backup"):
        cluster.run("backup", "now", cluster.folder / "backup")
    shutil.rmtree(cluster.folder / "backup")


def follower(bed: Testbed, cluster: Cluster) -> None:
    shard = largest_shard(cluster)
    node = max(voters(shard) - {shard["leader"]})

    def applied() -> dict[int, int]:
        return {one["node"]: one["applied_index"] or 0 for one in cluster.run("shard", "show", shard["id"])["replicas"]}

    def is_within_a_second() -> bool:
        newest = max(applied().values())
        bed.wait(1)
        return applied().get(node, 0) >= newest

    with under_writes(bed, cluster, "follower"):
        cluster.launcher.kill([f"n{node}"])
        bed.wait(bed.options.absence)
        returned = time.monotonic()
        cluster.restart(bed.stack, node - 1)
        bed.record("follower: caught up", bed.wait(1800, is_within_a_second))
        bed.record("follower: seconds since its restart", time.monotonic() - returned)
    bed.record("follower: MiB of snapshots", cluster.metric('nodenomad_snapshot_bytes_total{direction="received"}') / MIB)


def merge(bed: Testbed, cluster: Cluster) -> None:
    shard = largest_shard(cluster)["id"]
    cluster.run("shard", "split", shard)
    wait_until("the replicas of the new shard", cluster.launcher.is_replicated, interval=1)
    with under_writes(bed, cluster, "before the merge"):
        bed.wait(bed.options.before)
    with under_writes(bed, cluster, "merge"):
        cluster.run("shard", "merge", shard, "--yes")


def migrate(bed: Testbed, cluster: Cluster) -> None:
    configure(cluster, rebalance=0)
    bed.add_node(cluster)
    with under_writes(bed, cluster, "migration"):
        cluster.run("migrate", "--shard", largest_shard(cluster)["id"], "--to", len(cluster.pids))


# The migration comes last, because its fourth node would replace the absent follower.
PARTS = {part.__name__: part for part in [puts, backup, follower, merge, migrate]}


def large_data(bed: Testbed) -> None:
    """Loads three nodes once, and then measures uniform puts or operations on the largest shard."""
    cluster = bed.start_cluster(*split_at(bed.options.shards, bed.keys.count))
    if bed.options.shards:
        configure(cluster, split_bytes="1024GiB", split_per_s=0, merge_after_ms=0)
    started = time.monotonic()
    bed.fill(cluster, bed.keys)
    bed.record("seconds of loading", time.monotonic() - started)
    bed.record("MiB of files per node", cluster.disk_bytes("replicas") / MIB)
    for name, part in PARTS.items():
        if name in bed.options.parts:
            part(bed, cluster)
            bed.record(f"peak resident MiB after `{name}`", max(map(peak_memory_mib, cluster.pids)))
