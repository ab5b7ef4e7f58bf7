"""The Compose file and its `setup` script.

The real Compose interprets the file. `Engine` stands in for Docker: it runs the services that Compose describes, in the
real image. It does not apply their memory limits, capabilities or restart policies, and does not publish ports.
"""

import json
import os
import shutil
import socket
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from artifacts import DEPLOY, run
from containers import Container, Image
from namespaces import TIMEOUT, Network, Process, wait_until

NODES = ("n1", "n2", "n3")

# The `docker` command that `setup` finds. It passes its arguments and input to the engine.
DOCKER = f"""#!{sys.executable} -IS
import json, os, socket, sys
with socket.socket(socket.AF_UNIX) as engine:
    engine.connect(os.environ["ENGINE"])
    engine.sendall(json.dumps([sys.argv[1:], sys.stdin.read()]).encode() + b"\\n")
    code, stdout, stderr = json.load(engine.makefile())
sys.stdout.write(stdout)
sys.stderr.write(stderr)
sys.exit(code)
"""


def describe(project: Path, *options: str) -> Any:
    return json.loads(run("docker-compose", *options, "config", "--format=json", cwd=project))


class Engine:
    def __init__(self, image: Image, network: Network, project: Path) -> None:
        self._image = image
        self._network = network
        self._project = project
        self.containers: dict[str, Container] = {}
        self._processes: list[Process] = []

    def run_setup(self) -> None:
        directory = self._project.parent
        (directory / "docker").write_text(DOCKER)
        (directory / "docker").chmod(0o755)
        address = directory / "engine"
        address.unlink(missing_ok=True)
        env = {"PATH": f"{directory}:{os.environ['PATH']}", "ENGINE": str(address)}
        with socket.create_server(str(address), family=socket.AF_UNIX) as listener:
            listener.settimeout(0.2)
            setup = subprocess.Popen([self._project / "setup"], env=env, stdin=subprocess.DEVNULL)
            try:
                while setup.poll() is None:
                    self._answer(listener)
            finally:
                setup.kill()
        assert setup.wait() == 0

    def up(self) -> None:
        """Creates the missing containers, the founder last, and waits for their health checks."""
        model = describe(self._project)
        missing = [name for name in reversed(NODES) if name not in self.containers]
        started = {name: self._start(name, model) for name in missing}
        self._processes += started.values()
        for name, process in started.items():
            kind, *check = model["services"][name]["healthcheck"]["test"]
            assert kind == "CMD", "the image has no shell"
            self._wait_until_healthy(name, process, check)

    def down(self) -> None:
        for process in self._processes:
            process.terminate()
        assert [process.wait() for process in self._processes] == [0, 0, 0]
        for container in self.containers.values():
            self._network.remove_host(container.host)
        self.containers.clear()
        self._processes.clear()

    def _wait_until_healthy(self, name: str, process: Process, check: list[str]) -> None:
        # Polling the port is much cheaper than starting the executable.
        container = self.containers[name]
        process.wait_until(lambda: container.host.http_status(name, 7300, "/readyz") == 200, f"{name} is ready")
        process.wait_until(lambda: container.exec(*check, check=False).returncode == 0, f"{name} is healthy")

    def _start(self, name: str, model: Any) -> Process:
        service = model["services"][name]
        assert service["image"] == self._image.name
        assert not service.get("command")
        # The node would read its limit from the container's control group.
        env = service["environment"] | {"NODENOMAD_MEMORY": f"{int(service['mem_limit']) >> 20}MiB"}
        (group,) = service["group_add"]
        container = self.containers[name] = Container(self._image, self._network, name, env, group)
        for volume in service["volumes"]:
            path = self._volume(volume["source"])
            container.host.mount(path if path.exists() else self._image.new_volume(path), volume["target"])
        for secret in service["secrets"]:
            container.host.mount(Path(model["secrets"][secret["source"]]["file"]), secret["target"], read_only=True)
        return container.start()

    def _volume(self, name: str) -> Path:
        return self._project.parent / "volumes" / name

    def _answer(self, listener: socket.socket) -> None:
        try:
            connection, _ = listener.accept()
        except TimeoutError:
            return
        with connection, connection.makefile() as request:
            connection.settimeout(TIMEOUT)
            connection.sendall(json.dumps(self._execute(*json.loads(request.readline()))).encode())

    def _execute(self, arguments: list[str], stdin: str) -> tuple[int, str, str]:
        match arguments:
            case ["compose", "config", *options]:
                return 0, run("docker-compose", "config", *options, cwd=self._project), ""
            case ["run", "--rm", self._image.name, *command]:
                container = Container(self._image, self._network, "run")
                result = container.exec(*self._image.config["Entrypoint"], *command, check=False)
                self._network.remove_host(container.host)
            case ["compose", "up", "--wait", "--wait-timeout", _, "n1", "n2", "n3"]:
                self.up()
                return 0, "", ""
            case ["compose", "exec", "-T", name, *command]:
                result = self.containers[name].exec(*command, stdin=stdin, check=False)
            case ["compose", "cp", source, target]:
                name, file = source.split(":/data/")
                shutil.copy(self._volume(name) / file, self._project / target)
                return 0, "", ""
            case _:
                raise AssertionError(f"unexpected command: docker {arguments}")
        return result.returncode, result.stdout, result.stderr


