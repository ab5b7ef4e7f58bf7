"""Gives each test file its own cluster."""

import os
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from cluster import Cluster
from manual import ROOT


@pytest.fixture(scope="session")
def nomad() -> Path:
    return Path(os.environ.get("NOMAD", ROOT / "target/debug/nomad")).resolve()


@pytest.fixture(scope="module")
def cluster(nomad: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with ExitStack() as cleanup:
        yield Cluster(nomad, tmp_path_factory.mktemp("cluster"), cleanup)
