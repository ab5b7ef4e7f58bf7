"""`--peers 'exec:dig +short SRV ...'` forms a cluster and replaces nodes through the SRV records of dnsmasq.

It needs no root. Nodes resolve a record's target with the system's resolver, so every target is `localhost`, and the
nodes differ in their ports.
"""

import json
import shutil
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from namespaces import Process, wait_until
from programs import NOMAD, attempt, free_port, output

SERVICE = "_nodenomad._udp.db.test"


class Fleet:
    """A DNS server and nodes that query it, all on the loopback address."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self.directory = directory
        self._cleanup = cleanup
        self._ports: set[int] = set()
        self._started = 0
        self._dns: Process | None = None
        self._dns_port = self.new_port()
        self._dig = f"dig -r +short +time=1 +tries=1 @127.0.0.1 -p {self._dns_port} SRV {SERVICE}"
        (directory / "secret").write_text(output(NOMAD, "token", "secret"))

    def new_port(self) -> int:
        """Returns a port that is free for TCP and UDP, and that this fleet has not used."""
        while True:
            port = free_port()
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
                try:
                    udp.bind(("127.0.0.1", port))
                except OSError:
                    continue
            if port not in self._ports:
                self._ports.add(port)
                return port

    def publish(self, ports: list[int]) -> None:
        """Restarts dnsmasq with a record for each port. It reads no file, and forwards no query."""
        if self._dns is not None:
            self._dns.kill()
        isolation = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--bind-interfaces"]
        address = ["--listen-address=127.0.0.1", f"--port={self._dns_port}"]
        records = [f"--srv-host={SERVICE},localhost,{port}" for port in ports]
        self._dns = self._start("dnsmasq", "dnsmasq", *isolation, *address, *records)
        expected = {f"0 0 {port} localhost." for port in ports}
        self._dns.wait_until(
            lambda: set(attempt(*self._dig.split()).stdout.splitlines()) == expected, "dnsmasq serves the records"
        )

    def start_node(self, name: str, port: int, *options: str) -> Process:
        data = self.directory / name
        (data / "node.json").unlink(missing_ok=True)
        files = [f"--data={data}", f"--secret-file={self.directory / 'secret'}", "--no-context", "--memory=1GiB"]
        addresses = [f"--peers=exec:{self._dig}", f"--listen=127.0.0.1:{port}", f"--advertise=localhost:{port}"]
        return self._start(name, str(NOMAD), "serve", *files, *addresses, *options)

    def readiness(self, name: str) -> str:
        return attempt(NOMAD, "health", "--data", self.directory / name).stdout.strip()

    def command(self, port: int, line: str) -> list[str | Path]:
        return [NOMAD, "-c", self.directory / "a/admin.toml", f"--endpoint=127.0.0.1:{port}", "--yes", *line.split()]

    def is_replicated_on(self, port: int, nodes: set[int]) -> bool:
        """Whether these nodes are the voters of every shard, and the cluster is healthy."""
        result = attempt(*self.command(port, "shard ls -o json"))
        if result.returncode != 0:
            return False
        for shard in json.loads(result.stdout):
            if {replica["node"] for replica in shard["replicas"] if replica["role"] == "voter"} != nodes:
                return False
        return attempt(*self.command(port, "status")).returncode == 0

    def node_id(self, name: str) -> int:
        return int(json.loads((self.directory / name / "node.json").read_text())["node_id"])

    def _start(self, name: str, *line: str) -> Process:
        self._started += 1
        process = Process(line, self.directory / f"{self._started}-{name}.log")
        self._cleanup.callback(process.kill)
        return process


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as cleanup:
        yield Fleet(tmp_path, cleanup)


def test_a_cluster_forms_and_replaces_nodes_through_srv_records(fleet: Fleet) -> None:
    ports = {name: fleet.new_port() for name in "abc"}

    def wait_for_voters(nodes: set[int]) -> None:
        wait_until(lambda: fleet.is_replicated_on(ports["a"], nodes), f"the voters are {nodes}; see {fleet.directory}")

    # Nodes repeat the command until the DNS server is up, and found nothing without --bootstrap.
    nodes = {name: fleet.start_node(name, ports[name]) for name in "bc"}
    nodes["b"].wait_until(lambda: "it failed (exit status: 9)" in fleet.readiness("b"), "b reports that dig fails")
    fleet.publish(list(ports.values()))
    nodes["b"].wait_until(lambda: "needs --bootstrap" in fleet.readiness("b"), "b has read the records")
    nodes["a"] = fleet.start_node("a", ports["a"], "--bootstrap")
    wait_for_voters({1, 2, 3})
    output(*fleet.command(ports["a"], "kv put /greeting hello"))

    # A node with a new disk replaces the member that had its name.
    nodes["b"].wait_until((fleet.directory / "b/node.json").exists, "b is ready")
    nodes["c"].wait_until((fleet.directory / "c/node.json").exists, "c is ready")
    kept = fleet.node_id("c")
    nodes["b"].kill()
    shutil.rmtree(fleet.directory / "b")
    nodes["b"] = fleet.start_node("b", ports["b"])
    wait_for_voters({1, kept, 4})

    # A machine with a new name takes the place of another in the records.
    nodes.pop("c").kill()
    del ports["c"]
    ports["d"] = fleet.new_port()
    fleet.publish(list(ports.values()))
    nodes["d"] = fleet.start_node("d", ports["d"])
    nodes["d"].wait_until((fleet.directory / "d/node.json").exists, "d has joined")
    removal = fleet.command(ports["a"], f"node remove n{kept}")
    wait_until(lambda: attempt(*removal).returncode == 0, "c has been silent for long enough to be removed")
    wait_for_voters({1, 4, 5})

    # After all addresses have changed, only the records lead the members to each other.
    for node in nodes.values():
        node.kill()
    ports = {name: fleet.new_port() for name in ports}
    fleet.publish(list(ports.values()))
    for name, port in ports.items():
        fleet.start_node(name, port)
    wait_for_voters({1, 4, 5})
    assert output(*fleet.command(ports["d"], "kv get /greeting -o raw")).strip() == "hello"
