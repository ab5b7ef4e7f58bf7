"""Local clusters, with the measurements that the benchmarks in this folder take of them."""

import argparse
import contextlib
import json
import math
import os
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from launcher import ClusterError, Launcher, Server, free_port, wait_until

MIB = 1 << 20


@contextlib.contextmanager
def running(command: list[str], log: Path, ready: str) -> Iterator[int]:
    """Runs a server, from when its output contains `ready` until the context ends. Yields its process ID."""
    with Server(command, log) as server:
        server.wait_until_ready(lambda: ready in server.output(), math.inf)
        yield server.pid


class Network:
    """Where the nodes run. This network is the loopback interface; `namespaces.py` has another."""

    def host(self, number: int) -> str:
        return "127.0.0.1"

    def at_node(self, number: int) -> contextlib.AbstractContextManager[None]:
        """Processes and sockets that the thread creates in this context are on the node's machine."""
        return contextlib.nullcontext()


LOOPBACK = Network()


class Cluster:
    """Nodes are numbered from 0."""

    def __init__(self, launcher: Launcher, network: Network) -> None:
        self.launcher = launcher
        self.network = network
        self.nomad = str(launcher.nomad)
        self.folder = launcher.directory
        self.pids: list[int] = []
        self.redis_ports: list[int] = []
        self.http_ports: list[int] = []

    def http_address(self, number: int) -> str:
        return f"{self.network.host(number)}:{self.http_ports[number]}"

    def command(self, *args: object) -> list[str]:
        return [self.nomad, "-q", "-c", str(self.launcher.admin_context), *map(str, args)]

    def run(self, *args: object) -> Any:
        """Runs a command and returns its JSON output."""
        return json.loads(subprocess.check_output(self.command(*args, "-o", "json")) or "null")

    def stop(self) -> None:
        """Lets the nodes shut down. Without this, they are killed when the cluster's context ends."""
        for node in self.launcher.running.values():
            node.terminate()
        for node in self.launcher.running.values():
            node.wait()

    def metric(self, name: str) -> float:
        """Sums all series that start with `name` over all nodes."""
        nodes = (self.scrape(number, name) for number in range(len(self.http_ports)))
        return sum((value for series in nodes for value in series.values()), 0.0)

    def scrape(self, number: int, *names: str, timeout: float | None = None) -> dict[str, float]:
        """The series of one node that start with one of `names`."""
        with urllib.request.urlopen(f"http://{self.http_address(number)}/metrics", timeout=timeout) as response:
            lines = response.read().decode().splitlines()
        return {series: float(value) for series, value in (line.rsplit(" ", 1) for line in lines if line.startswith(names))}

    def cpu_seconds(self, node: int | None = None) -> float:
        """The user and system time of all nodes so far, or of the node with this number."""
        return sum(process_cpu_seconds(pid) for pid in (self.pids if node is None else [self.pids[node]]))

    def plaintext_context(self) -> Path:
        """The file of an SDK context without TLS."""
        path = self.folder / "sdk.toml"
        if not path.exists():
            exported = self.launcher.export_context()
            path.write_text("".join(f"{name} = {json.dumps(exported[name])}\n" for name in ["gateways", "token"]))
        return path

    def start_node(self, stack: contextlib.ExitStack, *flags: str, listen_port: int = 0) -> None:
        """Starts a node that lasts as long as `stack`. The first one creates the cluster, and the others join it.

        A node whose address the launcher already knows is restarted from its data directory.
        """
        number = len(self.pids)
        self.redis_ports.append(free_port())
        self.http_ports.append(free_port())
        if f"n{number + 1}" in self.launcher.addresses:
            self.pids.append(0)
            self.restart(stack, number)
            return
        role = self.launcher.join_flags() if number else ["--bootstrap"]
        self.pids.append(self._serve(stack, number, f"--listen={self.network.host(number)}:{listen_port}", *role, *flags))

    def kill_and_restart(self, stack: contextlib.ExitStack, number: int) -> None:
        self.launcher.kill([f"n{number + 1}"])
        self.restart(stack, number)

    def restart(self, stack: contextlib.ExitStack, number: int) -> None:
        name = f"n{number + 1}"
        self.pids[number] = self._serve(stack, number, f"--listen={self.launcher.addresses[name]['quic']}")

    def _serve(self, stack: contextlib.ExitStack, number: int, *flags: str) -> int:
        flags += ("--http", self.http_address(number), f"--redis=127.0.0.1:{self.redis_ports[number]}", "--redis-user=admin")
        with self.network.at_node(number):
            return stack.enter_context(self.launcher.start_node(f"n{number + 1}", *flags)).pid


def process_cpu_seconds(pid: int) -> float:
    # This is the clock ID of `clock_getcpuclockid`, which Python lacks. The times in /proc advance in steps of 10 ms.
    return time.clock_gettime(~pid << 3 | 2)


def peak_memory_mib(pid: int) -> float:
    fields = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    if "VmHWM" not in fields:
        raise ClusterError("the node has exited; it may have exceeded the memory limit of its control group")
    return int(fields["VmHWM"].split()[0]) / 1024


def disk_bytes(folder: Path, suffix: str = "") -> int:
    """The space that the files under `folder` with this suffix use. A file with several hard links counts once."""
    blocks = {}
    for parent, _, names in os.walk(folder):
        for name in (name for name in names if name.endswith(suffix)):
            with contextlib.suppress(FileNotFoundError):
                status = os.stat(os.path.join(parent, name))
                blocks[status.st_ino] = status.st_blocks
    return sum(blocks.values()) * 512


def start_cluster(
    stack: contextlib.ExitStack,
    nomad: str,
    nodes: int,
    *bootstrap: str,
    memory: str = "2GiB",
    network: Network = LOOPBACK,
) -> Cluster:
    """Starts a cluster that lasts as long as `stack`. `bootstrap` has more flags for the first node."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    launcher = stack.enter_context(Launcher(nomad, folder))
    launcher.timeout = math.inf
    # Profilers and allocators take their settings from the environment.
    launcher.environment = dict(os.environ)
    launcher.node_environment = {**os.environ, "NODENOMAD_MEMORY": memory}
    cluster = Cluster(launcher, network)
    cluster.start_node(stack, *bootstrap)
    for _ in range(1, nodes):
        cluster.start_node(stack)
    wait_until("the replication of all shards", launcher.is_replicated, math.inf)
    return cluster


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


def start_redis(stack: contextlib.ExitStack, *flags: str, program: str = "redis-server") -> tuple[int, int]:
    """Starts Redis, Valkey or Kvrocks, which syncs its log before it acknowledges a write. Returns its port and process ID."""
    folder, port = Path(stack.enter_context(tempfile.TemporaryDirectory())), free_port()
    command = [program, "--port", str(port), "--bind", "127.0.0.1", "--dir", str(folder)]
    if Path(program).name == "kvrocks":
        command += ["--log-dir", "stdout", "--rocksdb.compression", "lz4", "--rocksdb.write_options.sync", "yes"]
    else:
        command += ["--save", "", "--appendonly", "yes", "--appendfsync", "always", "--maxmemory", "2gb"]
    return port, stack.enter_context(running([*command, *flags], folder / "log", "Ready to accept"))
