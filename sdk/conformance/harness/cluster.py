"""The cluster of the conformance tests, with the faults and migrations that scenarios can request."""

import shutil
from collections.abc import Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from .launcher import TIMEOUT, ClusterError, Launcher, wait_until


class Cluster(Launcher):
    def __init__(self, nomad: Path, directory: Path, size: int) -> None:
        super().__init__(nomad, directory)
        self.nodes = [f"n{number + 1}" for number in range(size)]

    def start(self, split_at: Sequence[str]) -> None:
        self.form(len(self.nodes), *(f"--split-at={key}" for key in split_at))
        self.command("config", "set", "value_max_bytes", "16MiB")
        wait_until("three replicas of every shard", lambda: min(self.voters()) >= 3)
        # From now on, replicas move only when a scenario moves them.
        self.command("config", "set", "rebalance", "0")
        self.settle()

    def settle(self) -> None:
        wait_until("the migrations that have already started", self._migrations_settled)
        wait_until("a healthy cluster", self._healthy)

    def stop(self) -> None:
        self.kill(self.running)
        for node in self.nodes:
            shutil.rmtree(self.directory / node, ignore_errors=True)

    def gateway(self, node: str) -> str:
        return str(self.addresses[node]["http"])

    def wait_for_token(self, token: str, *, is_valid: bool = True) -> None:
        """Waits until every gateway accepts a new token, or refuses a revoked one."""
        headers = {"Authorization": f"Bearer {token}"}
        wait_until(
            f"all gateways to {'accept' if is_valid else 'refuse'} a token",
            lambda: all(self._serves(node, "/v1/whoami", headers) == is_valid for node in self.nodes),
        )

    def restart(self) -> None:
        self.check_running()
        if killed := [node for node in self.nodes if node not in self.running]:
            for node in killed:
                self.start_node(node)
            wait_until("a healthy cluster", self._healthy)

    def restart_one_by_one(self) -> None:
        """Follows the manual's procedure for a rolling restart."""
        for node in self.nodes:
            self.command("node", "can-stop", node, "--wait")
            self.terminate(node)
            self.restart()

    def leader(self, key: str) -> str:
        leader = wait_until(f"a leader for the shard of {key}", lambda: self._shard(key)["leader"])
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

        wait_until(f"the migration of the shard of {key}", attempt)

    def client_line(self) -> list[str | Path]:
        return [*super().client_line(), *(f"--endpoint={self.addresses[node]['quic']}" for node in self.running)]

    def _shard(self, key: str) -> Any:
        return next(s for s in self.json("shard", "ls")[1:] if s["start"] <= key < (s["end"] or "\U0010ffff"))

    def _migrations_settled(self) -> bool:
        return all(one["state"] not in ("running", "waiting") for one in self.json("migrate", "ls"))

    def _healthy(self) -> bool:
        """The status can come from the reports before a restart, so each node is also asked whether it is ready."""
        status = self.json("status")
        is_up = status["healthy"] and status["nodes_up"] == len(self.nodes)
        return bool(is_up) and all(self._serves(node, "/readyz", {}) for node in self.nodes)

    def _serves(self, node: str, path: str, headers: dict[str, str]) -> bool:
        try:
            with closing(HTTPConnection(self.gateway(node), timeout=TIMEOUT)) as connection:
                connection.request("GET", path, headers=headers)
                return connection.getresponse().status == 200
        except OSError as error:
            raise ClusterError(f"cannot get {path} from {node}: {error}") from error
