"""A rolling upgrade under load, from the executable that PREVIOUS_NOMAD names. The nightly workflow runs this file.

`tests/process/upgrade.rs` covers the releases whose data is kept. This test takes the latest release, whichever it is.
"""

import itertools
import json
import os
from pathlib import Path

from namespaces import Host, Network, Process, wait_until


def test_a_rolling_upgrade_and_a_rollback_lose_no_write(nomad: Path, network: Network, tmp_path: Path) -> None:
    previous = Path(os.environ["PREVIOUS_NOMAD"]).resolve()
    hosts = [network.add_host(name) for name in ("n1", "n2", "n3")]
    client = network.add_host("client")
    # Applications keep the old client during an upgrade.
    admin: list[str | Path] = [previous, "--context", tmp_path / "n1/admin.toml", "--yes"]

    def start(host: Host, program: Path, *options: str) -> Process:
        settings = [f"--data={tmp_path / host.name}", f"--listen={host.address}:7300", "--no-context"]
        node = host.start([program, "serve", *settings, *options])
        node.wait_until(lambda: "ready: node " in node.output(), f"{host.name} is ready")
        return node

    def is_healthy() -> bool:
        if client.run([*admin, "status"], check=False).returncode != 0:
            return False
        shards = json.loads(client.run([*admin, "shard", "ls", "--output=json"]).stdout)
        return all(sum(replica["role"] == "voter" for replica in shard["replicas"]) == 3 for shard in shards)

    nodes = [start(hosts[0], previous, "--bootstrap")]
    for host in hosts[1:]:
        token = client.run([*admin, "token", "new", "--output=raw"]).stdout.strip()
        nodes.append(start(host, previous, "--join=n1:7300", f"--token={token}"))
    wait_until(is_healthy, "every shard has three voters")

    steps = itertools.count()

    def replace(index: int, program: Path) -> None:
        prefix = f"--prefix={next(steps)}/"
        load = ["put", "--keys=100", "--clients=4", "--rate=50", "--warm-up=0", "--seconds=8", "--verify"]
        bench = client.start([*admin, "bench", *load, prefix])
        first_key = [*admin, "range", prefix, "--limit=1", "--output=jsonl"]
        bench.wait_until(lambda: client.run(first_key, check=False).stdout, "the load has begun")
        assert nodes[index].stop() == 0
        nodes[index] = start(hosts[index], program)
        assert bench.wait() == 0, bench.output()
        wait_until(is_healthy, "the cluster is healthy")

    client.run([*admin, "upgrade", "hold"])
    client.run([*admin, "kv", "put", "/before", "the upgrade"])
    replace(0, nomad)
    replace(0, previous)
    for index in range(3):
        replace(index, nomad)
    admin[0] = nomad
    client.run([*admin, "upgrade", "finish"])
    assert json.loads(client.run([*admin, "upgrade", "--output=json"]).stdout)["state"] == "newest"
    assert client.run([*admin, "kv", "get", "/before"]).stdout == "the upgrade"
