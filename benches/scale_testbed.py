"""The clusters, clients and timeline of one run of `scale.py`."""

import argparse
import contextlib
import json
import math
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from control_groups import Limits
from launcher import ClusterError, Launcher, wait_until
from local_cluster import LOOPBACK, MIB, Cluster, process_cpu_seconds
from scale_clients import ClientProcess, finish
from scale_rates import REPORTED_CLASSES, Interval, Threads, between, seconds_by_class

# Less data loads within seconds even under a quota.
BULK_LOAD_BYTES = 64 * MIB
OLD_NODES = slice(0, 3)
NEW_NODES = slice(3, None)
CLASS_SECONDS = "nodenomad_background_cpu_seconds_total"
STACK_DEPTH = "nodenomad_run_stack_depth"
WRITE_PACE = "nodenomad_write_pace_seconds"


class LimitedLauncher(Launcher):
    def __init__(self, nomad: str, directory: Path) -> None:
        super().__init__(nomad, directory)
        self.limits: dict[str, Limits] = {}

    def serve_line(self, name: str, flags: list[str]) -> list[str | Path]:
        return [*self.limits[name].command_prefix(), *super().serve_line(name, flags)]


@dataclass(frozen=True)
class Keys:
    count: int
    prefix: str = "bench/"


@dataclass
class Counters:
    time: float
    operations: float
    # The CPU seconds of each node, by process ID.
    cpu: list[dict[int, float]]
    threads: list[Threads]
    idle_seconds: float
    # The last series that each node has returned.
    metrics: list[dict[str, float]]

    def reported_seconds(self, node: int) -> dict[str, float]:
        series = self.metrics[node] if node < len(self.metrics) else {}
        return {name: series[key] for name in REPORTED_CLASSES if (key := f'{CLASS_SECONDS}{{class="{name}"}}') in series}


class Window:
    """The averages between two readings of the counters."""

    def __init__(self, first: Counters, last: Counters) -> None:
        self.end = last.time
        self.seconds = last.time - first.time
        self.rate = (last.operations - first.operations) / self.seconds
        self.idle_cores = (last.idle_seconds - first.idle_seconds) / self.seconds
        before = {pid: used for node in first.cpu for pid, used in node.items()}
        self.cores = [sum(used - before.get(pid, 0) for pid, used in node.items()) / self.seconds for node in last.cpu]
        earlier = {thread: used for node in first.threads for thread, used in node.items()}
        self._metrics = last.metrics
        self._classes = []
        for node, (cores, threads) in enumerate(zip(self.cores, last.threads)):
            start = first.reported_seconds(node)
            reported = {name: max(0, used - start.get(name, 0)) for name, used in last.reported_seconds(node).items()}
            self._classes.append(seconds_by_class(cores * self.seconds, earlier, threads, reported))

    def cpu_seconds(self, cpu_class: str, nodes: slice) -> float:
        return sum(node[cpu_class] for node in self._classes[nodes])

    def describe_node(self, node: int, quota: float) -> str:
        """The percentage of the quota that each class has used, and the signs of a backlog."""
        percents = {name: round(100 * used / self.seconds / (quota or 1)) for name, used in self._classes[node].items()}
        parts = [f"{name} {percent}" for name, percent in percents.items() if percent]
        parts.append(f"| runs {self._metrics[node].get(STACK_DEPTH, 0):.0f}")
        if pace := self._metrics[node].get(WRITE_PACE):
            parts.append(f"| throttled {pace * 1000:.0f} ms")
        return " ".join(parts)


def read_threads(pid: int) -> Threads:
    threads = {}
    for task in Path(f"/proc/{pid}/task").iterdir():
        # A thread can end before it is read.
        with contextlib.suppress(OSError):
            name, _, fields = (task / "stat").read_text().partition("(")[2].rpartition(")")
            threads[int(task.name)] = (name, sum(map(int, fields.split()[11:13])) / os.sysconf("SC_CLK_TCK"))
    return threads


