"""A real Kubernetes control plane on loopback: etcd, the API server and the controllers that act on the chart.

There is no scheduler and no kubelet, so no container runs. `Namespace` writes the pod states that they would report.
"""

import json
import secrets
import ssl
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime, timedelta
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

from chart import CHART
from namespaces import TIMEOUT, Process, wait_until
from programs import attempt, free_port, output

_CONTROLLERS = "statefulset,disruption,endpointslice,serviceaccount,garbagecollector,pvc-protection"
_MACHINE = "machine"
_GROUPS = {
    "statefulsets": "apis/apps/v1",
    "poddisruptionbudgets": "apis/policy/v1",
    "endpointslices": "apis/discovery.k8s.io/v1",
}


class ControlPlane:
    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        self._directory, self._cleanup = directory, cleanup
        self._port, self._token = free_port(), secrets.token_hex()
        self._certificate = directory / "apiserver.crt"
        self.environment = {"KUBECONFIG": str(directory / "kubeconfig"), "HOME": str(directory)}
        self._write_credentials()

        clients, peers = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
        self._start(
            "etcd",
            f"--data-dir={directory / 'etcd'}",
            f"--listen-client-urls={clients}",
            f"--advertise-client-urls={clients}",
            f"--listen-peer-urls={peers}",
            f"--initial-advertise-peer-urls={peers}",
            f"--initial-cluster=default={peers}",
        )
        server = self._start(
            "kube-apiserver",
            f"--etcd-servers={clients}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={self._port}",
            "--endpoint-reconciler-type=none",
            f"--tls-cert-file={self._certificate}",
            f"--tls-private-key-file={directory / 'apiserver.key'}",
            f"--token-auth-file={directory / 'tokens.csv'}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://127.0.0.1",
            f"--service-account-key-file={directory / 'apiserver.key'}",
            f"--service-account-signing-key-file={directory / 'apiserver.key'}",
            "--service-cluster-ip-range=198.19.0.0/24",
        )
        server.wait_until(self._is_ready, "the API server is ready")
        self._start(
            "kube-controller-manager",
            f"--kubeconfig={self.environment['KUBECONFIG']}",
            f"--controllers={_CONTROLLERS}",
            "--leader-elect=false",
            "--secure-port=0",
        )
        self.call("POST", "/api/v1/nodes", {"metadata": {"name": _MACHINE}})

    def request(self, method: str, path: str, body: object = None) -> tuple[int, bytes]:
        trust = ssl.create_default_context(cafile=self._certificate)
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        with closing(HTTPSConnection("127.0.0.1", self._port, timeout=TIMEOUT, context=trust)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            return response.status, response.read()

    def call(self, method: str, path: str, body: object = None) -> Any:
        status, text = self.request(method, path, body)
        assert status < 300, text
        return json.loads(text)

    def _is_ready(self) -> bool:
        try:
            return self.request("GET", "/readyz")[0] == 200
        except ConnectionError:
            return False

    def _start(self, program: str, *arguments: str) -> Process:
        process = Process([program, *arguments], self._directory / f"{program}.log")
        self._cleanup.callback(process.kill)
        return process

    def _write_credentials(self) -> None:
        request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
        output(*request.split(), "-keyout", self._directory / "apiserver.key", "-out", self._certificate)
        (self._directory / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        server = {"server": f"https://127.0.0.1:{self._port}", "certificate-authority": str(self._certificate)}
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        Path(self.environment["KUBECONFIG"]).write_text(json.dumps(kubeconfig))


@contextmanager
def control_plane(directory: Path) -> Iterator[ControlPlane]:
    with ExitStack() as cleanup:
        yield ControlPlane(directory, cleanup)


class Namespace:
    """A new namespace, which admits only pods that meet the strictest Pod Security Standard."""

    def __init__(self, api: ControlPlane) -> None:
        self._api = api
        metadata = {"generateName": "test-", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        self.name: str = api.call("POST", "/api/v1/namespaces", {"metadata": metadata})["metadata"]["name"]
        self._addresses = (f"198.18.0.{number}" for number in range(1, 255))
        wait_until(lambda: self.objects("serviceaccounts"), "the namespace has its service account")

    def attempt(self, tool: str, *arguments: str | Path, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return attempt(tool, f"--namespace={self.name}", *arguments, stdin=stdin, env=self._api.environment)

    def run(self, tool: str, *arguments: str | Path, stdin: str = "") -> str:
        result = self.attempt(tool, *arguments, stdin=stdin)
        assert result.returncode == 0, result.stderr
        assert "Warning" not in result.stderr
        return result.stdout

    def deploy(self, release: str = "nodenomad", **values: Any) -> None:
        """Installs or upgrades the chart, and waits until the StatefulSet's controller has seen the change."""
        self.run("helm", "upgrade", "--install", release, CHART, "--values=-", stdin=json.dumps(values))

        def observed() -> bool:
            [item] = self.objects("statefulsets").values()
            return bool(item["status"].get("observedGeneration") == item["metadata"]["generation"])

        wait_until(observed, "the controller has seen the StatefulSet")

    def objects(self, resource: str) -> dict[str, Any]:
        return {item["metadata"]["name"]: item for item in self._api.call("GET", self._path(resource))["items"]}

    def wait_for_pods(self, count: int) -> dict[str, Any]:
        wait_until(lambda: len(self.objects("pods")) == count, f"there are {count} pods")
        return self.objects("pods")

    def start_pod(self, name: str) -> None:
        wait_until(lambda: name in self.objects("pods"), f"{name} exists")
        path = f"{self._path('pods')}/{name}"
        self._api.call("POST", f"{path}/binding", {"metadata": {"name": name}, "target": {"name": _MACHINE}})
        self._api.call("PATCH", f"{path}/status", {"status": {"phase": "Running", "podIP": next(self._addresses)}})

    def report_ready(self, name: str, since: timedelta = timedelta(minutes=1)) -> None:
        """By default the pod has been ready for so long that `minReadySeconds` has passed."""
        began = (datetime.now(UTC) - since).strftime("%Y-%m-%dT%H:%M:%SZ")
        status = {"conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": began}]}
        self._api.call("PATCH", f"{self._path('pods')}/{name}/status", {"status": status})

    def run_pods(self, count: int) -> None:
        for name, pod in self.wait_for_pods(count).items():
            if "nodeName" not in pod["spec"]:
                self.start_pod(name)
                self.report_ready(name)

    def terminating(self) -> list[str]:
        return [name for name, pod in self.objects("pods").items() if "deletionTimestamp" in pod["metadata"]]

    def finish_pod(self, name: str) -> None:
        wait_until(lambda: name in self.terminating(), f"{name} is terminating")
        self._api.call("DELETE", f"{self._path('pods')}/{name}?gracePeriodSeconds=0")

    def evict(self, name: str) -> int:
        """Does what `kubectl drain` does for each pod, and returns the HTTP status."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return self._api.request("POST", f"{self._path('pods')}/{name}/eviction", eviction)[0]

    def _path(self, resource: str) -> str:
        return f"/{_GROUPS.get(resource, 'api/v1')}/namespaces/{self.name}/{resource}"
