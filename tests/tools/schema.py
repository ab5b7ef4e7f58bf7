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
import time
import tomllib
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
WAIT_MAX_S = 120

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
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=WAIT_MAX_S) as response:
            return json.load(response)


@contextmanager
def single_node(nomad: Path, directory: Path) -> Iterator[Gateway]:
    # The developer's own contexts and settings must not redirect any command to another cluster.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("NODENOMAD_")}
    environment |= {"HOME": str(directory), "XDG_CONFIG_HOME": str(directory)}
    data, log = directory / "n1", directory / "n1.log"
    serve = [str(nomad), "serve", f"--data={data}", "--bootstrap", "--split-at=m", "--listen=127.0.0.1:0"]
    with log.open("wb") as output:
        node = subprocess.Popen(
            [*serve, "--no-context", "--memory=1GiB"], env=environment, stdout=output, stderr=output
        )
    try:
        deadline = time.monotonic() + WAIT_MAX_S
        while not (data / "node.json").exists():
            if node.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"the node did not start:\n{log.read_text()}")
            time.sleep(0.05)
        export = [str(nomad), f"--context={data / 'admin.toml'}", "--quiet", "context", "export", "--sdk"]
        context = tomllib.loads(subprocess.check_output(export, env=environment, text=True, timeout=WAIT_MAX_S))
        yield Gateway(f"http://{json.loads((data / 'node.json').read_text())['http']}", context["token"])
        if node.poll() is not None or "panicked" in log.read_text():
            sys.exit(f"the node failed:\n{log.read_text()}")
    finally:
        node.kill()
        node.wait()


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
