"""The executable under test, and commands that run outside the test hosts."""

import os
import socket
import subprocess
from collections.abc import Mapping
from pathlib import Path

from namespaces import TIMEOUT

ROOT = Path(__file__).resolve().parents[2]
NOMAD = Path(os.environ.get("NOMAD", ROOT / "target/debug/nomad")).resolve()


def attempt(
    *line: str | Path, stdin: str = "", env: Mapping[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    # The developer's own clusters, contexts and proxies must not redirect any command.
    isolated = {"PATH": os.environ["PATH"], "HOME": "/nonexistent", "KUBECONFIG": os.devnull, **(env or {})}
    return subprocess.run(line, env=isolated, input=stdin, capture_output=True, encoding="utf-8", timeout=TIMEOUT)


def output(*line: str | Path, stdin: str = "", env: Mapping[str, str] | None = None) -> str:
    result = attempt(*line, stdin=stdin, env=env)
    assert result.returncode == 0, f"{line} exited with code {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout


def free_port() -> int:
    """For servers that cannot report which port the system has assigned."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])
