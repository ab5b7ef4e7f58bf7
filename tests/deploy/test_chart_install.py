"""Installs the chart on a real API server, and checks what Kubernetes' controllers do with it."""

import base64
import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from chart import ALL_OPTIONS, CHART
from control_plane import ControlPlane, Namespace, control_plane
from namespaces import Network, wait_until
from pods import Release
from programs import ROOT

PODS = ["nodenomad-0", "nodenomad-1", "nodenomad-2"]
EVICTED, REFUSED = 201, 429


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with control_plane(tmp_path_factory.mktemp("kubernetes")) as api:
        yield api


@pytest.fixture
def namespace(api: ControlPlane) -> Namespace:
    return Namespace(api)


def endpoints(namespace: Namespace, service: str) -> list[Any]:
    """The endpoints that DNS and kube-proxy use."""
    slices = namespace.objects("endpointslices").values()
    slices_of_service = [item for item in slices if item["metadata"]["labels"]["kubernetes.io/service-name"] == service]
    return [one for item in slices_of_service for one in item["endpoints"] or [] if one["conditions"]["ready"]]


def secret_of(namespace: Namespace) -> str:
    return base64.b64decode(namespace.objects("secrets")["nodenomad"]["data"]["secret"]).decode()


def wait_for_budget(namespace: Namespace, healthy: int) -> None:
    def counted() -> bool:
        return bool(namespace.objects("poddisruptionbudgets")["nodenomad"]["status"]["currentHealthy"] == healthy)

    wait_until(counted, f"the disruption budget counts {healthy} healthy pods")


def test_pods_find_each_other_before_clients_find_them(namespace: Namespace) -> None:
    namespace.deploy()
    pods = namespace.wait_for_pods(3)
    for name, pod in pods.items():
        [advertise] = [argument for argument in pod["spec"]["containers"][0]["args"] if "--advertise" in argument]
        assert f"$(POD_NAME).{pod['spec']['subdomain']}.$(POD_NAMESPACE).svc." in advertise
        namespace.start_pod(name)
    wait_until(lambda: len(endpoints(namespace, "nodenomad-nodes")) == 3, "all pods have names")
    assert sorted(endpoint["hostname"] for endpoint in endpoints(namespace, "nodenomad-nodes")) == PODS

    namespace.report_ready(PODS[1])
    wait_until(lambda: endpoints(namespace, "nodenomad"), "the Service has an endpoint")
    assert [endpoint["targetRef"]["name"] for endpoint in endpoints(namespace, "nodenomad")] == [PODS[1]]


def test_an_update_replaces_one_pod_at_a_time(namespace: Namespace) -> None:
    namespace.deploy()
    namespace.run_pods(3)
    namespace.deploy(gateways={"redis": True})

    namespace.finish_pod(PODS[2])
    namespace.start_pod(PODS[2])
    ready_at = time.monotonic()
    namespace.report_ready(PODS[2], since=timedelta(0))
    wait_until(namespace.terminating, "the next pod terminates")
    # Kubernetes stores times in whole seconds.
    assert time.monotonic() - ready_at >= 9, "minReadySeconds had no effect"
    for name in (PODS[1], PODS[0]):
        wait_until(namespace.terminating, "the next pod terminates")
        assert namespace.terminating() == [name]
        namespace.finish_pod(name)
        namespace.start_pod(name)
        namespace.report_ready(name)
    namespace.run("kubectl", "rollout", "status", "statefulset/nodenomad")

    # The upgrade patched the lists of ports, and must not have lost one.
    for pod in namespace.objects("pods").values():
        ports = [(port["containerPort"], port["protocol"]) for port in pod["spec"]["containers"][0]["ports"]]
        assert ports == [(7300, "UDP"), (7301, "TCP"), (7379, "TCP")]
    ports = [(port["port"], port["protocol"]) for port in namespace.objects("services")["nodenomad"]["spec"]["ports"]]
    assert ports == [(7301, "TCP"), (7379, "TCP")]


def test_an_update_does_not_wait_for_a_lower_pod(namespace: Namespace) -> None:
    """The manual warns about this."""
    namespace.deploy()
    for name in PODS:
        namespace.start_pod(name)
    for name in PODS[1:]:
        namespace.report_ready(name)
    namespace.deploy(memory="4Gi")
    namespace.finish_pod(PODS[2])


