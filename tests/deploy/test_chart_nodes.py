"""Runs real nodes with the chart's exact arguments, environment and mounts, and checks that no write is lost."""

import json
import secrets
import shutil
import socket
import ssl
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from namespaces import Network, wait_until
from pods import NAME, SERVICE, Pod, Release
from programs import NOMAD, output

ADMIN = ("--context", "/data/admin.toml")
EXIT_REMOVED = 4
# Bounds the load: each writer waits this many seconds between two writes.
WRITERS, PAUSE = 3, 0.1


class Application:
    """A client in another pod. It gets its credential as docs/deploy/kubernetes.md describes."""

    def __init__(self, network: Network, release: Release) -> None:
        self._release = release
        self._host = network.add_host("application")
        self._keys = count()
        self.acknowledged: dict[str, str] = {}
        founder = release.pods[0]
        self._token = founder.exec(*ADMIN, "user", "token", "admin", "--output=raw").stdout.strip()
        authority = json.loads(founder.exec(*ADMIN, "cert", "ca", "--output=json").stdout)
        self.trust = ssl.create_default_context(cadata=authority["certificate"] + authority["gateway_certificate"])
        seeds = [f"{pod.host.names[1]}:{pod.port('quic')}" for pod in release.pods.values()]
        self._host.run([NOMAD, "login", *seeds, "--token=-", f"--ca={authority['fingerprint']}"], stdin=self._token)

    def nomad(self, *arguments: str) -> Any:
        return json.loads(self._host.run([NOMAD, "--output=json", *arguments]).stdout)

    def wait_until_healthy(self) -> None:
        wait_until(lambda: self._host.run([NOMAD, "status"], check=False).returncode == 0, "the cluster is healthy")

    def put(self, pod: Pod) -> bool:
        """Writes a new key through the pod's HTTP gateway, under the name of the Service."""
        key, value = f"load/{next(self._keys):06}", f"marker-{secrets.token_hex(16)}"
        with self._host.entered():
            stream = socket.create_connection((pod.host.address, pod.port("http")), timeout=5)
        with closing(HTTPConnection(SERVICE, pod.port("http"))) as connection:
            connection.sock = self.trust.wrap_socket(stream, server_hostname=SERVICE)
            connection.request("PUT", f"/v1/kv?key={key}", value, {"Authorization": f"Bearer {self._token}"})
            if connection.getresponse().status >= 300:
                return False
        self.acknowledged[key] = value
        return True

    @contextmanager
    def load(self) -> Iterator[None]:
        """Writes to all pods. Those that are not ready must not lose what they acknowledge either."""
        stop = threading.Event()

        def write(first: int) -> None:
            for turn in count(first):
                if stop.wait(PAUSE):
                    return
                pods = list(self._release.pods.values())
                # A write without a response may or may not be applied.
                with suppress(OSError, HTTPException):
                    self.put(pods[turn % len(pods)])

        with ThreadPoolExecutor(WRITERS) as threads:
            writers = [threads.submit(write, first) for first in range(WRITERS)]
            try:
                self.wait_for_writes()
                yield
                self.wait_for_writes()
            finally:
                stop.set()
        for writer in writers:
            writer.result()

    def wait_for_writes(self) -> None:
        goal = len(self.acknowledged) + 20
        wait_until(lambda: len(self.acknowledged) >= goal, "more writes are acknowledged")

    def check_writes(self) -> None:
        stored = {row["key"]: row["value"] for row in self.nomad("range", "--prefix=load/")}
        assert self.acknowledged
        assert [key for key, value in self.acknowledged.items() if stored.get(key) != value] == []

    def members(self) -> set[int]:
        return {node["id"] for node in self.nomad("node", "ls") if node["state"] != "removed"}


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Network]:
    with Network(tmp_path) as network:
        yield network
    shutil.rmtree(tmp_path / "volumes", ignore_errors=True)