@pytest.fixture
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of `deploy/compose` without the developer's own secrets. Its path is short enough for a socket."""
    directory = tmp_path_factory.mktemp("compose")
    for folder in ("compose", "monitoring"):
        shutil.copytree(DEPLOY / folder, directory / folder, ignore=shutil.ignore_patterns(".env", "secrets"))
    return directory / "compose"


def test_compose_asks_for_the_setup(project: Path) -> None:
    result = subprocess.run(["docker-compose", "config", "--quiet"], cwd=project, capture_output=True, text=True)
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


def test_setup_creates_a_cluster_and_a_user(image: Image, network: Network, project: Path, tmp_path: Path) -> None:
    engine = Engine(image, network, project)
    engine.run_setup()
    secrets = project / "secrets"
    saved = {file.name: file.read_text() for file in secrets.iterdir()}
    assert set(saved) == {"cluster", "admin.toml", "ca.pem", "app.password", "app.token"}
    assert stat.S_IMODE(secrets.stat().st_mode) == 0o700
    client = network.add_host("client")

    def request(node: int, path: str, *options: str) -> str:
        # The node sees what it would see through a published port: a remote client that asks for `localhost`.
        route = ["--connect-to", f"localhost:730{node}:n{node}:7300", f"https://localhost:730{node}{path}"]
        line = ["curl", "--silent", "--show-error", "--fail-with-body", "--cacert", str(secrets / "ca.pem")]
        return client.run([*line, *route, *options]).stdout

    token = ("--header", f"Authorization: Bearer {saved['app.token'].strip()}")
    guide = (DEPLOY.parent / "docs/deploy/compose.md").read_text(encoding="utf-8").replace("\\\n", " ")
    (example,) = [line for line in guide.splitlines() if line.startswith("curl ")]
    client.run(["bash", "-c", f"cd {project} && {example} --fail-with-body --connect-to localhost:7301:n1:7300"])
    assert [request(node, "/v1/kv?key=/greeting", *token) for node in (2, 3)] == ["hello", "hello"]
    login = json.dumps({"user": "app", "password": saved["app.password"].strip()})
    request(2, "/v1/session", "--json", login)
    assert len(json.loads(engine.containers["n1"].admin("node", "ls", "--output=json"))) == 3
    assert_prometheus_scrapes_all_nodes(network, project, tmp_path / "prometheus")

    # New containers get new addresses. A second setup must keep the data and the credentials.
    engine.down()
    engine.run_setup()
    assert {file.name: file.read_text() for file in secrets.iterdir()} == saved
    assert request(3, "/v1/kv?key=/greeting", *token) == "hello"


def assert_prometheus_scrapes_all_nodes(network: Network, project: Path, root: Path) -> None:
    """Runs Debian's Prometheus on the files that the service mounts, at the path that its image reads."""
    for mount in describe(project, "--profile=monitoring")["services"]["prometheus"]["volumes"]:
        if mount["type"] == "bind":
            target = root / mount["target"].lstrip("/")
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(mount["source"], target)
    host = network.add_host("prometheus")
    files = [f"--config.file={root}/etc/prometheus/prometheus.yml", f"--storage.tsdb.path={root}/data"]
    prometheus = host.start(["prometheus", *files])
    prometheus.wait_until(lambda: host.http_status("prometheus", 9090, "/-/ready") == 200, "Prometheus is ready")

    def api(path: str) -> Any:
        return json.loads(host.http_get("prometheus", 9090, f"/api/v1/{path}")[1])["data"]

    wait_until(lambda: len(api("query?query=nodenomad_build_info")["result"]) == 3, "three nodes are scraped")
    assert api("rules")["groups"]
    assert api("alertmanagers")["activeAlertmanagers"][0]["url"].startswith("http://alertmanager:9093/")
    prometheus.kill()
