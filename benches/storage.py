#!/usr/bin/env python3
"""Measures sustained writes, migrations and splits with more data than the memtables hold, in alternating runs.

    cargo build --release --package nodenomad
    benches/storage.py --nomad OLD --nomad target/release/nomad [--scale 0.1] [ROW ...]

sustained      three nodes, five million keys, puts at a fixed rate for three minutes; then beside backups and scrubs
overwrite      one node with 1 GiB and six million keys, against Kvrocks: rate, bytes written and disk space
reads          the same node: gets and scans of ten rows, directly after a fixed number of overwrites at a fixed rate
beyond_memory  one node with 512 MiB and ten times as much data: memory, puts against a tenth of the data, restart
overload       one node with 1 GiB and values of 8 KiB, offered twice the put rate that it sustains
hot_values     four nodes with 512 MiB: memory while a 4 MiB value changes beside backups, scrubs, a watch and migrations
catch_up       one node with 512 MiB: CPU time of a watch that catches up on 20,000 and on 200,000 changes
migration      a verified migration of 500 MiB on loopback, against Valkey 9's CLUSTER MIGRATESLOTS
move           the CPU time of rebalancing 1 GiB in four shards from three idle nodes to four
link           a migration of 200 MiB over 200 Mbit/s with a round trip of 30 ms, without and with 0.1% loss
split          a split of 500 MiB

`beyond_memory` does not limit the page cache; to do that, run this script in a control group with a memory limit.

Kvrocks uses LZ4, does not sync its log, and gets 8 connections with pipelines of 64; the node gets 512 concurrent puts.
Valkey runs with `appendfsync everysec`. conda-forge has both, as `kvrocks` and `valkey-server`.

Each run starts new servers under TMPDIR, which must be on a real disk. `nomad bench --half-random` of one executable
loads all servers. Needs Linux, and `kvrocks`, `valkey-server` and `valkey-cli` on the path; a missing peer is left out.
"""

import argparse
import collections
import contextlib
import functools
import itertools
import json
import os
import random
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from control_groups import create_group, limit_memory, move_process
from core import MIB, split_at
from launcher import free_port
from local_cluster import Cluster, disk_bytes, running, start_cluster
from udp_relay import Link, relaying

KEY_BYTES = len("bench/k000000000000")
PUT_BYTES = 256
# The value size in the shards that are migrated or split, and in `beyond_memory`.
SHARD_VALUE_BYTES = 1024
# With smaller values, the load generator would need most of two cores to offer twice the rate that a node sustains.
OVERLOAD_VALUE_BYTES = 8192
SECONDS = 180
# The most clients that `nomad bench` offers, and the connections that they need.
CLIENTS_MAX, CONNECTIONS_MAX = 4096, 2
# A put that is due waits for a free client, so too few clients would limit the rate instead of the cluster.
OPEN_LOOP_CLIENTS = 2048
# Puts per second before `reads`. Without a limit, a faster build would have more versions to read through.
OVERWRITE_RATE = 15_000
# Kvrocks gets this many connections and pipelined commands, and a node gets as many concurrent puts.
CONNECTIONS, PIPELINE = 8, 64
LINKS = {"link": Link(200e6, 0.030, 0.0), "link with 0.1% loss": Link(200e6, 0.030, 0.001)}

# The figures of one run, by name.
Figures = dict[str, float]
Run = Callable[[contextlib.ExitStack], Figures]