def user_shards(cluster: Cluster) -> list[Any]:
    return list(cluster.run("shard", "ls")[1:])


def voters(shard: Any) -> set[int]:
    return {replica["node"] for replica in shard["replicas"] if replica["role"] == "voter"}


def node_mib(cluster: Cluster, shards: list[Any]) -> list[float]:
    return [sum(one["bytes"] or 0 for one in shards if node + 1 in voters(one)) / MIB for node in range(len(cluster.pids))]


def describe_migration(migration: Any) -> str:
    done, total = (migration[name] / MIB for name in ["bytes_done", "bytes_total"])
    notes = "".join(f", {note}" for name in ["check", "reason"] if (note := migration.get(name)))
    return "s{shard} n{source} > n{target}: {stage}, {state}".format(**migration) + f", {done:.0f} of {total:.0f} MiB{notes}"


def poll(cluster: Cluster, *args: str) -> Any:
    """The JSON output of a command, or `None` if the cluster does not respond in time."""
    result = subprocess.run(cluster.command(*args, "-ojson", "--timeout=3s"), capture_output=True)
    return json.loads(result.stdout) if result.returncode == 0 else None


def configure(cluster: Cluster, **settings: object) -> None:
    for name, value in settings.items():
        cluster.run("config", "set", name, value)


