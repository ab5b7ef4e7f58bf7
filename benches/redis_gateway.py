#!/usr/bin/env python3
"""Compares the Redis gateway with single servers of Redis, Valkey or Kvrocks, in alternating runs.

    cargo build --release --package nodenomad
    benches/redis_gateway.py --nomad target/release/nomad [--nodes 1] [ROW ...]

Each peer syncs its log before it acknowledges a write, and has no replica: Redis and Valkey run with
`appendfsync always`, and Kvrocks with `rocksdb.write_options.sync yes`. conda-forge has `redis-server`, `valkey-server`
and `kvrocks`. `--seconds` needs a `valkey-benchmark` with `--duration`, such as that of Valkey 9.1.

Needs the peers and `redis-benchmark` on the path. Repeat `--nomad` to compare builds. With three nodes,
the row `queue` also compares one list that is used through one node with one that is used through all nodes.
The other rows use the leader. With `--follower`, they also use a follower of the last build.
"""

import argparse
import contextlib
import csv
import functools
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from cpu_profile import cpu_profile
from launcher import free_port, wait_until
from local_cluster import Cluster, running, start_cluster

VALUE = "v" * 128
RANDOM = "__rand_int__"
# The arguments of redis-benchmark, and the number of requests in one run.
ROWS: dict[str, tuple[list[str], int]] = {
    "set": (["-t", "set"], 30_000),
    "get": (["-t", "get"], 60_000),
    "set-pipelined": (["-P", "16", "-t", "set"], 150_000),
    "get-pipelined": (["-P", "16", "-t", "get"], 300_000),
    "incr-one-key": (["incr", "counter"], 20_000),
    "set-one-key-pipelined": (["-P", "16", "set", "value", VALUE], 100_000),
    "incr-one-key-pipelined": (["-P", "16", "incr", "counter"], 100_000),
    "lpush": (["-t", "lpush"], 20_000),
    "rpop": (["-t", "rpop"], 20_000),
    "hset": (["-t", "hset"], 15_000),
    "zadd": (["zadd", "scores", RANDOM, f"member:{RANDOM}"], 10_000),
    "hset-small": (["hset", f"hash:{RANDOM}", "field", VALUE], 15_000),
    "eval": (["eval", "return redis.call('incr', KEYS[1])", "1", f"counter:{RANDOM}"], 10_000),
    "eval-queue": (["eval", "redis.call('rpush', KEYS[1], 1) return redis.call('lpop', KEYS[1])", "1", "jobs"], 10_000),
}
QUEUE_CLIENTS = 66
QUEUE_REQUESTS = 24_000
LOAD_SECONDS_MAX = 120


def add_setting_option(parser: argparse.ArgumentParser) -> None:
    text = "a cluster setting for the last executable; can be repeated"
    parser.add_argument("--set", action="append", default=[], metavar="NAME=VALUE", help=text)


def pin_leaders(cluster: Cluster, settings: Sequence[str] = ()) -> None:
    """Makes the first node the lasting leader of all shards. `settings` has more settings, each as NAME=VALUE."""
    for setting in ["split_per_s=0", "balance_leaders=0", *settings]:
        cluster.run("config", "set", *setting.split("=", 1))

    def place_leaders() -> bool:
        misplaced = [shard["id"] for shard in cluster.launcher.json("shard", "ls") if shard["leader"] != 1]
        for shard in misplaced:
            cluster.launcher.command("shard", "lead", str(shard), "--to", "1")
        return not misplaced

    wait_until("the first node to lead all shards", place_leaders)


def start_redis(stack: contextlib.ExitStack, *flags: str, program: str = "redis-server") -> int:
    folder, port = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()
    command = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder), "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "2gb", *flags]
    stack.enter_context(running(command, folder / "log", "Ready to accept"))
    return port