@dataclass
class Load:
    """Generates the same load for every server."""

    driver: str
    scale: float
    # The duration of a measurement.
    seconds: float

    def scaled(self, number: int) -> int:
        return max(1, round(number * self.scale))

    def shard_keys(self, mib: int) -> int:
        return self.scaled(mib * MIB // (KEY_BYTES + SHARD_VALUE_BYTES))

    def command(self, server: Cluster | int, workload: str, keys: int, value_bytes: int, *flags: object) -> list[str]:
        """The command for a cluster, or for the Redis server on a port, which gets only writes."""
        if isinstance(server, Cluster):
            command = [self.driver, *server.command("bench", workload)[1:]]
        else:
            command = [self.driver, "-q", "bench", "redis", "--at", f"127.0.0.1:{server}", "--reads", "0"]
        sizes = ["--keys", str(keys), "--value-bytes", str(value_bytes)]
        timeout = [] if "--timeout" in flags else ["--timeout", "2m"]
        return [*command, *sizes, "--half-random", *timeout, "-o", "json", *map(str, flags)]

    def fill(self, server: Cluster | int, keys: int, value_bytes: int) -> None:
        subprocess.run(self.command(server, "get", keys, value_bytes, "--load-only"), check=True)
        if isinstance(server, Cluster):
            flush_and_compact(server)

    def timed(self, server: Cluster | int, workload: str, keys: int, value_bytes: int, *flags: object) -> list[str]:
        return self.command(server, workload, keys, value_bytes, "--warm-up", 0, "--seconds", self.seconds, *flags)

    def puts(self, server: Cluster | int, keys: int, *flags: object) -> list[str]:
        return self.timed(server, "put", keys, PUT_BYTES, *flags)


def report(command: list[str]) -> Any:
    """Runs a command of `nomad bench`, and returns its report."""
    return json.loads(subprocess.check_output(command))


def wait_until(what: str, is_done: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 600
    while not is_done():
        if time.monotonic() > deadline:
            sys.exit(f"timed out while waiting until {what}")
        time.sleep(0.05)


def flush_and_compact(cluster: Cluster) -> None:
    """Makes the nodes flush at once, and waits for the compactions that this causes."""
    small_bytes = len(cluster.pids) * MIB

    def wait_for(name: str, is_reached: Callable[[float], bool]) -> None:
        # The metrics can be a second old.
        time.sleep(1)
        wait_until(f"{name} has settled", lambda: is_reached(cluster.metric(name)))

    cluster.run("config", "set", "memtable_bytes", "64KiB")
    wait_for("nodenomad_memtable_bytes", lambda used: used < small_bytes)
    cluster.run("config", "reset", "memtable_bytes")
    wait_for("nodenomad_memtable_limit_bytes", lambda limit: limit > small_bytes)
    wait_for("nodenomad_compaction_backlog_bytes", lambda backlog: backlog == 0)


def start_fixed(stack: contextlib.ExitStack, nomad: str, nodes: int, *bootstrap: str, memory: str = "2GiB") -> Cluster:
    """Starts a cluster that neither splits nor moves its shards by itself."""
    cluster = start_cluster(stack, nomad, nodes, *bootstrap, memory=memory)
    for setting in ["split_bytes", "split_per_s", "rebalance", "merge_after_ms"]:
        cluster.run("config", "set", setting, 0)
    return cluster


def short_rate(load: Load, nomad: str) -> float:
    """The puts per second that three nodes reach for seconds on few keys."""
    with contextlib.ExitStack() as stack:
        cluster, keys = start_fixed(stack, nomad, 3), load.scaled(100_000)
        load.fill(cluster, keys, PUT_BYTES)
        flags = ["--clients", 256, "--warm-up", 0, "--seconds", max(0.5, min(1, load.scale) * 4)]
        command = load.command(cluster, "put", keys, PUT_BYTES, *flags)
        return statistics.median(float(report(command)["ops_per_s"]) for _ in range(3))


def beside_maintenance(cluster: Cluster, command: list[str]) -> Any:
    """Runs a command of `nomad bench` while a full backup and a scrub are always running, and returns its report."""
    folders = (cluster.folder / f"backup-{number}" for number in itertools.count())
    lines: list[Callable[[], list[str]]] = [
        lambda: cluster.command("backup", "now", next(folders)),
        lambda: cluster.command("shard", "scrub"),
    ]
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(1) as pool:

        def start(line: list[str]) -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen(line, stdout=subprocess.DEVNULL))
            stack.callback(process.kill)
            return process

        jobs, result = [start(line()) for line in lines], pool.submit(report, command)
        while not result.done():
            time.sleep(0.2)
            for number, job in enumerate(jobs):
                if job.poll():
                    raise subprocess.CalledProcessError(job.returncode, job.args)
                if job.returncode == 0:
                    jobs[number] = start(lines[number]())
        return result.result()


def sustained(load: Load, rate: float, age: float, nomad: str, stack: contextlib.ExitStack) -> Figures:
    keys = load.scaled(5_000_000)
    # A lower memory limit would reduce the memtable budget below its default.
    cluster = start_fixed(stack, nomad, 3, *split_at(3, keys), memory="8GiB")
    load.fill(cluster, keys, PUT_BYTES)
    flags = ["--clients", OPEN_LOOP_CLIENTS, "--rate", rate]
    result = report(load.command(cluster, "put", keys, PUT_BYTES, *flags, "--warm-up", age, "--seconds", load.seconds))
    beside = beside_maintenance(cluster, load.puts(cluster, keys, *flags, "--seed", 2))
    return {
        "puts/s": result["ops_per_s"],
        "share of the offered rate": result["ops_per_s"] / rate,
        "p50, ms": result["latency_us"]["p50"] / 1000,
        "p99, ms": result["latency_us"]["p99"] / 1000,
        "p99 beside backups and scrubs, ms": beside["latency_us"]["p99"] / 1000,
        "failed puts": sum(one["errors"] + one["unknown"] for one in [result, beside]),
    }


def written_bytes(pid: int) -> int:
    counters = dict(line.split(": ") for line in Path(f"/proc/{pid}/io").read_text().splitlines())
    return int(counters["write_bytes"])


def device_bytes(folder: Path) -> int:
    """The bytes that all processes have written to the block device of `folder`, or 0 if it has none.

    The count of a process can be far higher, because a small write adds the size of its whole page cache folio.
    """
    device = folder.stat().st_dev
    statistics_file = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(statistics_file.read_text().split()[6]) * 512 if statistics_file.exists() else 0


def measure_overwrites(command: list[str], pid: int, keys: int, files: Callable[[], int], folder: Path) -> Figures:
    """Runs the load `command`. `files` returns the size of the data files, and `folder` also contains the log."""
    before, live = written_bytes(pid), keys * (KEY_BYTES + PUT_BYTES)
    device_before = device_bytes(folder)
    peak_files, peak_total = 0, 0
    with subprocess.Popen(command, stdout=subprocess.PIPE) as puts:
        while puts.poll() is None:
            with contextlib.suppress(subprocess.TimeoutExpired):
                puts.wait(1)
            peak_files, peak_total = max(peak_files, files()), max(peak_total, disk_bytes(folder))
        output = puts.communicate()[0]
    if puts.returncode != 0:
        raise subprocess.CalledProcessError(puts.returncode, command)
    result = json.loads(output)
    return {
        "puts/s": result["ops_per_s"],
        "bytes written per put": (written_bytes(pid) - before) / result["ops"],
        "the same, counted by the device": (device_bytes(folder) - device_before) / result["ops"],
        "peak of data files / live data": peak_files / live,
        "the same with the log": peak_total / live,
        "failed puts": result["errors"] + result["unknown"],
    }


def start_loaded_node(load: Load, nomad: str, stack: contextlib.ExitStack) -> tuple[Cluster, int]:
    """Starts one node with 1 GiB and six million keys. Also returns the scaled number of keys."""
    keys = load.scaled(6_000_000)
    cluster = start_fixed(stack, nomad, 1, *split_at(3, keys), memory="1GiB")
    load.fill(cluster, keys, PUT_BYTES)
    return cluster, keys


def overwrite(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    cluster, keys = start_loaded_node(load, nomad, stack)
    command, folder = load.puts(cluster, keys, "--clients", CONNECTIONS * PIPELINE), cluster.folder / "n1"
    return measure_overwrites(command, cluster.pids[0], keys, lambda: disk_bytes(folder / "replicas"), folder)


def overwrite_kvrocks(load: Load, stack: contextlib.ExitStack) -> Figures:
    keys, port = load.scaled(6_000_000), free_port()
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    server = ["kvrocks", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder), "--log-dir", "stdout"]
    server += ["--rocksdb.compression", "lz4", "--rocksdb.write_options.sync", "no"]
    pid = stack.enter_context(running(server, folder / "log", "Ready to accept"))
    load.fill(port, keys, PUT_BYTES)
    command = load.puts(port, keys, "--clients", CONNECTIONS, "--pipeline", PIPELINE)
    return measure_overwrites(command, pid, keys, lambda: disk_bytes(folder / "db", ".sst"), folder)


def overwrite_fixed_count(load: Load, cluster: Cluster, keys: int) -> int:
    """Returns the number of puts. A build that falls behind continues until at most a thousandth is missing."""
    wanted = OVERWRITE_RATE * load.seconds
    done = 0
    while done < 0.999 * wanted:
        flags = ["--clients", CONNECTIONS * PIPELINE, "--rate", OVERWRITE_RATE, "--seed", done + 1, "--warm-up", 0]
        seconds = max(0.1, (wanted - done) / OVERWRITE_RATE)
        done += report(load.command(cluster, "put", keys, PUT_BYTES, *flags, "--seconds", seconds))["ops"]
    return done


def reads(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    cluster, keys = start_loaded_node(load, nomad, stack)
    figures = {"overwrites per key": overwrite_fixed_count(load, cluster, keys) / keys}
    for workload in ["get", "scan"]:
        flags = ["--clients", 256, "--scan-length", 10, "--warm-up", 0, "--seconds", min(load.seconds, 15)]
        before = cluster.cpu_seconds()
        result = report(load.command(cluster, workload, keys, PUT_BYTES, *flags))
        figures[f"{workload}s/s"] = result["ops_per_s"]
        figures[f"p99 of {workload}s, ms"] = result["latency_us"]["p99"] / 1000
        figures[f"µs of the node's CPU per {workload}"] = (cluster.cpu_seconds() - before) * 1e6 / result["ops"]
        figures[f"failed {workload}s"] = result["errors"] + result["unknown"]
    return figures


def peak_memory_mib(pid: int) -> float:
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    if "VmHWM" not in fields:
        sys.exit("the node has exited; it may have exceeded the memory limit of its control group")
    return int(fields["VmHWM"].split()[0]) / 1024


def beyond_memory(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    memory_mib, shards = 512, 10

    def load_and_overwrite(stack: contextlib.ExitStack, keys: int) -> tuple[Cluster, Any]:
        cluster = start_fixed(stack, nomad, 1, *split_at(shards, keys), memory=f"{memory_mib}MiB")
        load.fill(cluster, keys, SHARD_VALUE_BYTES)
        return cluster, report(load.timed(cluster, "put", keys, SHARD_VALUE_BYTES, "--clients", 256))

    with contextlib.ExitStack() as smaller:
        _, with_tenth = load_and_overwrite(smaller, load.shard_keys(memory_mib))
    keys = load.shard_keys(10 * memory_mib)
    cluster, result = load_and_overwrite(stack, keys)
    # Reads from the disk add threads, each of which holds memory of its own.
    flags = ["--clients", 256, "--warm-up", 0, "--seconds", min(load.seconds, 30)]
    with ThreadPoolExecutor() as threads:
        commands = [load.command(cluster, workload, keys, SHARD_VALUE_BYTES, *flags) for workload in ["get", "put"]]
        mixed = list(threads.map(report, commands))
    peak_mib = peak_memory_mib(cluster.pids[0])
    started = time.monotonic()
    cluster.kill_and_restart(stack, 0)
    for shard in range(shards):
        read = cluster.command("kv", "get", f"bench/k{keys * shard // shards:012}", "--timeout", "2m")
        subprocess.run(read, check=True, stdout=subprocess.DEVNULL)
    return {
        "live data / memory limit": keys * (KEY_BYTES + SHARD_VALUE_BYTES) / MIB / memory_mib,
        "peak resident memory / limit": peak_mib / memory_mib,
        "puts/s": result["ops_per_s"],
        "share of the rate with a tenth of the data": result["ops_per_s"] / with_tenth["ops_per_s"],
        "gets/s beside puts": mixed[0]["ops_per_s"],
        "failed operations": sum(one["errors"] + one["unknown"] for one in [result, *mixed]),
        "seconds from a kill until all shards serve reads": time.monotonic() - started,
    }


@contextlib.contextmanager
def commit_times(cluster: Cluster, keys: int) -> Iterator[list[float]]:
    """Watches the first 0.1 to 1% of the keys, and collects the times at which their changes arrive."""
    prefix = "bench/k" + "0" * min(12, 15 - len(str(keys)))
    times: list[float] = []
    command = cluster.command("kv", "watch", "--prefix", prefix, "-o", "jsonl")
    with subprocess.Popen(command, stdout=subprocess.PIPE) as watch, ThreadPoolExecutor() as threads:
        threads.submit(lambda: times.extend(time.monotonic() for _ in watch.stdout or []))
        try:
            yield times
            if watch.poll() is not None:
                sys.exit("the watch has ended before the load")
        finally:
            watch.kill()


def overload(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    keys = load.scaled(1536 * MIB // OVERLOAD_VALUE_BYTES)
    # On shared processors, generating twice the load would take CPU time from the node. Children inherit the affinity.
    processors = sorted(os.sched_getaffinity(0))
    stack.callback(os.sched_setaffinity, 0, processors)
    os.sched_setaffinity(0, processors[len(processors) // 2 :])
    cluster = start_fixed(stack, nomad, 1, *split_at(3, keys), memory="1GiB")
    os.sched_setaffinity(0, processors[: max(1, len(processors) // 2)])
    load.fill(cluster, keys, OVERLOAD_VALUE_BYTES)
    # A node is faster at first, until its stacks of runs are deep enough to throttle writes.
    flags = ["--clients", 256, "--warm-up", load.seconds / 4, "--seconds", load.seconds]
    sustained_rate = report(load.command(cluster, "put", keys, OVERLOAD_VALUE_BYTES, *flags))["ops_per_s"]
    busy = 'nodenomad_request_failures_total{code="busy"'
    busy_before, rate = cluster.metric(busy), 2 * sustained_rate
    # With a longer timeout, all clients would be waiting, and the load would fall to what the node serves.
    timeout_ms = round(1000 * min(1, CLIENTS_MAX / rate))
    flags = ["--clients", CLIENTS_MAX, "--connections", CONNECTIONS_MAX, "--rate", rate, "--timeout", f"{timeout_ms}ms"]
    with commit_times(cluster, keys) as times:
        started = time.monotonic()
        result = report(load.timed(cluster, "put", keys, OVERLOAD_VALUE_BYTES, *flags))
    gaps = (later - earlier for earlier, later in itertools.pairwise([started, *times, started + load.seconds]))
    busy_responses = cluster.metric(busy) - busy_before
    # The sustained rate drifts with the state of the compactions, so the overload is compared with both of its neighbors.
    later_rate = report(load.timed(cluster, "put", keys, OVERLOAD_VALUE_BYTES, "--clients", 256))["ops_per_s"]
    return {
        "sustained puts/s, before": sustained_rate,
        "sustained puts/s, after": later_rate,
        "timeout, ms": timeout_ms,
        "puts/s under overload": result["ops_per_s"],
        "share of the rate before": result["ops_per_s"] / sustained_rate,
        "share of the mean of both rates": 2 * result["ops_per_s"] / (sustained_rate + later_rate),
        "`busy` responses": busy_responses,
        "failed puts": result["errors"],
        "of those, with the reason `overloaded`": result["overloaded"],
        "puts with an unknown outcome": result["unknown"],
        "puts that no client was free to send": result["not_begun"],
        "longest time without a watched commit, s": max(gaps),
    }


def hot_values(load: Load, cgroup: Path | None, nomad: str, stack: contextlib.ExitStack) -> Figures:
    groups = stack.enter_context(contextlib.ExitStack())
    cluster = start_fixed(stack, nomad, 3, memory="512MiB")
    cluster.start_node(stack)
    if cgroup:
        for pid in cluster.pids:
            group = create_group(groups, cgroup)
            limit_memory(group, 512 * MIB)
            move_process(group, pid)
    command = cluster.command("kv", "watch", "hot", "-o", "raw")
    watch = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL))
    stack.callback(watch.kill)
    redis = stack.enter_context(socket.create_connection(("127.0.0.1", cluster.redis_ports[0])))
    replies = stack.enter_context(redis.makefile("rb"))
    deadline = time.monotonic() + load.seconds

    def write() -> bool:
        redis.sendall(f"SETBIT hot {32 * MIB - 1 - random.randrange(MIB)} 1\r\n".encode())
        return replies.readline().startswith(b":")

    def succeeds(*args: object) -> bool:
        return subprocess.run(cluster.command(*args), stdout=subprocess.DEVNULL).returncode == 0

    def migrate() -> bool:
        holders = {replica["node"] for replica in cluster.run("shard", "ls")[1]["replicas"]}
        return succeeds("migrate", "--shard", 1, "--to", min({1, 2, 3, 4} - holders), "--wait")

    def repeat(name: str, interval: float, action: Callable[[], bool]) -> Figures:
        results = []
        due = time.monotonic() + interval
        while max(due, time.monotonic()) < deadline:
            time.sleep(max(0, due - time.monotonic()))
            due = time.monotonic() + interval
            results.append(action())
        return {name: results.count(True), f"failed {name}": results.count(False)}

    with ThreadPoolExecutor(4) as pool:
        tasks = [
            pool.submit(repeat, "writes", 1 / 8, write),
            pool.submit(repeat, "backups", 30, lambda: succeeds("backup", "now", cluster.folder / "backup")),
            pool.submit(repeat, "scrubs", 50, lambda: succeeds("shard", "scrub", 1)),
            pool.submit(repeat, "migrations", load.seconds * 0.35, migrate),
        ]
    figures = {"peak resident MiB": max(map(peak_memory_mib, cluster.pids)), "failed watches": watch.poll() is not None}
    return figures | {name: count for task in tasks for name, count in task.result().items()}


def catch_up(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    def cpu_seconds(changes: int) -> float:
        cluster = start_fixed(stack, nomad, 1, memory="512MiB")
        start = cluster.run("kv", "put", "/start", "")["ts_text"]
        rng = random.Random(1)
        rows = ({"key": f"/d/{n:08}", "value": rng.randbytes(500).hex()} for n in rng.sample(range(changes), changes))
        lines = "".join(f"{json.dumps(row)}\n" for row in rows)
        subprocess.run(cluster.command("kv", "batch"), input=lines, text=True, check=True, stdout=subprocess.DEVNULL)
        flush_and_compact(cluster)
        before = cluster.cpu_seconds()
        watch = cluster.command("kv", "watch", "--prefix", "/d/", "--from", start, "--limit", changes)
        subprocess.run(watch, check=True, stdout=subprocess.DEVNULL)
        return cluster.cpu_seconds() - before

    few = cpu_seconds(load.scaled(20_000))
    many = cpu_seconds(load.scaled(200_000))
    return {"CPU seconds": few, "CPU seconds for ten times the changes": many, "factor": many / few}


def timed_migration(cluster: Cluster, keys: int) -> Figures:
    """Moves a replica to the newest node, and measures the time until the cutover."""
    command = cluster.command("migrate", "--shard", 1, "--to", len(cluster.pids), "-o", "jsonl")
    started, reached = time.monotonic(), dict[str, float]()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as migration:
        for line in migration.stdout or []:
            reached.setdefault(json.loads(line)["stage"], time.monotonic() - started)
    if migration.returncode != 0:
        raise subprocess.CalledProcessError(migration.returncode, command)
    # The command can wait for latency figures after the cutover, so its own duration would be too long.
    return {**copy_rate(keys, reached["cleanup"]), "seconds of verification": reached["update"] - reached["verify"]}


def copy_rate(keys: int, seconds: float) -> Figures:
    return {"live MiB/s": keys * (KEY_BYTES + SHARD_VALUE_BYTES) / MIB / seconds, "seconds": seconds}


def start_with_shard(load: Load, nomad: str, keys: int, stack: contextlib.ExitStack) -> Cluster:
    cluster = start_fixed(stack, nomad, 3)
    load.fill(cluster, keys, SHARD_VALUE_BYTES)
    return cluster


def migration(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    keys = load.shard_keys(500)
    cluster = start_with_shard(load, nomad, keys, stack)
    cluster.start_node(stack)
    before = cluster.cpu_seconds()
    figures = timed_migration(cluster, keys)
    return figures | {"CPU seconds of all nodes per GiB": (cluster.cpu_seconds() - before) / live_gib(keys)}


def live_gib(keys: float) -> float:
    return keys * (KEY_BYTES + SHARD_VALUE_BYTES) / MIB / 1024


def move(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    """The old nodes' time includes any digests of voters that send nothing, so it is an upper bound for the senders."""
    keys, shards, quiet_seconds = load.shard_keys(1024), 4, 15
    cluster = start_fixed(stack, nomad, 3, *split_at(shards, keys))
    cluster.run("config", "set", "undo_window_ms", 0)
    load.fill(cluster, keys, SHARD_VALUE_BYTES)
    cluster.start_node(stack)
    cluster.run("config", "reset", "rebalance")
    # Only the intervals with a migration count, because the planner waits between them.
    used, moves, active_at = [0.0] * 4, list[Any](), time.monotonic()
    before = [cluster.cpu_seconds(node) for node in range(4)]
    while time.monotonic() - active_at < quiet_seconds * (1 if moves else 8):
        time.sleep(0.5)
        earlier, moves = moves, cluster.run("migrate", "ls")
        now = [cluster.cpu_seconds(node) for node in range(4)]
        if len(moves) > len(earlier) or any(one["ended_at_ms"] is None for one in [*earlier, *moves]):
            used = [total + end - start for total, start, end in zip(used, before, now)]
            active_at = time.monotonic()
        before = now
    done = [one for one in moves if one["state"] == "done" and one["shard"] != 0]
    if not done:
        sys.exit(f"the cluster has moved no replica: {moves}")
    gib = live_gib(keys * len(done) / shards)
    return {
        "CPU seconds of all nodes per GiB": sum(used) / gib,
        "CPU seconds of the old nodes per GiB": sum(used[:3]) / gib,
        **collections.Counter(f"moves with the check `{one.get('check') or 'full'}`" for one in done),
    }


def migration_valkey(load: Load, stack: contextlib.ExitStack) -> Figures:
    def call(port: int, *args: object) -> Any:
        return json.loads(subprocess.check_output(["valkey-cli", "-e", "--json", "-p", str(port), *map(str, args)]))

    def start() -> tuple[int, int]:
        folder, port, bus = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port(), free_port()
        server = ["valkey-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder), "--save", ""]
        server += ["--cluster-enabled", "yes", "--cluster-port", str(bus), "--cluster-allow-replica-migration", "no"]
        server += ["--appendonly", "yes", "--appendfsync", "everysec"]
        stack.enter_context(running(server, folder / "log", "Ready to accept"))
        return port, bus

    def info(port: int, *args: str) -> str:
        return subprocess.check_output(["valkey-cli", "-p", str(port), *args], text=True)

    (source, _), (target, bus), keys = start(), start(), load.shard_keys(500)
    call(source, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    call(source, "CLUSTER", "MEET", "127.0.0.1", target, bus)
    for port in [source, target]:
        wait_until("Valkey has formed its cluster", lambda: "cluster_state:ok" in info(port, "CLUSTER", "INFO"))
    load.fill(source, keys, SHARD_VALUE_BYTES)
    wait_until("Valkey has rewritten its log", lambda: "aof_rewrite_in_progress:0" in info(source, "INFO", "persistence"))
    target_id, started = call(target, "CLUSTER", "MYID"), time.monotonic()
    call(source, "CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", 0, 16383, "NODE", target_id)
    ended = ["success", "failed"]
    wait_until("Valkey has migrated", lambda: call(source, "CLUSTER", "GETSLOTMIGRATIONS")[0]["state"] in ended)
    seconds = time.monotonic() - started
    if call(target, "DBSIZE") < keys:
        sys.exit(f"Valkey's migration failed: {call(source, 'CLUSTER', 'GETSLOTMIGRATIONS')}")
    return copy_rate(keys, seconds)


def migration_over(link: Link, load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    keys, port = load.shard_keys(200), free_port(socket.SOCK_DGRAM)
    cluster = start_with_shard(load, nomad, keys, stack)
    # The other nodes connect to the address that the target advertises, so the copy passes through the relay.
    relay = stack.enter_context(relaying(port, link))
    cluster.start_node(stack, "--advertise", f"127.0.0.1:{relay.port}", listen_port=port)
    before = relay.inbound.delivered_bytes
    figures = timed_migration(cluster, keys)
    sent = relay.inbound.delivered_bytes - before
    if sent < keys * SHARD_VALUE_BYTES / 4:
        sys.exit(f"only {sent} bytes passed through the relay, so the copy has bypassed it")
    busy_seconds = sent * 8 / link.bits_per_s
    return {
        "share of the link": busy_seconds / figures["seconds"],
        "MiB on the link": sent / MIB,
        **figures,
    }


def split(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    keys = load.shard_keys(500)
    cluster = start_with_shard(load, nomad, keys, stack)
    started = time.monotonic()
    cluster.run("shard", "split", 1)
    seconds = time.monotonic() - started
    cluster.run("kv", "put", f"bench/k{keys:012}", "value")
    return {"seconds": seconds, "seconds until the new shard has committed a put": time.monotonic() - started}


def compare(title: str, runs: dict[str, Run], rounds: int) -> None:
    """Alternates between the runs, and prints a table of medians and ranges. Ratios refer to the first column."""
    results: dict[str, list[Figures]] = {name: [] for name in runs}
    for number in range(rounds):
        for name, run in runs.items():
            with contextlib.ExitStack() as stack:
                results[name].append(run(stack))
            rounded = {figure: round(value, 2) for figure, value in results[name][-1].items()}
            print(f"{title}, round {number + 1}, {name}: {rounded}", file=sys.stderr, flush=True)
    print(f"\n| {title} | {' | '.join(runs)} |\n|{'---|' * (len(runs) + 1)}")
    for figure in dict.fromkeys(figure for column in results.values() for figure in column[0]):
        columns = [[figures[figure] for figures in column if figure in figures] for column in results.values()]
        cells = [format_cell(values, columns[0] if number else []) for number, values in enumerate(columns)]
        print(f"| {figure} | {' | '.join(cells)} |", flush=True)


def format_cell(values: list[float], baseline: list[float]) -> str:
    if not values:
        return ""
    median = statistics.median(values)
    digits = 0 if median >= 100 else 2
    text = f"{median:,.{digits}f}"
    if len(values) > 1:
        text += f" ({min(values):,.{digits}f} to {max(values):,.{digits}f})"
    if baseline and statistics.median(baseline) > 0:
        text += f", ratio {median / statistics.median(baseline):.2f}"
    return text


def find_driver(executables: list[str]) -> str:
    for nomad in reversed(executables):
        if "--half-random" in subprocess.check_output([nomad, "bench", "--help"], text=True):
            return nomad
    sys.exit("no executable offers `nomad bench --half-random`; name a current build with --driver")


def main() -> None:
    names = ["sustained", "overwrite", "reads", "beyond_memory", "overload", "hot_values", "catch_up"]
    names += ["migration", "move", "link", "split"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", required=True, help="the executable to measure; can be repeated")
    parser.add_argument("--driver", help="the executable that generates the load [default: the last one that can]")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all data sizes and durations")
    parser.add_argument("--seconds", type=float, help=f"the duration of each load [default: {SECONDS} times the scale]")
    parser.add_argument("--rate", type=float, help="puts/s in `sustained` [default: half the first executable's peak]")
    parser.add_argument("--age", type=float, default=0, help="seconds of puts before `sustained` measures")
    parser.add_argument("--cgroup", type=Path, help="a control group under which `hot_values` limits each node")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join(names))
    options = parser.parse_args()
    if unknown := set(options.rows) - {*names}:
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    if options.rounds < 1 or options.scale < 0.001:
        parser.error("--rounds must be at least 1, and --scale at least 0.001")
    seconds = SECONDS * options.scale if options.seconds is None else options.seconds
    if seconds <= 0:
        parser.error("--seconds must be positive")
    load = Load(find_driver([options.driver] if options.driver else options.nomad), options.scale, seconds)

    def builds(run: Callable[..., Figures], *args: object) -> dict[str, Run]:
        return {nomad: functools.partial(run, *args, nomad) for nomad in options.nomad}

    def peer(name: str, program: str, run: Callable[[Load, contextlib.ExitStack], Figures]) -> dict[str, Run]:
        if shutil.which(program):
            return {name: functools.partial(run, load)}
        print(f"skipped: {program} is not on the path", file=sys.stderr)
        return {}

    rows = options.rows or names
    if "sustained" in rows:
        rate = options.rate or round(short_rate(load, options.nomad[0]) / 2)
        compare(f"sustained, {rate:,.0f} puts/s offered", builds(sustained, load, rate, options.age), options.rounds)
    if "overwrite" in rows:
        compare("overwrite", peer("Kvrocks", "kvrocks", overwrite_kvrocks) | builds(overwrite, load), options.rounds)
    for row in [reads, beyond_memory, overload, catch_up, move]:
        if row.__name__ in rows:
            compare(row.__name__, builds(row, load), options.rounds)
    if "hot_values" in rows:
        compare("hot_values", builds(hot_values, load, options.cgroup), options.rounds)
    if "migration" in rows:
        compare("migration", peer("Valkey", "valkey-server", migration_valkey) | builds(migration, load), options.rounds)
    if "link" in rows:
        for title, link in LINKS.items():
            compare(title, builds(migration_over, link, load), options.rounds)
    if "split" in rows:
        compare("split", builds(split, load), options.rounds)


if __name__ == "__main__":
    main()
