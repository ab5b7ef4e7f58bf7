"""A secure cluster of real processes on loopback ports."""

import json
import os
import subprocess
import time
import tomllib
from collections.abc import Callable, Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from .patterns import Json

NODES = ("n1", "n2", "n3", "n4")
_WAIT_MAX = 120


class ClusterError(Exception):
    """The cluster could not be brought into the state that a scenario needs."""


class Cluster:
    def __init__(self, nomad: Path, directory: Path) -> None:
        self._nomad = nomad
        self._directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._addresses: dict[str, Json] = {}
        # The developer's own contexts and settings must not redirect any command to another cluster.
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("NODENOMAD_")}
        self._environment |= {"HOME": str(directory), "XDG_CONFIG_HOME": str(directory)}
        self.admin_context = directory / "n1" / "admin.toml"

    def start(self, split_at: Sequence[str]) -> None:
        self._start_node("n1", "--bootstrap", *(f"--split-at={key}" for key in split_at))
        token = self.command("token", "new", "--uses=3", "--output=raw").strip()
        for node in NODES[1:]:
            self._start_node(node, "--join", self._addresses["n1"]["quic"], "--token", token)
        self.command("config", "set", "value_max_bytes", "16MiB")
        _wait("three replicas of every shard", self._replicated)
        # From now on, replicas move only when a scenario moves them.
        self.command("config", "set", "rebalance", "0")
        _wait("the migrations that have already started", self._migrations_settled)
        _wait("a healthy cluster", self._healthy)

    def stop(self) -> None:
        self.kill(list(self._processes))

    def gateway(self, node: str) -> str:
        return str(self._addresses[node]["http"])

    def wait_for_token(self, token: str) -> None:
        """Waits until every gateway knows a new token. An SDK does not retry a call that is unauthenticated."""
        headers = {"Authorization": f"Bearer {token}"}
        _wait("the token at all gateways", lambda: all(self._serves(node, "/v1/whoami", headers) for node in NODES))

    def export_context(self, *arguments: str) -> Json:
        return tomllib.loads(self.command("context", "export", "--sdk", *arguments))

    def kill(self, nodes: Sequence[str]) -> None:
        for node in nodes:
            process = self._processes.pop(node)
            process.kill()
            process.wait()

    def restart(self) -> None:
        for node, process in self._processes.items():
            if process.poll() is not None:
                raise ClusterError(f"{node} exited by itself with {process.returncode}:\n{self._log_tail(node)}")
        if killed := [node for node in NODES if node not in self._processes]:
            for node in killed:
                self._start_node(node)
            _wait("a healthy cluster", self._healthy)

    def move(self, key: str) -> None:
        """Moves the leading replica of the key's shard to the node that has none."""

        def attempt() -> bool:
            shard = next(s for s in self._json("shard", "ls")[1:] if s["start"] <= key < (s["end"] or "\U0010ffff"))
            holders = {f"n{replica['node']}" for replica in shard["replicas"] if replica["role"] == "voter"}
            target = next((node for node in NODES if node not in holders), None)
            if target is None or shard["leader"] is None:
                return False
            self.command("migrate", f"--shard={shard['id']}", f"--from={shard['leader']}", f"--to={target}")
            return True

        _wait(f"the migration of the shard of {key}", attempt)

    def command(self, *arguments: str) -> str:
        endpoints = [f"--endpoint={self._addresses[node]['quic']}" for node in self._processes]
        line = [str(self._nomad), f"--context={self.admin_context}", *endpoints, "--yes", *arguments]
        result = subprocess.run(line, env=self._environment, capture_output=True, text=True, timeout=_WAIT_MAX)
        if result.returncode != 0:
            raise ClusterError(f"`nomad {' '.join(arguments)}` failed: {result.stderr or result.stdout}")
        return result.stdout

    def _json(self, *arguments: str) -> Any:
        return json.loads(self.command(*arguments, "--output=json"))

    def _replicated(self) -> bool:
        return all(sum(r["role"] == "voter" for r in shard["replicas"]) >= 3 for shard in self._json("shard", "ls"))

    def _migrations_settled(self) -> bool:
        return all(one["state"] not in ("running", "waiting") for one in self._json("migrate", "ls"))

    def _healthy(self) -> bool:
        """The status can come from the reports before a restart, so each node is also asked whether it is ready."""
        status = self._json("status")
        is_up = status["healthy"] and status["nodes_up"] == len(NODES)
        return bool(is_up) and all(self._serves(node, "/readyz", {}) for node in NODES)

    def _serves(self, node: str, path: str, headers: dict[str, str]) -> bool:
        try:
            with closing(HTTPConnection(self.gateway(node), timeout=_WAIT_MAX)) as connection:
                connection.request("GET", path, headers=headers)
                return connection.getresponse().status == 200
        except OSError as error:
            raise ClusterError(f"cannot get {path} from {node}: {error}") from error

    def _start_node(self, node: str, *arguments: str) -> None:
        data = self._directory / node
        line = [str(self._nomad), "serve", f"--data={data}", "--listen=127.0.0.1:0", "--no-context", "--memory=1GiB"]
        with open(self._directory / f"{node}.log", "ab") as log:
            process = subprocess.Popen([*line, *arguments], env=self._environment, stdout=log, stderr=log)
        self._processes[node] = process

        def started() -> bool:
            if process.poll() is not None:
                return True
            try:
                addresses = json.loads((data / "node.json").read_text())
            except (FileNotFoundError, ValueError):
                return False
            self._addresses[node] = addresses
            return bool(addresses["pid"] == process.pid)

        _wait(f"the start of {node}", started)
        if process.poll() is not None:
            raise ClusterError(f"{node} did not start:\n{self._log_tail(node)}")

    def _log_tail(self, node: str) -> str:
        return "\n".join((self._directory / f"{node}.log").read_text().splitlines()[-20:])


def _wait(what: str, reached: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _WAIT_MAX
    last_error = ""
    while time.monotonic() < deadline:
        try:
            if reached():
                return
        except ClusterError as error:
            last_error = f": {error}"
        time.sleep(0.25)
    raise ClusterError(f"timed out waiting for {what}{last_error}")
