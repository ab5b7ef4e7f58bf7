"""Checks what Helm renders from the chart, and that the plain manifests match it."""

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest
import yaml

from artifacts import CHART
from chart import ALL_OPTIONS, render
from programs import ROOT, attempt, output


def pod_of(objects: dict[str, Any]) -> Any:
    return objects["StatefulSet/db-nodenomad"]["spec"]["template"]["spec"]


@pytest.mark.parametrize("values", [{}, {"replicas": 1}, ALL_OPTIONS | {"monitoring": {"prometheusOperator": True}}])
def test_helm_lint(values: dict[str, Any]) -> None:
    output("helm", "lint", "--strict", CHART, "--values=-", stdin=json.dumps({"existingSecret": "s", **values}))


def test_the_chart_has_the_version_of_the_executable() -> None:
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (version, version)


def test_the_plain_manifests_are_current_and_hold_no_secret() -> None:
    committed = (ROOT / "deploy/kubernetes/nodenomad.yaml").read_text()
    assert committed == output(ROOT / "deploy/kubernetes/generate"), "run deploy/kubernetes/generate; see its comment"
    assert "Secret" not in {item["kind"] for item in yaml.safe_load_all(committed)}


def test_two_runs_render_the_same_objects() -> None:
    assert render(**ALL_OPTIONS) == render(**ALL_OPTIONS)


def test_no_secret_is_generated_without_a_cluster() -> None:
    result = attempt("helm", "template", "db", CHART)
    assert result.returncode != 0
    assert "existingSecret is required" in result.stderr


@pytest.mark.parametrize(
    "setting",
    [
        "replicas=0",
        "replicas=2",
        "replica=3",
        "memory=512Mi",
        "memory=2G",
        "dataVolume.size=20",
        "clusterId=prod",
        "zone=eu/west",
        "encryption.key=abc",
        "gateways.hosts[0]=https://db.example",
        "readinessPath=/healthz",
        "shutdownWaitSeconds=-1",
        "shutdownWaitSeconds=4m",
        "recovery.survivors[0]=first",
        "merge.deployment.spec.replicas=1",
    ],
)
def test_the_schema_rejects(setting: str) -> None:
    result = attempt("helm", "template", "db", CHART, "--set=existingSecret=s", f"--set={setting}")
    assert result.returncode != 0
    assert "don't meet the specifications of the schema" in result.stderr


@pytest.mark.parametrize(
    ("values", "wait", "grace"),
    [
        ({}, "240s", 300),
        ({"shutdownWaitSeconds": None}, "240s", 300),
        ({"shutdownWaitSeconds": 0}, "0s", 300),
        ({"shutdownWaitSeconds": 900}, "900s", 960),
    ],
)
def test_the_grace_period_outlasts_the_shutdown_wait(values: dict[str, Any], wait: str, grace: int) -> None:
    pod = pod_of(render(**values))
    assert {"name": "NODENOMAD_SHUTDOWN_WAIT", "value": wait} in pod["containers"][0]["env"]
    assert pod["terminationGracePeriodSeconds"] == grace


def test_only_a_single_replica_may_found_a_cluster_alone() -> None:
    for replicas, founders in [(1, 1), (3, 3), (7, 3)]:
        arguments = pod_of(render(replicas=replicas))["containers"][0]["args"]
        [peers] = [argument for argument in arguments if argument.startswith("--peers=")]
        assert len(set(peers.split(","))) == founders
        assert ("--single-node" in arguments) == (replicas == 1)


def test_the_readiness_probe_can_require_a_quorum() -> None:
    [container] = pod_of(render(readinessPath="/servingz"))["containers"]
    assert container["readinessProbe"]["httpGet"]["path"] == "/servingz"


def test_the_recovery_job_prepares_restored_snapshots() -> None:
    job = render(recovery={"enabled": True, "survivors": [1], "snapshots": True})["Job/db-nodenomad-recover-1"]
    [container] = job["spec"]["template"]["spec"]["containers"]
    assert container["args"] == ["recover", "snapshots", "--yes", "--data=/survivors/data-1"]


