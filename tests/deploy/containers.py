"""Builds the image with Buildah, unpacks it with umoci, and runs it in namespaces instead of a container engine."""

import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

from artifacts import DEPLOY, VERSION, run
from namespaces import Network, Process


class Image:
    name = f"nodenomad:{VERSION}"

    def __init__(self, executable: Path, directory: Path) -> None:
        storage = directory / "storage.conf"
        storage.write_text(f'[storage]\ndriver = "vfs"\ngraphroot = "{directory}/vfs"\nrunroot = "{directory}/run"\n')
        builder = {"BUILDER": "buildah", "BUILDAH_ISOLATION": "chroot", "CONTAINERS_STORAGE_CONF": str(storage)}
        run(DEPLOY / "container/build", executable, env=builder)
        layout = f"{directory}/oci:image"
        run("buildah", "push", "--disable-compression", self.name, f"oci:{layout}", env=builder)
        run("umoci", "raw", "unpack", "--image", layout, directory / "root")
        self.config = json.loads(run("buildah", "inspect", "--type=image", self.name, env=builder))["OCIv1"]["config"]
        for copy in ("vfs", "oci"):
            shutil.rmtree(directory / copy)
        self.root = directory / "root"
        # Containers add mount points to the root, so the files are listed first.
        self.files = {f"/{path.relative_to(self.root)}" for path in self.root.rglob("*") if not path.is_dir()}

    def new_volume(self, path: Path) -> Path:
        """Creates a volume for /data. As in Docker, it takes the owner and mode of the image's directory."""
        shutil.copytree(self.root / "data", path)
        owner = (self.root / "data").stat()
        os.chown(path, owner.st_uid, owner.st_gid)
        return path


class Container:
    """Runs commands with the image's user and environment."""

    def __init__(self, image: Image, network: Network, name: str, env: Mapping[str, str] | None = None) -> None:
        self.host = network.add_host(name, root=image.root)
        self._command = image.config["Entrypoint"] + image.config["Cmd"]
        self._env = dict(variable.split("=", 1) for variable in image.config["Env"]) | dict(env or {})
        self._user = image.config["User"]

    def start(self) -> Process:
        return self.host.start(self._command, env=self._env, user=self._user)

    def exec(self, *command: str, stdin: str = "", check: bool = True) -> subprocess.CompletedProcess[str]:
        return self.host.run(command, env=self._env, user=self._user, stdin=stdin, check=check)

    def admin(self, *arguments: str) -> str:
        return self.exec("/nomad", "-c", "/data/admin.toml", "--yes", *arguments).stdout
