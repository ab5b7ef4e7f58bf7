#!/usr/bin/env python3
"""Measures disk use, latency and splits under load, on local clusters of three nodes.

    cargo build --release --package nodenomad
    benches/core.py --nomad target/release/nomad [ROW ...]

Repeat `--nomad` to compare builds. Needs Linux. Each row takes minutes.
"""

import argparse
import contextlib
import subprocess
import time
from collections.abc import Callable, Iterator

from cpu_profile import cpu_profile
from local_cluster import Cluster, start_cluster

MIB = 1 << 20
KEYS = 100_000
LATENCY_KEYS = 5_000_000
# The setting `split_bytes` during the bulk load.
SPLIT_BYTES = 64 * MIB


def split_at(shards: int, keys: int = KEYS) -> list[str]:
    """The flags that divide the keys of `nomad bench` evenly."""
    return [f"--split-at=bench/k{keys * part // shards:012}" for part in range(1, shards)]


def while_running(cluster: Cluster, interval: float, *args: object) -> Iterator[float]:
    """Runs a command, and yields the elapsed seconds at every interval and at its end."""
    started = time.monotonic()
    with subprocess.Popen(cluster.command(*args)) as process:
        while process.poll() is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(interval)
            yield time.monotonic() - started


def report_disk(cluster: Cluster, label: str) -> None:
    live = sum(shard["bytes"] for shard in cluster.run("shard", "ls"))
    files, log = cluster.disk_bytes("replicas"), cluster.disk_bytes("wal")
    history = cluster.metric("nodenomad_shard_history_bytes") / len(cluster.pids)
    print(f"{label}: live {live / MIB:.0f} MiB; per node: history {history / MIB:.0f}, files {files / MIB:.0f} ", end="")
    print(f"({files / live:.1f} times), WAL {log / MIB:.0f}, total {(files + log) / live:.1f} times", flush=True)


def disk(nomad: str, options: argparse.Namespace) -> None:
    """Overwrites a million keys, then deletes nine tenths of them and waits for ten minutes."""
    with contextlib.ExitStack() as stack:
        cluster = start_cluster(stack, nomad, 3)
        cluster.run("bench", "get", "--keys", 1_000_000, "--load-only")
        load = ["bench", "put", "--keys", 1_000_000, "--clients", 256, "--seconds", options.seconds]
        for elapsed in while_running(cluster, 30, *load):
            report_disk(cluster, f"overwriting for {elapsed:.0f} s")
        deletes = "".join(f"bench/k{number:012},del\n" for number in range(1_000_000) if number % 10)
        subprocess.run(cluster.command("kv", "batch"), input="key,change\n" + deletes, text=True, check=True)
        for minutes in range(1, 11):
            time.sleep(60)
            report_disk(cluster, f"{minutes} min after deleting")


def latency(nomad: str, options: argparse.Namespace) -> None:
    """Loads five million keys into the three shards that they need, and overwrites them at a fixed rate."""
    with contextlib.ExitStack() as stack:
        # A lower memory limit would reduce the memtable budget below its default.
        cluster = start_cluster(stack, nomad, 3, *split_at(3, LATENCY_KEYS), memory="8GiB")
        cluster.run("bench", "get", "--keys", LATENCY_KEYS, "--load-only")
        # The nodes flush the loaded keys after half a minute without writes.
        while cluster.metric("nodenomad_memtable_bytes") > 64 * MIB:
            time.sleep(1)
        load = ["bench", "put", "--keys", LATENCY_KEYS, "--clients", 256, "--rate", 15_000]
        with cpu_profile(cluster.pids) if options.profile else contextlib.nullcontext():
            subprocess.run(cluster.command(*load, "--seconds", options.seconds), check=True)


def split(nomad: str, _options: argparse.Namespace) -> None:
    """Loads twelve times `split_bytes` as fast as possible, and reports the largest shard."""
    with contextlib.ExitStack() as stack:
        cluster = start_cluster(stack, nomad, 3)
        cluster.run("config", "set", "split_bytes", SPLIT_BYTES)
        largest, shards = 0, 0
        load = ["bench", "get", "--keys", 12 * SPLIT_BYTES // 1024, "--value-bytes", 1024, "--load-only"]
        for elapsed in while_running(cluster, 0.5, *load):
            sizes = [shard["bytes"] or 0 for shard in cluster.run("shard", "ls")[1:]]
            largest = max(largest, *sizes)
            if len(sizes) != shards:
                shards = len(sizes)
                print(f"after {elapsed:.0f} s, in MiB:", *(size // MIB for size in sizes), flush=True)
        print(f"loaded in {elapsed:.0f} s; the largest shard had {largest / SPLIT_BYTES:.1f} times split_bytes")


def main() -> None:
    rows: dict[str, Callable[[str, argparse.Namespace], None]] = {"disk": disk, "latency": latency, "split": split}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", required=True)
    parser.add_argument("--seconds", type=int, default=300, help="duration of the load in `disk` and `latency`")
    parser.add_argument("--profile", action="store_true", help="profile `latency` with `perf`")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join(rows))
    options = parser.parse_args()
    if unknown := set(options.rows) - set(rows):
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    for row in options.rows or rows:
        for nomad in options.nomad:
            print(f"{row}, {nomad}:", flush=True)
            rows[row](nomad, options)


if __name__ == "__main__":
    main()
