"""Helm releases in a temporary namespace of the Kubernetes cluster that the caller names."""

import json
import os
import re
import secrets
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from artifacts import CHART
from namespaces import wait_until

# Below the shutdown wait of 240 s, so that a pod that uses the whole wait fails its test.
TIMEOUT = 200.0
HTTP_PORT = 7301
Result = subprocess.CompletedProcess[str]


def eventually(condition: Callable[[], object], what: str) -> None:
    """Polls slowly, because each check starts kubectl."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(1)


def is_ready(pod: Any) -> bool:
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class Namespace:
    def __init__(self, kubeconfig: Path, directory: Path) -> None:
        self.name = f"nodenomad-test-{secrets.token_hex(4)}"
        self.directory = directory
        self._options = [f"--kubeconfig={kubeconfig}", f"--namespace={self.name}"]
        # Variables such as HELM_KUBEAPISERVER must not redirect a command to another cluster.
        self._environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}

    def create(self) -> None:
        """The namespace admits only pods that meet the strictest Pod Security Standard."""
        self.kubectl("create", "namespace", self.name)
        self.kubectl("label", "namespace", self.name, "pod-security.kubernetes.io/enforce=restricted")
        eventually(lambda: self.objects("serviceaccounts"), "the namespace has its service account")

    def delete(self) -> None:
        """Keeps the logs and events in the test's directory."""
        (self.directory / "events.log").write_text(self.attempt("kubectl", "get", "events").stdout)
        for pod in self.objects("pods"):
            (self.directory / f"{pod}.log").write_text(self.attempt("kubectl", "logs", pod).stdout)
        # kubectl warns if a command that deletes a namespace also selects one.
        self.kubectl("delete", "namespace", self.name, "--namespace=", "--wait=false", "--ignore-not-found")
        self.kubectl("delete", "pods", "--all", "--now")

    def attempt(self, tool: str, *arguments: str | Path, stdin: str = "") -> Result:
        line = [tool, *self._options, *arguments]
        return subprocess.run(line, env=self._environment, input=stdin, capture_output=True, text=True, timeout=TIMEOUT)

    def run(self, tool: str, *arguments: str | Path, stdin: str = "") -> str:
        result = self.attempt(tool, *arguments, stdin=stdin)
        assert result.returncode == 0, f"{tool} {arguments}:\n{result.stdout}{result.stderr}"
        assert "Warning" not in result.stderr, result.stderr
        return result.stdout

    def kubectl(self, *arguments: str | Path, stdin: str = "") -> str:
        return self.run("kubectl", *arguments, stdin=stdin)

    def add(self, kind: str, name: str, **fields: Any) -> None:
        item = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}, **fields}
        self.kubectl("create", "--filename=-", stdin=json.dumps(item))

    def objects(self, resource: str) -> dict[str, Any]:
        items = json.loads(self.kubectl("get", resource, "--output=json"))["items"]
        return {item["metadata"]["name"]: item for item in items}

    @contextmanager
    def forward(self, pod: str) -> Iterator[int]:
        """Forwards a loopback port to the pod's HTTP port. Raises ConnectionError if the pod does not run."""
        line = ["kubectl", *self._options, "port-forward", "--address=127.0.0.1", pod, f":{HTTP_PORT}"]
        with (
            tempfile.NamedTemporaryFile(dir=self.directory) as log,
            subprocess.Popen(line, env=self._environment, stdout=log, stderr=log) as process,
        ):

            def ports() -> list[str]:
                return re.findall(r"Forwarding from 127.0.0.1:(\d+) ", Path(log.name).read_text())

            try:
                wait_until(lambda: ports() or process.poll() is not None, "the port is forwarded")
                if not ports():
                    raise ConnectionError(Path(log.name).read_text())
                yield int(ports()[0])
            finally:
                process.kill()


class Release:
    """The objects of a release have its name if that name contains `nodenomad`."""

    def __init__(self, namespace: Namespace, image: str, name: str = "nodenomad") -> None:
        self.namespace = namespace
        self.image = image
        self.name = name
        self.chart = CHART
        self.service = f"{name}.{namespace.name}.svc"
        self.values: dict[str, Any] = {"cpu": "50m", "memory": "1Gi", "replicas": 3}

    def apply(self, *options: str, **changes: Any) -> None:
        """Installs or upgrades the chart, and keeps the earlier values."""
        repository, tag = self.image.rsplit(":", 1)
        self.values |= {"image": {"repository": repository, "tag": tag}, **changes}
        line = ["upgrade", "--install", self.name, str(self.chart), "--values=-", *options]
        self.namespace.run("helm", *line, stdin=json.dumps(self.values))

    def deploy(self, **changes: Any) -> None:
        self.apply(**changes)
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        """Waits until exactly the wanted pods exist, and all are updated and ready."""

        def is_done() -> bool:
            pods = self.namespace.objects("statefulsets,pods")
            owner = pods[self.name]
            revision = owner["status"].get("updateRevision")
            own = [pod for name, pod in pods.items() if re.fullmatch(rf"{self.name}-\d+", name)]
            return (
                owner["status"].get("observedGeneration") == owner["metadata"]["generation"]
                and len(own) == owner["spec"]["replicas"]
                and all(pod["metadata"]["labels"]["controller-revision-hash"] == revision for pod in own)
                and all(map(is_ready, own))
            )

        eventually(is_done, f"the pods of {self.name} are ready")

    def wait_until_healthy(self) -> None:
        eventually(lambda: self.succeeds("status"), "the cluster is healthy")

    def pod(self, ordinal: int) -> str:
        return f"{self.name}-{ordinal}"

    def nomad(self, *arguments: str, ordinal: int = 0) -> str:
        return self.namespace.kubectl("exec", self.pod(ordinal), "--", "/nomad", *arguments).strip()

    def query(self, *arguments: str) -> Any:
        return json.loads(self.nomad("--output=json", *arguments))

    def succeeds(self, *arguments: str) -> bool:
        return self.namespace.attempt("kubectl", "exec", self.pod(0), "--", "/nomad", *arguments).returncode == 0

    def members(self) -> dict[int, str]:
        """The pod of each member, by node ID."""
        nodes = self.query("node", "ls")
        return {node["id"]: node["addr"].split(".")[0] for node in nodes if node["state"] != "removed"}

    def wipe(self, *ordinals: int) -> None:
        """Kills the pods and deletes their volumes. Kubernetes replaces both."""
        pods = tuple(map(self.pod, ordinals))
        claims = [name for name in self.namespace.objects("pvc") if name.endswith(pods)]
        self.namespace.kubectl("delete", "pvc", *claims, "--wait=false")
        self.namespace.kubectl("delete", "pod", *pods, "--now", "--ignore-not-found")

    def stop(self, ordinal: int) -> None:
        """Signals the node, and keeps it down until `start`. The kubelet pulls no image with an invalid name."""
        self.namespace.kubectl("set", "image", f"pod/{self.pod(ordinal)}", "nodenomad=STOPPED")

    def start(self, ordinal: int) -> None:
        self.namespace.kubectl("delete", "pod", self.pod(ordinal))

    def wait_for_exit(self, ordinal: int) -> int:
        def exits() -> list[int]:
            [status] = self.namespace.objects("pods")[self.pod(ordinal)]["status"]["containerStatuses"]
            states = (status["state"], status["lastState"])
            return [state["terminated"]["exitCode"] for state in states if "terminated" in state]

        eventually(exits, f"the node in {self.pod(ordinal)} has exited")
        return exits()[0]
