#!/usr/bin/env python3
"""Measures data jobs on real nodes, and checks a migration that loses its client, its leader and a replica.

    cargo build --release --package nodenomad
    benches/jobs.py --nomad OLD --nomad target/release/nomad [--scale 0.1] [ROW ...]

flush    three nodes: FLUSHDB of a million keys and its undo, with the latency of a light client
small    three nodes: FLUSHDB of 100 keys, 1,000 times in a row
memory   one node: the peak memory during a deletion and its undo, with 300,000 keys and with ten times as many
mget     three nodes: MGET of two keys on different shards, while other clients write both
crash    three nodes: a migration of a million indexed rows under writes and failures, and its undo

`memory` and `crash` run only the last executable. Each run starts new servers under TMPDIR. Needs Linux.
"""

import argparse
import contextlib
import functools
import itertools
import json
import random
import socket
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from core import split_at
from local_cluster import Cluster
from storage import PUT_BYTES, Figures, Load, compare, find_driver, start_fixed, wait_until

SCHEMA = {"title": "row", "x-prefix": "/row/", "properties": {"n": {"type": "integer", "x-index": True}}}
# The writers of `crash` use every hundredth row, and always store this `n`.
WRITTEN_STRIDE, WRITTEN_N = 100, 7


class Redis:
    """A connection to a Redis gateway."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port))
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.replies = self.socket.makefile("rb")

    def call(self, *args: object) -> Any:
        words = [str(arg).encode() for arg in args]
        self.socket.sendall(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words))
        return self._reply()

    def timed(self, *args: object) -> float:
        """Returns the duration of a command in milliseconds."""
        started = time.monotonic()
        self.call(*args)
        return (time.monotonic() - started) * 1000

    def _reply(self) -> Any:
        line = self.replies.readline().decode().rstrip()
        match line[:1], line[1:]:
            case ("", _) | ("-", _):
                raise ConnectionError(line or "the gateway has closed the connection")
            case ":", number:
                return int(number)
            case "$", length:
                return None if length == "-1" else self.replies.read(int(length) + 2)[:-2].decode()
            case "*", length:
                return [self._reply() for _ in range(int(length))]
            case _, text:
                return text


@contextlib.contextmanager
def repeating(action: Callable[[], float], interval: float) -> Iterator[list[float]]:
    """Repeats an action in a thread while the context lasts, and collects its results."""
    results: list[float] = []
    has_ended = threading.Event()

    def repeat() -> None:
        while not has_ended.wait(interval):
            results.append(action())

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(repeat)
        try:
            yield results
        finally:
            has_ended.set()
        running.result()


def p99(values: list[float]) -> float:
    return sorted(values)[len(values) * 99 // 100]


def require(is_true: bool, failure: str) -> None:
    if not is_true:
        sys.exit(failure)


def undo_last(cluster: Cluster) -> Any:
    return cluster.run("job", "undo", cluster.run("job", "ls")[-1]["id"])


def flush(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    keys = load.scaled(1_000_000)
    cluster = start_fixed(stack, nomad, 3, *split_at(3, keys))
    load.fill(cluster, keys, PUT_BYTES)
    redis, light = Redis(cluster.redis_ports[0]), Redis(cluster.redis_ports[1])
    keys = redis.call("DBSIZE")
    # The flush spares this database, which shares a shard with the last third of its keys.
    light.call("SELECT", 1)
    figures: Figures = {}

    def measure(name: str, operation: Callable[[], object]) -> None:
        with repeating(lambda: light.timed("SET", "light", "value"), 0.01) as latencies:
            started = time.monotonic()
            operation()
            figures[f"{name}, seconds"] = time.monotonic() - started
        figures[f"{name}, p99 of a light client, ms"] = p99(latencies)

    measure("idle", lambda: time.sleep(10))
    measure("FLUSHDB", lambda: redis.call("FLUSHDB"))
    require(redis.call("DBSIZE") == 0, "FLUSHDB has left keys")
    measure("undo", lambda: undo_last(cluster))
    require(redis.call("DBSIZE") == keys, "the undo has not restored all keys")
    del figures["idle, seconds"]
    return figures


def small(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    redis = Redis(start_fixed(stack, nomad, 3).redis_ports[1])
    durations = []
    for _ in range(load.scaled(1000)):
        redis.call("MSET", *(word for number in range(100) for word in (f"key{number}", "value")))
        durations.append(redis.timed("FLUSHDB"))
        require(redis.call("DBSIZE") == 0, "FLUSHDB has left keys")
    return {"p50, ms": statistics.median(durations), "p99, ms": p99(durations), "slowest, ms": max(durations)}


def memory(load: Load, keys: int, nomad: str, stack: contextlib.ExitStack) -> Figures:
    # Both sizes of data must fill the caches, so that only the job's own memory could differ.
    cluster = start_fixed(stack, nomad, 1, memory="512MiB")
    load.fill(cluster, keys, PUT_BYTES)
    cluster.run("config", "set", "memtable_bytes", "16MiB")
    cluster.kill_and_restart(stack, 0)
    status = Path(f"/proc/{cluster.pids[0]}/status")
    operations: dict[str, Callable[[], object]] = {
        "deletion": lambda: cluster.run("kv", "del", "--prefix", "bench/", "--yes"),
        "undo": lambda: undo_last(cluster),
    }
    figures: Figures = {}
    for name, operation in operations.items():
        with repeating(lambda: int(status.read_text().split("RssAnon:")[1].split()[0]) / 1024, 0.02) as samples:
            operation()
        figures[f"{name}, peak MiB"] = max(samples)
    return figures


def mget(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    cluster = start_fixed(stack, nomad, 3, "--split-at", "b")
    reader = Redis(cluster.redis_ports[0])
    figures: Figures = {}
    for name, written in {"no writers": [], "two writers": ["a", "b"]}.items():
        with contextlib.ExitStack() as writers:
            for key, port in zip(written, cluster.redis_ports[1:], strict=False):
                writers.enter_context(repeating(functools.partial(Redis(port).timed, "SET", key, "value"), 0))
            with repeating(lambda: reader.timed("MGET", "a", "b"), 0) as latencies:
                time.sleep(load.seconds)
        figures |= {f"{name}, p50, ms": statistics.median(latencies), f"{name}, p99, ms": p99(latencies)}
    return figures


def read_rows(cluster: Cluster) -> dict[str, str]:
    with subprocess.Popen(cluster.command("range", "--prefix", "/row/", "-o", "jsonl"), stdout=subprocess.PIPE) as reader:
        rows = {row["key"]: row["value"] for row in map(json.loads, reader.stdout or [])}
    require(reader.returncode == 0, "cannot read the rows")
    return rows


def writer(port: int, keys: list[str]) -> Callable[[], float]:
    """Returns an action that overwrites a random key, and gives 1 if the write was acknowledged."""
    generator, serials = random.Random(port), itertools.count()
    connect = functools.cache(lambda: Redis(port))

    def write() -> float:
        try:
            connect().call("SET", generator.choice(keys), json.dumps({"n": WRITTEN_N, "serial": next(serials)}))
            return 1
        except OSError:
            connect.cache_clear()
            return 0

    return write


def migrate_through_failures(cluster: Cluster, rows: int, stack: contextlib.ExitStack) -> None:
    def job() -> Any:
        return (cluster.run("job", "ls", "--timeout", "1m") or [None])[-1]

    def wait_for_share(share: float) -> None:
        wait_until(f"{share:.0%} of the rows have changed", lambda: job()["changed"] >= rows * share or job()["ended_at_ms"])
        require(job()["state"] == "running", f"the job is not running any more: {job()}")

    with subprocess.Popen(cluster.command("schema", "migrate", "row", "--set", "n = n * 100", "--yes")) as client:
        wait_until("the job exists", lambda: job()["kind"] == "schema_migrate")
        wait_for_share(0.1)
        client.kill()
    wait_for_share(0.2)
    leader = int(str(cluster.run("shard", "ls")[0]["leader"]).removeprefix("n"))
    cluster.kill_and_restart(stack, leader - 1)
    wait_for_share(0.3)
    cluster.start_node(stack)
    shard = cluster.run("shard", "ls")[-1]
    cluster.run("migrate", "--shard", shard["id"], "--from", shard["leader"], "--to", 4, "--yes")
    wait_for_share(0.3)
    cluster.run("job", "watch", job()["id"])


def crash(load: Load, nomad: str, stack: contextlib.ExitStack) -> Figures:
    keys = [f"/row/{number:09}" for number in range(load.scaled(1_000_000))]
    written = keys[::WRITTEN_STRIDE]
    original = {key: {"n": number + 1} for number, key in enumerate(keys)} | {key: {"n": WRITTEN_N} for key in written}
    cluster = start_fixed(stack, nomad, 3)
    lines = "".join(json.dumps({"key": key, "value": row}) + "\n" for key, row in original.items())
    subprocess.run(cluster.command("kv", "batch"), input=lines, text=True, check=True, stdout=subprocess.DEVNULL)
    subprocess.run(cluster.command("schema", "apply", "-"), input=json.dumps(SCHEMA), text=True, check=True, stdout=subprocess.DEVNULL)

    started = time.monotonic()
    with contextlib.ExitStack() as writers:
        writes = [writers.enter_context(repeating(writer(port, written), 0.05)) for port in cluster.redis_ports]
        migrate_through_failures(cluster, len(keys), stack)
    figures = {"migration, seconds": time.monotonic() - started, "acknowledged writes": sum(map(sum, writes))}
    job = cluster.run("job", "ls")[-1]
    require(job["changed"] == len(keys), f"the job has not changed every row: {job}")
    migrated = {key: json.loads(value) for key, value in read_rows(cluster).items()}
    # A row of the writers has their `n` exactly if it was written after its page.
    later = {key for key in written if migrated[key]["n"] == WRITTEN_N and "serial" in migrated[key]}
    wrong = [key for key in keys if key not in later and migrated[key]["n"] != original[key]["n"] * 100]
    require(not wrong, f"{len(wrong)} rows were not changed exactly once, such as {wrong[:5]}")

    started = time.monotonic()
    undo = undo_last(cluster)
    figures |= {"undo, seconds": time.monotonic() - started, "kept rows": len(later)}
    expected = {key: row | {"n": original[key]["n"]} for key, row in migrated.items()}
    require({key: json.loads(value) for key, value in read_rows(cluster).items()} == expected, "the undo left wrong rows")
    named = subprocess.check_output(cluster.command("job", "show", undo["id"], "--kept"), text=True).split()
    require(sorted(named) == sorted(later), f"the undo names {len(named)} rows, but {len(later)} were written since")
    cluster.run("schema", "check", "row")
    return figures


def main() -> None:
    names = ["flush", "small", "memory", "mget", "crash"]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", required=True, help="an executable to measure; can be repeated")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="a factor for all data sizes and durations")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join(names))
    options = parser.parse_args()
    if unknown := set(options.rows) - {*names}:
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    if options.rounds < 1 or options.scale < 0.01:
        parser.error("--rounds must be at least 1, and --scale at least 0.01")
    load, newest = Load(find_driver(options.nomad), options.scale, 10 * options.scale), options.nomad[-1]
    rows = options.rows or names
    for row in [flush, small, mget]:
        if row.__name__ in rows:
            compare(row.__name__, {nomad: functools.partial(row, load, nomad) for nomad in options.nomad}, options.rounds)
    if "memory" in rows:
        sizes = [load.scaled(300_000), load.scaled(3_000_000)]
        compare("memory", {f"{keys:,} keys": functools.partial(memory, load, keys, newest) for keys in sizes}, options.rounds)
    if "crash" in rows:
        compare("crash", {newest: functools.partial(crash, load, newest)}, options.rounds)


if __name__ == "__main__":
    main()
