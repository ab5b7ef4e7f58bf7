"""The Compose file, its `setup` script and its guide, on the Docker engine that the caller names.

The engine must run on this machine, because it mounts files and publishes ports.
"""

import json
import os
import shutil
import stat
import subprocess
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest

from artifacts import DEPLOY, VERSION, run
from engine import Engine
from namespaces import Process, wait_until
from programs import free_port

NODES = ("n1", "n2", "n3")


def describe(project: Path, *options: str) -> Any:
    return json.loads(run("docker", "compose", *options, "config", "--format=json", cwd=project))


class Stack:
    """The services under a random project name, so that they share no volume with a developer's own."""

    def __init__(self, project: Path, environment: dict[str, str]) -> None:
        self.name = f"nodenomad-test-{token_hex(4)}"
        self._project = project
        self._environment = environment | {"COMPOSE_PROJECT_NAME": self.name}

    def shell(self, script: str) -> str:
        return run("bash", "-ec", script, env=self._environment, cwd=self._project)

    def port(self, node: int) -> str:
        return self.shell(f"docker compose port n{node} 7300").rsplit(":", 1)[1]

    def follow_guide(self, text: str) -> None:
        """Runs the guide's only command that contains `text`."""
        guide = (DEPLOY.parent / "docs/deploy/compose.md").read_text(encoding="utf-8").replace("\\\n", " ")
        (line,) = [line for line in guide.splitlines() if text in line and "`" not in line]
        line = line.replace("localhost:7301", f"localhost:{self.port(1)}")
        line = line.replace("nodenomad_default", f"{self.name}_default")
        self.shell(line.replace(f"nodenomad:{VERSION}", "$NODENOMAD_IMAGE"))


@pytest.fixture
def stack(engine: Engine, engine_image: str, project: Path, pytestconfig: pytest.Config) -> Iterator[Stack]:
    ports = "".join(f'  {node}: {{ports: !override ["127.0.0.1::7300"]}}\n' for node in NODES)
    (project / "ports.yaml").write_text(f"services:\n{ports}")
    files = ["compose.yaml", "ports.yaml"]
    if override := pytestconfig.getoption("--compose-override"):
        files.append(os.path.abspath(override))
    stack = Stack(project, engine.environment | {"NODENOMAD_IMAGE": engine_image, "COMPOSE_FILE": ":".join(files)})
    yield stack
    stack.shell("docker compose logs >nodes.log; docker compose down --volumes --timeout 1")


@pytest.fixture
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of `deploy/compose` without the developer's own secrets."""
    directory = tmp_path_factory.mktemp("compose")
    for folder in ("compose", "monitoring"):
        shutil.copytree(
            DEPLOY / folder, directory / folder, ignore=shutil.ignore_patterns(".env", "secrets", "backups")
        )
    return directory / "compose"


def test_compose_asks_for_the_setup(project: Path) -> None:
    result = subprocess.run(["docker", "compose", "config", "--quiet"], cwd=project, capture_output=True, text=True)
    assert result.returncode != 0
    assert "run ./setup first" in result.stderr


def test_profiles_mounts_and_ports(project: Path) -> None:
    (project / ".env").write_text("SECRET_GROUP=1000\n")
    assert set(describe(project)["services"]) == set(NODES)
    services = describe(project, "--profile=monitoring")["services"]
    assert set(services) == {*NODES, "prometheus", "alertmanager", "grafana"}
    # Docker would silently mount a new directory in place of a missing file.
    mounts = [mount for service in services.values() for mount in service["volumes"] if mount["type"] == "bind"]
    assert [mount["source"] for mount in mounts if not Path(mount["source"]).is_file()] == []
    ports = [port for service in services.values() for port in service["ports"]]
    assert {port["host_ip"] for port in ports} == {"127.0.0.1"}
    assert len({port["published"] for port in ports}) == len(ports)


