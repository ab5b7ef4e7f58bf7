"""Runs the pods of the rendered chart in Linux namespaces, as a kubelet would.

The arguments, environment, user, mounts and probes come from the StatefulSet. As in Kubernetes, a pod gets a new
address at each start, its name resolves only while it exists, and its volumes belong to root and to `fsGroup`.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from chart import render
from namespaces import Host, Network
from programs import NOMAD

NAME, NAMESPACE = "db-nodenomad", "shop"
SERVICE = f"{NAME}.{NAMESPACE}.svc"


class Release:
    """`secrets` maps the name of each Secret to its entries."""

    def __init__(
        self, network: Network, directory: Path, secrets: Mapping[str, Mapping[str, str]], **values: Any
    ) -> None:
        self._network, self._directory, self._secrets = network, directory, secrets
        self.pods: dict[int, Pod] = {}
        self.upgrade(**values)

    def upgrade(self, **values: Any) -> None:
        """Applies to the pods that start from now on."""
        self._objects = render("db", NAMESPACE, **values)
        self._stateful_set = self._objects[f"StatefulSet/{NAME}"]["spec"]

    def start(self, ordinal: int) -> "Pod":
        name, spec = f"{NAME}-{ordinal}", self._stateful_set["template"]["spec"]
        claims = [claim["metadata"]["name"] for claim in self._stateful_set["volumeClaimTemplates"]]
        own = [{"name": claim, "persistentVolumeClaim": {"claimName": f"{claim}-{name}"}} for claim in claims]
        self.pods[ordinal] = self._start_pod(name, spec | {"volumes": [*own, *spec["volumes"]]})
        return self.pods[ordinal]

    def run_recovery_job(self) -> str:
        """Returns the output of the Job, which must succeed."""
        job = self._start_pod("recovery", self._objects[f"Job/{NAME}-recover-1"]["spec"]["template"]["spec"])
        code, text = job.process.wait(), job.process.output()
        self._network.remove_host(job.host)
        assert code == 0, text
        return text

    def _start_pod(self, name: str, spec: Any) -> "Pod":
        group = spec["securityContext"]["fsGroup"]
        root = self._directory / "roots" / name
        shutil.rmtree(root, ignore_errors=True)
        root.mkdir(parents=True)
        domain = f"{self._stateful_set['serviceName']}.{NAMESPACE}.svc.cluster.local"
        host = self._network.add_host(name, f"{name}.{domain}", root=root)
        host.mount(NOMAD, "/nomad", read_only=True)
        # Unlike the executable in the image, a debug build needs the C library.
        for libraries in filter(Path.exists, map(Path, ("/lib", "/lib64"))):
            host.mount(libraries, str(libraries), read_only=True)

        volumes: dict[str, Path] = {}
        for volume in spec["volumes"]:
            path = volumes[volume["name"]] = host.directory / "volumes" / volume["name"]
            if claim := volume.get("persistentVolumeClaim"):
                volumes[volume["name"]] = _persistent_volume(self._claimed(claim["claimName"]), group)
            elif source := volume.get("secret"):
                _secret_volume(path, self._secrets[source["secretName"]], source["defaultMode"], group)
            else:
                assert "emptyDir" in volume
                _make_directory(path, 0o2777, group)
        for mount in spec["containers"][0]["volumeMounts"]:
            host.mount(volumes[mount["name"]], mount["mountPath"], read_only=mount.get("readOnly", False))
        return Pod(host, spec)

    def _claimed(self, claim: str) -> Path:
        if own := re.fullmatch(rf"(\w+)-{NAME}-(\d+)", claim):
            return self.volumes(int(own[2])) / own[1]
        return self._directory / "volumes" / claim

    def remove(self, ordinal: int) -> None:
        """Kills the pod if it still runs, and keeps its volumes."""
        self._network.remove_host(self.pods.pop(ordinal).host)

    def volumes(self, ordinal: int) -> Path:
        return self._directory / "volumes" / str(ordinal)


class Pod:
    def __init__(self, host: Host, spec: Any) -> None:
        self.host = host
        [self._container] = spec["containers"]
        self._user = "{runAsUser}:{runAsGroup}".format(**spec["securityContext"])
        self._environment: dict[str, str] = {}
        for variable in self._container["env"]:
            value = self._expand(variable["value"]) if "value" in variable else self._resolve(variable["valueFrom"])
            self._environment[variable["name"]] = value
        arguments = map(self._expand, self._container["args"])
        self.process = host.start(["/nomad", *arguments], env=self._environment, user=self._user)

    def port(self, name: str) -> int:
        [number] = [port["containerPort"] for port in self._container["ports"] if port["name"] == name]
        return int(number)

    def passes(self, probe: str) -> bool:
        request = self._container[probe]["httpGet"]
        return self.host.http_status(self.host.name, self.port(request["port"]), request["path"]) == 200

    def wait_until_alive(self) -> None:
        self.process.wait_until(lambda: self.passes("livenessProbe"), f"{self.host.name} is alive")

    def wait_until_ready(self) -> None:
        self.process.wait_until(lambda: self.passes("readinessProbe"), f"{self.host.name} is ready")

    def exec(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Does what `kubectl exec POD -- /nomad ARGUMENTS` does."""
        return self.host.run(["/nomad", *arguments], env=self._environment, user=self._user)

    def _expand(self, text: str) -> str:
        return re.sub(r"\$\((\w+)\)", lambda reference: self._environment[reference[1]], text)

    def _resolve(self, source: Any) -> str:
        if "resourceFieldRef" in source:
            assert source["resourceFieldRef"] == {"resource": "limits.memory", "divisor": "1"}
            return str(int(self._container["resources"]["limits"]["memory"].removesuffix("Gi")) << 30)
        field = source["fieldRef"]["fieldPath"]
        # Before Kubernetes 1.35 a pod has no topology labels, and a missing label yields an empty value.
        if field.startswith("metadata.labels['topology.kubernetes.io/"):
            return ""
        return {"metadata.name": self.host.name, "metadata.namespace": NAMESPACE}[field]


def _make_directory(path: Path, mode: int, group: int) -> None:
    path.mkdir(parents=True)
    os.chown(path, 0, group)
    path.chmod(mode)


def _persistent_volume(path: Path, group: int) -> Path:
    if not path.exists():
        _make_directory(path, 0o2775, group)
        _make_directory(path / "lost+found", 0o700, 0)
    return path


def _secret_volume(path: Path, entries: Mapping[str, str], mode: int, group: int) -> None:
    _make_directory(path / "..data", 0o2755, group)
    for name, text in entries.items():
        (path / "..data" / name).write_text(text)
        (path / "..data" / name).chmod(mode)
        (path / name).symlink_to(f"..data/{name}")
