#!/usr/bin/env python3
"""Checks and measures what Redis applications need from a cluster: long queues, scripts, watches, failover and export.

    cargo build --release --package nodenomad
    benches/applications.py [--nomad BASELINE] --nomad target/release/nomad [SCENARIO ...]

Each run has three new nodes with one user shard. The script alternates between the executables, and exits with 1 if the
last one gives a wrong result or exceeds a bound. CPU times are the sum of all nodes. The bounds assume a release build.

Needs Linux, `redis-server` 7.2 on the path, Node.js, and the packages of tests/clients/package.json.
"""

import argparse
import contextlib
import functools
import itertools
import json
import math
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from failover import AFTER_SECONDS, Write, start_writer
from launcher import ClusterError, wait_until
from local_cluster import Cluster, add_setting_option, pin_leaders, start_cluster, start_redis
from redis_connection import RedisConnection
from rounds import Figures, Run, compare

CLIENTS = Path(__file__).resolve().parent.parent / "tests" / "clients"
# Indexes of nodes.
LEADER, FOLLOWERS, ALL_NODES = 0, [1, 2], [0, 1, 2]
PUSH_SCRIPT = "return redis.call('rpush', KEYS[1], ARGV[1])"
PAUSE_MS_MAX = 700
BULK_SECONDS_MAX = 3


@dataclass
class Trial:
    """One run of a scenario."""

    stack: contextlib.ExitStack
    cluster: Cluster
    scale: float
    figures: Figures = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)

    def scaled(self, size: int) -> int:
        return math.ceil(size * self.scale)

    def connect(self, node: int = FOLLOWERS[0]) -> RedisConnection:
        return RedisConnection(self.cluster.redis_ports[node])

    def check(self, condition: bool, message: str) -> None:
        if not condition:
            self.failures.append(message)

    def record(self, name: str, value: float, bound: float = math.inf) -> None:
        self.figures[name] = value
        self.check(value <= bound, f"{name}: {value:.2f} exceeds {bound}")

    @contextlib.contextmanager
    def cpu_time(self, name: str, operations: int, bound: float = math.inf) -> Iterator[None]:
        before = self.cluster.cpu_seconds()
        yield
        self.record(f"{name}, CPU ms each", (self.cluster.cpu_seconds() - before) * 1000 / operations, bound)

    def bullmq(self, step: str, jobs: int, nodes: list[int]) -> float:
        return run_bullmq(step, jobs, [self.cluster.redis_ports[node] for node in nodes])


def run_bullmq(step: str, jobs: int, ports: list[int]) -> float:
    """Runs a step of bullmq_backlog.js, which checks its own results. Returns the step's duration in seconds."""
    gateways = [f"127.0.0.1:{port}" for port in ports]
    environment = {**os.environ, "GATEWAYS": ",".join(gateways), "DOOMED": gateways[0]}
    return float(subprocess.check_output(["node", "bullmq_backlog.js", step, str(jobs)], cwd=CLIENTS, env=environment))


def bulk_step(step: str, trial: Trial) -> None:
    """One script handles thousands of jobs through a follower, while a producer uses the other follower."""
    trial.record("seconds", trial.bullmq(step, trial.scaled(2_000), FOLLOWERS), BULK_SECONDS_MAX)


def trim(trial: Trial) -> None:
    """One script deletes six keys for each completed job, of which five do not exist."""
    trial.record("seconds", trial.bullmq("trim", trial.scaled(20_000), FOLLOWERS))


def add_and_process(trial: Trial, *, size: int, nodes: list[int], processing: str = "process") -> None:
    jobs = trial.scaled(size)
    for name, step in [("addBulk", "add"), ("processing", processing)]:
        with trial.cpu_time(name, jobs):
            trial.record(f"{name}, jobs/s", jobs / trial.bullmq(step, jobs, nodes))


def leader_without_gateway(trial: Trial) -> None:
    """BullMQ works, and a long script succeeds beside a producer, if the leader runs without `--redis`."""
    launcher = trial.cluster.launcher
    launcher.terminate("n1")
    trial.cluster.pids[LEADER] = launcher.start_node("n1", f"--listen={launcher.addresses['n1']['quic']}").pid
    wait_until("a healthy cluster", launcher.is_replicated)
    pin_leaders(trial.cluster)
    add_and_process(trial, size=500, nodes=FOLLOWERS)
    bulk_step("drain", trial)