@pytest.fixture
def cluster_secret() -> dict[str, dict[str, str]]:
    return {"cluster-secret": {"secret": output(NOMAD, "token", "secret")}}


def start(release: Release, *ordinals: int) -> None:
    for pod in [release.start(ordinal) for ordinal in ordinals]:
        pod.wait_until_ready()


def wipe(release: Release, ordinal: int) -> None:
    release.remove(ordinal)
    shutil.rmtree(release.volumes(ordinal))


def test_three_pods_form_a_cluster_and_replace_wiped_nodes_under_load(
    hosts: Network, tmp_path: Path, cluster_secret: dict[str, dict[str, str]]
) -> None:
    release = Release(hosts, tmp_path, cluster_secret)
    for pod in (release.start(2), release.start(0)):
        pod.wait_until_alive()
        assert not pod.passes("readinessProbe"), "a founder is missing"
    release.start(1)
    for pod in release.pods.values():
        pod.wait_until_ready()
    application = Application(hosts, release)
    cluster, founders = application.nomad("status")["cluster_id"], application.members()
    assert len(founders) == 3

    # The next disk is wiped as soon as the replacement is ready. In the end, no original copy of the data is left.
    with application.load():
        for ordinal in (0, 1, 2):
            wipe(release, ordinal)
            application.wait_for_writes()
            start(release, ordinal)
    application.check_writes()
    application.wait_until_healthy()
    assert application.nomad("status")["cluster_id"] == cluster
    assert len(application.members()) == 3
    assert not application.members() & founders

    # The founder's admin.toml is gone.
    release.pods[1].exec("access", "rescue", "--data=/data", "--file=/tmp/rescue.toml")
    release.pods[1].exec("--context=/tmp/rescue.toml", "user", "token", "admin")


def test_encrypted_pods_with_a_log_volume_survive_an_update_and_a_full_restart(
    hosts: Network, tmp_path: Path, cluster_secret: dict[str, dict[str, str]]
) -> None:
    values: dict[str, Any] = {"walVolume": {"enabled": True}, "encryption": {"existingSecret": "disk-key"}}
    key = {"disk-key": {"key": output(NOMAD, "encryption", "new-key")}}
    release = Release(hosts, tmp_path, cluster_secret | key, **values)
    start(release, 0, 1, 2)
    application = Application(hosts, release)
    members, cluster = application.members(), application.nomad("status")["cluster_id"]

    release.upgrade(**values, clusterId=cluster, gateways={"redis": True}, region="north", zone="north-1")
    with application.load():
        for ordinal in (2, 1, 0):
            assert release.pods[ordinal].process.stop() == 0
            release.remove(ordinal)
            start(release, ordinal)

    for pod in release.pods.values():
        pod.process.terminate()
    for ordinal in (0, 1, 2):
        assert release.pods[ordinal].process.wait() == 0
        release.remove(ordinal)
    start(release, 0, 1, 2)
    application.check_writes()
    assert application.members() == members
    assert {node["zone"] for node in application.nomad("node", "ls")} == {"north-1"}
    release.pods[0].exec("health", "--serving")
    release.pods[1].exec("access", "rescue", "--data=/data", "--file=/tmp/rescue.toml")

    files = [path for path in release.volumes(0).rglob("*") if path.is_file()]
    assert any(path.is_relative_to(release.volumes(0) / "wal") for path in files)
    assert [path for path in files if b"marker-" in path.read_bytes()] == []


def test_a_terminating_pod_waits_for_a_pod_that_is_down(
    hosts: Network, tmp_path: Path, cluster_secret: dict[str, dict[str, str]]
) -> None:
    release = Release(hosts, tmp_path, cluster_secret)
    start(release, 0, 1, 2)
    application = Application(hosts, release)
    application.wait_until_healthy()

    release.remove(0)
    updated = release.pods[2].process
    updated.terminate()
    updated.wait_until(lambda: "waiting to stop" in updated.output(), "the node waits")
    updated.wait_until(lambda: application.put(release.pods[1]), "the shards keep their quorum")
    start(release, 0)
    assert updated.wait() == 0
    application.check_writes()


