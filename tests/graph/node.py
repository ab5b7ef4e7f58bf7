"""A temporary single-node cluster with one graph."""

import json
import tempfile
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from launcher import TIMEOUT, Launcher


class RequestError(Exception):
    """The node answered with an error."""


class Node:
    def __init__(self, cluster: Launcher) -> None:
        self.cluster = cluster
        self.nomad = cluster.command
        self.url = f"http://{cluster.addresses['n1']['http']}/v1/graph"
        self.token = cluster.export_context()["token"]
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self.nomad("graph", "create")

    def request(self, method: str, endpoint: str, body: str = "", **parameters: str) -> Any:
        url = f"{self.url}/{endpoint}?{urllib.parse.urlencode({'graph': '/graph/', **parameters})}"
        request = urllib.request.Request(url, body.encode(), {"Authorization": f"Bearer {self.token}"}, method=method)
        try:
            with self.opener.open(request, timeout=TIMEOUT) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code not in (400, 413):
                raise
            raise RequestError("; ".join(json.load(error)["because"])) from error

    def query(self, text: str, parameters: dict[str, Any] | None = None) -> Any:
        return self.request("POST", "query", json.dumps({"query": text, "parameters": parameters}))


@contextmanager
def start(nomad: Path) -> Iterator[Node]:
    with tempfile.TemporaryDirectory() as directory, Launcher(nomad, Path(directory)) as cluster:
        cluster.form(1)
        yield Node(cluster)
