#!/usr/bin/env python3
"""Measures what the diagnosis costs, on one node.

    benches/diagnosis.py --nomad target/release/nomad [--keys 10000000] [ROW ...]

sizes        the time and the error of `kv du`, after a load, and after overwrites, a deletion and a split
counting     the share of the node's CPU time that counts clients, under reads and writes; needs `perf`
connections  the node's memory with 100 and with 10,000 Redis clients, each from an address of its own
"""

import argparse
import contextlib
import re
import resource
import socket
import statistics
import subprocess
import time
from pathlib import Path

from local_cluster import Cluster, start_cluster

# Each folder has its share of the keys, and the size of its values.
FOLDERS = {"events/": (0.55, 40), "session:": (0.3, 150), "users/": (0.1, 600), "old/": (0.04, 100), "blobs/": (0.01, 4000)}
KEY_SUFFIX_BYTES = len("k000000000000")
# The functions that count clients and check their limits. The clock has other callers too.
COUNTING = re.compile("client_table|client_activity|client_control|request_work|rate_limit|check_rate|CountedRequest|Caller>?::begin")
CLOCK = re.compile(r"clock_gettime|\[vdso\]|Timespec")


def bench(cluster: Cluster, workload: str, *flags: object) -> list[str]:
    return cluster.command("bench", workload, "--half-random", "--timeout", "2m", "-o", "json", *flags)


def print_sizes(cluster: Cluster, title: str, counts: dict[str, int]) -> None:
    seconds = []
    for _ in range(5):
        started = time.monotonic()
        found = {entry["name"]: entry for entry in cluster.run("kv", "du")["entries"]}
        seconds.append(time.monotonic() - started)
    assert found.keys() == counts.keys(), found
    errors = []
    for name, keys in counts.items():
        size = keys * (len(name) + KEY_SUFFIX_BYTES + FOLDERS[name][1])
        errors += [found[name]["keys"] / keys - 1, found[name]["bytes"] / size - 1]
    print(f"{title}: median {statistics.median(seconds):.2f} s, slowest {max(seconds):.2f} s, ", end="")
    print(f"largest error {max(map(abs, errors)):.1%}", flush=True)


def sizes(cluster: Cluster, keys: int) -> None:
    counts = {name: round(share * keys) for name, (share, _) in FOLDERS.items()}

    def run(workload: str, name: str, *flags: object) -> None:
        folder = ["--prefix", name, "--keys", counts[name], "--value-bytes", FOLDERS[name][1]]
        subprocess.run(bench(cluster, workload, *folder, *flags), check=True, stdout=subprocess.DEVNULL)

    for name in FOLDERS:
        run("get", name, "--load-only")
    print_sizes(cluster, f"{keys:,} keys", counts)
    for name in ["users/", "blobs/"]:
        run("put", name, "--clients", 256, "--warm-up", 0, "--seconds", 10)
    # A power of ten of the first keys shares a prefix of zeros.
    deleted = 10 ** (len(str(counts["old/"] - 1)) - 1)
    cluster.run("kv", "del", "--prefix", "old/k" + f"{deleted - 1:012}".rstrip("9"), "--yes")
    counts["old/"] -= deleted
    cluster.run("shard", "split", max(cluster.run("shard", "ls"), key=lambda shard: shard["bytes"] or 0)["id"])
    print_sizes(cluster, "after overwrites, a deletion and a split", counts)


def counting(cluster: Cluster, _: int) -> None:
    redis = ["--at", f"127.0.0.1:{cluster.redis_ports[0]}", "--clients", 50]
    data = cluster.folder / "perf.data"
    for title, workload, flags in [
        ("gets", "get", ["--clients", 256]),
        ("gets of one caller", "get", ["--clients", 1]),
        ("puts", "put", ["--clients", 256]),
        ("Redis GET", "redis", [*redis, "--reads", 100]),
        ("Redis GET in pipelines of 16", "redis", [*redis, "--reads", 100, "--pipeline", 16]),
    ]:
        load = bench(cluster, workload, "--keys", 10_000, "--warm-up", 0, "--seconds", 8, *flags)
        record = ["perf", "record", "--quiet", "--no-buildid", "-e", "cpu-clock", "-F", "1999", "-o", str(data)]
        subprocess.run([*record, "--pid", str(cluster.pids[0]), "--", *load], check=True, stdout=subprocess.DEVNULL)
        samples = subprocess.check_output(["perf", "script", "-i", data, "-F", "ip,sym,dso"], text=True).splitlines()
        own, clock = (sum(bool(names.search(line)) for line in samples) / len(samples) for names in [COUNTING, CLOCK])
        print(f"{title}: {own:.1%} for counting, and {clock:.1%} for all reads of the clock", flush=True)


def connections(cluster: Cluster, _: int) -> None:
    with contextlib.ExitStack() as stack:
        for numbers in [range(100), range(100, 10_000)]:
            for number in numbers:
                source = (f"127.1.{number // 250}.{number % 250 + 1}", 0)
                client = stack.enter_context(socket.create_connection(("127.0.0.1", cluster.redis_ports[0]), 10, source))
                client.sendall(b"GET absent\r\n")
                assert (reply := client.recv(200)) == b"$-1\r\n", reply
            status = Path(f"/proc/{cluster.pids[0]}/status").read_text()
            kib = int(status.split("RssAnon:")[1].split()[0])
            print(f"{numbers.stop:,} connections: {kib / 1024:.1f} MiB", flush=True)


def main() -> None:
    rows = {row.__name__: row for row in [sizes, counting, connections]}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", required=True)
    parser.add_argument("--keys", type=int, default=10_000_000)
    parser.add_argument("rows", nargs="*", metavar="ROW", choices=list(rows))
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    for name in options.rows or rows:
        with contextlib.ExitStack() as stack:
            rows[name](start_cluster(stack, options.nomad, 1, memory="4GiB"), options.keys)


if __name__ == "__main__":
    main()
