"""The clusters and the loads of `request_path.py`. A load runs once against one executable, and returns its figures."""

import contextlib
import json
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from local_cluster import LOOPBACK, Cluster, Network, start_cluster
from redis_gateway import result_of, start_load
from system_calls import counting_system_calls

WRITTEN_KEYS = 100_000
# Reads choose among fewer keys, because these must be loaded first.
READ_KEYS = 10_000
CLIENTS = 256
REDIS_CLIENTS = 50
GRAPH_CLIENTS = 64
GRAPH_VERTICES = 2_000
BATCHED_VERTICES = 100_000
DEGREE = 5
ADMIN_CONCURRENCY = 8
ADMIN_ATTEMPTS = 10
EXIT_CONFLICT = 5

CPU = "CPU µs/op"
RATE = "ops/s"
# The values of one run, by the title of their table and then by column.
Figures = dict[str, dict[str, float]]

PROCESSORS = sorted(os.sched_getaffinity(0))
NODE_PROCESSORS = PROCESSORS[len(PROCESSORS) // 2 :]
CLIENT_PROCESSORS = PROCESSORS[: max(1, len(PROCESSORS) // 2)]


@contextlib.contextmanager
def on_processors(processors: list[int]) -> Iterator[None]:
    """Processes that the thread starts in this context run only on these processors."""
    os.sched_setaffinity(0, processors)
    try:
        yield
    finally:
        os.sched_setaffinity(0, PROCESSORS)


class OwnProcessors(Network):
    """The loopback interface, with the nodes on one half of the processors."""

    def at_node(self, number: int) -> contextlib.AbstractContextManager[None]:
        return on_processors(NODE_PROCESSORS)


@dataclass(frozen=True)
class Shape:
    nodes: int = 3
    shards: int = 1
    network: Network = LOOPBACK


ONE_SHARD = Shape()
MANY_SHARDS = Shape(shards=64)
ONE_NODE = Shape(nodes=1)
PINNED = Shape(network=OwnProcessors())


def start(stack: contextlib.ExitStack, nomad: str, shape: Shape) -> Cluster:
    """Starts a cluster that neither splits its shards nor moves their leaders by itself."""
    cluster = start_cluster(stack, nomad, shape.nodes, network=shape.network)
    for setting in ["split_per_s", "merge_after_ms", "balance_leaders"]:
        cluster.run("config", "set", setting, 0)
    splitting = threading.Semaphore(ADMIN_CONCURRENCY)

    def divide(shard: int, first: int, count: int) -> None:
        """Splits the shard that holds `count` of the final shards, starting with the one numbered `first`."""
        if count == 1:
            return
        half = count // 2
        key = f"bench/k{WRITTEN_KEYS * (first + half) // shape.shards:012}"
        with splitting:
            administer(cluster, "shard", "split", shard, "--at", key)
            upper = next(other["id"] for other in cluster.run("shard", "ls") if other["start"] == key)
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(divide, [shard, upper], [first, first + half], [half, count - half]))

    # Splitting a replicated shard is much faster than replicating the shards of `--split-at`.
    divide(1, 0, shape.shards)
    place_leaders(cluster)
    if shape.shards > 1:
        # Otherwise the heartbeats of this cluster would take CPU time from the runs of the other executables.
        cluster.run("config", "set", "hibernate_after_ms", 500)
    return cluster


def administer(cluster: Cluster, *args: object) -> None:
    """Runs a command again if it conflicts with a concurrent change of the cluster metadata."""
    for _ in range(ADMIN_ATTEMPTS):
        result = subprocess.run(cluster.command("--yes", *args), capture_output=True, text=True)
        if result.returncode != EXIT_CONFLICT:
            break
    if result.returncode != 0:
        sys.exit(f"{cluster.nomad}: {result.stderr}")


def place_leaders(cluster: Cluster) -> None:
    """Lets the first node lead the meta shard and the first user shard, and spreads the other leaders evenly."""
    meta, *shards = cluster.run("shard", "ls")
    wanted = [(meta, 1), *((shard, number % len(cluster.pids) + 1) for number, shard in enumerate(shards))]
    moves = [(shard["id"], "--to", node) for shard, node in wanted if shard["leader"] != node]
    with ThreadPoolExecutor(ADMIN_CONCURRENCY) as pool:
        list(pool.map(lambda move: administer(cluster, "shard", "lead", *move), moves))


@dataclass
class Build:
    """An executable and its running clusters."""

    nomad: str
    # `sdk/go/internal/load`, built with the SDK that belongs to the executable.
    sdk_load: Path
    # The same program, in one build for all executables.
    shared_load: Path
    clusters: dict[Shape, Cluster] = field(default_factory=dict)
    # The rate of the previous run of each Redis command, which determines the number of requests in the next.
    redis_rates: dict[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class Usage:
    """The time, and what the nodes have used until then."""

    seconds: float
    cpu_seconds: float
    system_calls: int | None

    def per_operation(self, before: "Usage", operations: float) -> dict[str, float]:
        figures = {CPU: (self.cpu_seconds - before.cpu_seconds) * 1e6 / operations}
        if self.system_calls is not None and before.system_calls is not None:
            figures["syscalls/op"] = (self.system_calls - before.system_calls) / operations
        return figures


@dataclass(frozen=True)
class Run:
    build: Build
    seconds: float
    counts_system_calls: bool

    @contextlib.contextmanager
    def meter(self, cluster: Cluster) -> Iterator[Callable[[], Usage]]:
        with counting_system_calls(cluster.pids) if self.counts_system_calls else contextlib.nullcontext() as count:
            yield lambda: Usage(time.monotonic(), cluster.cpu_seconds(), count() if count else None)

    def measure(self, cluster: Cluster, load: Callable[[], Any]) -> dict[str, float]:
        """`load` returns a report in the format of `nomad bench`."""
        with self.meter(cluster) as usage:
            before = usage()
            report = load()
            figures = usage().per_operation(before, report["ops"])
        warn_of_failures(cluster, report)
        return {**figures, RATE: report["ops_per_s"], "p99 ms": report["latency_us"]["p99"] / 1000}


def warn_of_failures(cluster: Cluster, report: Any) -> None:
    if failed := report.get("errors", 0) + report.get("unknown", 0):
        print(f"warning: {failed} operations failed with {cluster.nomad}", file=sys.stderr)


def native(workload: str, clients: int, shape: Shape, run: Run) -> dict[str, float]:
    cluster = run.build.clusters[shape]
    # A get must reach every shard.
    keys = READ_KEYS if workload == "get" and shape.shards == 1 else WRITTEN_KEYS
    if workload == "get":
        cluster.run("bench", "get", "--keys", keys, "--load-only")
    flags = ["--clients", clients, "--keys", keys, "--seconds", run.seconds, "--warm-up", 0]
    return run.measure(cluster, lambda: cluster.run("bench", workload, *flags))


def redis(command: str, run: Run) -> dict[str, float]:
    """Sends all commands to the leader."""
    cluster = run.build.clusters[ONE_SHARD]
    rates = run.build.redis_rates
    keys = READ_KEYS if command == "get" else WRITTEN_KEYS

    def load(requests: int, *args: str) -> Any:
        result = result_of(start_load(cluster.redis_ports[0], REDIS_CLIENTS, requests, ["-r", str(keys), *args]))
        rates[command] = float(result["rps"])
        return {"ops": requests, "ops_per_s": rates[command], "latency_us": {"p99": float(result["p99_latency_ms"]) * 1000}}

    if command not in rates:
        if command == "get":
            # redis-benchmark chooses keys at random, so this sets 99% of them.
            load(5 * keys, "-P", "50", "-t", "set")
        load(2_000, "-t", command)
    requests = max(REDIS_CLIENTS, round(rates[command] * run.seconds))
    return run.measure(cluster, lambda: load(requests, "-t", command))


def http(workload: str, run: Run, clients: int = CLIENTS, keys: int = WRITTEN_KEYS) -> dict[str, float]:
    cluster = run.build.clusters[ONE_SHARD]
    program = run.build.sdk_load if workload == "sdk-put" else run.build.shared_load
    command = [str(program), f"-workload={workload}", f"-context={cluster.plaintext_context()}"]
    command += [f"-clients={clients}", f"-keys={keys}", f"-duration={run.seconds}s"]
    return run.measure(cluster, lambda: json.loads(subprocess.check_output(command)))


def vertex_get(run: Run) -> dict[str, float]:
    """Uses REST, because `nomad bench graph` does not measure this operation."""
    cluster = run.build.clusters[ONE_SHARD]
    file = cluster.folder / "vertices.jsonl"
    if not file.exists():
        vertices = ({"id": f"v{n}", "label": "item", "data": "x" * 64} for n in range(GRAPH_VERTICES))
        file.write_text("".join(json.dumps(vertex) + "\n" for vertex in vertices))
        cluster.run("graph", "create", "--graph", "/graph/")
        cluster.run("graph", "import", "--graph", "/graph/", file)
    return http("vertex-get", run, GRAPH_CLIENTS, GRAPH_VERTICES)


def graph_phases(run: Run, cluster: Cluster, vertices: int, until: str = "") -> tuple[dict[str, tuple[Usage, Usage]], Any]:
    """Runs `nomad bench graph`, or interrupts it at the phase `until`.

    Returns the usage at both ends of each phase but the last, and the report. The command announces its phases on stderr.
    """
    flags = ["--vertices", vertices, "--degree", DEGREE, "--clients", GRAPH_CLIENTS, "--keep", "-o", "json"]
    # The command has six timed phases, of which three are needed, and accepts only whole seconds.
    flags += ["--seconds", math.ceil(run.seconds / 2), "--prefix", f"/bench/graph-{time.time_ns()}/"]
    command = [argument for argument in cluster.command("bench", "graph", *flags) if argument != "-q"]
    starts: dict[str, Usage] = {}
    with (
        run.meter(cluster) as usage,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as bench,
    ):
        assert bench.stdout and bench.stderr
        for line in bench.stderr:
            verb, _, phase = line.strip().partition(" ")
            if verb not in ("loading", "measuring"):
                sys.stderr.write(line)
                continue
            starts[phase] = usage()
            if phase == until:
                bench.send_signal(signal.SIGINT)
        output = bench.stdout.read()
    if bench.returncode != 0 and until not in starts:
        raise subprocess.CalledProcessError(bench.returncode, command)
    usages = list(starts.values())
    return dict(zip(starts, zip(usages, usages[1:]))), json.loads(output or "null")


def single_graph_operations(run: Run) -> Figures:
    cluster = run.build.clusters[ONE_SHARD]
    phases, report = graph_phases(run, cluster, GRAPH_VERTICES)
    results = {result["name"]: result for result in report}
    titles = {"vertices, single": "vertex write", "edges, single": "edge write", "edge lists, single": "edge list"}
    figures = {}
    for phase, title in titles.items():
        before, after = phases[phase]
        result = results[phase]
        warn_of_failures(cluster, result)
        operations = result["per_s"] * (after.seconds - before.seconds)
        figures[title] = {**after.per_operation(before, operations), RATE: result["per_s"], "p99 ms": result["p99_us"] / 1000}
    return figures


def batched_graph_writes(run: Run) -> Figures:
    """Uses a new node, because the flushes of one load would slow the next."""
    with contextlib.ExitStack() as stack:
        cluster = start(stack, run.build.nomad, ONE_NODE)
        phases, _ = graph_phases(run, cluster, BATCHED_VERTICES, until="ordered edges, batched")
    figures = {}
    for phase, count in [("vertices, batched", BATCHED_VERTICES), ("edges, batched", BATCHED_VERTICES * DEGREE)]:
        before, after = phases[phase]
        figures[f"{phase}, one node"] = {**after.per_operation(before, count), RATE: count / (after.seconds - before.seconds)}
    return figures


def leader_cost(run: Run) -> dict[str, float]:
    """The CPU time of the leader alone, with one replica and with three."""
    alone = native("put", CLIENTS, ONE_NODE, run)
    cluster = run.build.clusters[ONE_SHARD]
    before = cluster.cpu_seconds(node=0)
    flags = ["--clients", CLIENTS, "--keys", WRITTEN_KEYS, "--seconds", run.seconds, "--warm-up", 0]
    report = cluster.run("bench", "put", *flags)
    leader = (cluster.cpu_seconds(node=0) - before) * 1e6 / report["ops"]
    warn_of_failures(cluster, report)
    return {
        "1: µs/put": alone[CPU],
        "3: µs/put": leader,
        "3 / 1": leader / alone[CPU],
        "1: puts/s": alone[RATE],
        "3: puts/s": report["ops_per_s"],
    }


def fairness(run: Run) -> dict[str, float]:
    """The p99 of a light user's puts, alone and while another user keeps the shard's queue full."""
    cluster = run.build.clusters[PINNED]
    context = cluster.folder / "light.toml"
    if not context.exists():
        cluster.run("user", "add", "light", "--role", "writer")
        cluster.run("user", "cert", "light", "--file", context)
    puts = ["bench", "put", "--keys", "1000", "--value-bytes", "1024", "-o", "json"]

    def light_p99(warm_up: float) -> float:
        flags = ["--clients", "16", "--rate", "200", "--warm-up", str(warm_up), "--seconds", str(run.seconds)]
        report = json.loads(subprocess.check_output([cluster.nomad, "-q", "-c", str(context), *puts, *flags]))
        warn_of_failures(cluster, report)
        return float(report["latency_us"]["p99"]) / 1000

    # The load starts before the light user's measurement, and ends after it.
    load = cluster.command(*puts, "--clients", 4096, "--connections", 2, "--warm-up", 0, "--seconds", run.seconds + 1.25)
    with on_processors(CLIENT_PROCESSORS):
        # For about ten seconds after the previous round's overload, syncs stall intermittently.
        alone = light_p99(warm_up=12)
        # With `nice`, the light user does not wait for a processor behind the load generator.
        with ThreadPoolExecutor(1) as pool:
            heavy = pool.submit(subprocess.check_output, ["nice", "-n", "10", *load])
            overloaded = light_p99(warm_up=1)
    report = json.loads(heavy.result())
    warn_of_failures(cluster, report)
    return {"alone": alone, "overloaded": overloaded, "factor": overloaded / alone, "heavy ops/s": report["ops_per_s"]}
