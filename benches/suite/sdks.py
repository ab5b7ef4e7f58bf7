"""Builds the SDKs of a git revision or of the working tree, and caches the builds in `target/tools/features`."""

import functools
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
CONTENDERS = REPOSITORY / "benches" / "contenders"
CACHE = (REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")) / "tools" / "features"
# The revision that stands for the uncommitted files.
WORKING_TREE = "."


def run(folder: Path, *command: object, stdin: bytes = b"") -> bytes:
    return subprocess.run(list(map(str, command)), cwd=folder, input=stdin, capture_output=True, check=True).stdout


def once(build: Callable[[str], list[object]]) -> Callable[[str], list[object]]:
    """Caches the command that runs a revision's load program. Also caches a failure, which each case would repeat."""

    @functools.cache
    def attempt(revision: str) -> list[object] | subprocess.CalledProcessError:
        try:
            return build(revision)
        except subprocess.CalledProcessError as error:
            return error

    def command(revision: str) -> list[object]:
        if isinstance(result := attempt(revision), Exception):
            raise result
        return result

    return command


def install(language: str, revision: str, *commands: list[object]) -> Path:
    """Copies an SDK into the cache and runs the commands there, unless its files are unchanged. Returns the folder."""
    source = REPOSITORY / "sdk" / language
    if revision == WORKING_TREE:
        name = "working-tree"
        files = run(source, "git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
        archive = run(source, "tar", "--create", "--null", "--files-from=-", "--ignore-failed-read", "--mtime=@0", stdin=files)
        digest = hashlib.sha256(archive).hexdigest()
    else:
        name = digest = run(REPOSITORY, "git", "rev-parse", f"{revision}:sdk/{language}").decode().strip()
        archive = run(REPOSITORY, "git", "archive", name)
    folder = CACHE / f"{language}-{name[:12]}"
    stamp = folder / ".installed"
    if not stamp.exists() or stamp.read_text() != digest:
        print(f"installing {folder.name}", file=sys.stderr)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        run(folder, "tar", "--extract", "--touch", stdin=archive)
        for command in commands:
            run(folder, *command)
        stamp.write_text(digest)
    return folder


@once
def go(revision: str) -> list[object]:
    """Builds `calls` each time, because Go's own cache knows whether the program has changed."""
    folder = install("go", revision)
    module = folder / "contenders.mod"
    module.write_text((CONTENDERS / "go.mod").read_text().replace("../../sdk/go", f'"{folder}"'))
    shutil.copy(CONTENDERS / "go.sum", module.with_suffix(".sum"))
    has_feeds = any("*Client) Follow(" in file.read_text() for file in folder.glob("*.go"))
    flags = [f"-modfile={module}", "-mod=mod", "-buildvcs=false", f"-tags={'' if has_feeds else 'nofeeds'}"]
    run(CONTENDERS, "go", "build", *flags, "-o", folder / "calls", "./calls")
    return [folder / "calls"]


@once
def python(revision: str) -> list[object]:
    pip: list[object] = [sys.executable, "-m", "pip", "--python", ".venv", "install", "."]
    folder = install("python", revision, [sys.executable, "-m", "venv", "--without-pip", ".venv"], pip)
    return [folder / ".venv" / "bin" / "python", CONTENDERS / "calls.py"]


@once
def typescript(revision: str) -> list[object]:
    npm: list[object] = ["npm", "ci", "--ignore-scripts", "--no-audit"]
    return ["node", CONTENDERS / "calls.mjs", install("typescript", revision, npm, ["npm", "run", "build", "--", "--noCheck"])]
