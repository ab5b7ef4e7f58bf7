"""A secure cluster of real processes on loopback ports."""

import json
import os
import shutil
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, TypeVar

from .patterns import Json

T = TypeVar("T")

_WAIT_MAX = 120


class ClusterError(Exception):
    """The cluster could not be brought into the state that a scenario needs."""


class Cluster:
    def __init__(self, nomad: Path, directory: Path, size: int) -> None:
        self.nodes = [f"n{number + 1}" for number in range(size)]
        self.nomad = nomad
        self.directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._addresses: dict[str, Json] = {}
        # The developer's own contexts and settings must not redirect any command to another cluster.
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("NODENOMAD_")}
        self.environment |= {"HOME": str(directory), "XDG_CONFIG_HOME": str(directory)}
        self.admin_context = directory / "n1" / "admin.toml"

    def start(self, split_at: Sequence[str]) -> None:
        self._start_node("n1", "--bootstrap", *(f"--split-at={key}" for key in split_at))
        token = self.command("token", "new", f"--uses={len(self.nodes) - 1}", "--output=raw").strip()
        for node in self.nodes[1:]:
            self._start_node(node, "--join", self._addresses["n1"]["quic"], "--token", token)
        self.command("config", "set", "value_max_bytes", "16MiB")
        wait("three replicas of every shard", self._replicated)
        # From now on, replicas move only when a scenario moves them.
        self.command("config", "set", "rebalance", "0")
        self.settle()

    def settle(self) -> None:
        wait("the migrations that have already started", self._migrations_settled)
        wait("a healthy cluster", self._healthy)

    def stop(self) -> None:
        self.kill(list(self._processes))
        for node in self.nodes:
            shutil.rmtree(self.directory / node, ignore_errors=True)

    def gateway(self, node: str) -> str:
        return str(self._addresses[node]["http"])

    def wait_for_token(self, token: str, *, is_valid: bool = True) -> None:
        """Waits until every gateway accepts a new token, or refuses a revoked one."""
        headers = {"Authorization": f"Bearer {token}"}
        wait(
            f"all gateways to {'accept' if is_valid else 'refuse'} a token",
            lambda: all(self._serves(node, "/v1/whoami", headers) == is_valid for node in self.nodes),
        )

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
        if killed := [node for node in self.nodes if node not in self._processes]:
            for node in killed:
                self._start_node(node)
            wait("a healthy cluster", self._healthy)

    def restart_one_by_one(self) -> None:
        """Follows the manual's procedure for a rolling restart."""
        for node in self.nodes:
            self.command("node", "can-stop", node, "--wait")
            self._processes[node].terminate()
            if (code := self._processes[node].wait(_WAIT_MAX)) != 0:
                raise ClusterError(f"{node} exited with {code} after SIGTERM:\n{self._log_tail(node)}")
            del self._processes[node]
            self.restart()

    def leader(self, key: str) -> str:
        leader = wait(f"a leader for the shard of {key}", lambda: self._shard(key)["leader"])
        return f"n{leader}"

    def move(self, key: str) -> None:
        """Moves the leading replica of the key's shard to the node that has none."""

        def attempt() -> bool:
            shard = self._shard(key)
            holders = {f"n{replica['node']}" for replica in shard["replicas"] if replica["role"] == "voter"}
            target = next((node for node in self.nodes if node not in holders), None)
            if target is None or shard["leader"] is None:
                return False
            self.command("migrate", f"--shard={shard['id']}", f"--from={shard['leader']}", f"--to={target}")
            return True

        wait(f"the migration of the shard of {key}", attempt)

    def command_line(self, nodes: Iterable[str], *arguments: str) -> list[str]:
        endpoints = [f"--endpoint={self._addresses[node]['quic']}" for node in nodes]
        return [str(self.nomad), f"--context={self.admin_context}", *endpoints, "--yes", *arguments]

    def command(self, *arguments: str) -> str:
        line = self.command_line(self._processes, *arguments)
        result = subprocess.run(line, env=self.environment, capture_output=True, text=True, timeout=_WAIT_MAX)
        if result.returncode != 0:
            raise ClusterError(f"`nomad {' '.join(arguments)}` failed: {result.stderr or result.stdout}")
        return result.stdout

    def _json(self, *arguments: str) -> Any:
        return json.loads(self.command(*arguments, "--output=json"))

    def _shard(self, key: str) -> Any:
        return next(s for s in self._json("shard", "ls")[1:] if s["start"] <= key < (s["end"] or "\U0010ffff"))

    def _replicated(self) -> bool:
        return all(sum(r["role"] == "voter" for r in shard["replicas"]) >= 3 for shard in self._json("shard", "ls"))

    def _migrations_settled(self) -> bool:
        return all(one["state"] not in ("running", "waiting") for one in self._json("migrate", "ls"))

    def _healthy(self) -> bool:
        """The status can come from the reports before a restart, so each node is also asked whether it is ready."""
        status = self._json("status")
        is_up = status["healthy"] and status["nodes_up"] == len(self.nodes)
        return bool(is_up) and all(self._serves(node, "/readyz", {}) for node in self.nodes)

    def _serves(self, node: str, path: str, headers: dict[str, str]) -> bool:
        try:
            with closing(HTTPConnection(self.gateway(node), timeout=_WAIT_MAX)) as connection:
                connection.request("GET", path, headers=headers)
                return connection.getresponse().status == 200
        except OSError as error:
            raise ClusterError(f"cannot get {path} from {node}: {error}") from error

    def _start_node(self, node: str, *arguments: str) -> None:
        data = self.directory / node
        line = [str(self.nomad), "serve", f"--data={data}", "--listen=127.0.0.1:0", "--no-context", "--memory=1GiB"]
        with open(self.directory / f"{node}.log", "ab") as log:
            process = subprocess.Popen([*line, *arguments], env=self.environment, stdout=log, stderr=log)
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

        wait(f"the start of {node}", started)
        if process.poll() is not None:
            raise ClusterError(f"{node} did not start:\n{self._log_tail(node)}")

    def _log_tail(self, node: str) -> str:
        return "\n".join((self.directory / f"{node}.log").read_text().splitlines()[-20:])


def wait(what: str, reached: Callable[[], T]) -> T:
    """Returns the first result that is true."""
    deadline = time.monotonic() + _WAIT_MAX
    last_error = ""
    while time.monotonic() < deadline:
        try:
            if result := reached():
                return result
        except ClusterError as error:
            last_error = f": {error}"
        time.sleep(0.25)
    raise ClusterError(f"timed out waiting for {what}{last_error}")
