"""Runs the chart's nodes in a real cluster, and checks that no write is lost."""

import ssl
from pathlib import Path
from typing import Any

import pytest

from application import Application
from kube import Release, eventually
from programs import output

EXIT_REMOVED = 4


@pytest.fixture
def encrypted(release: Release, client: Path) -> Release:
    release.namespace.add("Secret", "disk-key", stringData={"key": output(client, "encryption", "new-key")})
    release.values |= {"walVolume": {"enabled": True}, "encryption": {"existingSecret": "disk-key"}}
    return release


def test_three_pods_form_a_cluster_and_replace_wiped_nodes_under_load(release: Release) -> None:
    release.deploy()
    application = Application(release)
    cluster = release.query("status")["cluster_id"]
    founders = release.members()
    assert len(founders) == 3

    # The next disk is wiped as soon as the replacement is ready. In the end, no original copy of the data is left.
    with application.load():
        for ordinal in (0, 1, 2):
            release.wipe(ordinal)
            application.wait_for_writes()
            release.wait_until_ready()
    application.check_writes()
    release.wait_until_healthy()
    assert release.query("status")["cluster_id"] == cluster
    assert len(release.members()) == 3
    assert not release.members().keys() & founders.keys()

    # The founder's admin.toml is gone.
    for ordinal in (0, 1, 2):
        assert "the key in the data directory" in release.nomad("audit", ordinal=ordinal)
    release.nomad("access", "rescue", "--data=/data", "--file=/tmp/rescue.toml")
    release.nomad("--context=/tmp/rescue.toml", "user", "token", "admin")


def test_encrypted_pods_with_a_log_volume_survive_an_update_and_a_full_restart(
    encrypted: Release, busybox_image: str
) -> None:
    release = encrypted
    release.deploy()
    application = Application(release)
    members = release.members()
    cluster = release.query("status")["cluster_id"]
    with application.load():
        release.deploy(clusterId=cluster, gateways={"redis": True}, region="north", zone="north-1")

    for ordinal in (0, 1, 2):
        release.stop(ordinal)
    assert [release.wait_for_exit(ordinal) for ordinal in (0, 1, 2)] == [0, 0, 0]
    script = 'test -n "$(busybox find /wal -type f)" && test -z "$(busybox grep -rl marker- /data /wal)"'
    run_on_first_volumes(release, busybox_image, script)
    for ordinal in (0, 1, 2):
        release.start(ordinal)
    release.wait_until_ready()
    application.check_writes()
    assert release.members() == members
    assert {node["zone"] for node in release.query("node", "ls")} == {"north-1"}
    release.nomad("health", "--serving")
    release.nomad("access", "rescue", "--data=/data", "--file=/tmp/rescue.toml", ordinal=1)


def run_on_first_volumes(release: Release, image: str, script: str) -> None:
    namespace = release.namespace
    node = namespace.objects("pods")[release.pod(0)]["spec"]
    container = {key: node["containers"][0][key] for key in ("name", "securityContext", "volumeMounts")}
    container |= {
        "image": image,
        "command": ["busybox", "sh", "-xc", script],
        "env": [{"name": "PATH", "value": "/bin:/"}],
    }
    spec = {key: node[key] for key in ("nodeName", "securityContext", "volumes", "automountServiceAccountToken")}
    namespace.add("Pod", "script", spec=spec | {"containers": [container], "restartPolicy": "Never"})
    namespace.kubectl("wait", "pod/script", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=2m")


def test_a_terminating_pod_waits_for_a_pod_that_is_down(release: Release) -> None:
    release.deploy()
    application = Application(release)
    release.wait_until_healthy()

    release.stop(0)
    assert release.wait_for_exit(0) == 0
    release.stop(2)
    eventually(lambda: "waiting to stop" in release.namespace.kubectl("logs", release.pod(2)), "the node waits")
    eventually(lambda: application.put(1), "the shards keep their quorum")
    release.start(0)
    assert release.wait_for_exit(2) == 0
    application.check_writes()


def test_the_recovery_job_saves_an_encrypted_survivor(encrypted: Release) -> None:
    release = encrypted
    namespace = release.namespace
    release.deploy()
    release.nomad("kv", "put", "kept", "yes")
    release.stop(1)
    release.wait_for_exit(1)
    # Without the second pod, this write needs the first, which then has the earlier write too.
    release.nomad("kv", "put", "later", "yes")
    release.deploy(recovery={"enabled": True})
    release.wipe(1, 2)

    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    namespace.add("PersistentVolumeClaim", "rescue", spec=claim)
    merge: dict[str, Any] = {
        "container": {"volumeMounts": [{"name": "rescue", "mountPath": "/rescue"}]},
        "pod": {"spec": {"volumes": [{"name": "rescue", "persistentVolumeClaim": {"claimName": "rescue"}}]}},
    }
    recovery = {"enabled": True, "survivors": [0]}
    release.apply("--wait", "--wait-for-jobs", merge=merge, recovery=recovery)
    assert "1 of 3" in namespace.kubectl("logs", "--tail=-1", "--selector=app.kubernetes.io/name=nodenomad-recovery")
    release.apply("--wait", "--wait-for-jobs", recovery=recovery | {"location": "/rescue/db", "plain": True})

    second = Release(namespace, release.image, "nodenomad2")
    second.deploy(replicas=1, merge=merge, encryption=release.values["encryption"])
    second.nomad("restore", "/rescue/db", "--yes")
    assert second.nomad("kv", "get", "kept") == "yes"


def test_one_pod_grows_to_four_and_shrinks_to_three(release: Release) -> None:
    release.deploy(replicas=1)
    application = Application(release)
    assert application.put(0)

    # The list of founders changes, so Kubernetes restarts the first pod.
    release.deploy(replicas=4)
    release.wait_until_healthy()
    [last] = [node for node, pod in release.members().items() if pod == release.pod(3)]
    release.nomad("node", "drain", f"n{last}", "--wait")
    release.nomad("node", "remove", f"n{last}", "--yes")

    def restarts() -> int:
        return int(release.namespace.objects("pods")[release.pod(3)]["status"]["containerStatuses"][0]["restartCount"])

    # Kubernetes restarts the node until `replicas` is lowered, and it must not join again.
    eventually(lambda: restarts() >= 2, "the restarted node has exited")
    assert release.wait_for_exit(3) == EXIT_REMOVED
    release.deploy(replicas=3)
    release.wait_until_healthy()
    application.check_writes()
    assert len(release.members()) == 3


def test_the_gateways_use_the_certificate_of_a_secret(release: Release, tmp_path: Path) -> None:
    request = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=DNS:{release.service}"
    output(*request.split(), "-keyout", tmp_path / "tls.key", "-out", tmp_path / "tls.crt")
    tls = {name: (tmp_path / name).read_text() for name in ("tls.crt", "tls.key")}
    release.namespace.add("Secret", "tls", stringData=tls)
    release.deploy(replicas=1, gateways={"tlsSecret": "tls"})
    application = Application(release)
    application.trust = ssl.create_default_context(cadata=tls["tls.crt"])
    assert application.put(0)
