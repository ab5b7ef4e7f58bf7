"""A secure cluster of real processes on loopback ports. As with `nomad up`, a local client is the administrator."""

import base64
import os
from contextlib import ExitStack
from pathlib import Path

from launcher import Launcher, wait_until
from web import Client

# The name under which clients reach the proxies. It is only ever sent as a header, and never resolved.
PUBLIC_HOST = "db.example"
FLAGS = ["--http-user=admin", "--http-proxy=127.0.0.1", f"--http-host={PUBLIC_HOST}"]


class Cluster(Launcher):
    def __init__(self, nomad: Path, directory: Path, cleanup: ExitStack, *options: str) -> None:
        super().__init__(nomad, directory)
        cleanup.enter_context(self)
        self.form(1, *FLAGS, *options)
        cleanup.callback(self.check_running)
        self.address: str = self.addresses["n1"]["http"]
        self.http = Client(self.address)
        # A slow node prints its `ready:` line before it has caught up.
        wait_until("the readiness of n1", lambda: self.http.request("GET", "/readyz").status == 200)
        # In this environment, `nomad` is the executable under test, and connects to this cluster.
        (directory / "bin").mkdir()
        (directory / "bin" / "nomad").symlink_to(nomad)
        self.environment |= {
            "PATH": f"{directory / 'bin'}{os.pathsep}{os.environ['PATH']}",
            "NODENOMAD_CONTEXT": str(self.admin_context),
        }

    def add_node(self, name: str) -> None:
        self.start_node(name, *FLAGS, *self.join_flags())

    def command(self, *arguments: str, stdin: str = "") -> str:
        return super().command(*arguments, stdin=stdin).strip()

    def rows(self, prefix: str) -> dict[bytes, bytes]:
        """Reads a range with the native protocol, which does not pass through the gateway."""
        rows = self.json("range", f"--prefix={prefix}")
        return {_bytes(row, "key"): _bytes(row, "value") for row in rows}


def _bytes(row: dict[str, str], name: str) -> bytes:
    return base64.b64decode(row[f"{name}_b64"]) if f"{name}_b64" in row else row[name].encode()