def test_deleting_a_claim_with_its_pod_yields_a_new_volume(namespace: Namespace) -> None:
    def claims() -> set[str]:
        return {claim["metadata"]["uid"] for claim in namespace.objects("persistentvolumeclaims").values()}

    namespace.deploy()
    namespace.run_pods(3)
    before = claims()
    namespace.run("kubectl", "delete", "--wait=false", "pvc/data-nodenomad-1", "pod/nodenomad-1")
    namespace.finish_pod(PODS[1])
    wait_until(lambda: claims() - before and PODS[1] in namespace.objects("pods"), "the pod has a new claim")
    assert len(claims() & before) == 2


def test_a_drain_cannot_take_the_quorum(namespace: Namespace) -> None:
    namespace.deploy()
    namespace.run_pods(3)
    wait_for_budget(namespace, 3)
    assert [namespace.evict(name) for name in PODS] == [EVICTED, REFUSED, REFUSED]

    namespace.finish_pod(PODS[0])
    namespace.start_pod(PODS[0])
    assert namespace.evict(PODS[1]) == REFUSED
    namespace.report_ready(PODS[0])
    wait_for_budget(namespace, 3)
    assert namespace.evict(PODS[1]) == EVICTED


def test_a_drain_cannot_take_the_only_pod(namespace: Namespace) -> None:
    namespace.deploy(replicas=1)
    namespace.run_pods(1)
    wait_for_budget(namespace, 1)
    assert namespace.evict(PODS[0]) == REFUSED


def test_scaling_restarts_nothing_and_nothing_deletes_a_volume_or_the_secret(namespace: Namespace) -> None:
    namespace.deploy()
    namespace.run_pods(3)
    secret = secret_of(namespace)

    namespace.deploy(replicas=5)
    namespace.run_pods(5)
    assert (
        len({pod["metadata"]["labels"]["controller-revision-hash"] for pod in namespace.objects("pods").values()}) == 1
    )
    namespace.deploy(replicas=4)
    namespace.finish_pod("nodenomad-4")
    assert namespace.terminating() == []

    namespace.run("helm", "uninstall", "nodenomad")
    for name in namespace.objects("pods"):
        namespace.finish_pod(name)
    volumes = namespace.objects("persistentvolumeclaims")
    assert list(volumes) == [f"data-nodenomad-{number}" for number in range(5)]
    for volume in volumes.values():
        assert not {"deletionTimestamp", "ownerReferences"} & set(volume["metadata"])

    namespace.deploy()
    assert secret_of(namespace) == secret


def test_an_upgrade_does_not_replace_a_lost_secret(namespace: Namespace) -> None:
    namespace.deploy()
    namespace.run("kubectl", "delete", "secret", "nodenomad")
    result = namespace.attempt("helm", "upgrade", "nodenomad", CHART)
    assert result.returncode != 0
    assert "the Secret nodenomad is missing" in result.stderr


def test_helm_can_create_the_namespace(namespace: Namespace) -> None:
    namespace.name += "-new"
    namespace.run("helm", "install", "nodenomad", CHART, "--create-namespace")
    assert secret_of(namespace)


def test_the_generated_secret_founds_a_cluster_for_a_day(namespace: Namespace, tmp_path: Path) -> None:
    namespace.deploy(replicas=1)
    secret = secret_of(namespace)
    deadline = datetime.fromisoformat(secret.splitlines()[1].removeprefix("found-until="))
    assert timedelta(hours=23) < deadline - datetime.now(UTC) <= timedelta(hours=24)
    with Network(tmp_path) as network:
        release = Release(network, tmp_path, {"cluster-secret": {"secret": secret}}, replicas=1)
        release.start(0).wait_until_ready()


def test_all_options_and_the_longest_name_are_accepted(namespace: Namespace) -> None:
    namespace.deploy("a" * 53, **ALL_OPTIONS)
    namespace.wait_for_pods(3)
    volumes = namespace.objects("persistentvolumeclaims").values()
    assert [volume["spec"].get("storageClassName") for volume in volumes] == 3 * [None] + 3 * ["fast"]


def test_the_plain_manifests_apply(namespace: Namespace) -> None:
    namespace.run("kubectl", "create", "secret", "generic", "nodenomad", "--from-file=secret=/dev/stdin", stdin="text")
    namespace.run("kubectl", "apply", "--validate=strict", "--filename", ROOT / "deploy/kubernetes")
    volumes = namespace.wait_for_pods(3)[PODS[0]]["spec"]["volumes"]
    assert [volume["secret"]["secretName"] for volume in volumes if "secret" in volume] == ["nodenomad"]
    assert secret_of(namespace) == "text"
