"""The Docker engine that the caller names."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from artifacts import DEPLOY, run


class Engine:
    def __init__(self, host: str) -> None:
        # A context would take precedence over the host.
        self.environment = {"DOCKER_HOST": host, "DOCKER_CONTEXT": "", "BUILDER": "docker"}

    def docker(self, *arguments: str | Path) -> str:
        return run("docker", *arguments, env=self.environment)

    @contextmanager
    def image(self, source: str) -> Iterator[str]:
        """Builds a temporary image if `source` is an executable. Any other source is an image, as NAME:TAG."""
        if not Path(source).is_file():
            assert ":" in source, f"{source} is neither a file nor NAME:TAG"
            yield source
            return
        name = f"nodenomad:test-{secrets.token_hex(4)}"
        run(DEPLOY / "container/build", source, name, env=self.environment)
        try:
            yield name
        finally:
            self.docker("image", "rm", name)

    def extract_executable(self, image: str, target: Path) -> None:
        container = self.docker("create", image)
        try:
            self.docker("cp", f"{container}:/nomad", target)
        finally:
            self.docker("rm", container)
