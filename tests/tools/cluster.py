"""A secure cluster of real processes on loopback ports. As with `nomad up`, a local client is the administrator."""

import base64
import json
import os
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from servers import TIMEOUT, server, wait_until
from web import Client

# The name under which clients reach the proxies. It is only ever sent as a header, and never resolved.
PUBLIC_HOST = "db.example"


class Cluster:
    def __init__(self, nomad: Path, directory: Path, cleanup: ExitStack, *options: str) -> None:
        self._nomad = nomad
        self._directory = directory
        self._cleanup = cleanup
        # The developer's own contexts and proxy settings must not redirect any command.
        self._isolated = {"PATH": os.environ["PATH"], "HOME": str(directory), "XDG_CONFIG_HOME": str(directory)}
        self._first = self._start("n1", "--bootstrap", *options)
        self.address: str = self._first["http"]
        self.http = Client(self.address)
        # A slow node prints its `ready:` line before it has caught up.
        wait_until("the readiness of n1", lambda: self.http.request("GET", "/readyz").status == 200)
        # In this environment, `nomad` is the executable under test, and connects to this cluster.
        (directory / "bin").mkdir()
        (directory / "bin" / "nomad").symlink_to(nomad)
        self.environment = self._isolated | {
            "PATH": f"{directory / 'bin'}{os.pathsep}{os.environ['PATH']}",
            "NODENOMAD_CONTEXT": str(directory / "n1" / "admin.toml"),
        }

    def add_node(self, name: str) -> None:
        self._start(name, "--join", self._first["quic"], "--token", self.command("token", "new", "--output=raw"))

    def command(self, *arguments: str, stdin: str = "") -> str:
        line = [str(self._nomad), "--yes", *arguments]
        result = subprocess.run(
            line, env=self.environment, input=stdin, capture_output=True, encoding="utf-8", timeout=TIMEOUT
        )
        assert result.returncode == 0, f"`nomad {' '.join(arguments)}` failed: {result.stderr}"
        return result.stdout.strip()

    def rows(self, prefix: str) -> dict[bytes, bytes]:
        """Reads a range with the native protocol, which does not pass through the gateway."""
        rows = json.loads(self.command("range", f"--prefix={prefix}", "--output=json"))
        return {_bytes(row, "key"): _bytes(row, "value") for row in rows}

    def _start(self, name: str, *arguments: str) -> Any:
        data = self._directory / name
        line = [str(self._nomad), "serve", f"--data={data}", "--listen=127.0.0.1:0", "--no-context", "--memory=1GiB"]
        line += ["--http-user=admin", "--http-proxy=127.0.0.1", f"--http-host={PUBLIC_HOST}", *arguments]
        log = self._directory / f"{name}.log"
        self._cleanup.enter_context(server(line, self._isolated, log, lambda: b"ready: node " in log.read_bytes()))
        return json.loads((data / "node.json").read_text())


def _bytes(row: dict[str, str], name: str) -> bytes:
    return base64.b64decode(row[f"{name}_b64"]) if f"{name}_b64" in row else row[name].encode()
