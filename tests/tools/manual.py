"""Extracts examples from the manual."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HTTP_PAGE = ROOT / "docs/http.md"
HTTP_REFERENCE = ROOT / "docs/reference/http.md"


def pages() -> list[Path]:
    return sorted(page for glob in ("README.md", "docs/**/*.md", "sdk/*.md", "sdk/*/*.md") for page in ROOT.glob(glob))


def code_blocks(page: Path, language: str | None = None) -> list[str]:
    blocks = re.findall(r"^ *```(\w*)\n(.*?)^ *```$", page.read_text(encoding="utf-8"), re.MULTILINE | re.DOTALL)
    return [textwrap.dedent(code) for found, code in blocks if language in (None, found)]


def with_port_of(address: str, example: str) -> str:
    """Replaces the default port. The host stays, because certificates and the gateway check it."""
    return re.sub(r"\b(localhost|127\.0\.0\.1):7300\b", rf"\1:{address.rpartition(':')[2]}", example)
