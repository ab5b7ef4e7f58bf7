"""Fixtures that several test files use. Each is created only when a test requests it."""

import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from artifacts import ROOT, run
from containers import Image
from namespaces import Network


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