def start_kvrocks(stack: contextlib.ExitStack) -> int:
    folder, port = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()
    command = ["kvrocks", "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder), "--log-dir", "stdout"]
    command += ["--rocksdb.compression", "lz4", "--rocksdb.write_options.sync", "yes"]
    stack.enter_context(running(command, folder / "log", "Ready to accept"))
    return port


PEERS: dict[str, Callable[[contextlib.ExitStack], int]] = {
    "redis": start_redis,
    "valkey": functools.partial(start_redis, program="valkey-server"),
    "kvrocks": start_kvrocks,
}


def start_load(port: int, clients: int, requests: int, args: list[str], seconds: int = 0) -> "subprocess.Popen[str]":
    """`seconds`, unless it is 0, ends the load instead of `requests`."""
    command = ["valkey-benchmark", "--duration", str(seconds)] if seconds else ["redis-benchmark", "-n", str(requests)]
    command += ["-p", str(port), "-c", str(clients), "-r", "100000", "-d", "128"]
    return subprocess.Popen([*command, "--csv", *args], stdout=subprocess.PIPE, text=True)


def result_of(load: "subprocess.Popen[str]", timeout: float | None = None) -> dict[str, str]:
    """Waits for redis-benchmark, which stops at the first error reply."""
    try:
        output = load.communicate(timeout=timeout)[0]
    finally:
        load.kill()
    if load.returncode != 0:
        sys.exit(f"redis-benchmark failed: {output}")
    return list(csv.DictReader(output.splitlines()))[-1]


def measure_queue(ports: list[int]) -> tuple[float, float, float]:
    """Half of the clients push to one list, and half pop from it. Returns the rate, the p99 and the longest wait."""
    commands = [["lpush", "queue", VALUE], ["rpop", "queue"]]
    parts = len(ports) * len(commands)
    started = time.monotonic()
    loads = [start_load(port, QUEUE_CLIENTS // parts, QUEUE_REQUESTS // parts, args) for port in ports for args in commands]
    results = [result_of(load, LOAD_SECONDS_MAX) for load in loads]
    rate = QUEUE_REQUESTS / (time.monotonic() - started)
    p99, slowest = (max(float(result[name]) for result in results) for name in ["p99_latency_ms", "max_latency_ms"])
    return rate, p99, slowest


def compare_queues(builds: list[str], clusters: list[list[int]], rounds: int) -> None:
    """Each case has the same number of load processes, because the result is the highest p99 among them."""
    cases = [
        (f"{nomad}, through {name}", ports)
        for nomad, gateways in zip(builds, clusters)
        for name, ports in [("one node: ", gateways[:1] * len(gateways)), ("all nodes:", gateways)]
    ]
    results: list[list[tuple[float, float, float]]] = [[] for _ in cases]
    for _ in range(rounds):
        for (_, ports), runs in zip(cases, results):
            # A key counts as contended until it has been idle for a second.
            time.sleep(1.5)
            runs.append(measure_queue(ports))
    for (name, _), runs in zip(cases, results):
        rates, p99s, slowest = zip(*runs)
        print(f"queue, {name} {statistics.median(rates):6,.0f}/s, p99 {statistics.median(p99s):.1f} ms ", end="")
        print(f"({min(p99s):.1f} to {max(p99s):.1f}), slowest {max(slowest):.0f} ms", flush=True)


def compare_rates(row: str, ports: list[int], options: argparse.Namespace) -> None:
    """`ports` has the peers, the leader of each build, and with `--follower` a follower of the last build."""
    args, requests = ROWS[row]
    # A timed run could empty the list, and would then count pops that write nothing.
    seconds = 0 if row == "rpop" else options.seconds

    def measure(port: int) -> float:
        load = start_load(port, 50, int(requests * options.scale), args, seconds)
        return float(result_of(load, seconds + LOAD_SECONDS_MAX)["rps"])

    rounds = [[measure(port) for port in ports] for _ in range(options.rounds)]
    rates = [statistics.median(runs) for runs in zip(*rounds)]
    ours = rates[len(options.peer) :]
    leaders = ours[: len(options.nomad)]
    cells = [f"{peer.title()} {rate:9,.0f} " for peer, rate in zip(options.peer, rates)]
    cells += ["NodeNomad", *(f"{rate:9,.0f} ({rate / rates[0]:.2f})" for rate in leaders)]
    if len(leaders) > 1:
        cells.append(f" last/first {leaders[-1] / leaders[0]:.2f}")
    if options.follower:
        cells.append(f" follower {ours[-1]:9,.0f} ({ours[-1] / leaders[-1]:.2f} of the leader)")
    print(f"{row:22}", *cells, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", required=True)
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the requests of each row except `queue`")
    parser.add_argument("--seconds", type=int, default=0, help="runs each row except `rpop` and `queue` for this long")
    parser.add_argument("--peer", action="append", choices=PEERS, help="can be repeated; ratios use the first [default: redis]")
    parser.add_argument("--follower", action="store_true", help="also measure through a follower of the last build")
    add_setting_option(parser)
    parser.add_argument("--profile", action="store_true", help="profile each row on the last build with `perf`")
    parser.add_argument("rows", nargs="*", metavar="ROW", help=", ".join([*ROWS, "queue"]))
    options = parser.parse_args()
    options.peer = options.peer or ["redis"]
    rows = options.rows or [*ROWS, "queue"]
    if unknown := set(rows) - {*ROWS, "queue"}:
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}")
    if options.follower and options.nodes < 2:
        parser.error("--follower needs several nodes")
    # Ends the servers, as ctrl-C does.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with contextlib.ExitStack() as stack:
        clusters = [start_cluster(stack, nomad, options.nodes) for nomad in options.nomad]
        for cluster in clusters:
            pin_leaders(cluster, options.set if cluster is clusters[-1] else [])
        ports = [PEERS[peer](stack) for peer in options.peer] + [cluster.redis_ports[0] for cluster in clusters]
        if options.follower:
            ports.append(clusters[-1].redis_ports[1])
        for row in filter(ROWS.__contains__, rows):
            compare_rates(row, ports, options)
            if options.profile:
                args, requests = ROWS[row]
                with cpu_profile(clusters[-1].pids):
                    result_of(start_load(ports[-1], 50, requests, args))
        if "queue" in rows and options.nodes > 1:
            compare_queues(options.nomad, [cluster.redis_ports for cluster in clusters], options.rounds)


if __name__ == "__main__":
    main()