def queue_failover(trial: Trial) -> None:
    """Both followers push to one list while the leader is killed. The list must have each element once."""

    def connect(node: int) -> Write:
        connection = trial.connect(node)
        numbers = itertools.count()
        return lambda: bool(connection.call("RPUSH", "queue", f"{node} {next(numbers)}"))

    writers = [start_writer(trial.stack, f"pause at n{node + 1}", functools.partial(connect, node)) for node in FOLLOWERS]
    time.sleep(1)
    trial.cluster.launcher.kill(["n1"])
    time.sleep(AFTER_SECONDS)
    for finish in writers:
        for name, pause in finish().items():
            trial.record(name, pause, PAUSE_MS_MAX)
    elements = [element.split() for element in trial.connect().call("LRANGE", "queue", 0, -1)]
    for node in FOLLOWERS:
        numbers = [int(number) for writer, number in elements if int(writer) == node]
        trial.check(bool(numbers) and numbers == list(range(len(numbers))), f"a push through n{node + 1} is lost or repeated")


def default_user(trial: Trial) -> None:
    """`AUTH PASSWORD` authenticates the user `default`."""
    trial.cluster.launcher.command("user", "add", "default", "--role", "writer")
    trial.cluster.launcher.command("user", "password", "default", stdin="open sesame\n")
    replies = trial.connect(LEADER).pipeline([["AUTH", "open sesame"], ["CLIENT", "INFO"]])
    trial.check(replies[0] == b"OK" and b" user=default" in replies[1], f"AUTH and CLIENT INFO replied {replies}")
    with contextlib.suppress(ClusterError):
        trial.connect(LEADER).call("AUTH", "another password")
        trial.check(False, "AUTH accepted a wrong password")


def pipelined_scripts(trial: Trial) -> None:
    """Pipelined scripts share commits. A commit for each script would exceed the bound."""
    count = 500
    for place, node in [("leader", LEADER), ("follower", FOLLOWERS[0])]:
        connection = trial.connect(node)
        digest: str = connection.call("SCRIPT", "LOAD", PUSH_SCRIPT).decode()
        for command in [["RPUSH"], ["EVALSHA", digest, "1"]]:
            name = f"{command[0]} at a {place}"
            with trial.cpu_time(name, count, bound=0.5):
                lengths = connection.pipeline([[*command, name, number] for number in range(count)])
            trial.check(lengths == list(range(1, count + 1)), f"{name}: the commands did not run once each, in order")


def large_values(trial: Trial) -> None:
    """Measures commands whose cost in Redis does not depend on the size of the value."""
    connection = trial.connect()
    repeats = 40

    def measure(size: str, command: str, expected: object) -> None:
        with trial.cpu_time(f"{command.split()[0]}, {size}", repeats):
            replies = {connection.call(*command.split()) for _ in range(repeats)}
        trial.check(replies == {expected}, f"{command} replied {replies}")

    for size in map(trial.scaled, [5_000, 50_000]):
        chunks = [range(size)[first : first + 1_000] for first in range(0, size, 1_000)]
        connection.pipeline([["SADD", key, *chunk] for key in "ab" for chunk in chunks])
        measure(f"{size:,} members", "SINTERCARD 2 a b LIMIT 1", 1)
    for size in map(trial.scaled, [100_000, 1_000_000]):
        connection.call("SET", "s", random.Random(size).randbytes(size))
        for command, reply in {"EXISTS s": 1, "TTL s": -1, "TYPE s": b"string", "STRLEN s": size, "EXPIRE s 999": 1}.items():
            measure(f"{size:,} B", command, reply)


