"""Fixtures that several test files use. Each is created only when a test requests it."""

import os
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from artifacts import ROOT, run
from containers import Image
from engine import Engine
from kube import Namespace, Release
from namespaces import Network

OPTIONS = {
    "--docker-host": "the Docker engine, in the format of DOCKER_HOST",
    "--kubeconfig": "the file whose current context is the Kubernetes cluster",
    "--image": "the executable or NAME:TAG under test [default: NOMAD]",
    "--previous-image": "the executable or NAME:TAG from which to upgrade",
    "--previous-chart": "the chart from which to upgrade [default: the current chart]",
    "--load-image": "a command that copies the image in its last argument from the engine to the cluster",
    "--busybox-image": "an image with BusyBox in /bin or /, which the cluster can run",
    "--compose-override": "an additional Compose file",
}


def pytest_addoption(parser: pytest.Parser) -> None:
    for name, description in OPTIONS.items():
        parser.addoption(name, help=description)


def required(config: pytest.Config, option: str) -> str:
    """No engine or cluster is a default, so that no test reaches one by accident."""
    if not config.getoption(option):
        pytest.fail(f"this test needs {option}: {OPTIONS[option]}", pytrace=False)
    return str(config.getoption(option))


@pytest.fixture(scope="session")
def nomad() -> Path:
    return Path(os.environ.get("NOMAD", ROOT / "target/debug/nomad")).resolve()


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with Network(tmp_path) as network:
        yield network


@pytest.fixture(scope="session")
def executable(nomad: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """`nomad` as `deploy/release/build` leaves it: without debug information, and with notices beside it."""
    directory = tmp_path_factory.mktemp("executable")
    run("objcopy", "--strip-debug", nomad, directory / "nomad")
    notices = nomad.with_name("THIRD-PARTY-NOTICES")
    (directory / notices.name).write_bytes(notices.read_bytes() if notices.exists() else b"A build for tests.\n")
    yield directory / "nomad"
    shutil.rmtree(directory)


@pytest.fixture(scope="session")
def image(executable: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Image]:
    directory = tmp_path_factory.mktemp("image")
    yield Image(executable, directory)
    shutil.rmtree(directory)


@pytest.fixture(scope="session")
def engine(pytestconfig: pytest.Config) -> Engine:
    return Engine(required(pytestconfig, "--docker-host"))


@pytest.fixture(scope="session")
def engine_image(engine: Engine, request: pytest.FixtureRequest) -> Iterator[str]:
    with engine.image(request.config.getoption("--image") or str(request.getfixturevalue("executable"))) as name:
        yield name


@pytest.fixture(scope="session")
def client(engine: Engine, engine_image: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The executable of the image under test."""
    path = tmp_path_factory.mktemp("client") / "nomad"
    engine.extract_executable(engine_image, path)
    yield path
    path.unlink()


def load_into_cluster(config: pytest.Config, engine: Engine, name: str) -> str:
    if command := config.getoption("--load-image"):
        run(*shlex.split(command), name, env=engine.environment)
    else:
        given = (config.getoption("--image"), config.getoption("--previous-image"))
        assert name in given, "an image that is built from an executable needs --load-image"
    return name


@pytest.fixture(scope="session")
def pod_image(pytestconfig: pytest.Config, engine: Engine, engine_image: str) -> str:
    return load_into_cluster(pytestconfig, engine, engine_image)


@pytest.fixture(scope="session")
def previous_pod_image(pytestconfig: pytest.Config, engine: Engine) -> Iterator[str]:
    with engine.image(required(pytestconfig, "--previous-image")) as name:
        yield load_into_cluster(pytestconfig, engine, name)


@pytest.fixture(scope="session")
def busybox_image(pytestconfig: pytest.Config) -> str:
    return required(pytestconfig, "--busybox-image")


@pytest.fixture
def namespace(pytestconfig: pytest.Config, tmp_path: Path) -> Iterator[Namespace]:
    namespace = Namespace(Path(required(pytestconfig, "--kubeconfig")).resolve(strict=True), tmp_path)
    namespace.create()
    yield namespace
    namespace.delete()


@pytest.fixture
def release(namespace: Namespace, pod_image: str) -> Release:
    """A release that is not installed yet."""
    return Release(namespace, pod_image)
