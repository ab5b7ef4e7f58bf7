#!/usr/bin/env python3
"""Compares the memory tier with the disk tier and with Redis, on one node each and in one run.

    cargo build --release --package nodenomad
    benches/memory_tier.py --nomad target/release/nomad --redis-server redis-server

Every measurement uses new servers on loopback ports, and the same client for all of them. Redis runs without
persistence and with `allkeys-lru`. The exit code is 1 if a target is missed. Needs Linux, for the resident memory.
"""

import argparse
import contextlib
import itertools
import json
import random
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

VALUE = b"v" * 1000
PIPELINE = 100
ZIPF_THETA = 0.99
MIB = 1 << 20


class Server:
    """A process that speaks the Redis protocol, and one connection to it."""

    def __init__(self, address, pid, context=None):
        self.address, self.pid, self.context = address, pid, context
        host, port = address.rsplit(":", 1)
        self.socket = socket.create_connection((host, int(port)))
        self.replies = self.socket.makefile("rb")

    def pipeline(self, commands):
        """Returns the replies. Nil is None, and an error ends the benchmark."""
        for_command = (
            b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%s\r\n" % (len(arg), arg) for arg in args) for args in commands
        )
        self.socket.sendall(b"".join(for_command))
        return [self.reply() for _ in commands]

    def reply(self):
        line = self.replies.readline()
        if line[:1] == b"$":
            return None if int(line[1:]) < 0 else self.replies.read(int(line[1:]) + 2)[:-2]
        if line[:1] not in (b"+", b":"):
            sys.exit(f"{self.address} replied {line!r}")
        return line[1:].strip()

    def resident_bytes(self):
        status = Path(f"/proc/{self.pid}/status").read_text()
        return 1024 * int(status.split("RssAnon:")[1].split()[0])


@contextlib.contextmanager
def process(command, **options):
    with subprocess.Popen(command, **options) as child:
        try:
            yield child
        finally:
            child.terminate()


@contextlib.contextmanager
def nomad(options, max_mib):
    """Starts a node. With `max_mib`, the prefix `cache/` is in the memory tier; without it, no class exists."""
    with process([options.nomad, "up", "--temporary", "-q", "-o", "jsonl"], stdout=subprocess.PIPE) as child:
        addresses = json.loads(child.stdout.readline())
        context = addresses["context"]
        if max_mib:
            arguments = ["class", "set", "cache/", "ephemeral", "ttl=24h", f"max={max_mib}MiB"]
            subprocess.run([options.nomad, "-c", context, "-qy", *arguments], check=True, stdout=subprocess.DEVNULL)
        pid = json.loads((Path(context).parent / "n1" / "node.json").read_text())["pid"]
        yield Server(addresses["redis_url"].removeprefix("redis://"), pid, context)


@contextlib.contextmanager
def redis(options, max_mib):
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    command = [options.redis_server, "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--appendonly", "no"]
    command += ["--maxmemory", str(max_mib * MIB), "--maxmemory-policy", "allkeys-lru"]
    with process(command, stdout=subprocess.PIPE) as child:
        if not any(b"Ready to accept" in line for line in child.stdout):
            sys.exit("redis-server did not start")
        yield Server(f"127.0.0.1:{port}", child.pid)


def chunks(numbers):
    keys = (b"cache/%010d" % number for number in numbers)
    return iter(lambda: list(itertools.islice(keys, PIPELINE)), [])


def memory_growth(server, keys):
    """Writes distinct keys, and returns the highest growth of the resident memory, in bytes."""
    # The first requests allocate buffers whose size does not depend on the number of keys.
    for _ in range(100):
        server.pipeline([(b"SET", b"cache/warm-up", VALUE)] * PIPELINE)
    before = highest = server.resident_bytes()
    for chunk in chunks(range(keys)):
        server.pipeline([(b"SET", key, VALUE) for key in chunk])
        highest = max(highest, server.resident_bytes())
    return highest - before