class Testbed:
    """All processes, control groups and files last as long as `stack`."""

    def __init__(self, stack: contextlib.ExitStack, options: argparse.Namespace, nomad: str, groups: dict[str, Path]) -> None:
        self.stack = stack
        self.options = options
        self.nomad = nomad
        self.driver: str = options.driver or nomad
        self.keys = Keys(options.keys)
        self.nodes: list[Limits] = []
        self.clients: list[ClientProcess] = []
        self.figures: dict[str, float] = {}
        self.windows: list[Window] = []
        # The time at which the first new node starts, or would start in a control.
        self.growth_started = math.inf
        self._groups = groups
        self._clusters: dict[Cluster, LimitedLauncher] = {}
        self._layouts: dict[Cluster, object] = {}
        # The cluster and the number of each node that has started, and the series that it last returned.
        self._members: dict[Limits, tuple[Cluster, int]] = {}
        self._series: dict[Limits, dict[str, float]] = {}
        self._started = time.monotonic()

    def log(self, text: str) -> None:
        print(f"{time.monotonic() - self._started:5.0f} s  {text}\n", end="", flush=True)

    def record(self, name: str, value: float) -> float:
        """Adds a figure to the summary. It is also printed at once, in case a later step fails."""
        self.figures[name] = value
        self.log(f"{name}: {value:,.2f}")
        return value

    def new_folder(self) -> Path:
        folder = Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="scale-")))
        if self.options.logs:
            self.stack.callback(self._keep_logs, folder)
        return folder

    def _keep_logs(self, folder: Path) -> None:
        target = self.options.logs / folder.name
        target.mkdir(parents=True)
        for log in folder.glob("*.log"):
            shutil.copy(log, target)
        self.log(f"the logs are in {target}")

    def new_limits(self) -> Limits:
        self.nodes.append(Limits(self.stack, self._groups, self.options.quota, self.options.memory_mib * MIB))
        return self.nodes[-1]

    def new_cluster(self) -> Cluster:
        launcher = LimitedLauncher(self.nomad, self.new_folder())
        launcher.node_environment = os.environ | {"NODENOMAD_MEMORY": f"{self.options.memory_mib}MiB"}
        cluster = Cluster(launcher, LOOPBACK)
        self._clusters[cluster] = launcher
        return cluster

    def start_cluster(self) -> Cluster:
        """Starts three nodes."""
        cluster = self.new_cluster()
        self.add_node(cluster)
        configure(cluster, **dict(setting.split("=", 1) for setting in self.options.set))
        self.grow(cluster, 3)
        self.wait_until_replicated(cluster)
        return cluster

    def wait_until_replicated(self, cluster: Cluster) -> None:
        wait_until("the replication of all shards", cluster.launcher.is_replicated, 600, 0.5)

    def add_node(self, cluster: Cluster) -> None:
        launcher = self._clusters[cluster]
        limits = launcher.limits[f"n{len(cluster.pids) + 1}"] = self.new_limits()
        # A node that is interrupted during its start must also end before its groups are removed.
        self.stack.push(launcher)
        cluster.start_node(self.stack)
        self._members[limits] = (cluster, len(cluster.pids) - 1)

    def grow(self, cluster: Cluster, nodes: int) -> None:
        while len(cluster.pids) < nodes:
            self.add_node(cluster)

    @contextlib.contextmanager
    def without_quotas(self) -> Iterator[None]:
        for node in self.nodes:
            node.enforce_quota(False)
        yield
        for node in self.nodes:
            node.enforce_quota(True)

    def command(self, server: Cluster | int, keys: Keys, *flags: str) -> list[str]:
        """The load for a cluster, or for the Redis server on a port."""
        if isinstance(server, Cluster):
            workload = ["get" if self.options.load == "gets" else "put", f"--context={server.launcher.admin_context}"]
        else:
            workload = ["redis", f"--at=127.0.0.1:{server}", "--reads=0"]
        values = [f"--value-bytes={self.options.value_bytes}", *(["--half-random"] if self.options.half_random else [])]
        return [self.driver, "bench", *workload, f"--keys={keys.count}", f"--prefix={keys.prefix}", *values, *flags]

    def fill(self, cluster: Cluster, keys: Keys) -> None:
        is_bulk = keys.count * self.options.value_bytes > BULK_LOAD_BYTES
        with self.without_quotas() if is_bulk else contextlib.nullcontext():
            subprocess.run(self.command(cluster, keys, "--load-only", "--timeout=2m"), check=True)
            if is_bulk:
                wait_until("compactions", lambda: cluster.metric("nodenomad_compaction_backlog_bytes") == 0, 1800, 2)

    def start_clients(self, commands: list[list[str]]) -> list[ClientProcess]:
        first = len(self.clients)
        for seed, command in enumerate(commands, first + 1):
            self.clients.append(ClientProcess(self.stack, [*command, f"--clients={self.options.clients}", f"--seed={seed}"]))
        for client in self.clients[first:]:
            client.wait_until_started()
        return self.clients[first:]

    def commands(self, clusters: list[Cluster], keys: Keys, rate: float = 0) -> list[list[str]]:
        """Spreads the client processes over the clusters or their gateways. A total `rate` of 0 is unlimited."""
        servers: list[Cluster | int] = [*clusters]
        if self.options.load == "redis":
            servers = [port for cluster in clusters for port in cluster.redis_ports]
        flags = [f"--rate={rate / self.options.processes}"] if rate else []
        return [self.command(servers[number % len(servers)], keys, *flags) for number in range(self.options.processes)]

    def start_load(self, cluster: Cluster, keys: Keys | None = None, rate: float = 0) -> list[ClientProcess]:
        """Replaces the current load."""
        finish(self.clients)
        return self.start_clients(self.commands([cluster], keys or self.keys, rate))

    def wait(self, seconds: float, until: Callable[[], bool] = lambda: False) -> bool:
        """Returns whether `until` became true in time. Fails if a node or a client exits."""
        deadline = time.monotonic() + seconds
        while not until():
            if (remaining := deadline - time.monotonic()) <= 0:
                return False
            time.sleep(min(remaining, self.options.interval))
            for launcher in self._clusters.values():
                launcher.check_running()
            for client in self.clients:
                client.check_running()
        return True

    def measure(self, seconds: float) -> Window:
        """Lets a phase run, and returns the averages of its last `--window` seconds."""
        self.wait(seconds - self.options.window)
        first = self._counters()
        self.wait(min(seconds, self.options.window))
        return Window(first, self._counters())

    def wait_for_timeline(self) -> None:
        """Waits until the timeline includes the present moment."""
        now = time.monotonic()
        if not self.wait(60 + self.options.interval, lambda: any(window.end >= now for window in self.windows)):
            raise ClusterError("the timeline has stopped")

    def rates(self, start: float, seconds: float = math.inf) -> list[Interval]:
        """The timeline so far, counted from `start`."""
        return between((Interval(one.end - one.seconds, one.end, one.rate) for one in self.windows), start, start + seconds)

    def _counters(self) -> Counters:
        cpu: list[dict[int, float]] = []
        threads: list[Threads] = []
        nodes = list(self.nodes)
        for node in nodes:
            cpu.append({})
            threads.append({})
            # A process can exit between the two readings.
            with contextlib.suppress(OSError):
                cpu[-1] = {pid: process_cpu_seconds(pid) for pid in node.pids()}
                threads[-1] = {thread: used for pid in cpu[-1] for thread, used in read_threads(pid).items()}
        idle_seconds = sum(map(int, Path("/proc/stat").read_text().split()[4:6])) / os.sysconf("SC_CLK_TCK")
        now, operations = time.monotonic(), sum(client.operations for client in self.clients)
        with ThreadPoolExecutor(len(nodes) + 1) as pool:
            return Counters(now, operations, cpu, threads, idle_seconds, list(pool.map(self._scrape, nodes)))

    def _scrape(self, node: Limits) -> dict[str, float]:
        if node in self._members:
            cluster, number = self._members[node]
            with contextlib.suppress(OSError):
                self._series[node] = cluster.scrape(number, CLASS_SECONDS, STACK_DEPTH, WRITE_PACE, timeout=2)
        return self._series.get(node, {})

    @contextlib.contextmanager
    def timeline(self) -> Iterator[None]:
        stopped = threading.Event()
        thread = threading.Thread(target=self._print_timeline, args=[stopped])
        thread.start()
        try:
            yield
        finally:
            stopped.set()
            thread.join()

    def _print_timeline(self, stopped: threading.Event) -> None:
        previous = self._counters()
        while not stopped.wait(previous.time + self.options.interval - time.monotonic()):
            current = self._counters()
            window = Window(previous, current)
            previous = current
            self.windows.append(window)
            use = " ".join(f"{100 * cores / (node.cores or 1):3.0f}" for cores, node in zip(window.cores, self.nodes))
            failed = sum(client.failed for client in self.clients)
            load = f"{window.rate:7,.0f}/s, {failed} failed | CPU % {use} | idle cores {window.idle_cores:.1f}"
            lines = [" | ".join([load, *map(self._poll_layout, list(self._clusters))])]
            if self.options.details:
                nodes = enumerate(self.nodes[: len(window.cores)])
                lines += [f"n{number + 1}: {window.describe_node(number, node.cores)}" for number, node in nodes]
                migrations = (one for cluster in list(self._clusters) for one in poll(cluster, "migrate", "ls") or [])
                lines += [describe_migration(one) for one in migrations if one["ended_at_ms"] is None]
            self.log(f"\n{'':13}".join(lines))

    def _poll_layout(self, cluster: Cluster) -> str:
        if (listed := poll(cluster, "shard", "ls")) is None:
            return "shards unknown"
        shards = listed[1:]
        layout = [(shard["id"], shard["epoch"], shard["leader"]) for shard in shards]
        has_changed = layout != self._layouts.get(cluster)
        self._layouts[cluster] = layout
        counts = " ".join(
            f"{sum(one['leader'] == node for one in shards)}/{sum(node in voters(one) for one in shards)}"
            for node in range(1, len(cluster.pids) + 1)
        )
        sizes = " ".join(f"{mib:.0f}" for mib in node_mib(cluster, shards))
        return f"shards {len(shards)} | leaders/voters {counts} | MiB {sizes}{' | changed' if has_changed else ''}"