def watch(trial: Trial) -> None:
    """A watch reports each write of a plain value, also if the writes share a commit."""
    connection = trial.connect()
    trial.cluster.run("kv", "put", "start", "now")
    start = trial.cluster.run("kv", "get", "start")["ts_text"]
    command = trial.cluster.command("kv", "watch", "order", "--from", start, "-o", "jsonl")
    watcher = trial.stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    trial.stack.callback(watcher.kill)
    expected = ["new", "paid", "shipped", None, "again"]
    connection.pipeline([["SET", "order", value] if value else ["DEL", "order"] for value in expected])

    def swap(client: int) -> dict[str | None, str]:
        own = trial.connect(client % len(ALL_NODES))
        return {own.call("GETSET", "order", value).decode(): value for value in (f"{client}/{n}" for n in range(25))}

    # The pool has no `with` block, because that would wait for its threads beyond the deadline.
    successors = {old: new for swaps in ThreadPoolExecutor(8).map(swap, range(8)) for old, new in swaps.items()}
    while expected[-1] in successors:
        expected.append(successors.pop(expected[-1]))
    trial.check(len(expected) == 5 + 8 * 25, "the replies of GETSET do not form one sequence")
    connection.call("SET", "order", "end")
    values = (json.loads(line).get("value") for line in watcher.stdout or [])
    seen = list(iter(values.__next__, "end"))
    trial.check(seen == expected, f"the watch reported {len(seen)} of {len(expected)} writes, starting with {seen[:5]}")


def every_type(size: int) -> Iterator[Sequence[object]]:
    """Yields commands that have the same effect on every server."""
    yield ["MSET", "text", "value", "number", -12345, "empty", "", b"\xff\x00", bytes(range(256)), "long", "x" * 500_000]
    yield ["SETBIT", "bitmap", 1_000, 1]
    yield ["GEOADD", "places", 13.4, 52.5, "Berlin"]
    for count in [3, size]:
        numbers = range(1, count + 1)
        yield ["RPUSH", f"list:{count}", *numbers]
        yield ["SADD", f"integers:{count}", *numbers]
        yield ["SADD", f"set:{count}", *(f"member:{n}" for n in numbers)]
        yield ["HSET", f"hash:{count}", *(part for n in numbers for part in (f"field:{n}", n))]
        yield ["ZADD", f"zset:{count}", "-inf", "lowest", *(part for n in numbers for part in (n / 3, n))]
        yield from (["XADD", f"stream:{count}", f"{n}-1", f"field:{n % 3}", n] for n in numbers)
        yield ["XGROUP", "CREATE", f"stream:{count}", "group", 0]
        yield ["XREADGROUP", "GROUP", "group", "consumer", "COUNT", 2, "STREAMS", f"stream:{count}", ">"]
        yield ["XDEL", f"stream:{count}", "3-1"]
    yield from (["EXPIREAT", key, 4_000_000_000] for key in ["text", f"hash:{size}"])
    yield ["FUNCTION", "LOAD", "#!lua name=library\nredis.register_function('one', function() return 1 end)"]
    yield from (["SELECT", 5], ["SET", "text", "another database"], ["SELECT", 0])


def export(trial: Trial) -> None:
    """Redis loads an export with a list of 200 MB. It then equals the cluster, and a Redis that got the same commands."""
    cluster = trial.cluster
    source = trial.connect(LEADER)
    flags = ["--appendonly", "no", "--enable-debug-command", "local", "--sanitize-dump-payload", "yes"]
    reference = RedisConnection(start_redis(trial.stack, *flags)[0])
    for connection in [source, reference]:
        connection.pipeline(list(every_type(trial.scaled(3_000) + 3)))
        generator = random.Random(1)
        for _ in range(trial.scaled(200)):
            connection.call("RPUSH", "backlog", *(generator.randbytes(1_000) for _ in range(1_000)))
    # Equal HyperLogLogs can have different encodings, so the reference gets a copy.
    source.call("PFADD", "unique", "a", "b", "c")
    reference.call("SET", "unique", source.call("GET", "unique"))

    file = cluster.folder / "dump.rdb"
    started = time.monotonic()
    subprocess.run(cluster.command("redis", "export", file), check=True, stdout=sys.stderr)
    trial.record("export, s", time.monotonic() - started)
    trial.record("file, MB", file.stat().st_size / 1e6)
    port, _ = start_redis(trial.stack, *flags, "--dir", str(file.parent))
    loaded = RedisConnection(port)
    for command in ["DEBUG DIGEST", "EXPIRETIME text", "XPENDING stream:3 group", "FCALL one 0"]:
        trial.check(loaded.call(*command.split()) == reference.call(*command.split()), f"{command} differs after the export")
    started = time.monotonic()
    verify = cluster.command("redis", "import", f"127.0.0.1:{port}", "--all-databases", "--verify")
    subprocess.run(verify, check=True, stdout=sys.stderr)
    trial.record("--verify, s", time.monotonic() - started)