def test_setup_creates_a_cluster_and_a_user(stack: Stack, project: Path) -> None:
    stack.shell("./setup")
    secrets = project / "secrets"
    saved = {file.name: file.read_text() for file in secrets.iterdir()}
    assert set(saved) == {"cluster", "admin.toml", "ca.pem", "app.password", "app.token"}
    assert stat.S_IMODE(secrets.stat().st_mode) == 0o700

    def request(node: int, path: str, *options: str) -> str:
        line = ["curl", "--silent", "--show-error", "--fail-with-body", "--cacert", str(secrets / "ca.pem")]
        return run(*line, "--noproxy", "*", f"https://localhost:{stack.port(node)}{path}", *options)

    token = ("--header", f"Authorization: Bearer {saved['app.token'].strip()}")
    stack.follow_guide("curl ")
    assert [request(node, "/v1/kv?key=/greeting", *token) for node in (2, 3)] == ["hello", "hello"]
    login = json.dumps({"user": "app", "password": saved["app.password"].strip()})
    request(2, "/v1/session", "--json", login)
    assert len(json.loads(stack.shell("docker compose exec -T n2 /nomad node ls --output=json"))) == 3

    # A second setup must keep the data and the credentials.
    stack.shell("docker compose stop")
    assert stack.shell("docker wait $(docker compose ps --all --quiet)").split() == ["0", "0", "0"]
    stack.shell("docker compose down; ./setup")
    assert {file.name: file.read_text() for file in secrets.iterdir()} == saved
    assert request(3, "/v1/kv?key=/greeting", *token) == "hello"

    stack.shell(f"docker compose rm --stop --force n1; docker volume rm {stack.name}_n1; ./setup")
    assert {file.name: file.read_text() for file in secrets.iterdir()} == saved
    assert stack.shell("docker compose exec -T n1 /nomad kv get /greeting") == "hello"


def test_the_backup_of_the_guide_outlives_the_volumes(stack: Stack) -> None:
    stack.shell("./setup; docker compose exec -T n3 /nomad kv put /greeting hello")
    stack.follow_guide("mkdir ")
    stack.follow_guide("backup now")
    stack.shell("docker compose down --volumes; rm -r secrets; ./setup")
    stack.follow_guide("restore /backups")
    assert stack.shell("docker compose exec -T n3 /nomad kv get /greeting") == "hello"


def test_prometheus_scrapes_all_nodes(
    stack: Stack, project: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    """Runs this machine's Prometheus on the files that the service mounts, with the nodes' published ports."""
    stack.shell("./setup")
    root = tmp_path / "prometheus"
    for mount in describe(project, "--profile=monitoring")["services"]["prometheus"]["volumes"]:
        if mount["type"] == "bind":
            target = root / mount["target"].lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(mount["source"], target)
    config = root / "etc/prometheus/prometheus.yml"
    addresses = {f"n{node}:7300": f"localhost:{stack.port(node)}" for node in (1, 2, 3)}
    port = free_port()
    # No Alertmanager runs, so any alert goes to Prometheus itself.
    for service, address in (addresses | {"alertmanager:9093": f"127.0.0.1:{port}"}).items():
        config.write_text(config.read_text().replace(service, address))
    options = [f"--config.file={config}", f"--storage.tsdb.path={root}/data", f"--web.listen-address=127.0.0.1:{port}"]
    prometheus = Process(["prometheus", *options], tmp_path / "prometheus.log")
    request.addfinalizer(prometheus.kill)
    prometheus.wait_until(lambda: "ready to receive web requests" in prometheus.output(), "Prometheus is ready")

    def api(path: str) -> Any:
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", f"/api/v1/{path}")
            return json.load(connection.getresponse())["data"]

    wait_until(lambda: len(api("query?query=nodenomad_build_info")["result"]) == 3, "three nodes are scraped")
    assert api("rules")["groups"]
    assert api("alertmanagers")["activeAlertmanagers"][0]["url"].startswith(f"http://127.0.0.1:{port}/")
