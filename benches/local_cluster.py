"""Starts local clusters for the benchmarks in this folder."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
import tomllib
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any


def free_port(kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


@contextlib.contextmanager
def running(command: list[str], log: Path, ready: str, env: Mapping[str, str] | None = None) -> Iterator[int]:
    """Runs a server, from when its output contains `ready` until the context ends. Yields its process ID."""
    env = {**os.environ, **(env or {})}
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output, env=env) as process:
        try:
            while ready not in log.read_text():
                if process.poll() is not None:
                    sys.exit(f"{command[0]} did not start:\n{log.read_text()}")
                time.sleep(0.05)
            yield process.pid
        finally:
            process.kill()


class Network:
    """Where the nodes run. This network is the loopback interface; `namespaces.py` has another."""

    def host(self, number: int) -> str:
        return "127.0.0.1"

    def at_node(self, number: int) -> contextlib.AbstractContextManager[None]:
        """Processes and sockets that the thread creates in this context are on the node's machine."""
        return contextlib.nullcontext()


LOOPBACK = Network()


@dataclass
class Cluster:
    nomad: str
    folder: Path
    pids: list[int]
    redis_ports: list[int]
    http_ports: list[int]
    memory: str
    # More environment variables for the nodes.
    env: Mapping[str, str] | None = None
    network: Network = LOOPBACK

    def http_address(self, number: int) -> str:
        return f"{self.network.host(number)}:{self.http_ports[number]}"

    def command(self, *args: object) -> list[str]:
        return [self.nomad, "-q", "-c", str(self.folder / "0" / "admin.toml"), *map(str, args)]

    def run(self, *args: object) -> Any:
        """Runs a command and returns its JSON output."""
        return json.loads(subprocess.check_output(self.command(*args, "-o", "json")) or "null")

    def stop(self) -> None:
        """Lets the nodes shut down. Without this, they are killed when the cluster's context ends."""
        for pid in self.pids:
            os.kill(pid, signal.SIGTERM)
        for pid in self.pids:
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)

    def metric(self, name: str) -> float:
        """Sums all series that start with `name` over all nodes."""
        total = 0.0
        for number in range(len(self.http_ports)):
            with urllib.request.urlopen(f"http://{self.http_address(number)}/metrics") as response:
                lines = response.read().decode().splitlines()
            total += sum(float(line.split()[-1]) for line in lines if line.startswith(name))
        return total

    def cpu_seconds(self, node: int | None = None) -> float:
        """The user and system time of all nodes so far, or of the node with this number."""
        # This is the clock ID of `clock_getcpuclockid`, which Python lacks. The times in /proc advance in steps of 10 ms.
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in (self.pids if node is None else [self.pids[node]]))

    def plaintext_context(self) -> Path:
        """The file of an SDK context without TLS."""
        path = self.folder / "sdk.toml"
        if not path.exists():
            exported = tomllib.loads(subprocess.check_output(self.command("context", "export", "--sdk"), text=True))
            path.write_text("".join(f"{name} = {json.dumps(exported[name])}\n" for name in ["gateways", "token"]))
        return path

    def disk_bytes(self, part: str) -> float:
        """The average size of the folder `part` in the data directories."""
        return sum(map(disk_bytes, self.folder.glob(f"*/{part}"))) / len(self.pids)

    def start_node(self, stack: contextlib.ExitStack, *flags: str, listen_port: int = 0) -> None:
        """Starts a node that lasts as long as `stack`. The first one creates the cluster, and the others join it."""
        number = len(self.pids)
        self.redis_ports.append(free_port())
        self.http_ports.append(free_port())
        command = [*flags, "--listen", f"{self.network.host(number)}:{listen_port}"]
        if number == 0:
            command += ["--bootstrap"]
        else:
            token = subprocess.check_output(self.command("token", "new", "-o", "raw"), text=True).strip()
            command += ["--join", json.loads((self.folder / "0" / "node.json").read_text())["quic"], "--token", token]
        self.pids.append(self._serve(stack, number, command))

    def kill_and_restart(self, stack: contextlib.ExitStack, number: int) -> None:
        os.kill(self.pids[number], signal.SIGKILL)
        os.waitid(os.P_PID, self.pids[number], os.WEXITED | os.WNOWAIT)
        address = json.loads((self.folder / str(number) / "node.json").read_text())["quic"]
        self.pids[number] = self._serve(stack, number, ["--listen", address])

    def _serve(self, stack: contextlib.ExitStack, number: int, flags: list[str]) -> int:
        command = [self.nomad, "serve", "--data", str(self.folder / str(number)), "--no-context", *flags]
        command += ["--memory", self.memory, "--http", self.http_address(number)]
        command += ["--redis", f"127.0.0.1:{self.redis_ports[number]}", "--redis-user", "admin"]
        with self.network.at_node(number):
            return stack.enter_context(running(command, self.folder / f"{number}.log", "ready:", self.env))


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
    env: Mapping[str, str] | None = None,
    network: Network = LOOPBACK,
) -> Cluster:
    """Starts a cluster that lasts as long as `stack`. `bootstrap` has more flags for the first node."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    cluster = Cluster(nomad, folder, [], [], [], memory, env, network)
    cluster.start_node(stack, *bootstrap)
    for _ in range(1, nodes):
        cluster.start_node(stack)
    while not is_replicated(cluster):
        time.sleep(0.2)
    return cluster


def is_replicated(cluster: Cluster) -> bool:
    if subprocess.run(cluster.command("status"), capture_output=True).returncode != 0:
        return False
    voters = [sum(replica["role"] == "voter" for replica in shard["replicas"]) for shard in cluster.run("shard", "ls")]
    return min(voters) >= min(3, len(cluster.pids))
