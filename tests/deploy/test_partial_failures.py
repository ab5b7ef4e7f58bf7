"""An operator who follows the hints of `nomad doctor` gets from a partial failure back to a healthy cluster.

Each test starts five nodes on their own hosts, and prints the operator's session. Run pytest with `--capture=no` to see
it. The repair commands come from the hints, so a hint that does not work fails its test.
"""

import json
import random
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher import Launcher
from namespaces import Host, Network, wait_until

NODES = ["n1", "n2", "n3", "n4", "n5"]
# Shard 1 has the keys under `a/`, and shard 2 those under `z/`.
SPLIT_AT = "m"
# The replicas and leaders stay where the tests put them, unless a failure moves them.
SETTINGS = {"rebalance": "0", "balance_leaders": "0", "undo_window_ms": "0"}
TIMEOUT_S = 60
EXIT_DAMAGED = 7

Result = subprocess.CompletedProcess[str]


class Cluster(Launcher):
    """The nodes, whose hosts are named after their IDs, and the operator's machine."""

    def __init__(self, nomad: Path, network: Network, directory: Path) -> None:
        super().__init__(nomad, directory)
        self.timeout = TIMEOUT_S
        self.network = network
        self.rows: dict[str, str] = {}
        self._operator = network.add_host("operator")
        self._random = random.Random(1)

    def serve_line(self, name: str, flags: list[str]) -> list[str | Path]:
        host = self.network.host(name)
        return host.line(super().serve_line(name, [f"--listen={host.address}:7300", "--memory=512MiB", *flags]))

    def client_line(self) -> list[str | Path]:
        return self._operator.line(super().client_line())

    def run(self, line: str, *, stdin: str = "", check: bool = True) -> Result:
        """Runs a command line that starts with `nomad`."""
        env = {"NODENOMAD_CONTEXT": str(self.admin_context)}
        return self._operator.run([self.nomad, *line.split()[1:]], env=env, stdin=stdin, check=check)

    def show(self, line: str, *, code: int | None = 0) -> Result:
        """Runs a command as a part of the operator's session. `None` accepts any exit code."""
        result = self.run(line, check=False)
        print_command(line, result)
        assert code in (None, result.returncode), f"`{line}` exited with code {result.returncode}, not {code}"
        return result

    def diagnose(self, cause: str) -> str:
        """Repeats `nomad doctor` until a finding matches the pattern, and returns the finding's hint."""
        results: list[Result] = []
        pattern = re.compile(rf"{cause}.*\n  try: (?P<hint>.*)")

        def is_reported() -> bool:
            results.append(self.run("nomad doctor", check=False))
            return bool(pattern.search(results[-1].stdout))

        try:
            wait_until(is_reported, f"doctor reports: {cause}", TIMEOUT_S)
        finally:
            for result in results[-1:]:
                print_command("nomad doctor", result)
        assert results[-1].returncode == 1
        return next(pattern.finditer(results[-1].stdout))["hint"]

    def write(self, prefix: str) -> None:
        rows = {f"{prefix}{number:03}": self._random.randbytes(250).hex() for number in range(200)}
        self.run("nomad kv batch", stdin=json.dumps([{"key": key, "value": value} for key, value in rows.items()]))
        self.rows |= rows

    def wait_until_healthy(self) -> None:
        """Waits until `status` is green, and the shards have all the voters that the running nodes allow."""
        expected = [5 if len(self.running) == 5 else 3, 3, 3]

        def is_healthy() -> bool:
            return self.is_healthy() and self.voters() == expected

        try:
            wait_until(is_healthy, f"the cluster is healthy; see {self.directory}", TIMEOUT_S)
        except AssertionError:
            for line in ("nomad doctor", "nomad shard ls"):
                self.show(line, code=None)
            raise

    def assert_repaired(self) -> None:
        """Checks that the cluster becomes healthy, that every replica has all data, and that each shard is writable."""
        self.wait_until_healthy()
        self.show("nomad status")
        # A slow test machine causes warnings, and so does repaired damage, for a day.
        self.show("nomad doctor", code=None)
        findings = json.loads(self.run("nomad doctor -o json", check=False).stdout)
        assert [finding for finding in findings if finding["state"] == "bad"] == []
        for prefix in ("a/after/", "z/after/"):
            self.write(prefix)
        assert self.read("a/") | self.read("z/") == self.rows
        self.show("nomad shard scrub")

    def read(self, prefix: str) -> dict[str, str]:
        lines = self.run(f"nomad range --prefix {prefix} -o raw").stdout.splitlines()
        return dict(line.split("\t") for line in lines)


