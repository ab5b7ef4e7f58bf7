"""A temporary single-node cluster with one graph."""

import json
import os
import subprocess
import sys
import tempfile
import time
import tomllib
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

WAIT_MAX_S = 120


class RequestError(Exception):
    """The node answered with an error."""


class Node:
    def __init__(self, nomad: Path, data: Path, environment: dict[str, str]) -> None:
        self.command = [str(nomad), f"--context={data / 'admin.toml'}", "--quiet"]
        self.environment = environment
        self.url = f"http://{json.loads((data / 'node.json').read_text())['http']}/v1/graph"
        self.token = tomllib.loads(self.nomad("context", "export", "--sdk"))["token"]
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        self.nomad("graph", "create")

    def nomad(self, *arguments: str) -> str:
        return subprocess.check_output([*self.command, *arguments], env=self.environment, text=True, timeout=WAIT_MAX_S)

    def request(self, method: str, endpoint: str, body: str = "", **parameters: str) -> Any:
        url = f"{self.url}/{endpoint}?{urllib.parse.urlencode({'graph': '/graph/', **parameters})}"
        request = urllib.request.Request(url, body.encode(), {"Authorization": f"Bearer {self.token}"}, method=method)
        try:
            with self.opener.open(request, timeout=WAIT_MAX_S) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            if error.code not in (400, 413):
                raise
            raise RequestError("; ".join(json.load(error)["because"])) from error

    def query(self, text: str, parameters: dict[str, Any] | None = None) -> Any:
        return self.request("POST", "query", json.dumps({"query": text, "parameters": parameters}))


@contextmanager
def start(nomad: Path) -> Iterator[Node]:
    with tempfile.TemporaryDirectory() as directory:
        # The developer's own contexts and settings must not redirect any command to another cluster.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("NODENOMAD_")}
        environment |= {"HOME": directory, "XDG_CONFIG_HOME": directory}
        data, log = Path(directory, "n1"), Path(directory, "n1.log")
        serve = ["serve", f"--data={data}", "--bootstrap", "--listen=127.0.0.1:0", "--no-context", "--memory=1GiB"]
        with log.open("wb") as output:
            process = subprocess.Popen([str(nomad), *serve], env=environment, stdout=output, stderr=output)
        try:
            deadline = time.monotonic() + WAIT_MAX_S
            while not (data / "node.json").exists():
                if process.poll() is not None or time.monotonic() > deadline:
                    sys.exit(f"the node did not start:\n{log.read_text()}")
                time.sleep(0.05)
            yield Node(nomad, data, environment)
        finally:
            process.kill()
            process.wait()