SCENARIOS: dict[str, Callable[[Trial], None]] = {
    "default-user": default_user,
    "watch": watch,
    "pipelined-scripts": pipelined_scripts,
    "large-values": large_values,
    "queue-failover": queue_failover,
    **{step: functools.partial(bulk_step, step) for step in ["due", "drain", "clean"]},
    "trim": trim,
    "leader-without-gateway": leader_without_gateway,
    "backlog": functools.partial(add_and_process, size=20_000, nodes=ALL_NODES, processing="process-beside-producers"),
    "export": export,
}
# These scenarios only compare executables, so they run only if they are named.
COMPARISONS: dict[str, Callable[[Trial], None]] = {
    f"cpu-{name}": functools.partial(add_and_process, size=1_000, nodes=nodes)
    for name, nodes in [("leader", [LEADER]), ("follower", FOLLOWERS[:1]), ("all", ALL_NODES)]
}


def run_trial(options: argparse.Namespace, name: str, nomad: str, failed: list[str], stack: contextlib.ExitStack) -> Figures:
    started = time.monotonic()
    signal.alarm(options.deadline)
    trial = Trial(stack, start_cluster(stack, nomad, len(ALL_NODES), memory=options.memory), options.scale)
    try:
        pin_leaders(trial.cluster, options.set if nomad == options.nomad[-1] else [])
        (SCENARIOS | COMPARISONS)[name](trial)
        trial.cluster.launcher.check_running()
    except (ClusterError, EOFError, OSError, subprocess.SubprocessError) as error:
        trial.failures.append(f"{type(error).__name__}: {error}")
        for node, server in trial.cluster.launcher.running.items():
            print(*(f"{node}: {line}" for line in server.output().splitlines()[-5:]), sep="\n", file=sys.stderr)
    signal.alarm(0)
    result = f"{'FAILED' if trial.failures else 'ok'}  {name}, {nomad} ({time.monotonic() - started:.0f} s)"
    print(result, *trial.failures, sep="\n    ", flush=True)
    if trial.failures and nomad == options.nomad[-1]:
        failed.append(name)
    return trial.figures


def miss_deadline(*_: object) -> None:
    raise TimeoutError("the run has exceeded --deadline")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nomad", action="append", required=True, help="the executable to run; can be repeated")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--scale", type=float, default=1, help="multiplies the numbers of jobs and the sizes of values")
    parser.add_argument("--deadline", type=int, default=300, help="seconds for each run [default: 300]")
    parser.add_argument("--memory", default="2GiB", help="the memory budget of each node [default: 2GiB]")
    add_setting_option(parser)
    parser.add_argument("scenarios", nargs="*", metavar="SCENARIO", help=", ".join(SCENARIOS | COMPARISONS))
    options = parser.parse_intermixed_args()
    if unknown := set(options.scenarios) - {*SCENARIOS, *COMPARISONS}:
        parser.error(f"unknown scenarios: {', '.join(sorted(unknown))}")
    if min(options.rounds, options.scale, options.deadline) <= 0:
        parser.error("--rounds, --scale and --deadline must be positive")
    signal.signal(signal.SIGALRM, miss_deadline)
    # Ends the servers, as ctrl-C does.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    failed: list[str] = []
    for name in options.scenarios or SCENARIOS:
        runs: dict[str, Run] = {nomad: functools.partial(run_trial, options, name, nomad, failed) for nomad in options.nomad}
        compare(name, runs, options.rounds)
    if failed:
        sys.exit(f"FAILED: {', '.join(failed)}")


if __name__ == "__main__":
    main()
