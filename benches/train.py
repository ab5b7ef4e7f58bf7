#!/usr/bin/env python3
"""Runs the training workload for profile-guided optimization. `deploy/release/build --pgo` calls it.

The compiler optimizes code that this workload does not reach for size, so it must cover every path whose speed matters.
Needs Linux, `redis-benchmark` and `h2load` (Debian: redis-tools and nghttp2-client).
"""

import argparse
import contextlib
import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

from local_cluster import Cluster, start_cluster

MIB = 1 << 20
NATIVE_WORKLOADS = ["put", "get", "mixed", "txn", "bank", "watch", "e"]
REDIS_COMMANDS = "incr,rpush,lpop,sadd,spop,zpopmin,lrange_100,mset"
VALUE = "v" * 128
RANDOM = "__rand_int__"
# The arguments of redis-benchmark, and the number of requests.
REDIS_LOADS = [
    (["-t", "set"], 30_000),
    (["-t", "get"], 60_000),
    (["-P", "16", "-t", "set"], 150_000),
    (["-P", "16", "-t", "get"], 300_000),
    (["incr", "counter"], 20_000),
    (["-P", "16", "set", "value", VALUE], 100_000),
    (["-P", "16", "incr", "counter"], 100_000),
    (["-t", "lpush"], 20_000),
    (["-t", "rpop"], 20_000),
    (["-t", "hset"], 15_000),
    (["zadd", "scores", RANDOM, f"member:{RANDOM}"], 10_000),
    (["hset", f"hash:{RANDOM}", "field", VALUE], 15_000),
    (["eval", "return redis.call('incr', KEYS[1])", "1", f"counter:{RANDOM}"], 10_000),
    (["eval", "redis.call('rpush', KEYS[1], 1) return redis.call('lpop', KEYS[1])", "1", "jobs"], 10_000),
    (["-t", REDIS_COMMANDS], 4_000),
]
DOCUMENTS = 50_000


def split_at(shards: int) -> list[str]:
    """The flags that divide the default keys of `nomad bench` evenly."""
    return [f"--split-at=bench/k{100_000 * part // shards:012}" for part in range(1, shards)]


def train_native(cluster: Cluster) -> None:
    for workload in NATIVE_WORKLOADS:
        for clients, seconds in [(4, 0.5), (128, 1.5)]:
            cluster.run("bench", workload, "--clients", clients, "--seconds", seconds, "--warm-up", 0)


def train_redis(cluster: Cluster) -> None:
    def load(port: int, clients: int, requests: int, args: list[str]) -> None:
        flags = map(str, ["-p", port, "-c", clients, "-n", requests, "-r", 100_000, "-d", len(VALUE), "--csv"])
        subprocess.run(["redis-benchmark", *flags, *args], stdout=subprocess.DEVNULL, check=True)

    for args, requests in REDIS_LOADS:
        for port, share in zip(cluster.redis_ports, [2, 8]):
            load(port, 32, requests // share, args)
    # Clients of all nodes contend for one list.
    parts = [(port, args) for port in cluster.redis_ports for args in [["lpush", "queue", VALUE], ["rpop", "queue"]]]
    with ThreadPoolExecutor(len(parts)) as pool:
        list(pool.map(lambda part: load(part[0], 66 // len(parts), 24_000 // len(parts), part[1]), parts))


def train_http(cluster: Cluster) -> None:
    token, body = cluster.run("user", "token", "admin")["token"], cluster.folder / "body"

    def send(path: str, data: bytes, *flags: str) -> None:
        body.write_bytes(data)
        command = ["h2load", "-n", "10000", "-c", "32", "-H", f"authorization: Bearer {token}", *flags]
        command += [*(["-d", str(body)] if data else []), f"http://127.0.0.1:{cluster.http_ports[0]}{path}"]
        output = subprocess.check_output(command, text=True)
        assert "status codes: 10000 2xx" in output, output

    send("/v1/kv?key=http", b"v" * 100, "--h1", "-H", ":method: PUT")
    send("/v1/kv?key=http", b"", "--h1")
    key, value = b"\x0a\x04http", b"\x12\x64" + b"v" * 100
    for method, message in [("Put", key + value), ("Get", key)]:
        frame = b"\0" + len(message).to_bytes(4, "big") + message
        send(f"/nomad.v1.Kv/{method}", frame, "-m", "4", "-H", "content-type: application/grpc", "-H", "te: trailers")


def train_queries(cluster: Cluster) -> None:
    documents = ({"name": f"user {n}", "age": n % 80, "city": f"city {n % 97}"} for n in range(DOCUMENTS))
    puts = (json.dumps({"key": f"/user/{n:09}", "value": json.dumps(it)}) + "\n" for n, it in enumerate(documents))
    subprocess.run(cluster.command("kv", "batch"), input="".join(puts).encode(), stdout=subprocess.DEVNULL, check=True)
    for query in [
        "SELECT city, count(*), sum(age) FROM '/user/' WHERE age > 25 GROUP BY city ORDER BY city",
        "SELECT name FROM '/user/' WHERE city = 'city 7' ORDER BY age LIMIT 100",
    ]:
        subprocess.run(cluster.command("query", query), stdout=subprocess.DEVNULL, check=True)
    cluster.run("bench", "graph", "--vertices", 5_000, "--seconds", 1)


def train_storage(cluster: Cluster) -> None:
    """Causes flushes, reads from the shard's file, a split, a backup and a restore."""
    cluster.run("config", "set", "memtable_bytes", 32 * MIB)
    cluster.run("bench", "mixed", "--prefix", "large/", "--keys", 20_000, "--value-bytes", 4096, "--seconds", 2)
    cluster.run("bench", "a", "--keys", 200_000, "--zipf", 0, "--seconds", 5)
    cluster.run("--yes", "shard", "split", 1)
    backups = cluster.folder / "backups"
    cluster.run("backup", "now", backups, "--prefix", "bench/")
    cluster.run("--yes", "restore", backups, "--prefix", "bench/", "--as", "restored/")


def train_memory_tier(cluster: Cluster) -> None:
    cluster.run("--yes", "class", "set", "cache/", "ephemeral", "ttl=1h", "max=16MiB")
    for workload in [["put"], ["redis", "--at", f"127.0.0.1:{cluster.redis_ports[0]}", "--pipeline", "16"]]:
        cluster.run("bench", *workload, "--prefix", "cache/", "--keys", 10_000, "--seconds", 1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("nomad", help="the instrumented executable")
    nomad = parser.parse_args().nomad
    for nodes, shards, steps in [
        (3, 1, [train_native, train_redis, train_http, train_storage, train_queries, train_memory_tier]),
        (3, 16, [train_native]),
        (1, 1, [train_native, train_redis]),
    ]:
        with contextlib.ExitStack() as stack:
            cluster = start_cluster(stack, nomad, nodes, *split_at(shards))
            for step in steps:
                print(f"nodes {nodes}, shards {shards}: {step.__name__}", flush=True)
                step(cluster)
            # A process writes its profile when it exits.
            cluster.stop()


if __name__ == "__main__":
    main()