def test_a_recovery_stops_the_nodes_and_mounts_the_survivors() -> None:
    stopped = render(recovery={"enabled": True})
    assert stopped["StatefulSet/db-nodenomad"]["spec"]["replicas"] == 0
    assert [name for name in stopped | render(recovery={"survivors": [0]}) if name.startswith("Job/")] == []

    recovery = {"enabled": True, "survivors": [2], "location": "s3://rescue/db", "acceptMissing": True, "plain": True}
    credentials = [{"secretRef": {"name": "s3-credentials"}}]
    objects = render(**ALL_OPTIONS, recovery=recovery, merge={"container": {"envFrom": credentials}})
    pod = objects["Job/db-nodenomad-recover-1"]["spec"]["template"]
    [container], volumes = pod["spec"]["containers"], pod["spec"]["volumes"]
    folders = ["--data=/survivors/data-2", "--wal-dir=/survivors/wal-2"]
    assert container["args"] == ["recover", "apply", "s3://rescue/db", "--accept-missing", "--plain", *folders]
    assert container["envFrom"] == credentials
    assert {mount["name"] for mount in container["volumeMounts"]} == {volume["name"] for volume in volumes}
    claims = [volume["persistentVolumeClaim"]["claimName"] for volume in volumes if "persistentVolumeClaim" in volume]
    assert claims == ["data-db-nodenomad-2", "wal-db-nodenomad-2"]
    assert pod["metadata"]["labels"] != objects["Service/db-nodenomad"]["spec"]["selector"]


def test_an_empty_list_of_peers_admits_no_one() -> None:
    policy = render(networkPolicy={"clients": [], "monitoring": []})["NetworkPolicy/db-nodenomad"]["spec"]
    nodes = {"from": [{"podSelector": policy["podSelector"]}], "ports": [{"port": 7300, "protocol": "UDP"}]}
    assert policy["ingress"] == [nodes]


def test_clients_are_admitted_to_every_port() -> None:
    objects = render(**ALL_OPTIONS)
    _, clients, _ = objects["NetworkPolicy/db-nodenomad"]["spec"]["ingress"]
    ports = pod_of(objects)["containers"][0]["ports"]
    assert clients["ports"] == [{"port": port["containerPort"], "protocol": port["protocol"]} for port in ports]


def test_merge_adds_to_maps_and_lists_and_replaces_by_name() -> None:
    human, backups = {"name": "NODENOMAD_LOG_FORMAT", "value": "human"}, {"name": "backups", "emptyDir": {}}
    merged = render(
        merge={
            "container": {
                "env": [human],
                "args": ["--weight=50"],
                "securityContext": {"readOnlyRootFilesystem": False},
            },
            "pod": {"spec": {"volumes": [backups], "nodeSelector": {"disk": "nvme"}}},
            "statefulSet": {"spec": {"minReadySeconds": 0}},
            "service": {"spec": {"type": "LoadBalancer"}},
        }
    )
    expected = render()
    expected["Service/db-nodenomad"]["spec"]["type"] = "LoadBalancer"
    expected["StatefulSet/db-nodenomad"]["spec"]["minReadySeconds"] = 0
    pod = pod_of(expected)
    pod["volumes"].append(backups)
    pod["nodeSelector"] = {"disk": "nvme"}
    [container] = pod["containers"]
    container["env"] = [*(variable for variable in container["env"] if variable["name"] != human["name"]), human]
    container["args"].append("--weight=50")
    container["securityContext"]["readOnlyRootFilesystem"] = False
    assert merged == expected


def test_every_key_of_merge_changes_an_object() -> None:
    keys = json.loads((CHART / "values.schema.json").read_text())["properties"]["merge"]["properties"]
    merge, recovery = {key: {"merged": key} for key in keys}, {"enabled": True, "survivors": [0]}
    objects = render(monitoring={"prometheusOperator": True}, recovery=recovery, merge=merge)
    assert [key for key in keys if f'"merged": "{key}"' not in json.dumps(objects)] == []


def test_the_packaged_chart_contains_the_dashboard(tmp_path: Path) -> None:
    output("helm", "package", CHART, f"--destination={tmp_path}")
    [archive] = tmp_path.glob("*.tgz")
    text = output("helm", "template", "db", archive, "--set=existingSecret=s", "--show-only=templates/dashboard.yaml")
    dashboard = json.loads(yaml.safe_load(text)["data"]["nodenomad.json"])
    assert dashboard == json.loads((ROOT / "deploy/monitoring/dashboard.json").read_text())


def test_the_alerts_of_a_release_select_its_own_job() -> None:
    objects = render(monitoring={"prometheusOperator": True})
    [endpoint] = objects["PodMonitor/db-nodenomad"]["spec"]["podMetricsEndpoints"]
    [job] = [rule["replacement"] for rule in endpoint["relabelings"] if rule["targetLabel"] == "job"]
    groups = objects["PrometheusRule/db-nodenomad"]["spec"]["groups"]
    expressions = [rule["expr"] for group in groups for rule in group["rules"]]
    assert expressions
    for expression in expressions:
        assert expression.count(f'{{job="{job}"') == expression.count("{") > 0, expression
