#!/usr/bin/env python3
"""Prints the licenses of the third-party code in the executable. Most of them require this of a binary distribution.

Usage, in the repository's root: deploy/release/notices.py TARGET
"""

import json
import os
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path
from typing import Any

LICENSE_FILE = re.compile(r"(licen[sc]e|copying|copyright|notice)([-._].*)?", re.IGNORECASE)
# Installed with musl-tools.
MUSL_LICENSE = Path("/usr/share/doc/musl/copyright")


def dependencies(metadata: Any) -> list[Any]:
    """Returns the third-party crates that the root package uses outside its tests.

    Build dependencies count, because some of them carry C sources that are linked in, such as Lua.
    """
    edges = {node["id"]: node["deps"] for node in metadata["resolve"]["nodes"]}
    reached, pending = set(), [metadata["resolve"]["root"]]
    while pending:
        crate = pending.pop()
        if crate not in reached:
            reached.add(crate)
            pending += [edge["pkg"] for edge in edges[crate] if any(use["kind"] != "dev" for use in edge["dep_kinds"])]
    return [crate for crate in metadata["packages"] if crate["id"] in reached and crate["source"]]


def notices(metadata: Any) -> str:
    """Lists each distinct text once, after the crates that contain it."""
    users: dict[str, list[str]] = defaultdict(list)
    for crate in dependencies(metadata):
        files = sorted(Path(crate["manifest_path"]).parent.rglob("*"))
        texts = [
            file.read_text("utf-8", "replace").strip()
            for file in files
            if LICENSE_FILE.fullmatch(file.name) and file.is_file() and file.suffix != ".rs"
        ]
        for text in dict.fromkeys(texts or [f"Licensed under {crate['license']}. The crate has no license file."]):
            users[text].append(f"{crate['name']} {crate['version']}")
    return "".join(section(", ".join(crates), text) for text, crates in users.items())


def section(title: str, text: str) -> str:
    return f"{'=' * 80}\n{title}\n\n{text}\n\n"


def main(target: str) -> None:
    line = [os.environ.get("CARGO", "cargo"), "metadata", "--locked", "--format-version=1", "--all-features"]
    sys.stdout.write(notices(json.loads(subprocess.check_output([*line, f"--filter-platform={target}"]))))
    sys.stdout.write(section("The Rust standard library", "Licensed under MIT OR Apache-2.0."))
    if target.endswith("-musl"):
        sys.stdout.write(section("musl", MUSL_LICENSE.read_text("utf-8")))


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    main(sys.argv[1])
