"""The repository's files, and a way to run its packaging scripts."""

import os
import subprocess
import tomllib
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
CHART = DEPLOY / "helm/nodenomad"
VERSION: str = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]


def run(*line: str | Path, env: Mapping[str, str] | None = None, cwd: Path | None = None) -> str:
    """Runs a command on this machine, with `env` added to the environment. Returns its standard output."""
    result = subprocess.run(line, env={**os.environ, **(env or {})}, cwd=cwd, capture_output=True, encoding="utf-8")
    assert result.returncode == 0, f"{line} exited with code {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout.strip()


def is_static(executable: Path) -> bool:
    result = subprocess.run(["ldd", executable], capture_output=True, encoding="utf-8")
    return "statically linked" in result.stdout or "not a dynamic executable" in result.stderr
