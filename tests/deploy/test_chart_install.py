"""Installs the chart in a real cluster, and checks what Kubernetes does with it."""

import base64
import json
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

from artifacts import CHART, DEPLOY, VERSION
from chart import ALL_OPTIONS
from kube import Namespace, Release, eventually, is_ready
from programs import output

PODS = ["nodenomad-0", "nodenomad-1", "nodenomad-2"]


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

    eventually(counted, f"the disruption budget counts {healthy} healthy pods")


def uids(namespace: Namespace, resource: str) -> set[str]:
    return {item["metadata"]["uid"] for item in namespace.objects(resource).values()}


def evict(namespace: Namespace, pod: str) -> bool:
    """Does what `kubectl drain` does for each pod. Returns false if the disruption budget forbids it."""
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    path = f"/api/v1/namespaces/{namespace.name}/pods/{pod}/eviction"
    result = namespace.attempt("kubectl", "create", f"--raw={path}", "--filename=-", stdin=eviction)
    assert result.returncode == 0 or "disruption budget" in result.stderr, result.stderr
    return result.returncode == 0


def test_pods_find_each_other_before_clients_find_them(namespace: Namespace, release: Release) -> None:
    namespace.add("ResourceQuota", "two", spec={"hard": {"pods": "2"}})
    release.apply()
    eventually(lambda: len(endpoints(namespace, "nodenomad-nodes")) == 2, "two pods have names")
    eventually(lambda: release.succeeds("health", "--live"), "the first node is alive")
    assert not release.succeeds("health"), "a founder is missing"
    assert endpoints(namespace, "nodenomad") == []

    namespace.kubectl("delete", "resourcequota", "two")
    eventually(lambda: len(endpoints(namespace, "nodenomad")) == 3, "the Service has all pods")
    assert sorted(endpoint["hostname"] for endpoint in endpoints(namespace, "nodenomad-nodes")) == PODS


def test_an_update_replaces_one_pod_at_a_time(namespace: Namespace, release: Release) -> None:
    release.deploy()
    release.apply(gateways={"redis": True})
    for updated, following in pairwise(reversed(PODS)):
        namespace.kubectl("wait", f"pod/{following}", "--for=jsonpath={.metadata.deletionTimestamp}", "--timeout=3m")
        pods = namespace.objects("pods")
        assert [name for name, pod in pods.items() if not is_ready(pod)] == [following]
        [ready] = [condition for condition in pods[updated]["status"]["conditions"] if condition["type"] == "Ready"]
        ready_for = datetime.now(UTC) - datetime.fromisoformat(ready["lastTransitionTime"])
        # Kubernetes stores times in whole seconds.
        assert ready_for >= timedelta(seconds=9), "minReadySeconds had no effect"
    release.wait_until_ready()

    # The upgrade patched the lists of ports, and must not have lost one.
    for pod in namespace.objects("pods").values():
        ports = [(port["containerPort"], port["protocol"]) for port in pod["spec"]["containers"][0]["ports"]]
        assert ports == [(7300, "UDP"), (7301, "TCP"), (7379, "TCP")]
    ports = [(port["port"], port["protocol"]) for port in namespace.objects("services")["nodenomad"]["spec"]["ports"]]
    assert ports == [(7301, "TCP"), (7379, "TCP")]


def test_an_update_does_not_wait_for_a_lower_pod(namespace: Namespace, release: Release) -> None:
    """The manual warns about this."""
    release.deploy()
    release.stop(0)
    release.wait_for_exit(0)
    release.apply(memory="2Gi")
    eventually(lambda: "deletionTimestamp" in namespace.objects("pods")[PODS[2]]["metadata"], "the last pod terminates")


def test_deleting_a_claim_with_its_pod_yields_a_new_volume(namespace: Namespace, release: Release) -> None:
    release.deploy()
    before = uids(namespace, "pvc")
    namespace.kubectl("delete", "pvc/data-nodenomad-1", "pod/nodenomad-1")
    release.wait_until_ready()
    assert len(uids(namespace, "pvc") & before) == 2


def test_a_drain_cannot_take_the_quorum(namespace: Namespace, release: Release) -> None:
    release.deploy()
    wait_for_budget(namespace, 3)
    assert [evict(namespace, name) for name in PODS] == [True, False, False]
    release.wait_until_ready()

    release.stop(0)
    wait_for_budget(namespace, 2)
    assert not evict(namespace, PODS[1])
    release.start(0)
    wait_for_budget(namespace, 3)
    assert evict(namespace, PODS[1])