def print_command(line: str, result: Result) -> None:
    print(f"\n$ {line}\n{result.stdout}{result.stderr}[exit code {result.returncode}]", flush=True)


def command_in(hint: str) -> str:
    """Returns the command with which a hint ends."""
    assert "nomad " in hint, f"the hint names no command: {hint}"
    return hint[hint.rindex("nomad ") :]


def drop_packets(host: Host, *, source: Host) -> None:
    chain = f"chain input {{\ntype filter hook input priority 0\nip saddr {source.address} drop\n}}"
    host.run(["nft", "--file", "-"], stdin=f"table ip cut {{\n{chain}\n}}\n")


@pytest.fixture
def cluster(nomad: Path, network: Network, tmp_path: Path) -> Iterator[Cluster]:
    """Five voters of the meta shard. n1, n2 and n3 have both user shards, and n1 leads all shards."""
    with Cluster(nomad, network, tmp_path) as cluster:
        for name in NODES:
            network.add_host(name)
        cluster.start_node("n1", "--bootstrap", f"--split-at={SPLIT_AT}")
        for setting, value in SETTINGS.items():
            cluster.run(f"nomad config set {setting} {value} --yes")
        for names in (NODES[1:3], NODES[3:]):
            for name in names:
                cluster.start_node(name, *cluster.join_flags())
            cluster.wait_until_healthy()
        for prefix in ("a/before/", "z/before/"):
            cluster.write(prefix)
        yield cluster


def test_a_cut_link_is_named(cluster: Cluster, network: Network) -> None:
    ends = [network.host("n1"), network.host("n2")]
    for host, source in (ends, ends[::-1]):
        drop_packets(host, source=source)

    hint = cluster.diagnose(r"the link from n\d to n\d is down")
    cluster.show("nomad status", code=1)
    links = command_in(hint)
    cluster.show(links, code=1)
    states = cluster.run(f"{links} -o raw", check=False).stdout.splitlines()
    assert "1 2 down" in states
    assert {state for state in states if state.endswith("down")} <= {"1 2 down", "2 1 down"}
    cluster.write("a/during/")

    named = re.findall(r"\bn\d\b", hint)
    assert sorted(named) == ["n1", "n2"], hint
    for name in named:
        print(f"\n{name}# nft delete table ip cut")
        network.host(name).run(["nft", "delete", "table", "ip", "cut"])
    cluster.assert_repaired()


def test_a_scrub_finds_a_corrupt_follower(cluster: Cluster) -> None:
    # After a scrub, the follower has applied all rows. A clean shutdown then flushes them to a run file.
    cluster.run("nomad shard scrub s1")
    cluster.terminate("n3")
    cluster.start_node("n3")
    cluster.wait_until_healthy()
    assert json.loads(cluster.run("nomad shard show s1 -o json").stdout)["leader"] != 3
    run = max((cluster.directory / "n3/replicas").glob("s1-*/*.run"), key=lambda path: path.stat().st_size)
    with run.open("r+b") as file:
        content = file.read()
        middle = file.seek(len(content) // 2)
        file.write(bytes([content[middle] ^ 0xFF]))

    scrub = cluster.show("nomad shard scrub", code=EXIT_DAMAGED)
    assert "s1 on n3 is corrupt" in scrub.stderr
    assert "try: nomad doctor" in scrub.stderr
    hint = cluster.diagnose("n3: damage in s1")
    # The repair can be over already, and the hint then names no command.
    if "nomad " in hint:
        cluster.show(command_in(hint))
    assert "check the disk" in cluster.diagnose("n3: damage in s1 was repaired")
    cluster.assert_repaired()


def test_a_shard_that_has_lost_two_of_three_nodes_is_recovered(cluster: Cluster, network: Network) -> None:
    # Shard 2 keeps its quorum. Shard 1 loses its leader, but n1 has every write, because it led until now.
    cluster.run("nomad migrate --shard 2 --from 3 --to 4 --yes")
    cluster.run("nomad shard lead s1 --to n2")
    cluster.wait_until_healthy()
    for name in ("n2", "n3"):
        network.remove_host(network.host(name))
        cluster.kill([name])
        shutil.rmtree(cluster.directory / name)

    recover = command_in(cluster.diagnose("s1 has no quorum"))
    assert recover == "nomad shard recover s1 --lost n2 n3"
    cluster.show("nomad status", code=1)
    cluster.write("z/during/")
    plan = cluster.show(recover)
    assert "the replica on n1" in plan.stdout
    assert "nothing was changed; to recover, add --apply\n" in plan.stderr
    cluster.show(f"{recover} --apply --yes")
    cluster.show("nomad recover accept 1 --yes")
    cluster.assert_repaired()
