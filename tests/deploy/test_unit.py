"""The unit's sandbox allows what a node does. No systemd enforces it here, so the test compares it with a trace."""

import re
from pathlib import Path

from artifacts import DEPLOY, run
from namespaces import Network, wait_until

UNIT = dict(re.findall(r"(?m)^(\w+)=(.*)$", (DEPLOY / "debian/nodenomad.service").read_text()))


def system_calls(name: str) -> set[str]:
    """Expands a name of `SystemCallFilter`, which can be a group of groups."""
    if not name.startswith("@"):
        return {name}
    members = [line.strip() for line in run("systemd-analyze", "syscall-filter", name).splitlines()[1:]]
    return {call for member in members if member and not member.startswith("#") for call in system_calls(member)}


def test_the_sandbox_allows_every_call_of_a_node(executable: Path, network: Network, tmp_path: Path) -> None:
    host, data, trace = network.add_host("db1"), tmp_path / "data", tmp_path / "trace"
    # Without --advertise and --memory, the node inspects the machine.
    options = [f"--data={data}", "--listen=0.0.0.0:7300", "--redis=127.0.0.1:7379", "--bootstrap", "--no-context"]
    node = host.start(["strace", "--daemonize", "--follow-forks", f"--output={trace}", executable, "serve", *options])
    node.wait_until((data / "node.json").exists, "the node is ready")
    for command in ("kv put /greeting hello", "shard split 1 --at /m", "user password admin"):
        line: list[str | Path] = [executable, "-c", data / "admin.toml", "--yes", *command.split()]
        host.run(line, stdin="a password for this test\n")
    assert host.http_status("db1", 7300, "/metrics") == 200
    assert node.stop() == 0
    wait_until(lambda: re.search(rf"(?m)^{node.pid} +\+\+\+ exited", trace.read_text()), "the trace is complete")

    text = trace.read_text()
    used = set(re.findall(r"(?m)^\d+ +(\w+)\(", text))
    assert {"execve", "fdatasync"} <= used
    # ProtectClock also forbids reading the clock's state.
    assert used - (system_calls(UNIT["SystemCallFilter"]) - system_calls("@clock")) == set()
    assert set(re.findall(r"socket(?:pair)?\((AF_\w+)", text)) <= set(UNIT["RestrictAddressFamilies"].split())