def hit_rate(server, trace):
    """Reads each key and writes it after a miss. The first half of the trace warms the cache."""
    hits = []
    for chunk in chunks(trace):
        values = server.pipeline([(b"GET", key) for key in chunk])
        server.pipeline([(b"SET", key, VALUE) for key, value in zip(chunk, values) if value is None])
        hits += [value is not None for value in values]
    measured = hits[len(hits) // 2 :]
    return 100 * sum(measured) / len(measured)


def throughput(options, server, *arguments):
    command = [options.nomad, "bench", *arguments, "--prefix", "cache/", "--value-bytes", "64", "-q", "-o", "json"]
    command += ["--seconds", str(options.seconds), "--keys", "10000"]
    command += ["--at", server.address] if arguments[0] == "redis" else ["-c", server.context]
    report = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    if report["errors"] or report["unknown"]:
        sys.exit(f"operations failed in {' '.join(command)}")
    return report["ops_per_s"]


def measurements(options):
    """Yields a name, the measured values, the target, and whether it is met."""
    size = options.max_mib
    keys = 10 * size * MIB // len(VALUE)

    def on(start, max_mib, measure):
        with start(options, max_mib) as server:
            return measure(server)

    ours, theirs = (on(start, size, lambda server: memory_growth(server, keys)) / MIB for start in (nomad, redis))
    values = f"{ours:.1f} MiB, Redis {theirs:.1f} MiB"
    yield "memory after 10 x max", values, f"within 20% of {size} MiB", abs(ours - size) <= 0.2 * size

    weights = list(itertools.accumulate(rank**-ZIPF_THETA for rank in range(1, keys + 1)))
    trace = random.Random(options.seed).choices(range(keys), cum_weights=weights, k=4 * keys)
    ours, theirs = (on(start, size, lambda server: hit_rate(server, trace)) for start in (nomad, redis))
    yield "Zipf hit rate", f"{ours:.1f}%, Redis {theirs:.1f}%", "at most 5 points below Redis", ours >= theirs - 5

    ours, disk = (on(nomad, max_mib, lambda server: throughput(options, server, "put")) for max_mib in (size, None))
    yield "native puts/s", f"{ours:,.0f}, disk tier {disk:,.0f}", "2.5 x the disk tier", ours >= 2.5 * disk

    def pipelined(server):
        return throughput(options, server, "redis", "--pipeline", str(PIPELINE), "--clients", "16")

    ours, disk, theirs = on(nomad, size, pipelined), on(nomad, None, pipelined), on(redis, size, pipelined)
    values = f"{ours:,.0f}, disk tier {disk:,.0f}, Redis {theirs:,.0f}"
    yield "pipelined SET and GET/s", values, "300,000 or 70% of Redis", ours >= min(300_000, 0.7 * theirs)

    if options.baseline:
        earlier = argparse.Namespace(**{**vars(options), "nomad": options.baseline})
        for workload in ("put", "get"):
            pairs = [[unclassed(program, workload) for program in (options, earlier)] for _ in range(3)]
            ours, theirs = (sorted(rates)[1] for rates in zip(*pairs))
            values = f"{ours:,.0f}, baseline {theirs:,.0f}"
            yield f"{workload}s/s without a class", values, "at most 3% lower", ours >= 0.97 * theirs


def unclassed(options, workload):
    """Measures a node through `nomad serve`, which earlier releases have too."""
    with tempfile.TemporaryDirectory() as data:
        command = [options.nomad, "serve", "--data", data, "--bootstrap", "--listen", "127.0.0.1:0", "--no-context"]
        with process(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as child:
            child.stdout.readline()
            return throughput(options, argparse.Namespace(context=f"{data}/admin.toml"), workload)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", default="target/release/nomad", help="the executable to measure")
    parser.add_argument("--redis-server", default="redis-server")
    parser.add_argument("--baseline", help="an earlier executable, to compare the speed of keys without a class")
    parser.add_argument("--max-mib", type=int, default=128, help="`max` of the class, and `maxmemory` of Redis")
    parser.add_argument("--seconds", type=float, default=10, help="duration of each throughput measurement")
    parser.add_argument("--seed", type=int, default=1)
    missed = False
    for name, values, target, is_met in measurements(parser.parse_args()):
        print(f"{name}: {values} ({'met' if is_met else 'MISSED'}: {target})", flush=True)
        missed |= not is_met
    sys.exit(int(missed))


if __name__ == "__main__":
    main()
