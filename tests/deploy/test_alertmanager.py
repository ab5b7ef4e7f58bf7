"""Checks the routes and the inhibitions with amtool and a real Alertmanager."""

import json
import re
from pathlib import Path

import pytest

from monitoring import MONITORING, rules
from namespaces import Network
from programs import output

CONFIG = MONITORING / "alertmanager.yml"


@pytest.mark.parametrize(("severity", "receiver"), [("page", "pager"), ("warn", "tickets"), ("info", "silent")])
def test_the_severity_selects_the_receiver(severity: str, receiver: str) -> None:
    found = output("amtool", "config", "routes", "test", f"--config.file={CONFIG}", f"severity={severity}")
    assert found.strip() == receiver


def test_the_example_receivers_are_valid(tmp_path: Path) -> None:
    text, lines = re.subn(r"^    # ", "    ", CONFIG.read_text(), flags=re.MULTILINE)
    assert lines > 0
    (tmp_path / "enabled.yml").write_text(text)
    output("amtool", "check-config", tmp_path / "enabled.yml")


def test_a_cause_suppresses_only_its_own_symptoms(tmp_path: Path) -> None:
    # The name, severity, job and instance of each alert.
    causes = {
        ("MajorityDown", "page", "a", ""),
        ("NoQuorum", "page", "c", ""),
        ("RequestsFailing", "page", "b", ""),
        ("DiskFull", "page", "b", "n1"),
        ("DiskHung", "page", "b", "n2"),
    }
    unrelated = {("NodeDown", "warn", "b", "n3"), ("SlowFsync", "warn", "b", "n1"), ("DataCorrupt", "page", "a", "n1")}
    symptoms = {
        ("NodeDown", "warn", "a", "n2"),
        ("NoQuorum", "page", "a", ""),
        ("ShardWithoutLeader", "page", "a", ""),
        ("ShardsUnavailable", "page", "a", ""),
        ("NodeIsolated", "warn", "c", "n1"),
        ("ShardsUnderReplicated", "warn", "a", ""),
        ("RequestsFailing", "page", "a", ""),
        ("RequestsFailing", "warn", "b", ""),
        ("DiskFilling", "warn", "b", "n1"),
        ("SlowFsync", "warn", "b", "n2"),
        ("SlowRequests", "warn", "b", "n2"),
        ("WriteBackpressure", "warn", "b", "n2"),
    }
    defined = {(rule["alert"], rule["labels"]["severity"]) for rule in rules()}
    amtool = ["amtool", "--alertmanager.url=http://127.0.0.1:9093", "alert"]
    with Network(tmp_path) as network:
        host = network.add_host("alertmanager")
        options = [f"--config.file={CONFIG}", f"--storage.path={tmp_path}", "--cluster.listen-address="]
        server = host.start(["prometheus-alertmanager", *options])
        server.wait_until(lambda: host.http_status(host.name, 9093, "/-/ready") == 200, "Alertmanager is ready")
        for name, severity, job, instance in [*causes, *unrelated, *symptoms]:
            assert (f"NodeNomad{name}", severity) in defined
            labels = [f"severity={severity}", f"job={job}", f'instance="{instance}"']
            host.run([*amtool, "add", f"alertname=NodeNomad{name}", *labels])
        active = [alert["labels"] for alert in json.loads(host.run([*amtool, "query", "--output=json"]).stdout)]
    found = {
        (one["alertname"].removeprefix("NodeNomad"), one["severity"], one["job"], one.get("instance", ""))
        for one in active
    }
    assert found == causes | unrelated
