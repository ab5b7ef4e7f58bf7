"""Runs Prometheus and Alertmanager with the unchanged files of `deploy/monitoring`, against three nodes under load."""

import json
import math
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

from monitoring import MONITORING, dashboard, dashboard_queries, rules
from namespaces import Network, Process, wait_until
from programs import NOMAD

NODES = ("n1", "n2", "n3")
# Grafana's rate interval is at least four scrape intervals.
VARIABLES = {"$job": "nodenomad", "$instance": ".*", "$__rate_interval": "1m"}


class Site:
    def __init__(self, network: Network, directory: Path) -> None:
        self._network, self._directory = network, directory
        self._host = network.add_host("prometheus", "alertmanager")
        for name in NODES:
            network.add_host(name)
        (directory / "bin").mkdir()
        (directory / "bin/nomad").symlink_to(NOMAD)
        self._environment = {
            "PATH": f"{directory / 'bin'}:/usr/bin:/bin",
            "NODENOMAD_CONTEXT": str(directory / "data/n1/admin.toml"),
            "NODENOMAD_DATA": str(directory / "data/n1"),
        }

        self.nodes = {"n1": self._serve("n1", "--bootstrap", "--split-at=bench/3,bench/6")}
        for name in NODES[1:]:
            token = self.shell("nomad token new --output=raw").stdout.strip()
            self.nodes[name] = self._serve(name, "--join=n1:7300", f"--token={token}")
        wait_until(lambda: self.shell("nomad status").returncode == 0, "the cluster is healthy")

        options = [f"--config.file={MONITORING / 'alertmanager.yml'}", f"--storage.path={directory / 'data/alerts'}"]
        self._host.start(["prometheus-alertmanager", *options, "--cluster.listen-address="])
        options = [f"--config.file={MONITORING / 'prometheus.yml'}", f"--storage.tsdb.path={directory / 'data/tsdb'}"]
        server = self._host.start(["prometheus", *options])
        server.wait_until(lambda: self._host.http_status("prometheus", 9090, "/-/ready") == 200, "Prometheus is ready")

        load = ["nomad", "bench", "mixed", "--rate=20", "--clients=2", "--keys=100", "--seconds=120"]
        self.load = self._host.start(load, env=self._environment)
        scraped_thrice = "count_over_time(nodenomad_build_info[1m]) >= 3"
        self.load.wait_until(lambda: len(self.query(scraped_thrice)) == len(NODES), "Prometheus has scraped the nodes")

    def shell(self, command: str) -> subprocess.CompletedProcess[str]:
        return self._host.run(["sh", "-c", command], env=self._environment, check=False)

    def get(self, port: int, path: str, **parameters: str) -> Any:
        status, text = self._host.http_get("prometheus", port, f"{path}?{urlencode(parameters)}")
        assert status == 200, text
        return json.loads(text)

    def query(self, expression: str) -> list[Any]:
        return list(self.get(9090, "/api/v1/query", query=with_variables(expression))["data"]["result"])

    def _serve(self, name: str, *arguments: str) -> Process:
        options = ["--listen=0.0.0.0:7300", f"--advertise={name}:7300", "--no-context", "--memory=1GiB", *arguments]
        node = self._network.host(name).start([NOMAD, "serve", f"--data={self._directory / 'data' / name}", *options])
        node.wait_until(lambda: "ready: node " in node.output(), f"{name} is ready")
        return node


def with_variables(expression: str) -> str:
    return re.sub(r"\$\w+", lambda variable: VARIABLES[variable[0]], expression)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("site")
    with Network(directory) as network:
        yield Site(network, directory)
    shutil.rmtree(directory / "data")


def test_every_dashboard_query_returns_a_number(site: Site) -> None:
    def has_number(query: str) -> bool:
        return any(math.isfinite(float(sample["value"][1])) for sample in site.query(query))

    assert [query for query in dashboard_queries() if not has_number(query)] == []


def test_every_legend_names_a_label_of_its_query(site: Site) -> None:
    for target in (target for panel in dashboard()["panels"] for target in panel.get("targets", [])):
        labels = set(re.findall(r"\{\{(\w+)\}\}", target.get("legendFormat", "")))
        assert all(labels <= set(sample["metric"]) for sample in site.query(target["expr"])), target


def test_the_variables_list_the_cluster_and_its_nodes(site: Site) -> None:
    found = {}
    for variable in dashboard()["templating"]["list"]:
        if call := re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]):
            found[variable["name"]] = {sample["metric"][call[2]] for sample in site.query(call[1])}
    assert found == {"job": {"nodenomad"}, "instance": {f"{name}:7300" for name in NODES}}


def test_every_selector_of_the_alerts_matches_real_series(site: Site) -> None:
    selectors = {selector for rule in rules() for selector in re.findall(r"\w+\{.*?\}", rule["expr"])}
    # Each alternative, such as a failure code, must exist too.
    for selector in list(selectors):
        if choice := re.search(r'"(\w+(?:\|\w+)+)"', selector):
            selectors |= {selector.replace(choice[1], one) for one in choice[1].split("|")}
    assert len(selectors) > 20
    assert [selector for selector in selectors if not site.query(selector)] == []


def test_the_buckets_of_shards_are_dropped(site: Site) -> None:
    assert site.query("nodenomad_shard_write_seconds_count")
    assert not site.query('{shard!="", le!=""}')


def test_a_healthy_cluster_fires_no_alert(site: Site) -> None:
    evaluated = [rule for group in site.get(9090, "/api/v1/rules")["data"]["groups"] for rule in group["rules"]]
    assert [(rule["name"], rule["health"]) for rule in evaluated if rule["health"] != "ok"] == []
    assert len(evaluated) == len(rules())
    assert site.query('ALERTS{alertstate="firing"}') == []


def test_every_runbook_command_works(site: Site) -> None:
    for command in {rule["annotations"]["runbook"] for rule in rules()}:
        result = site.shell(command.replace("{{ $labels.shard }}", "1"))
        # A report with exit code 1 is a finding, such as a slow disk.
        assert result.returncode == 0 or (result.returncode == 1 and result.stdout), f"{command}: {result.stderr}"


def test_a_lost_majority_pages_once_with_a_command_that_names_the_nodes(site: Site) -> None:
    """This test stops the cluster, so it must be the last one."""
    site.load.kill()
    for name in ("n2", "n3"):
        site.nodes[name].kill()

    def alerts(**state: str) -> dict[str, Any]:
        return {alert["labels"]["alertname"]: alert for alert in site.get(9093, "/api/v2/alerts", **state)}

    outage = {"NodeNomadMajorityDown", "NodeNomadShardWithoutLeader"}
    wait_until(lambda: outage <= set(alerts()), "Alertmanager has the alerts", timeout=180)
    [page] = alerts(inhibited="false", receiver="pager").values()
    assert page["annotations"]["summary"] == "At least half of the nodes of nodenomad are down"
    for name in outage:
        report = site.shell(alerts()[name]["annotations"]["runbook"]).stdout
        assert "n2" in report
        assert "n3" in report