def test_a_drain_cannot_take_the_only_pod(namespace: Namespace, release: Release) -> None:
    release.deploy(replicas=1)
    wait_for_budget(namespace, 1)
    assert not evict(namespace, PODS[0])


def test_scaling_restarts_nothing_and_nothing_deletes_a_volume_or_the_secret(
    namespace: Namespace, release: Release
) -> None:
    release.deploy()
    secret = secret_of(namespace)
    three = uids(namespace, "pods")
    release.deploy(replicas=5)
    five = uids(namespace, "pods")
    release.deploy(replicas=4)
    assert three < uids(namespace, "pods") < five

    namespace.run("helm", "uninstall", "nodenomad")
    eventually(lambda: not namespace.objects("pods"), "the pods are gone")
    volumes = namespace.objects("pvc")
    assert list(volumes) == [f"data-nodenomad-{number}" for number in range(5)]
    for volume in volumes.values():
        assert not {"deletionTimestamp", "ownerReferences"} & set(volume["metadata"])

    release.deploy()
    assert secret_of(namespace) == secret


def test_the_guide_changes_the_volume_size_without_a_restart(namespace: Namespace, release: Release) -> None:
    """Leaves out the patch of the claims, which needs a storage driver that can expand volumes."""
    release.deploy(replicas=1)
    before = uids(namespace, "pods")
    namespace.kubectl("delete", "statefulset", "nodenomad", "--cascade=orphan")
    release.deploy(dataVolume={"size": "30Gi"})
    assert uids(namespace, "pods") == before


def test_an_upgrade_does_not_replace_a_lost_secret(namespace: Namespace, release: Release) -> None:
    release.apply(replicas=1)
    namespace.kubectl("delete", "secret", "nodenomad")
    result = namespace.attempt("helm", "upgrade", "nodenomad", CHART)
    assert result.returncode != 0
    assert "the Secret nodenomad is missing" in result.stderr


def test_helm_can_create_the_namespace(namespace: Namespace, release: Release) -> None:
    namespace.kubectl("delete", "namespace", namespace.name, "--namespace=")
    release.apply("--create-namespace", replicas=1)
    assert secret_of(namespace)


def test_the_generated_secret_founds_a_cluster_for_a_day(namespace: Namespace, release: Release) -> None:
    release.deploy(replicas=1)
    deadline = datetime.fromisoformat(secret_of(namespace).splitlines()[1].removeprefix("found-until="))
    assert timedelta(hours=23) < deadline - datetime.now(UTC) <= timedelta(hours=24)


def test_an_expired_secret_asks_for_a_new_one(namespace: Namespace, release: Release, client: Path) -> None:
    secret = output(client, "token", "secret")
    expired = secret.split("found-until=")[0] + "found-until=2020-01-01T00:00:00Z\n"
    namespace.add("Secret", "old", stringData={"secret": expired})
    release.apply(replicas=1, existingSecret="old")
    eventually(lambda: "create a new secret" in namespace.attempt("kubectl", "logs", PODS[0]).stdout, "the node waits")


def test_all_options_and_the_longest_name_are_accepted(namespace: Namespace, pod_image: str) -> None:
    Release(namespace, pod_image, "a" * 53).apply(**ALL_OPTIONS)
    eventually(lambda: len(namespace.objects("pods")) == 3, "the pods exist")
    classes = [volume["spec"].get("storageClassName") for volume in namespace.objects("pvc").values()]
    assert [name == "fast" for name in classes] == 3 * [False] + 3 * [True]


def test_the_plain_manifests_apply(namespace: Namespace, pod_image: str) -> None:
    namespace.kubectl("create", "secret", "generic", "nodenomad", "--from-file=secret=/dev/stdin", stdin="text")
    manifest = (DEPLOY / "kubernetes/nodenomad.yaml").read_text().replace(f"nodenomad:{VERSION}", pod_image)
    namespace.kubectl("apply", "--validate=strict", "--filename=-", stdin=manifest)
    eventually(lambda: len(namespace.objects("pods")) == 3, "the pods exist")
    volumes = namespace.objects("pods")[PODS[0]]["spec"]["volumes"]
    assert [volume["secret"]["secretName"] for volume in volumes if "secret" in volume] == ["nodenomad"]
    assert secret_of(namespace) == "text"