def test_the_recovery_job_saves_an_encrypted_survivor(
    hosts: Network, tmp_path: Path, cluster_secret: dict[str, dict[str, str]]
) -> None:
    values: dict[str, Any] = {
        "walVolume": {"enabled": True},
        "encryption": {"existingSecret": "disk-key"},
        "merge": {
            "container": {"volumeMounts": [{"name": "rescue", "mountPath": "/rescue"}]},
            "pod": {"spec": {"volumes": [{"name": "rescue", "persistentVolumeClaim": {"claimName": "rescue"}}]}},
        },
    }
    key = {"disk-key": {"key": output(NOMAD, "encryption", "new-key")}}
    release = Release(hosts, tmp_path, cluster_secret | key, **values)
    start(release, 0, 1, 2)
    release.pods[0].exec(*ADMIN, "kv", "put", "kept", "yes")
    wipe(release, 1)
    # Without the second pod, this write needs the first, which then has the earlier write too.
    release.pods[0].exec(*ADMIN, "kv", "put", "later", "yes")
    wipe(release, 2)
    release.remove(0)

    release.upgrade(**values, recovery={"enabled": True, "survivors": [0]})
    assert "1 of 3" in release.run_recovery_job()
    release.upgrade(**values, recovery={"enabled": True, "survivors": [0], "location": "/rescue/db"})
    release.run_recovery_job()

    shutil.rmtree(release.volumes(0))
    release.upgrade(**values, replicas=1)
    start(release, 0)
    release.pods[0].exec(*ADMIN, "restore", "/rescue/db", "--yes")
    assert release.pods[0].exec(*ADMIN, "kv", "get", "kept").stdout.strip() == "yes"


def test_one_pod_grows_to_four_and_shrinks_to_three(
    hosts: Network, tmp_path: Path, cluster_secret: dict[str, dict[str, str]]
) -> None:
    release = Release(hosts, tmp_path, cluster_secret, replicas=1)
    start(release, 0)
    application = Application(hosts, release)
    assert application.put(release.pods[0])

    release.upgrade(replicas=4)
    start(release, 1, 2, 3)
    # The list of founders has changed, so Kubernetes restarts the first pod.
    assert release.pods[0].process.stop() == 0
    release.remove(0)
    start(release, 0)
    application.wait_until_healthy()
    [last] = [node["id"] for node in application.nomad("node", "ls") if node["addr"].startswith(f"{NAME}-3.")]

    release.pods[0].exec(*ADMIN, "node", "drain", f"n{last}", "--wait")
    release.pods[0].exec(*ADMIN, "node", "remove", f"n{last}", "--yes")
    # Kubernetes restarts the pod until `replicas` is lowered, and it must not join again.
    release.remove(3)
    assert release.start(3).process.wait() == EXIT_REMOVED
    application.wait_until_healthy()
    application.check_writes()
    assert len(application.members()) == 3


def test_the_gateways_use_the_certificate_of_a_secret(
    hosts: Network, tmp_path: Path, cluster_secret: dict[str, dict[str, str]]
) -> None:
    request = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=DNS:{SERVICE}"
    output(*request.split(), "-keyout", tmp_path / "tls.key", "-out", tmp_path / "tls.crt")
    tls = {name: (tmp_path / name).read_text() for name in ("tls.crt", "tls.key")}
    release = Release(hosts, tmp_path, cluster_secret | {"tls": tls}, replicas=1, gateways={"tlsSecret": "tls"})
    start(release, 0)
    application = Application(hosts, release)
    application.trust = ssl.create_default_context(cadata=tls["tls.crt"])
    assert application.put(release.pods[0])
