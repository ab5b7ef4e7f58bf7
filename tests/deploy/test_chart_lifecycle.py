"""One release under steady writes, from its installation to the restore of its backup. `pytest -s` shows the steps."""

import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from application import FOUNDER, PREFIXES, Application, assert_stored
from artifacts import CHART
from kube import Namespace, Release, eventually

# Shortens only the pauses of Kubernetes. The nodes keep their default settings.
QUICK = {"statefulSet": {"spec": {"minReadySeconds": 1}}, "container": {"readinessProbe": {"periodSeconds": 1}}}


def test_no_acknowledged_write_is_lost(
    namespace: Namespace, pod_image: str, previous_pod_image: str, client: Path, pytestconfig: pytest.Config
) -> None:
    began = time.monotonic()
    release = Release(namespace, previous_pod_image)
    release.chart = Path(pytestconfig.getoption("--previous-chart") or CHART)
    release.deploy(merge=QUICK)
    application = Application(release)
    for prefix in PREFIXES[1:]:
        eventually(partial(split_last_shard, release, prefix), f"a shard starts at {prefix}")

    def finish(step: str) -> None:
        application.wait_for_writes()
        application.check_writes()
        writes = f"{len(application.acknowledged)} writes acknowledged, failed: {dict(Counter(application.failures))}"
        print(f"{time.monotonic() - began:4.0f} s: {step}; {writes}")

    with application.load():
        release.image = pod_image
        release.chart = CHART
        release.deploy()
        eventually(lambda: release.succeeds("upgrade", "finish", "--yes"), "the cluster version is raised")
        finish("installed and upgraded")

        founders = release.members()
        release.deploy(replicas=5)
        added = release.members().keys() - founders.keys()
        assert len(added) == 2
        eventually(lambda: move_majority(release, added), "the new nodes are the majority of a shard")
        finish("grew to five")

        namespace.run("helm", "rollback", release.name)
        release.wait_until_ready()
        assert all(len(voters(shard) - added) * 2 > len(voters(shard)) for shard in release.query("shard", "ls"))
        finish("rolled back to three")

        # The second release starts while the first one is repaired.
        second = Release(namespace, pod_image, "nodenomad2")
        second.apply(merge=QUICK)
        # The missing nodes stay members. This only shortens the wait until they lose their votes.
        release.nomad("config", "set", "silent_after_ms", "30s")
        [first] = [node for node, pod in founders.items() if pod == release.pod(0)]
        eventually(partial(vote_everywhere, release, set(founders)), "the missing nodes have lost their votes")
        release.nomad("node", "can-stop", f"n{first}", "--wait")
        release.wipe(0)
        release.wait_until_ready()
        eventually(lambda: first not in release.members(), f"n{first} is replaced")
        eventually(partial(vote_everywhere, release, release.members().keys() - added), "the new node votes")
        finish("replaced the first volume")

        backup = namespace.directory / "backup"
        before_backup = application.acknowledged.copy()
        application.command(client, "backup", "now", backup)
        second.wait_until_ready()
        Application(second).command(client, "restore", backup)
        assert_stored(second, before_backup)
        finish("restored into a second release")
    application.check_writes()
    for node in added:
        eventually(partial(release.succeeds, "node", "remove", f"n{node}", "--yes"), f"n{node} is removed")
    release.wait_until_healthy()


def vote_everywhere(release: Release, nodes: set[int]) -> bool:
    return all(voters(shard) == nodes for shard in release.query("shard", "ls"))


def voters(shard: Any) -> set[int]:
    return {replica["node"] for replica in shard["replicas"] if replica["role"] == "voter"}


def split_last_shard(release: Release, key: str) -> bool:
    [last] = [shard for shard in release.query(FOUNDER, "shard", "ls") if shard["end"] is None]
    return last["start"] == key or release.succeeds(FOUNDER, "shard", "split", f"s{last['id']}", f"--at={key}")


def move_majority(release: Release, nodes: set[int]) -> bool:
    """Returns whether all `nodes` vote in one user shard. If not, requests a move toward that."""
    shard = max((one for one in release.query("shard", "ls") if one["id"]), key=lambda one: len(voters(one) & nodes))
    missing = nodes - voters(shard)
    if missing:
        source = min(voters(shard) - nodes)
        release.succeeds("migrate", f"--shard={shard['id']}", f"--from=n{source}", f"--to=n{min(missing)}", "--yes")
    return not missing
