"""Checks the REST API against its OpenAPI description with schemathesis, which must be on PATH.

Every operation is in exactly one group, and each group gets a new single-node cluster. An operation that changes how
the cluster treats later requests therefore cannot disturb the operations of another group.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launcher import TIMEOUT, Launcher

HERE = Path(__file__).resolve().parent

# Regular expressions for "METHOD PATH". The group `main` has all other operations.
ISOLATED = {
    "settings": r"^(PUT|DELETE) /v1/(config/|migrations/limit)",
    "membership": r"^(POST|DELETE) /v1/(nodes|ca|upgrade)/",
    "access": r"^POST /v1/access/",
}
FILTERS = {
    "main": f"--exclude-name-regex={'|'.join(ISOLATED.values())}",
    **{group: f"--include-name-regex={names}" for group, names in ISOLATED.items()},
}


@dataclass(frozen=True)
class Gateway:
    url: str
    token: str

    def request(self, path: str, body: object = None, method: str | None = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(
            self.url + path, data, {"Authorization": f"Bearer {self.token}"}, method=method
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=TIMEOUT) as response:
            return json.load(response)


@contextmanager
def single_node(nomad: Path, directory: Path) -> Iterator[Gateway]:
    with Launcher(nomad, directory) as cluster:
        node = cluster.start_node("n1", "--bootstrap", "--split-at=m")
        yield Gateway(f"http://{cluster.addresses['n1']['http']}", cluster.export_context()["token"])
        if node.poll() is not None or "panicked" in node.output():
            sys.exit(f"the node failed:\n{node.output()}")


def check(gateway: Gateway, directory: Path, options: list[str]) -> bool:
    """Runs schemathesis, and returns whether it found nothing."""
    # The examples in the description name these objects.
    gateway.request("/v1/users", {"name": "ann", "roles": ["reader"]})
    gateway.request("/v1/txn", {"then": [{"put": {"key": "/greeting", "value": "hello"}}]})
    gateway.request("/v1/graph?graph=/graph/", {}, "PUT")
    for vertex in ("alice", "bob"):
        gateway.request(f"/v1/graph/vertex?graph=/graph/&id={vertex}", {"label": "person"}, "PUT")
    gateway.request("/v1/graph/edge?graph=/graph/&from=alice&type=knows&to=bob", {}, "PUT")
    own = [gateway.request("/v1/whoami")["user"], *(it["id"] for it in gateway.request("/v1/tokens")["tokens"])]
    # The schema of the graph must not be removed either.
    own.append("graph")
    environment = os.environ | {
        "SCHEMATHESIS_HOOKS": str(HERE / "schema_hooks.py"),
        "SCHEMA_TOKEN": gateway.token,
        "SCHEMA_OWN_NAMES": " ".join(own),
        "PYTHONDONTWRITEBYTECODE": "1",
        "PYTHONHASHSEED": "0",
        "NO_PROXY": "127.0.0.1",
    }
    run = ["schemathesis", f"--config-file={HERE / 'schemathesis.toml'}", "run", f"{gateway.url}/openapi.json"]
    status = subprocess.run([*run, *options], env=environment, cwd=directory, check=False).returncode
    try:
        gateway.request("/v1/users")
    except urllib.error.URLError as error:
        # schemathesis accepts 401, 403 and 429 for every request, so it would have passed without testing anything.
        print(f"the administrator's token no longer works: {error}", file=sys.stderr)
        return False
    return status == 0


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("nomad", type=Path, help="the executable")
    parser.add_argument("--examples", type=int, default=5, help="random requests per operation; try 200 for a long run")
    parser.add_argument("--seed", type=int, default=1, help="the seed of the random requests")
    parser.add_argument("--group", choices=FILTERS, action="append", help="check only this group of operations")
    arguments = parser.parse_args()
    options = [f"--max-examples={arguments.examples}", f"--seed={arguments.seed}"]
    failed = []
    for group in arguments.group or FILTERS:
        print(f"Checking the group `{group}`", flush=True)
        with (
            tempfile.TemporaryDirectory(prefix="nomad-schema-") as directory,
            single_node(arguments.nomad.resolve(), Path(directory)) as gateway,
        ):
            if not check(gateway, Path(directory), [FILTERS[group], *options]):
                failed.append(group)
    if failed:
        sys.exit(f"failed groups: {', '.join(failed)}")


if __name__ == "__main__":
    main()
