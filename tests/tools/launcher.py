"""Starts clusters of real processes for the tests and benchmarks in Python. Their folders have links to this file."""

import json
import os
import socket
import subprocess
import time
import tomllib
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

IS_FULL_SCALE = bool(os.environ.get("NODENOMAD_FULL_SCALE"))
# Seconds. Only a failing test waits this long. A node creates its first shards one by one.
TIMEOUT = 600 if IS_FULL_SCALE else 120


class ClusterError(Exception):
    """A server or a command failed, or a cluster did not reach the expected state."""


def free_port(kind: socket.SocketKind = socket.SOCK_STREAM) -> int:
    with socket.socket(type=kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def wait_until[T](what: str, reached: Callable[[], T], timeout: float = TIMEOUT, interval: float = 0.2) -> T:
    """Returns the first result that is true. A `ClusterError` counts as false."""
    deadline = time.monotonic() + timeout
    last_error = ""
    while time.monotonic() < deadline:
        try:
            if result := reached():
                return result
        except ClusterError as error:
            last_error = f": {error}"
        time.sleep(interval)
    raise ClusterError(f"timed out waiting for {what}{last_error}")


class Server(subprocess.Popen[bytes]):
    """A single process that appends its output to `log`. The end of a `with` block kills it."""

    def __init__(self, line: Sequence[str | Path], log: Path, environment: Mapping[str, str] | None = None) -> None:
        self._log = log
        with log.open("ab") as output:
            self._log_start = output.tell()
            super().__init__(line, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)

    def __exit__(self, *_: object) -> None:
        self.kill()
        self.wait()

    def output(self) -> str:
        return self._log.read_bytes()[self._log_start :].decode(errors="replace")

    def wait_until_ready(self, is_ready: Callable[[], bool], timeout: float = TIMEOUT) -> None:
        wait_until(f"a server to start; see {self._log}", lambda: self.poll() is not None or is_ready(), timeout, 0.05)
        self.check_running()

    def check_running(self) -> None:
        if self.poll() is not None:
            raise ClusterError(f"a server exited with {self.returncode}; {self._log} has:\n{self.output()[-4000:]}")


class Launcher:
    """A secure cluster, which the node `n1` creates. The end of a `with` block kills the nodes.

    The launcher passes only flags that every release has. Nodes listen on loopback unless they get `--listen=ADDRESS`.
    """

    timeout: float = TIMEOUT

    def __init__(self, nomad: Path | str, directory: Path) -> None:
        self.nomad = nomad
        self.directory = directory
        self.admin_context = directory / "n1" / "admin.toml"
        self.running: dict[str, Server] = {}
        # The `node.json` of each node's last start.
        self.addresses: dict[str, Any] = {}
        # The flags that a node gets at every start.
        self.flags: dict[str, list[str]] = defaultdict(list)
        # The developer's own contexts and proxy settings must not redirect any command.
        self.environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "XDG_CONFIG_HOME": str(directory)}
        self.node_environment = self.environment | {"NODENOMAD_MEMORY": "1GiB"}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.kill(self.running)

    def start_node(self, name: str, *flags: str) -> Server:
        line = self.serve_line(name, [*self.flags[name], *flags])
        node = self.running[name] = Server(line, self.directory / f"{name}.log", self.node_environment)
        node.wait_until_ready(lambda: "ready: node " in node.output(), self.timeout)
        self.addresses[name] = json.loads((self.directory / name / "node.json").read_text())
        return node

    def serve_line(self, name: str, flags: list[str]) -> list[str | Path]:
        listen = [] if any(flag.startswith("--listen=") for flag in flags) else ["--listen=127.0.0.1:0"]
        return [self.nomad, "serve", f"--data={self.directory / name}", "--no-context", *listen, *flags]

    def join_flags(self) -> list[str]:
        return ["--join", self.addresses["n1"]["quic"], "--token", self.command("token", "new", "-oraw").strip()]

    def form(self, size: int, *bootstrap: str) -> None:
        """Starts the nodes n1, n2 and so on. `bootstrap` has more flags for n1."""
        self.start_node("n1", "--bootstrap", *bootstrap)
        for number in range(2, size + 1):
            self.start_node(f"n{number}", *self.join_flags())

    def terminate(self, name: str) -> None:
        node = self.running[name]
        node.terminate()
        if node.wait(self.timeout) != 0:
            raise ClusterError(f"{name} exited with {node.returncode} after SIGTERM:\n{node.output()[-4000:]}")
        del self.running[name]

    def kill(self, names: Iterable[str]) -> None:
        for name in list(names):
            self.running[name].kill()
            self.running.pop(name).wait()

    def check_running(self) -> None:
        for node in self.running.values():
            node.check_running()

    def client_line(self) -> Sequence[str | Path]:
        return [self.nomad, f"--context={self.admin_context}", "--yes"]

    def command(self, *arguments: str, stdin: str = "") -> str:
        """Runs `nomad` as the administrator, and returns its output."""
        line = [*self.client_line(), *arguments]
        done = subprocess.run(line, env=self.environment, input=stdin.encode(), capture_output=True, timeout=TIMEOUT)
        if done.returncode != 0:
            raise ClusterError(f"`nomad {' '.join(arguments)}` failed: {(done.stderr or done.stdout).decode()}")
        return done.stdout.decode()

    def json(self, *arguments: str) -> Any:
        return json.loads(self.command(*arguments, "-ojson"))

    def export_context(self, *arguments: str) -> dict[str, Any]:
        return tomllib.loads(self.command("context", "export", "--sdk", *arguments))

    def voters(self) -> list[int]:
        """The number of voters of each shard."""
        return [sum(one["role"] == "voter" for one in shard["replicas"]) for shard in self.json("shard", "ls")]

    def is_healthy(self) -> bool:
        try:
            self.command("status")
        except ClusterError:
            return False
        return True

    def is_replicated(self) -> bool:
        # In a cluster of two nodes, a shard has one voter.
        return self.is_healthy() and min(self.voters()) >= (3 if len(self.running) >= 3 else 1)
